"""Mark each training option with the effect that changing it has on a run that has already started.

Config classes wrap a field's default in one of four marks. The code that resumes or branches a run reads the
marks to decide whether a changed option is allowed.

    mark          the option controls                    after a change, the run
    execution     placement, speed and what is saved     continues and learns the same
    measurement   what is measured and reported          continues and learns the same
    learning      what the model learns                  continues, with the change from the next step
    fixed         the model, optimizer or data order     cannot continue

An unmarked field counts as ``learning`` in tokenmill's own classes. In a user's class it counts as ``fixed``,
because its effect is unknown. A subclass that changes only a default keeps the mark.

>>> @dataclasses.dataclass
... class Options:
...     log_every_steps: int = execution(10)
>>> find_effect(Options(), "log_every_steps")
'execution'
"""

import dataclasses
from types import MappingProxyType
from typing import Any, Literal, TypeVar, cast

Effect = Literal["execution", "measurement", "learning", "fixed"]
T = TypeVar("T")
_EFFECT = "tokenmill.effect"


def execution(default: T) -> T:
    """Mark an option that does not affect results, apart from rounding. Checkpoints do not record it."""
    return _mark(default, "execution")


def measurement(default: T) -> T:
    """Mark an option that changes metrics or additional outputs, but not the weights."""
    return _mark(default, "measurement")


def learning(default: T) -> T:
    """Mark an option that affects the weights and may be changed at any step of a run."""
    return _mark(default, "learning")


def fixed(default: T) -> T:
    """Mark an option that must stay the same from the first step of a training run to the last."""
    return _mark(default, "fixed")


def _mark(default: T, effect: Effect) -> T:
    """Return a dataclass field whose metadata records ``effect``.

    ``default`` is either a plain value or an existing field, such as the result of ``added``.
    """
    declared: Any = default if isinstance(default, dataclasses.Field) else dataclasses.field(default=default)
    declared.metadata = MappingProxyType({**declared.metadata, _EFFECT: effect})
    return cast("T", declared)


def find_effect(config: object, key: str) -> Effect:
    """Return the effect of changing the option at a dotted key, such as ``parallel.tp``.

    If several fields along the key are marked, the innermost mark counts.
    """
    effect: Effect | None = None
    for name in key.split("."):
        if not dataclasses.is_dataclass(config) or not hasattr(config, name):
            break
        mark = _read_mark(type(config), name)
        effect = mark or effect
        inner = getattr(config, name)
        # An unmarked field of a user's class is fixed, unless it holds one of tokenmill's own configs, as a
        # field ``trainer`` may.
        is_known = effect or _is_tokenmill_field(type(config), name) or _is_tokenmill_class(type(inner))
        if not is_known:
            return "fixed"
        config = inner
    return effect or "learning"


def list_execution_options(cls: type[Any]) -> tuple[str, ...]:
    """Return the names of a config's fields that have the mark ``execution``."""
    return tuple(item.name for item in dataclasses.fields(cls) if _read_mark(cls, item.name) == "execution")


def _read_mark(cls: type[Any], name: str) -> Effect | None:
    """Return a field's mark from the nearest class in the MRO that marks it, or None."""
    for owner in cls.__mro__:
        declared = getattr(owner, "__dataclass_fields__", {}).get(name)
        if declared is not None and _EFFECT in declared.metadata:
            return cast("Effect", declared.metadata[_EFFECT])
    return None


def _is_tokenmill_class(cls: type[Any]) -> bool:
    return cls.__module__.partition(".")[0] == "tokenmill"


def _is_tokenmill_field(cls: type[Any], name: str) -> bool:
    """Return whether one of tokenmill's classes declares a field, even if a user's class inherits it."""
    tokenmill_classes = filter(_is_tokenmill_class, cls.__mro__)
    return any(name in getattr(owner, "__dataclass_fields__", ()) for owner in tokenmill_classes)
