"""Find a custom layer's class by its dotted name, and build the layer from its options.

A model's config, and so its checkpoint, holds only the name and the options of a custom layer.
``TransformerConfig`` calls this module to look the class up when it is needed. The class's module is imported
only if the user has allowed it. The class must also derive from the right base in ``BASES``, so that a
checkpoint cannot call anything else in a module that is already loaded.

This module does not import torch.
"""

import contextlib
import functools
import hashlib
import inspect
import json
import sys
import typing
from collections.abc import Mapping
from typing import Any, cast

from tokenmill.base.code_digests import class_digests, module_digests
from tokenmill.config.allowed_code import is_allowed
from tokenmill.config.custom import check_fields, import_custom, name_of, source_of
from tokenmill.config.values import Place, build, check_value, plain, unknown
from tokenmill.errors import ConfigError
from tokenmill.models.layers.protocol import FeedForward, Layer, Mixer, Norm
from tokenmill.models.whole.kinds import OwnModule
from tokenmill.run_folder.files.checkpoint_index import LAYER_CODE_KEY, State

BASES: Mapping[str, type[Layer]] = {
    "mixer": Mixer,
    "feed_forward": FeedForward,
    "norm": Norm,
    "module": OwnModule,
}
"""The base of the classes that each field of a model's config may name.

The field ``module`` names an ``nn.Module``, which is wrapped in an ``OwnModule``.
"""
_MODULE_BASE = "torch.nn.modules.module.Module"
"""The dotted name of ``nn.Module``. Comparing names avoids importing torch."""


class NamedLayer(dict[str, Any]):
    """A dict of the ``kind`` and the options of a custom layer.

    It is hashable, because model configs are used as cache keys.
    """

    def __hash__(self) -> int:  # type: ignore[override]  # it is never changed
        return hash(self["kind"])

    @classmethod
    def checked(cls, values: Any, field: str) -> "NamedLayer":
        """Copy the value of the config field ``field``, or raise ConfigError if it names no class."""
        kind = values.get("kind") if isinstance(values, Mapping) else None
        if not isinstance(kind, str) or "." not in kind:
            raise ConfigError(
                "a custom layer needs the dotted name of its class",
                where=field,
                expected="{kind: MODULE.CLASS, OPTION: VALUE}",
                got=str(values),
            )
        return cls(plain(values))


def find_layer(field: str, values: Mapping[str, Any]) -> Layer:
    """Return the layer that a field of a model's config names.

    Raises:
        ConfigError: the class's module is missing or not allowed, the class has the wrong base, or an
            option is invalid.
    """
    cls = _find_class(field, values["kind"], f"model.{field}")
    return _build_cached(cast("Any", cls), field, json.dumps(values))


def build_layer(field: str, values: Mapping[str, Any], place: Place) -> Layer:
    """Build a custom layer from the values that a user wrote in a config.

    This is like ``find_layer``, but errors name ``place``, the location of the values in that config.
    """
    kind = NamedLayer.checked(values, str(place))["kind"]
    return _build(_find_class(field, kind, str(place.at("kind"))), values, place)


def layer_classes(sizes: Mapping[str, Any]) -> dict[str, str]:
    """Return the dotted class name of each custom layer in a model config dict, by field.

    No class is imported.
    """
    kinds = {name: sizes[name].get("kind") for name in BASES if isinstance(sizes.get(name), Mapping)}
    return {name: kind for name, kind in kinds.items() if isinstance(kind, str) and "." in kind}


def layer_code(sizes: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return the digests of the code of a model's custom layers, for a checkpoint's ``extra``.

    The result is empty for a model without custom layers.
    """
    digests: dict[str, str] = {}
    for field, name in layer_classes(sizes).items():
        digests |= class_digests(cast("Any", _find_class(field, name, f"model.{field}")))
    return {LAYER_CODE_KEY: digests} if digests else {}


def check_layer_code(state: State, where: str) -> None:
    """Check that a checkpoint's custom layers have the code that they were trained with.

    A class accepts the checkpoints of other code by listing their digests in its attribute ``earlier_code``.

    Raises:
        ConfigError: the code has changed, or a layer's class cannot be found or is not allowed.
    """
    recorded = state.extra.get(LAYER_CODE_KEY, {})
    if not recorded:
        return
    digest = hashlib.sha256(json.dumps(recorded, sort_keys=True).encode()).hexdigest()[:12]
    for field, name in layer_classes(state.model).items():
        cls = cast("Any", _find_class(field, name, f"model.{field}"))
        changed = [
            module for module, code in class_digests(cls).items() if recorded.get(module, code) != code
        ]
        if changed and digest not in getattr(cls, "earlier_code", ()):
            raise ConfigError(
                f"the code of {', '.join(changed)} has changed since the model was trained",
                where=where,
                fix="put the earlier code first on PYTHONPATH (`tokenmill record RUN` shows the run's copy); "
                f"or, if {name} still computes the same, add this line to the class: "
                f"earlier_code = ({digest!r},)",
            )


@functools.lru_cache(maxsize=64)
def _build_cached(cls: type[Layer], field: str, values: str) -> Layer:
    return _build(cls, json.loads(values), Place("model", (field,)))


def _build(cls: type[Layer], values: Mapping[str, Any], place: Place) -> Layer:
    """Build a layer from its options. An ``nn.Module`` class is wrapped in an ``OwnModule``."""
    options = {key: value for key, value in values.items() if key != "kind"}
    if _is_torch_module(cls):
        return OwnModule(cls=cls, options=json.dumps(plain(module_options(cls, options, place))))
    where = f"{place}, {source_of(cls)}"
    has_options = any("ClassVar" not in str(hint) for hint in inspect.get_annotations(cls).values())
    is_own_dataclass = "__dataclass_fields__" in vars(cls)  # inheriting from a dataclass is not enough
    if has_options and not is_own_dataclass:
        raise ConfigError(
            f"{values['kind']} has options but is not a dataclass",
            where=where,
            fix=f"write @dataclass(frozen=True, kw_only=True) above class {cls.__name__}",
        )
    check_fields(cls, values["kind"], where)
    layer = build(cls, options, place)
    # Layers are used as cache keys, so they must be hashable.
    try:
        hash(layer)
    except TypeError as error:
        raise ConfigError(
            f"an option of {values['kind']} is mutable", where=where, got=str(error), fix="make it a tuple"
        ) from error
    return layer


def _is_torch_module(cls: type[Any]) -> bool:
    """Return whether a class derives from ``nn.Module``, without importing torch."""
    return _MODULE_BASE in map(name_of, cls.__mro__)


def module_options(cls: type[Any], given: Mapping[str, Any], place: Place | None = None) -> dict[str, Any]:
    """Return the keyword arguments for the constructor of a custom ``nn.Module`` model.

    These are the ``given`` options, checked against their annotations, and the defaults that are booleans,
    numbers or strings. The constructor's first argument, the model's config, is not included.

    Raises:
        ConfigError: an option is unknown, missing, or not of the annotated type.
    """
    place = place or Place("model", ("module",))
    arguments = list(inspect.signature(cls).parameters.values())[1:]
    keyword_parameters = {
        parameter.name: parameter
        for parameter in arguments
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
    }
    for name in given.keys() - keyword_parameters.keys():
        raise unknown(f"option of {name_of(cls)}", name, keyword_parameters, str(place.at(name)))
    hints: dict[str, Any] = {}
    with contextlib.suppress(NameError):  # an annotation may name a type that only type checkers import
        hints = typing.get_type_hints(cls.__init__)
    options = {}
    for name, argument in keyword_parameters.items():
        if name in given:
            options[name] = check_value(hints.get(name, Any), given[name], place.at(name))
        elif argument.default is argument.empty:
            raise ConfigError(f"the option {name!r} of {name_of(cls)} is missing", where=str(place))
        elif isinstance(argument.default, bool | int | float | str):
            options[name] = check_value(hints.get(name, Any), argument.default, place.at(name))
    return options


def describe_layer(layer: Layer) -> dict[str, Any]:
    """Return the options of a custom layer or module as plain values, with their defaults."""
    options: dict[str, Any] = json.loads(layer.options) if isinstance(layer, OwnModule) else plain(layer)
    return options


def _find_class(field: str, name: str, where: str) -> type[Layer]:
    """Return the class ``name`` for a config field, importing its module only if that is allowed."""
    module, _, attribute = name.rpartition(".")
    # Avoid getattr on the module, because it would make a lazy package import the attribute.
    cls = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    # A class that is already loaded needs no permission, since its base shows that it is meant as a layer.
    # That does not hold for a whole model, because any library has subclasses of nn.Module.
    if (cls is None or field == "module") and not is_allowed(module):
        raise ConfigError(
            f"the model needs the class {name}, whose code you have not allowed",
            where=where,
            expected=f"permission to import {module}, which runs that module's code",
            fix=f"if you trust it: --allow-module {module}; in a recipe, allow_modules: [{module}] in a job; "
            f"in Python, allow_modules=[{module!r}]",
        )
    cls = cls or import_custom(name, "class", where, is_block=False)
    base = BASES[field]
    if field == "module":
        if not isinstance(cls, type) or not _is_torch_module(cls):
            raise ConfigError(
                f"{name} is not an nn.Module",
                where=f"{where}, {source_of(cls)}",
                expected="a subclass of torch.nn.Module whose constructor takes the model's config",
            )
    elif not (isinstance(cls, type) and issubclass(cls, base)):
        raise ConfigError(
            f"{name} is not a {base.__name__}",
            where=f"{where}, {source_of(cls)}",
            expected=f"a subclass of {base.__module__}.{base.__name__} whose method build makes the module",
        )
    module_digests(cast("Any", cls))  # digest the source files now, before they can be edited
    return cls
