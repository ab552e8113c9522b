"""Build JSON schemas of config classes, with each key's description and its default for new runs.

The shipped schemas are generated this way. ``tokenmill fields`` also uses this module for a user's own
entries and blocks.
"""

import dataclasses
import json
from typing import Any, cast

from tokenmill.cli.editing.docstrings import read_declarations, summarize
from tokenmill.config.values import plain
from tokenmill.config.yaml_values import format_value
from tokenmill.recipes.flags.key_schema import Schema, TypeSchemaBuilder
from tokenmill.recipes.job_defaults import list_usual_defaults


class SchemaBuilder(TypeSchemaBuilder):
    """Builds the schemas for editors and the manual.

    A required key can be recognized only by its missing ``default``. If recipes give a key another default
    than its class does, ``x-stored-default`` has the class's, which applies to a stored job without the key.
    """

    def _describe_class(self, cls: type[Any]) -> Schema:
        return {"description": summarize(cls).replace("``", "`")}

    def _describe_field(self, cls: type[Any], item: dataclasses.Field[Any]) -> Schema:
        described = _describe_default(item)
        usual_defaults = list_usual_defaults(cls)
        if item.name in usual_defaults:
            described = {"default": usual_defaults[item.name], "x-stored-default": described["default"]}
        _, docstring = read_declarations(cast("Any", cls))[item.name]
        if docstring:
            described["description"] = docstring.replace("``", "`")
        return described


def _read_default(item: dataclasses.Field[Any]) -> Any:
    return item.default if item.default_factory is dataclasses.MISSING else item.default_factory()


def _describe_default(item: dataclasses.Field[Any]) -> Schema:
    """Return the schema keyword for a field's default. A default that JSON cannot hold is given as text."""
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
    """Return a value as it would be written in a recipe.

    A config object becomes a mapping with its ``kind`` and the fields that differ from their defaults.
    """
    if isinstance(value, list | tuple):
        return [_as_written(item) for item in value]
    if not dataclasses.is_dataclass(value):
        return plain(value)
    return {
        item.name: _as_written(getattr(value, item.name))
        for item in dataclasses.fields(value)
        if item.init and (item.name == "kind" or getattr(value, item.name) != _read_default(item))
    }
