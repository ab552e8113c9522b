"""List the dotted keys of a recipe with their types, values and defaults.

``tokenmill fields``, shell completion and the web UI use these lists. The keys come from the JSON schema, so
no entry has to be imported.

>>> from tokenmill.cli.editing.schemas import load_schema
>>> job = {"entry": "tokenmill.data.pipeline.run", "config": {"blocks": [{"kind": "regex"}]}}
>>> keys = {key.name: key for key in list_keys(load_schema("recipe"), {"jobs": {"clean": job}})}
>>> keys["jobs.clean.config.blocks.regex.drop"].choices
('found', 'not_found')
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.config import yaml_values
from tokenmill.recipes.flags.key_schema import Schema, referred_name
from tokenmill.recipes.flags.key_walking import ABSENT, SchemaKey, list_members, walk_keys


@dataclass(frozen=True, kw_only=True)
class DescribedKey:
    """A key that ``--set`` accepts, described for display.

    ``value`` and ``default`` are YAML text, and are empty if the key has none.
    """

    name: str
    type: str
    value: str
    default: str
    meaning: str
    choices: tuple[str, ...]
    part_of: str = ""
    """The optional section that contains the key, such as ``lora``, if that section is not set.

    The key's default then has no effect.
    """


def list_keys(schema: Schema, written: Mapping[str, Any], *, is_stored: bool = False) -> list[DescribedKey]:
    """Return the leaf keys of a schema, with the values that the mapping ``written`` gives them.

    Optional sections that are turned off are listed too. With ``is_stored``, the defaults are those of a
    job's record, into which the recipe's own defaults have already been written.
    """
    keys = walk_keys(schema, schema["definitions"], written)
    return [_describe(key, is_stored) for key in keys if key.is_innermost or key.is_off]


def list_recipe_keys(schema: Schema, recipe: Mapping[str, Any]) -> list[DescribedKey]:
    """Return the keys of a recipe, without the sections and keys that ``--set`` cannot add to it."""
    missing_sections = {"benchmarks", "budget"} - recipe.keys()
    hidden_sections = missing_sections | {"options"}
    keys = [key for key in list_keys(schema, recipe) if key.name.partition(".")[0] not in hidden_sections]
    # The loader resolves `extends` before it applies any override.
    return [key for key in keys if not re.fullmatch(r"jobs\.[^.]+\.extends", key.name)]


def describe_type(schema: Schema) -> str:
    """Describe the type of a schema in words, such as ``list of string``. A config class gives its name."""
    if "anyOf" in schema:
        return " | ".join(dict.fromkeys(map(describe_type, list_members(schema))))
    if "enum" in schema:
        return " | ".join(map(format_yaml, schema["enum"]))
    if isinstance(schema.get("items"), list):  # a tuple, with one schema per position
        return f"[{', '.join(map(describe_type, schema['items']))}]"
    if item_schema := schema.get("items") or schema.get("additionalProperties"):
        item_type = describe_type(item_schema)
        container = "list" if "items" in schema else "mapping"
        return f"{container} of ({item_type})" if " | " in item_type else f"{container} of {item_type}"
    if schema.get("required") == ["kind"]:  # one of several classes, selected by `kind`
        return "{kind: ...}"
    json_types = schema.get("type", "any")
    json_type = json_types if isinstance(json_types, str) else json_types[0]
    return referred_name(schema) or {"object": "mapping", "array": "list"}.get(json_type, json_type)


def format_default(schema: Schema) -> str:
    """Return the default of a key as YAML, or an empty string if it has no default."""
    return format_yaml(schema["default"]) if "default" in schema else schema.get("x-default-yaml", "")


def format_yaml(value: Any) -> str:
    """Format a value as YAML for ``--set``, with no quotes around simple words.

    >>> format_yaml({"languages": ["en", "true", "a b"]})
    '{languages: [en, "true", "a b"]}'
    """
    if isinstance(value, Mapping):
        pairs = (f"{format_yaml(key)}: {format_yaml(item)}" for key, item in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(format_yaml, value))}]"
    # A word needs no quotes, unless YAML would read it as a boolean or as null.
    if isinstance(value, str) and re.fullmatch(r"(?i)(?!(true|false|null)$)[a-z_][\w./-]*", value):
        return value
    return yaml_values.format_value(value, "a recipe")


def _describe(key: SchemaKey, is_stored: bool) -> DescribedKey:
    schema = key.schema
    if is_stored and "x-stored-default" in schema:
        schema = schema | {"default": schema["x-stored-default"]}
    # `entry` and `kind` list the shipped names, but may also accept any string, such as a user's own class.
    takes_any_name = list_members(schema)[-1].get("type") == "string"
    is_free_name = takes_any_name and key.path[-1] in ("entry", "kind")
    return DescribedKey(
        name=".".join(key.path),
        type="string" if is_free_name else describe_type(schema),
        value="" if key.value is ABSENT else format_yaml(key.value),
        default=format_default(schema),
        meaning=schema.get("description", ""),
        choices=tuple(_find_choices(schema)),
        part_of=".".join(key.part_of),
    )


def _find_choices(schema: Schema) -> Iterator[str]:
    """Yield the values that a boolean or an enum accepts, as YAML."""
    for member in list_members(schema):
        choices = [True, False] if referred_name(member) == "boolean" else member.get("enum", ())
        yield from map(format_yaml, choices)
