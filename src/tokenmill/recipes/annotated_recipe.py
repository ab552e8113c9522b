"""The values of a recipe with a label on each changed value, and their output as YAML or JSON.

``recipes.annotating`` fills an ``AnnotatedRecipe``, and ``tokenmill plan --show-recipe`` prints it. A value
is addressed by a *key path*. In a list of mappings, such as the blocks of a pipeline, an item's key is its
``kind``. A label therefore stays with its block when a stage inserts another block before it.
"""

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import yaml

from tokenmill.config.values import plain

KeyPath = tuple[str, ...]
MISSING = object()
"""Stands for a value that one version of a recipe does not have."""
_DEFAULT = "default"
"""The label of a value that has its default."""


@dataclass
class AnnotatedRecipe:
    """The values of a recipe as it will run, and the stages that set them."""

    values: dict[str, Any] = field(default_factory=dict)
    """The values, with the keys of a recipe file."""
    labels: dict[KeyPath, list[str]] = field(default_factory=dict)
    """The stages that set each value, in order. A value that comes from the file has no entry."""
    removed: dict[KeyPath, str] = field(default_factory=dict)
    """The stage that removed each job, input or value that the recipe no longer has."""

    def store(self, path: KeyPath, value: Any) -> None:
        """Set the value at a path of mapping keys without a label, or delete it if it is ``MISSING``."""
        mapping = self.values
        for key in path[:-1]:
            if not isinstance(mapping.get(key), dict):
                mapping[key] = {}
            mapping = mapping[key]
        if value is MISSING:
            mapping.pop(path[-1], None)
        else:
            mapping[path[-1]] = plain(value)

    def label(self, path: KeyPath, stage: str) -> None:
        """Record that a stage has set the value at a path."""
        stages = self.labels.setdefault(path, [])
        if stage not in stages:
            stages.append(stage)

    def update(self, path: KeyPath, old: Any, new: Any, stage: str) -> None:
        """Apply the differences between two versions of the value at ``path``, and credit them to a stage."""
        for changed_path, value in find_changes(path, old, new, within_lists=False):
            self.store(changed_path, value)
        for changed_path, value in find_changes(path, old, new, within_lists=True):
            if value is MISSING:
                self.removed[changed_path] = stage
                self.labels.pop(changed_path, None)
            else:
                self.removed.pop(changed_path, None)
                self.label(changed_path, stage)

    def add_defaults(self, path: KeyPath, shown: Any, complete: Any) -> None:
        """Add the values of ``complete`` to ``shown``, the stored value at ``path``, where it lacks them."""
        shown_children = list_children(shown) or {}
        for key, value in (list_children(complete) or {}).items():
            if key in shown_children:
                self.add_defaults((*path, key), shown_children[key], value)
            elif isinstance(shown, dict):
                shown[key] = value
                self.label((*path, key), _DEFAULT)

    def to_json(self) -> dict[str, Any]:
        """Return the values, and the stages by dotted key."""
        return {
            "recipe": self.values,
            "set_by": {_join(path): stages for path, stages in self.labels.items()},
            "removed_by": {_join(path): stage for path, stage in self.removed.items()},
        }

    def to_yaml(self) -> str:
        """Return the values as YAML, with the stages in comments."""
        lines = [
            "# The recipe as it will run. A comment names the stages that set a value or a whole mapping.",
            "# The other values come from the recipe's file.",
            *self._format_children((), self.values, indent=""),
        ]
        for path, stage in self.removed.items():
            lines.append(f"# removed by {stage}: {_format_value(_join(path))}")
        return "\n".join(lines)

    def _format_children(self, path: KeyPath, parent: Any, indent: str) -> Iterator[str]:
        """Yield the lines of a mapping, or of a list of mappings."""
        for key, value in (list_children(parent) or {}).items():
            stages = self.labels.get((*path, key))
            comment = f"  # {', '.join(stages)}" if stages else ""
            start = f"{indent}{_format_value(key)}:" if isinstance(parent, Mapping) else f"{indent}-"
            if not list_children(value):
                yield f"{start} {_format_value(value)}{comment}"
                continue
            lines = list(self._format_children((*path, key), value, f"{indent}  "))
            if isinstance(parent, Mapping) or comment:
                yield f"{start}{comment}"
            else:  # an item of a list begins on the line of its dash
                lines[0] = f"{start} {lines[0].lstrip()}"
            yield from lines


def list_children(value: Any) -> Mapping[str, Any] | None:
    """Return the items of a mapping or of a list of mappings by key, or None for any other value.

    >>> list(list_children([{"kind": "url"}, {"kind": "pii"}, {"kind": "url"}, {"name": "a"}]))
    ['url', 'pii', 'url[2]', '3']
    """
    if isinstance(value, Mapping):
        return value
    if not isinstance(value, list | tuple) or not value:
        return None
    if not all(isinstance(item, Mapping) for item in value):
        return None
    children: dict[str, Any] = {}
    for index, item in enumerate(value):
        key = str(item.get("kind", index))
        children[f"{key}[{index}]" if key in children else key] = item
    return children


def find_changes(path: KeyPath, old: Any, new: Any, *, within_lists: bool) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the path and the new value of each difference. A removed value is ``MISSING``.

    Without ``within_lists``, a list that differs anywhere is one difference.
    """
    if plain(old) == plain(new):
        return
    old_children = list_children(old)
    new_children = list_children(new)
    are_mappings = isinstance(old, Mapping) and isinstance(new, Mapping)
    if old_children is None or new_children is None or not (are_mappings or within_lists):
        yield path, new
        return
    for key in {**old_children, **new_children}:
        old_child = old_children.get(key, MISSING)
        new_child = new_children.get(key, MISSING)
        yield from find_changes((*path, key), old_child, new_child, within_lists=within_lists)


def _format_value(value: Any) -> str:
    """Return a value as YAML on one line."""
    # A list around the value keeps PyYAML from adding a document marker.
    text = yaml.safe_dump(
        [value], default_flow_style=True, sort_keys=False, allow_unicode=True, width=math.inf
    )
    line = text.strip()[1:-1]
    # YAML spreads text with line breaks over several lines, whereas JSON escapes the line breaks.
    return line if line.isprintable() else json.dumps(value)


def _join(path: KeyPath) -> str:
    return ".".join(map(str, path))
