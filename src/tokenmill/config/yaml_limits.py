"""Check limits on the nesting depth and the aliases of a YAML text, before any value is built.

Each line of aliases can multiply the size of the values, and deep nesting overflows the stack of PyYAML's C
loader. Both are detected in linear time from the parser's events. ``yaml_values`` runs the check on configs,
and other readers run it on YAML such as dataset cards.
"""

from dataclasses import dataclass
from typing import Any

import yaml

MAX_DEPTH = 100
_MIN_ALLOWED_VALUES = 100_000
_MAX_VALUES_PER_CHARACTER = 10


@dataclass(slots=True)
class _Extent:
    """The size of a list or a mapping with its aliases expanded."""

    num_values: int = 1
    depth: int = 1
    is_open: bool = True
    """Whether the parser is still inside this list or mapping."""


def check_yaml_limits(text: str) -> None:
    """Check that a YAML text is safe to load.

    Raises:
        yaml.YAMLError: the text is not valid YAML, is nested too deeply, or its aliases expand to too many
            values.
    """
    max_values = max(_MIN_ALLOWED_VALUES, _MAX_VALUES_PER_CHARACTER * len(text))
    anchors: dict[str | None, _Extent] = {}
    # The stack has a root entry, followed by the lists and mappings that the parser is inside.
    stack = [_Extent()]
    for event in yaml.parse(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
        if isinstance(event, yaml.CollectionStartEvent):
            stack.append(_Extent())
            anchors[event.anchor] = stack[-1]
        elif isinstance(event, yaml.CollectionEndEvent):
            closed = stack.pop()
            closed.is_open = False
            _add_nested(stack[-1], closed, event)
        elif isinstance(event, yaml.AliasEvent) and event.anchor in anchors:
            _add_nested(stack[-1], anchors[event.anchor], event)
        else:  # a scalar, an alias of a scalar, or the start or end of a document or the stream
            stack[-1].num_values += 1
            continue
        # The depth is that of the open collections plus the deepest value inside the innermost one. The root
        # entry of the stack is not a collection, and the innermost one is in both terms, hence the 2.
        if len(stack) + stack[-1].depth - 2 > MAX_DEPTH:
            raise _build_error(f"lists and mappings are nested more than {MAX_DEPTH} deep", event)
        if stack[-1].num_values > max_values:
            raise _build_error(f"aliases expand to more than {max_values:,} values", event)


def _add_nested(outer: _Extent, inner: _Extent, event: Any) -> None:
    """Add the size and depth of a nested value, or of an alias's target, to the enclosing collection."""
    if inner.is_open:
        raise _build_error(
            f"the alias *{event.anchor} refers to a value that contains the alias itself", event
        )
    outer.num_values += inner.num_values
    outer.depth = max(outer.depth, inner.depth + 1)


def _build_error(problem: str, event: Any) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)
