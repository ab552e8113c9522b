"""Find the options of a ``torch.optim.Optimizer`` class, and check a recipe's values against them.

A recipe can name any such class as its optimizer. The options are the arguments of the class's constructor,
with the types of their annotations or defaults.
"""

import contextlib
import inspect
import typing
from collections.abc import Mapping
from typing import Any, NamedTuple

from tokenmill.config.custom import import_custom, name_of, source_of
from tokenmill.config.values import Place, check_value, unknown
from tokenmill.errors import ConfigError

SCHEDULED = {"lr": "schedule.peak_learning_rate", "weight_decay": "optimizer.weight_decay"}
"""Constructor arguments that the trainer sets at every step, and the config option for each."""
_WITH_L2_PENALTY = ("ASGD", "Adadelta", "Adagrad", "Adam", "Adamax", "NAdam", "RAdam", "RMSprop", "SGD")
_BASE = "torch.optim.optimizer.Optimizer"
"""Full name of torch's optimizer base class. It is compared by name, so that torch need not be imported."""


class Option(NamedTuple):
    """One argument of an optimizer's constructor."""

    hint: Any
    default: Any
    """The argument's default, or ``inspect.Parameter.empty`` if it has none."""
    is_inherited: bool = False
    """Whether it is a parent class's argument, which the class's own constructor may supply or ignore."""

    @property
    def is_required(self) -> bool:
        """Whether a recipe must give a value for this argument."""
        return self.default is inspect.Parameter.empty and not self.is_inherited


def is_optimizer(cls: type[Any]) -> bool:
    """Return whether a class is a ``torch.optim.Optimizer``."""
    return _BASE in map(name_of, cls.__mro__)


def has_modes(cls: type[Any]) -> bool:
    """Return whether a class has ``train()`` and ``eval()``, which switch between two sets of weights."""
    return all(callable(getattr(cls, name, None)) for name in ("train", "eval"))


def has_l2_penalty(cls: type[Any], options: Mapping[str, Any]) -> bool:
    """Return whether a class adds ``weight_decay`` to the gradient, as torch's SGD and Adam do."""
    torch_bases = [base.__name__ for base in cls.__mro__ if base.__module__.startswith("torch.optim.")]
    return torch_bases[0] in _WITH_L2_PENALTY and not options.get("decoupled_weight_decay")


def find_optimizer(name: str) -> type[Any]:
    """Import an optimizer class by name. Raises ConfigError if it is missing or is not an optimizer."""
    cls: type[Any] = import_custom(name, "class", "kind", is_block=False)
    if not is_optimizer(cls):
        raise ConfigError(
            f"{name} is not an optimizer",
            where=f"kind, {source_of(cls)}",
            fix=f"write class {cls.__name__}(torch.optim.Optimizer)",
        )
    return cls


def options_of(cls: type[Any]) -> Mapping[str, Option]:
    """Return the arguments of an optimizer's constructor that follow the parameters to optimize.

    If the constructor takes ``**kwargs``, the arguments of its parent class are included.
    """
    options: dict[str, Option] = {}
    is_inherited = False
    for owner in cls.__mro__:
        if name_of(owner) == _BASE:
            break
        if (constructor := vars(owner).get("__init__")) is None:
            continue
        hints = {}
        with contextlib.suppress(NameError):  # annotations may use names that only type checkers import
            hints = typing.get_type_hints(constructor)
        arguments = list(inspect.signature(constructor).parameters.values())
        for argument in arguments[2:]:  # after `self` and the parameters to optimize
            if argument.kind in (argument.POSITIONAL_OR_KEYWORD, argument.KEYWORD_ONLY):
                hint = hints.get(argument.name) or _type_of(argument.default)
                options.setdefault(argument.name, Option(hint, argument.default, is_inherited))
        if arguments[-1].kind != inspect.Parameter.VAR_KEYWORD:
            break
        is_inherited = True
    return options


def _type_of(default: Any) -> Any:
    """Infer the type of an unannotated argument from its default. An int default allows floats too."""
    if type(default) is int:
        return int | float
    if type(default) is tuple:
        return tuple[Any, ...]
    return type(default) if type(default) in (bool, float, str) else Any


def checked_options(name: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Check a recipe's options for an optimizer class, and return them as its constructor takes them.

    Raises:
        ConfigError: the class is missing, or an option is unknown, missing or of another type.
    """
    known = {key: option for key, option in options_of(find_optimizer(name)).items() if key not in SCHEDULED}
    for key in given:
        if key in SCHEDULED:
            fix = f"set {SCHEDULED[key]}" + (", or learning_rate in an alignment job" if key == "lr" else "")
            raise ConfigError(
                f"{key} cannot be an option, since the trainer sets it at every step",
                where=f"options.{key}",
                fix=fix,
            )
        if key not in known:
            raise unknown(f"option of {name}", key, known, f"options.{key}")
    for key, option in known.items():
        if option.is_required and key not in given:
            raise ConfigError(f"the option {key!r} of {name} is missing", where="options")
    place = Place(name, ("options",))
    return {key: check_value(known[key].hint, value, place.at(key)) for key, value in given.items()}
