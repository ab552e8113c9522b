"""Load the shipped JSON schemas of recipes and sites, and point editors to them.

An editor finds the schema of a YAML file through a ``# yaml-language-server:`` comment. The commands that
write recipes and sites add that comment with the functions here.
"""

import json
import re
from pathlib import Path

from tokenmill.config.values import unknown
from tokenmill.recipes.flags.key_schema import Schema

SCHEMAS = ("recipe", "site")
_SCHEMA_LINE = re.compile(r"^# *yaml-language-server *:[^\r\n]*\r?\n?", re.MULTILINE)


def find_schema(name: str) -> Path:
    """Return the path of a shipped schema. ``name`` is ``recipe`` or ``site``."""
    if name not in SCHEMAS:
        raise unknown("schema", name, SCHEMAS, "tokenmill schema")
    return Path(__file__).absolute().with_name(f"{name}.schema.json")


def load_schema(name: str) -> Schema:
    """Load a shipped JSON schema (draft 7). ``name`` is ``recipe`` or ``site``.

    Raises:
        ConfigError: there is no schema of this name.
    """
    schema: Schema = json.loads(find_schema(name).read_bytes())
    return schema


def format_schema_line(name: str) -> str:
    """Return the YAML comment that points an editor to the installed schema file.

    A local file needs no network, and changes with each upgrade of tokenmill.
    """
    # A URI, because the language server would end a path at its first space.
    return f"# yaml-language-server: $schema={find_schema(name).as_uri()}"


def with_schema_line(text: str, name: str) -> str:
    """Add the schema comment to the top of a YAML text, replacing an earlier one from tokenmill.

    A text that names any other schema is returned unchanged.
    """
    existing_line = _SCHEMA_LINE.search(text)
    if existing_line and f"/editing/{name}.schema.json" not in existing_line[0]:
        return text
    newline = "\r\n" if "\r\n" in text else "\n"
    return format_schema_line(name) + newline + without_schema_line(text)


def without_schema_line(text: str) -> str:
    """Remove all ``yaml-language-server`` comments from a YAML text."""
    return _SCHEMA_LINE.sub("", text)
