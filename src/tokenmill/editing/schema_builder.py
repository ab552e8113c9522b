"""JSON schemas of config classes, with the description of each key and the default that a new run gets."""

import dataclasses
import json
from typing import Any, cast

from tokenmill.config.values import plain
from tokenmill.config.yaml_values import format_value
from tokenmill.editing.docstrings import read_declarations, summarize
from tokenmill.recipes.keys.block_defaults import NEW_BLOCK_DEFAULTS
from tokenmill.recipes.keys.schema import Schema, TypeSchemaBuilder

__all__: list[str] = []


class SchemaBuilder(TypeSchemaBuilder):
    """Builds schemas for editors and the manual. A key that must be given only lacks a ``default``."""

    def _describe_class(self, cls: type[Any]) -> Schema:
        return {"description": summarize(cls).replace("``", "`")}

    def _describe_field(self, cls: type[Any], item: dataclasses.Field[Any]) -> Schema:
        described = _describe_default(item) | _describe_new_default(cls, item)
        if meaning := read_declarations(cast("Any", cls))[item.name][1]:
            described["description"] = meaning.replace("``", "`")
        return described


def _describe_new_default(cls: type[Any], item: dataclasses.Field[Any]) -> Schema:
    """Return the default that the loader writes into a block, whose class keeps the first one."""
    for new in NEW_BLOCK_DEFAULTS:
        if (
            cls.__module__.startswith("tokenmill.")
            and getattr(cls, "kind", "") == new.kind
            and item.name == new.key
        ):
            if not new.only_with:
                return {"default": new.value}
            return {"default": new.value, "x-default-with": new.only_with, "x-default-else": item.default}
    return {}


def _read_default(item: dataclasses.Field[Any]) -> Any:
    return item.default if item.default_factory is dataclasses.MISSING else item.default_factory()


def _describe_default(item: dataclasses.Field[Any]) -> Schema:
    if _read_default(item) is dataclasses.MISSING:
        return {}
    default = _as_written(_read_default(item))
    try:
        json.dumps(default, allow_nan=False)
    except ValueError:  # JSON has no infinity
        return {"x-default-yaml": format_value(default, item.name)}
    except TypeError:  # a custom class may have any object as a default
        return {"x-default-yaml": repr(default)}
    return {"default": default}


def _as_written(value: Any) -> Any:
    """Return a value as a recipe would have it: a config has its kind, and what differs from its defaults."""
    if isinstance(value, list | tuple):
        return [_as_written(item) for item in value]
    if not dataclasses.is_dataclass(value):
        return plain(value)
    return {
        item.name: _as_written(getattr(value, item.name))
        for item in dataclasses.fields(value)
        if item.init and (item.name == "kind" or getattr(value, item.name) != _read_default(item))
    }
