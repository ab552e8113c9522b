"""Custom layers by their dotted names, and the rule for which of them may be imported. Imports no torch.

A model's config, and so its checkpoint, holds only the name and the options of a custom layer. The class is
looked up when it is needed. Its module is imported only if the user has allowed that, and the class must
derive from the protocol, so that a checkpoint cannot call anything else in a module that is already loaded.
"""

import functools
import inspect
import json
import sys
from collections.abc import Mapping
from typing import Any, cast

from tokenmill.allowed_code import is_allowed
from tokenmill.checkpoint_index import LAYER_CODE_KEY, State
from tokenmill.code_digests import class_digests, module_digests
from tokenmill.custom import check_fields, import_custom, source_of
from tokenmill.errors import ConfigError
from tokenmill.models.layers.protocol import FeedForward, Layer, Mixer, Norm
from tokenmill.values import Place, build, plain

__all__ = [
    "BASES",
    "NamedLayer",
    "build_layer",
    "changed_code_warning",
    "find_layer",
    "layer_classes",
    "layer_code",
]

BASES: Mapping[str, type[Layer]] = {"mixer": Mixer, "feed_forward": FeedForward, "norm": Norm}
"""Field of a model's config -> the base of the classes that it may name."""


class NamedLayer(dict[str, Any]):
    """The ``kind`` and the options of a custom layer; hashable, since configs are keys of caches."""

    def __hash__(self) -> int:  # type: ignore[override]  # it is never changed
        return hash(self["kind"])

    @classmethod
    def checked(cls, values: Any, field: str) -> "NamedLayer":
        """Copy a config's value; raises ConfigError if it names no class."""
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
        ConfigError: its module is not allowed or missing, it is no such layer, or an option is wrong.
    """
    cls = _find_class(field, values["kind"], f"model.{field}")
    return _build_cached(cast("Any", cls), field, json.dumps(values))


def build_layer(field: str, values: Mapping[str, Any], place: Place) -> Layer:
    """Do as ``find_layer``, for values that a user wrote at ``place``."""
    kind = NamedLayer.checked(values, str(place))["kind"]
    return _build(_find_class(field, kind, str(place.at("kind"))), values, place)


def layer_classes(sizes: Mapping[str, Any]) -> dict[str, str]:
    """Return field -> dotted name, for the custom layers in the plain values of a model; none is imported."""
    kinds = {name: sizes[name].get("kind") for name in BASES if isinstance(sizes.get(name), Mapping)}
    return {name: kind for name, kind in kinds.items() if isinstance(kind, str) and "." in kind}


def layer_code(sizes: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return what a checkpoint's ``extra`` records of the code of a model's custom layers, if it has any."""
    digests: dict[str, str] = {}
    for field, name in layer_classes(sizes).items():
        digests |= class_digests(cast("Any", _find_class(field, name, f"model.{field}")))
    return {LAYER_CODE_KEY: digests} if digests else {}


def changed_code_warning(state: State, where: str) -> str:
    """Return a warning if a checkpoint's layers were trained with other code than today's; else nothing.

    Raises:
        ConfigError: as ``find_layer``.
    """
    recorded = state.extra.get(LAYER_CODE_KEY, {})
    now = layer_code(state.model).get(LAYER_CODE_KEY, {}) if recorded else {}
    changed = [name for name, digest in now.items() if recorded.get(name, digest) != digest]
    if not changed:
        return ""
    return (
        f"the code of {', '.join(changed)} has changed since {where} was trained, so the model may give "
        "other results; for the trained model, put the earlier code first on PYTHONPATH; "
        "`tokenmill record RUN` names the run's copy of it"
    )


@functools.lru_cache(maxsize=64)
def _build_cached(cls: type[Layer], field: str, values: str) -> Layer:
    return _build(cls, json.loads(values), Place("model", (field,)))


def _build(cls: type[Layer], values: Mapping[str, Any], place: Place) -> Layer:
    where = f"{place}, {source_of(cls)}"
    options = [name for name, hint in inspect.get_annotations(cls).items() if "ClassVar" not in str(hint)]
    if options and "__dataclass_fields__" not in vars(cls):
        raise ConfigError(
            f"{values['kind']} has options but is not a dataclass",
            where=where,
            fix=f"write @dataclass(frozen=True, kw_only=True) above class {cls.__name__}",
        )
    check_fields(cls, values["kind"], where)
    layer = build(cls, {key: value for key, value in values.items() if key != "kind"}, place)
    try:
        hash(layer)
    except TypeError as error:
        raise ConfigError(
            f"an option of {values['kind']} is mutable", where=where, got=str(error), fix="make it a tuple"
        ) from error
    return layer


def _find_class(field: str, name: str, where: str) -> type[Layer]:
    module, _, attribute = name.rpartition(".")
    # Not getattr, with which a lazy package would import what it is asked for.
    cls = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    if cls is None and not is_allowed(module):
        raise ConfigError(
            f"the model needs the class {name}, whose code you have not allowed",
            where=where,
            expected=f"permission to import {module}, which runs it",
            fix=f"if you trust it: --allow-module {module}; in a recipe, allow_modules: [{module}] in a job; "
            f"in Python, allow_modules=[{module!r}]",
        )
    cls = cls or import_custom(name, "class", where, is_block=False)
    base = BASES[field]
    if not (isinstance(cls, type) and issubclass(cls, base)):
        raise ConfigError(
            f"{name} is not a {base.__name__}",
            where=f"{where}, {source_of(cls)}",
            expected=f"a subclass of {base.__module__}.{base.__name__} whose method build makes the module",
        )
    module_digests(cast("Any", cls))  # now, while its files are still those that were imported
    return cls
