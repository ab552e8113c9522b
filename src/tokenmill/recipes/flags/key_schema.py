"""Build a JSON schema from the types of config classes, which accepts what ``values.build`` accepts.

The schemas for editors, ``tokenmill fields`` and the lookup of keys use it. Two checks are left to the
loader. It checks ranges, since they are code. It also reports missing keys, since a file may leave them to
``--set`` or to a budget.
"""

import dataclasses
import types
import typing
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tokenmill.base.quantities import PATTERNS
from tokenmill.config.values import ByName, find_quantity

Schema = dict[str, Any]

_REFERENCE = r"^\$\{jobs\..+\}$"
# Editors read 20_000 as text, since YAML 1.2 has no such numbers. Our loader has them.
_GROUPED_INTEGER = r"^[-+]?[0-9]+_[0-9_]*$"
_GROUPED_NUMBER = r"^(?=.*_)[-+]?[0-9][0-9_]*(\.[0-9_]*)?([eE][-+]?[0-9]+)?$"
_SCALARS = {int: ("integer", _GROUPED_INTEGER), float: ("number", _GROUPED_NUMBER), bool: ("boolean", "")}
_EXPECTED = {"integer": "an integer", "boolean": "true or false", "object": "a mapping", "array": "a list"}


def refer_to(name: str) -> Schema:
    """Return a ``$ref`` schema that refers to the definition ``name``."""
    return {"$ref": f"#/definitions/{name}"}


def referred_name(schema: Schema) -> str:
    """Return the name of the definition that a schema refers to, or "" if it is not a ``$ref``."""
    return str(schema.get("$ref", "")).rpartition("/")[2]


def build_case(key: str, names: list[str], then: Schema) -> Schema:
    """Return the item of ``allOf`` that applies a schema to mappings whose ``key`` is one of the names."""
    return {"if": {"type": "object", "required": [key], "properties": {key: {"enum": names}}}, "then": then}


def read_cases(schema: Schema) -> dict[tuple[str, str], Schema]:
    """Return the schemas that were given to ``build_case``, by key and name."""
    return {
        (key, name): case["then"]
        for case in schema.get("allOf", ())
        for key, condition in case["if"]["properties"].items()
        for name in condition["enum"]
    }


class TypeSchemaBuilder:
    """Builds the schemas of types, and collects the definitions that they refer to.

    It does not read source code, which a class defined in a notebook lacks. A subclass adds descriptions and
    defaults.
    """

    def __init__(self, *, has_references: bool, definitions: Schema | None = None) -> None:
        """Set up the basic definitions.

        Args:
            has_references: whether any value may also be a ``${jobs.…}`` reference.
            definitions: the definitions so far, which are extended in place.
        """
        self.has_references = has_references
        self.definitions = {} if definitions is None else definitions
        self._names: dict[type[Any], str] = {}
        for name, pattern in _SCALARS.values():
            self.definitions[name] = self._build_type(name, pattern)
        for name, pattern in PATTERNS.items():
            self.definitions[name] = {"type": "string", "pattern": pattern}
        if has_references:
            self.definitions["reference"] = {"type": "string", "pattern": _REFERENCE}

    def build(self, hint: Any) -> Schema:
        """Return the schema of a type."""
        origin = typing.get_origin(hint)
        arguments = typing.get_args(hint)
        if origin in (typing.Union, types.UnionType, typing.Annotated):
            return self._build_union([hint] if origin is typing.Annotated else arguments)
        if origin is typing.Literal:
            return self.build_choice({"enum": list(arguments)})
        if isinstance(origin, type) and issubclass(origin, Collection) and arguments:
            return self._build_container(origin, arguments)
        if _is_dataclass_type(hint):
            return refer_to(self._define(hint))
        if hint in _SCALARS:
            return refer_to(_SCALARS[hint][0])
        return {str: {"type": "string"}, type(None): {"type": "null"}}.get(hint, {})

    def build_choice(self, *choices: Schema) -> Schema:
        """Return a schema that accepts any of ``choices``, and a ``${jobs.…}`` reference if allowed."""
        return _any_of([*choices, refer_to("reference")] if self.has_references else choices)

    def _build_type(self, name: str, pattern: str = "") -> Schema:
        """Return the schema of a JSON type that also accepts strings matching ``pattern``, or references.

        It uses a list of types, because ``anyOf`` would obscure the errors inside the value.
        """
        pattern = "|".join(filter(None, [pattern, _REFERENCE if self.has_references else ""]))
        if not pattern:
            return {"type": name}
        message = f"Expected {_EXPECTED.get(name, f'a {name}')}."
        return {"type": [name, "string"], "pattern": pattern, "patternErrorMessage": message}

    def _build_container(self, origin: type[Any], arguments: Sequence[Any]) -> Schema:
        if issubclass(origin, Mapping):
            return self._build_type("object") | {"additionalProperties": self.build(arguments[-1])}
        if origin is not tuple or arguments[-1] is ...:
            return self._build_type("array") | {"items": self.build(arguments[0])}
        items = [self.build(argument) for argument in arguments]
        return self._build_type("array") | {"items": items, "minItems": len(items), "maxItems": len(items)}

    def _build_union(self, members: Sequence[Any]) -> Schema:
        # A member that is marked ByName allows the user's own classes. A union with such a member, or with
        # several dataclasses, chooses its class by the key `kind`.
        listed = [_strip_annotated(member) for member in members if not _is_by_name(member)]
        has_custom = len(listed) < len(members)
        classes = [member for member in listed if _is_dataclass_type(member)]
        if len(classes) < 2 and not has_custom:
            return _any_of([self.build(member) for member in listed])
        others = [self.build(member) for member in listed if member not in classes]
        return _any_of([*others, self._build_kinds(classes, has_custom=has_custom)])

    def _build_kinds(self, classes: Sequence[type[Any]], *, has_custom: bool) -> Schema:
        """Return the schema of a mapping whose ``kind`` selects its class."""
        kinds = {cls: list(typing.get_args(typing.get_type_hints(cls).get("kind"))) for cls in classes}
        names = sorted(name for class_kinds in kinds.values() for name in class_kinds)
        choices: list[Schema] = [{"enum": names}] if names else []
        if has_custom:
            message = "Expected a known kind, or the dotted name of your own class."
            choices.append({"type": "string", "pattern": r"\.", "patternErrorMessage": message})
        cases = [build_case("kind", class_kinds, self.build(cls)) for cls, class_kinds in kinds.items()]
        schema = {"required": ["kind"], "properties": {"kind": self.build_choice(*choices)}}
        return self._build_type("object") | schema | ({"allOf": cases} if cases else {})

    def _define(self, cls: type[Any]) -> str:
        """Add the definition of a dataclass, and return its name."""
        if cls not in self._names:
            name = f"{cls.__module__}.{cls.__name__}" if cls.__name__ in self.definitions else cls.__name__
            # The name is taken before the fields are built, since a class may refer to itself.
            self._names[cls] = name
            self.definitions[name] = self._describe_class(cls)
            self.definitions[name] |= self._build_type("object") | {"additionalProperties": False}
            self.definitions[name]["properties"] = self._build_fields(cls)
        return self._names[cls]

    def _build_fields(self, cls: type[Any]) -> Schema:
        hints = typing.get_type_hints(cls, include_extras=True)
        return {
            item.name: self._build_field(item.name, hints[item.name]) | self._describe_field(cls, item)
            for item in dataclasses.fields(cls)
            if item.init
        }

    def _build_field(self, name: str, hint: Any) -> Schema:
        quantity = find_quantity(name, hint)
        return _any_of([self.build(hint), refer_to(quantity)]) if quantity else self.build(hint)

    def _describe_class(self, cls: type[Any]) -> Schema:
        return {}

    def _describe_field(self, cls: type[Any], item: dataclasses.Field[Any]) -> Schema:
        return {}


def _is_dataclass_type(hint: Any) -> bool:
    return isinstance(hint, type) and dataclasses.is_dataclass(hint)


def _is_by_name(hint: Any) -> bool:
    return any(isinstance(mark, ByName) for mark in getattr(hint, "__metadata__", ()))


def _strip_annotated(hint: Any) -> Any:
    return typing.get_args(hint)[0] if typing.get_origin(hint) is typing.Annotated else hint


def _any_of(choices: Sequence[Schema]) -> Schema:
    """Return a schema that accepts any of ``choices``, with nested ``anyOf`` lists flattened."""
    flat = [inner for choice in choices for inner in choice.get("anyOf", [choice])]
    return flat[0] if len(flat) == 1 else {"anyOf": flat}
