"""The dotted keys of a recipe with their types, values and defaults, from its schema. No entry is imported.

>>> from tokenmill.editing.schemas import load_schema
>>> job = {"entry": "tokenmill.data.pipeline.run", "config": {"blocks": [{"kind": "regex"}]}}
>>> keys = {key.name: key for key in list_keys(load_schema("recipe"), {"jobs": {"clean": job}})}
>>> keys["jobs.clean.config.blocks.regex.drop"].choices
('found', 'not_found')
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import config
from tokenmill.editing.schemas import Schema, read_cases, referred_name

__all__: list[str] = []

_ABSENT: Any = object()
"""Stands for the value of a key that is not written, since null is a value."""
_MAX_DEPTH = 10
"""A custom config class may refer to itself."""


@dataclass(frozen=True, kw_only=True)
class DescribedKey:
    """A key that ``--set`` takes. Values are YAML, and empty where there is none."""

    name: str
    type: str
    value: str
    default: str
    meaning: str
    choices: tuple[str, ...]
    part_of: str = ""
    """The optional config above it, such as ``lora``, if that is not set: the default then has no effect."""


def list_keys(schema: Schema, written: Mapping[str, Any]) -> list[DescribedKey]:
    """Return the innermost keys of a schema and of its written values, and optional configs that are off."""
    return list(_walk(schema, written, (), schema["definitions"]))


def list_recipe_keys(schema: Schema, recipe: Mapping[str, Any]) -> list[DescribedKey]:
    """Return the keys of a recipe, without the sections that ``--set`` cannot add to it."""
    absent = {"benchmarks", "budget"} - recipe.keys()
    return [key for key in list_keys(schema, recipe) if key.name.partition(".")[0] not in absent]


def describe_type(schema: Schema) -> str:
    """Put a schema into words; a config class is named."""
    if "anyOf" in schema:
        return " | ".join(dict.fromkeys(map(describe_type, _alternatives(schema))))
    if "enum" in schema:
        return " | ".join(map(format_yaml, schema["enum"]))
    if isinstance(schema.get("items"), list):
        return f"[{', '.join(map(describe_type, schema['items']))}]"
    if inner := schema.get("items") or schema.get("additionalProperties"):
        text = describe_type(inner)
        return f"{'list' if 'items' in schema else 'mapping'} of {f'({text})' if ' | ' in text else text}"
    if schema.get("required") == ["kind"]:
        return "{kind: ...}"
    kind = schema.get("type", "any")
    name = kind if isinstance(kind, str) else kind[0]
    return referred_name(schema) or {"object": "mapping", "array": "list"}.get(name, name)


def format_default(schema: Schema) -> str:
    """Return the default of a key as YAML; empty if it has none."""
    return format_yaml(schema["default"]) if "default" in schema else schema.get("x-default-yaml", "")


def format_yaml(value: Any) -> str:
    """Return a value as ``--set`` takes it, with no quotes around simple words.

    >>> format_yaml({"languages": ["en", "true", "a b"]})
    '{languages: [en, "true", "a b"]}'
    """
    if isinstance(value, Mapping):
        pairs = (f"{format_yaml(key)}: {format_yaml(item)}" for key, item in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(format_yaml, value))}]"
    if isinstance(value, str) and re.fullmatch(r"(?i)(?!(true|false|null)$)[a-z_][\w./-]*", value):
        return value
    return config.format_value(value, "a recipe")


def _walk(schema: Schema, value: Any, path: config.Path, definitions: Schema) -> Iterator[DescribedKey]:
    children = _find_children(schema, value, definitions) if len(path) < _MAX_DEPTH else {}
    is_off = value is None or (value is _ABSENT and not isinstance(schema.get("default", {}), Mapping))
    if is_off or not children:
        is_open = {"type": "string"}.items() <= _alternatives(schema)[-1].items()
        yield DescribedKey(
            name=".".join(path),
            type="string" if is_open and path[-1] in ("entry", "kind") else describe_type(schema),
            value="" if value is _ABSENT else format_yaml(value),
            default=format_default(schema),
            meaning=schema.get("description", ""),
            choices=tuple(_find_choices(schema)),
        )
    for key, (inner, item) in children.items():
        for found in _walk(inner, item, (*path, key), definitions):
            yield replace(found, part_of=".".join(path)) if is_off else found


def _find_children(schema: Schema, value: Any, definitions: Schema) -> dict[str, tuple[Schema, Any]]:
    """Return the schema and the value of each key directly below a value."""
    choices = [definitions.get(referred_name(each), each) for each in _alternatives(schema)]
    if isinstance(value, list):
        items: Schema = next((each["items"] for each in choices if isinstance(each.get("items"), dict)), {})
        return {name: (items, item) for name, item in _name_items(value).items()}
    if not isinstance(value, Mapping) and value not in (_ABSENT, None):
        return {}  # an override cannot go through a plain value, nor through a reference
    written = {str(key): item for key, item in value.items()} if isinstance(value, Mapping) else {}
    mapping: Schema = next((each for each in choices if "object" in each.get("type", ())), {})
    if not written and mapping.get("required") == ["kind"]:
        return {}
    mapping = _with_selected_case(mapping, written, definitions)
    fields = {key: each for key, each in mapping.get("properties", {}).items() if "doNotSuggest" not in each}
    if value is _ABSENT and isinstance(schema.get("default"), Mapping):
        # The owner of a config may give it other defaults than those of its class.
        fields |= {key: fields[key] | {"default": item} for key, item in schema["default"].items() if fields}
    fields |= {key: _find_other_field(mapping, key) for key in written if key not in fields}
    return {key: (field, written.get(key, _ABSENT)) for key, field in fields.items()}


def _find_other_field(mapping: Schema, key: str) -> Schema:
    """Return the schema of a written key that is no field: a name that the user chose, or a mistake."""
    others = mapping.get("additionalProperties", {})
    if others is False and "patternProperties" not in mapping:
        near = config.nearest(key, mapping["properties"])
        return {"description": f"Unknown key; {near}" if near else "Unknown key."}
    return others or {}


def _with_selected_case(mapping: Schema, written: Mapping[str, Any], definitions: Schema) -> Schema:
    """Return the schema of a mapping, with the keys that its ``entry`` or its ``kind`` selects."""
    for (key, name), then in read_cases(mapping).items():
        if written.get(key) == name:
            selected = definitions.get(referred_name(then), then)
            return {**mapping, **selected, "properties": mapping["properties"] | selected["properties"]}
    return mapping


def _name_items(items: list[Any]) -> dict[str, Any]:
    """Return the mappings of a list by their key in an override: a unique kind, or else the index."""
    if not all(isinstance(item, Mapping) for item in items):
        return {}
    kinds = [str(item.get("kind", "")) for item in items]
    return {
        kind if kind.isidentifier() and kinds.count(kind) == 1 else str(index): item
        for index, (kind, item) in enumerate(zip(kinds, items, strict=True))
    }


def _alternatives(schema: Schema) -> list[Schema]:
    """Return the members of a union that are worth naming: no references, and no deprecated names."""
    if "anyOf" not in schema:
        return [schema]
    return [
        each for each in schema["anyOf"] if referred_name(each) != "reference" and "doNotSuggest" not in each
    ]


def _find_choices(schema: Schema) -> Iterator[str]:
    for each in _alternatives(schema):
        yield from map(
            format_yaml, [True, False] if referred_name(each) == "boolean" else each.get("enum", ())
        )
