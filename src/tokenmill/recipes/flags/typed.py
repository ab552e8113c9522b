"""``TypedFlag``, a flag as the user typed it, with methods that parse its value for a recipe key."""

import os
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.key_schema import Schema, referred_name
from tokenmill.recipes.flags.key_walking import list_members

_BOOLEANS = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}


@dataclass(frozen=True)
class TypedFlag:
    """An option that the command itself does not have, with the words that followed it."""

    name: str
    """The flag's name without the leading dashes."""
    words: tuple[str, ...] = ()
    python_value: str = ""
    """The ``repr`` of the value if the flag was a keyword of a Python call, else empty."""

    def __str__(self) -> str:
        """Return the flag as it is typed into a shell, or into Python if it came from there."""
        if self.python_value:
            return f"{self.name.replace('-', '_')}={self.python_value}"
        return shlex.join([self.option, *self.words])

    @property
    def option(self) -> str:
        """The flag's name with the leading dashes."""
        return f"-{self.name}" if len(self.name) == 1 else f"--{self.name}"

    def replace_in(self, command: list[str], words: list[str]) -> list[str]:
        """Return ``command`` with this flag and its values replaced by ``words``.

        Returns an empty list if the flag and its values do not occur together in the command.
        """
        value = " ".join(self.words)
        joined_words = ["=".join(words)] if len(words) == 2 else words
        # The flag may have been typed as `--flag VALUE` or as `--flag=VALUE`.
        for old, new in (([self.option, *self.words], words), ([f"{self.option}={value}"], joined_words)):
            for start in range(len(command)):
                if command[start : start + len(old)] == old:
                    return [*command[:start], *new, *command[start + len(old) :]]
        return []

    def read_words(self) -> tuple[str, ...]:
        """Return the flag's values, of which there must be at least one.

        An empty value is an error, since it mostly comes from an unset shell variable.
        """
        if not self.words or not all(self.words):
            raise ConfigError(f"{self.option} needs a value", where=str(self), fix=f"{self.option} VALUE")
        return self.words

    def read_word(self) -> str:
        """Return the flag's single value. Several different values are an error."""
        first, *others = dict.fromkeys(self.read_words())
        if others:
            raise ConfigError(
                f"{self.option} takes one value",
                where=str(self),
                got=", ".join(self.words),
                fix=f"{self.option} {shlex.quote(first)}; quote a value that contains spaces",
            )
        return first

    def read_count(self, *, at_least: int = 1) -> int:
        """Return the flag's single value as a whole number."""
        text = self.read_word()
        if self.name == "gres":
            text = "1" if text == "gpu" else text.removeprefix("gpu:")
        if not text.isdecimal() or int(text) < at_least:
            expected = f"a whole number of at least {at_least}"
            raise ConfigError(
                "not a valid count", where=str(self), expected=expected, got=text, fix=f"{self.option} 2"
            )
        return int(text)

    def read_items(self) -> list[str]:
        """Return the flag's values, split at commas."""
        return [item.strip() for word in self.read_words() for item in word.split(",") if item.strip()]

    def read_switch(self) -> bool:
        """Return whether a switch is on. As in TRL, ``true`` or ``false`` may follow the flag."""
        word = self.read_word().lower() if self.words else "true"
        if word not in _BOOLEANS:
            raise ConfigError(
                f"{self.option} is a switch, so it can only be true or false",
                where=str(self),
                expected="no value, true or false",
                got=word,
                fix=f"pass {self.option} without a value; --help lists the options that take values",
            )
        return _BOOLEANS[word]

    def read_value(self, schema: Schema) -> Any:
        """Parse the flag's value for a key with this schema.

        Unlike in ``--set``, strings need no quotes and lists need no brackets.

        >>> TypedFlag("prompt", ("{text}",)).read_value({"type": "string"})
        '{text}'
        >>> TypedFlag("sizes", ("1,2", "3")).read_value({"type": "array"})
        [1, 2, 3]
        """
        members = {_name_type(member): member for member in list_members(schema)}
        types = members.keys() - {"null"}
        if types == {"boolean"} or ("boolean" in types and not self.words):
            return self.read_switch()
        if types == {"string"}:
            return self.read_word()
        if "array" in types and not self.read_words()[0].startswith(("[", "{")):
            # A value that contains a space is a sentence, so it is not split at commas.
            items = self.words if any(" " in word for word in self.words) else self.read_items()
            if len(items) > 1 or types == {"array"}:
                item_schema = members["array"].get("items")
                item_schema = item_schema if isinstance(item_schema, dict) else {}
                return [TypedFlag(self.name, (item,)).read_value(item_schema) for item in items]
        return yaml_values.parse_value(self.read_word(), str(self))


def _name_type(schema: Schema) -> str:
    return referred_name(schema) or str(schema.get("type", "any"))


class ImpliedFlag(TypedFlag):
    """A flag that a command has derived itself. Like a recipe's request, it yields to the flags of a site."""


def read_keyword_flags(keywords: Mapping[str, Any]) -> list[TypedFlag]:
    """Convert the keyword arguments of a Python call into flags. Keywords that are None are skipped.

    >>> [flag.words for flag in read_keyword_flags({"lr": 1e-4, "lora": True, "data": ["a", "b"]})]
    [('0.0001',), ('true',), ('a', 'b')]
    """
    flags = []
    for name, value in keywords.items():
        items = value if isinstance(value, list | tuple) and value else [value]
        if all(isinstance(item, str | os.PathLike) for item in items):
            flags.append(TypedFlag(name, tuple(map(os.fspath, items)), repr(value)))
        elif value is not None:
            flags.append(TypedFlag(name, (yaml_values.format_value(value, name),), f"{value!r:.200}"))
    return flags
