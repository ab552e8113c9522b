"""List the dotted keys of a JSON schema, guided by the values that a recipe has written for it.

The written values matter because they select a block's kind, a job's entry and the items of lists. Short
keys, ``tokenmill fields`` and completion use these keys.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.config import values
from tokenmill.config.values import nearest
from tokenmill.recipes.flags.key_schema import Schema, read_cases, referred_name

ABSENT: Any = object()
"""The marker for a key that is not written. None cannot serve, since null is a value."""
_MAX_DEPTH = 10
"""The depth at which the walk stops, since a custom config class may refer to itself."""


@dataclass(frozen=True, kw_only=True)
class SchemaKey:
    """A key that ``--set`` takes."""

    path: values.Path
    schema: Schema
    value: Any
    """The written value, or ``ABSENT``."""
    is_innermost: bool
    part_of: values.Path
    """The path of the outermost optional config above this key that is turned off, or an empty path."""

    @property
    def is_off(self) -> bool:
        """Whether the key is null, or is unwritten with a default that is not a mapping.

        The defaults of the keys below it then have no effect.
        """
        if self.value is ABSENT:
            return not isinstance(self.schema.get("default", {}), Mapping)
        return self.value is None

    @property
    def is_open(self) -> bool:
        """Whether the key's value is a mapping that takes any key."""
        return any(
            isinstance(member.get("additionalProperties"), dict) for member in list_members(self.schema)
        )


def walk_keys(
    schema: Schema,
    definitions: Schema,
    value: Any = ABSENT,
    path: values.Path = (),
    part_of: values.Path = (),
) -> Iterator[SchemaKey]:
    """Yield the key at ``path``, and then all keys below it.

    The written ``value`` selects the entries, kinds and list items that are walked.
    """
    children = _find_children(schema, value, definitions) if len(path) < _MAX_DEPTH else {}
    key = SchemaKey(path=path, schema=schema, value=value, is_innermost=not children, part_of=part_of)
    yield key
    if key.is_off and not part_of:
        part_of = path
    for name, (child_schema, child_value) in children.items():
        yield from walk_keys(child_schema, definitions, child_value, (*path, name), part_of)


def _find_children(schema: Schema, value: Any, definitions: Schema) -> dict[str, tuple[Schema, Any]]:
    """Return the schema and the value of each key directly below a value."""
    member_schemas = [definitions.get(referred_name(member), member) for member in list_members(schema)]
    # A list: its items are named by their kind or their index.
    if isinstance(value, list):
        if not any("array" in choice.get("type", "array") for choice in member_schemas):
            return {}  # a list is a mistake here
        item_schema: Schema = next(
            (choice["items"] for choice in member_schemas if isinstance(choice.get("items"), dict)), {}
        )
        return {name: (item_schema, item) for name, item in _name_items(value).items()}
    if not isinstance(value, Mapping) and value not in (ABSENT, None):
        return {}  # an override cannot go through a plain value, nor through a reference
    # A mapping: its keys are the fields of its class, and any other keys that are written.
    written = {str(key): item for key, item in value.items()} if isinstance(value, Mapping) else {}
    mapping: Schema = next((choice for choice in member_schemas if "object" in choice.get("type", ())), {})
    # Without a written `kind`, no class is selected, so no keys are known.
    if not written and mapping.get("required") == ["kind"]:
        return {}
    mapping = _with_selected_case(mapping, written, definitions)
    fields = {
        key: field for key, field in mapping.get("properties", {}).items() if "doNotSuggest" not in field
    }
    if value is ABSENT and isinstance(schema.get("default"), Mapping):
        # The owner of a config may give it other defaults than those of its class.
        fields |= {key: fields[key] | {"default": item} for key, item in schema["default"].items() if fields}
    fields |= {key: _find_other_field(mapping, key) for key in written if key not in fields}
    return {key: (field, written.get(key, ABSENT)) for key, field in fields.items()}


def _find_other_field(mapping: Schema, key: str) -> Schema:
    """Return the schema of a written key that is not a field: a user-chosen name, or a mistake."""
    others = mapping.get("additionalProperties", {})
    if others is False and "patternProperties" not in mapping:
        near = nearest(key, mapping["properties"])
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
    kinds = {index: item.get("kind") for index, item in enumerate(items) if isinstance(item, Mapping)}
    named = {}
    for index, kind in kinds.items():
        is_named = isinstance(kind, str) and "." not in kind and list(kinds.values()).count(kind) == 1
        named[str(kind if is_named else index)] = items[index]
    return named


def list_members(schema: Schema) -> list[Schema]:
    """Return the members of a union schema, without references and hidden members."""
    if "anyOf" not in schema:
        return [schema]
    return [
        member
        for member in schema["anyOf"]
        if referred_name(member) != "reference" and "doNotSuggest" not in member
    ]
