"""The shipped JSON schemas of recipes and sites, and the comment that names one to an editor."""

import json
import re
from pathlib import Path

from tokenmill.config.values import unknown
from tokenmill.recipes.keys.schema import Schema

__all__ = ["load_schema"]

SCHEMAS = ("recipe", "site")
_SCHEMA_LINE = re.compile(r"^# *yaml-language-server *:[^\r\n]*\r?\n?", re.MULTILINE)


def find_schema(name: str) -> Path:
    """Return the file of the schema ``recipe`` or ``site``."""
    if name not in SCHEMAS:
        raise unknown("schema", name, SCHEMAS, "tokenmill schema")
    return Path(__file__).absolute().with_name(f"{name}.schema.json")


def load_schema(name: str) -> Schema:
    """Return the JSON schema (draft 7) ``recipe`` or ``site``.

    Raises:
        ConfigError: there is no schema of this name.
    """
    schema: Schema = json.loads(find_schema(name).read_bytes())
    return schema


def format_schema_line(name: str) -> str:
    """Return the comment that names the installed schema, which needs no network and follows upgrades."""
    # A URI, because the language server would end a path at its first space.
    return f"# yaml-language-server: $schema={find_schema(name).as_uri()}"


def with_schema_line(text: str, name: str) -> str:
    """Return a YAML text that names the installed schema, unless the user has named one of their own."""
    found = _SCHEMA_LINE.search(text)
    if found and f"/tokenmill/editing/{name}.schema.json" not in found[0]:
        return text
    newline = "\r\n" if "\r\n" in text else "\n"
    return format_schema_line(name) + newline + without_schema_line(text)


def without_schema_line(text: str) -> str:
    """Return a YAML text without the comments that are meant for the language server."""
    return _SCHEMA_LINE.sub("", text)
