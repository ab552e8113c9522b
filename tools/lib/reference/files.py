"""The generated files and their texts."""

import json
from pathlib import Path
from typing import Any

from tools.lib.manual_pages import GENERATED_NOTICE
from tools.lib.reference.commands import build_command_table, format_commands_page
from tools.lib.reference.flags import format_flags_page
from tools.lib.reference.option_pages import format_option_pages
from tools.lib.reference.schemas import build_recipe_schema, build_site_schema, find_entries

_DATA = "src/tokenmill/cli/editing"
_MAX_COLUMNS = 160


def find_stale_files(root: Path) -> dict[str, str]:
    """Return the right text of each generated file that a checkout lacks or has in another version."""
    entries = find_entries()
    recipe = build_recipe_schema(entries)
    site = build_site_schema()
    data = {"recipe.schema": recipe, "site.schema": site, "commands": build_command_table()}
    pages = {
        "commands.md": format_commands_page(),
        "flags.md": format_flags_page(),
        **format_option_pages(recipe, site, entries),
    }
    texts = {f"{_DATA}/{name}.json": _format_json(value) + "\n" for name, value in data.items()}
    texts |= {f"docs/reference/{name}": f"{text}\n\n{GENERATED_NOTICE}\n" for name, text in pages.items()}
    old = {name: (root / name).read_text("utf-8") for name in texts if (root / name).exists()}
    return {name: text for name, text in texts.items() if old.get(name) != text}


def _format_json(value: Any, key: str = "", indent: str = "") -> str:
    """Return JSON with about one line for each option, so that a change is a short diff."""
    inner = indent + " "
    if key == "allOf":
        return "[\n" + ",\n".join(inner + json.dumps(item) for item in value) + "]"
    if not isinstance(value, dict) or len(json.dumps(value)) <= _MAX_COLUMNS:
        return json.dumps(value)
    items = [f"{json.dumps(name)}: {_format_json(item, name, inner)}" for name, item in value.items()]
    if indent and key not in ("definitions", "properties"):
        return "{" + ", ".join(items) + "}"
    return "{\n" + ",\n".join(inner + item for item in items) + "}"
