"""Marks on the options of a training, which say what a change does to one that has started.

    execution     where and how fast it runs, and what it saves     it continues, and learns the same
    measurement   what it measures and reports                      it continues, and learns the same
    learning      what it learns from now on                        it continues, changed from the next step
    fixed         its model, its optimizer or the order of its data it cannot continue

A field of tokenmill's own classes without a mark affects learning. Of a user's class nothing is known, so
such a field counts as fixed. A subclass that changes only a default keeps the mark.

>>> @dataclasses.dataclass
... class Options:
...     log_every_steps: int = execution(10)
>>> find_effect(Options(), "log_every_steps")
'execution'
"""

import dataclasses
from types import MappingProxyType
from typing import Any, Literal, TypeVar, cast

__all__: list[str] = []

Effect = Literal["execution", "measurement", "learning", "fixed"]
T = TypeVar("T")
_EFFECT = "tokenmill.effect"


def execution(default: T) -> T:
    """Mark an option on which no result depends but for rounding. Checkpoints do not record it."""
    return _mark(default, "execution")


def measurement(default: T) -> T:
    """Mark an option that changes metrics or further outputs, and no weight."""
    return _mark(default, "measurement")


def learning(default: T) -> T:
    """Mark an option that changes the weights, and can do so from any step on."""
    return _mark(default, "learning")


def fixed(default: T) -> T:
    """Mark an option that a training must keep from its first step to its last."""
    return _mark(default, "fixed")


def _mark(default: T, effect: Effect) -> T:
    """Return a field with a mark; ``default`` may be a value, or a field such as ``added`` gives."""
    declared: Any = default if isinstance(default, dataclasses.Field) else dataclasses.field(default=default)
    declared.metadata = MappingProxyType({**declared.metadata, _EFFECT: effect})
    return cast("T", declared)


def find_effect(config: object, key: str) -> Effect:
    """Return the effect of the option with a dotted key. The innermost mark counts."""
    effect: Effect | None = None
    for name in key.split("."):
        if not dataclasses.is_dataclass(config) or not hasattr(config, name):
            break
        mark = _read_mark(type(config), name)
        effect = mark or effect
        inner = getattr(config, name)
        # A user's config may hold tokenmill's options in a field of its own, such as ``trainer``.
        if not (effect or _is_own_field(type(config), name) or _is_own_class(type(inner))):
            return "fixed"
        config = inner
    return effect or "learning"


def list_execution_options(cls: type[Any]) -> tuple[str, ...]:
    """Return the names of a config's fields that have the mark ``execution``."""
    return tuple(item.name for item in dataclasses.fields(cls) if _read_mark(cls, item.name) == "execution")


def _read_mark(cls: type[Any], name: str) -> Effect | None:
    for owner in cls.__mro__:
        declared = getattr(owner, "__dataclass_fields__", {}).get(name)
        if declared is not None and _EFFECT in declared.metadata:
            return cast("Effect", declared.metadata[_EFFECT])
    return None


def _is_own_class(cls: type[Any]) -> bool:
    return cls.__module__.partition(".")[0] == "tokenmill"


def _is_own_field(cls: type[Any], name: str) -> bool:
    own_classes = filter(_is_own_class, cls.__mro__)
    return any(name in getattr(owner, "__dataclass_fields__", ()) for owner in own_classes)
