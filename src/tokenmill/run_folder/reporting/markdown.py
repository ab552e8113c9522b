"""Markdown helpers for dataset and model cards: escaping, tables and YAML front matter."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tokenmill.run_folder.reporting import units

_MARKUP = re.compile(r"[\\`*\[\]<>|&~$#]|(?<![^\W_])_|_(?![^\W_])|^[-+=]")
"""Matches characters with a meaning in Markdown. An underscore inside a word has none."""
_FRONT_MATTER = re.compile(r"\s*---\r?\n(.*?)\n---", re.DOTALL)
_LIST_NUMBER = re.compile(r"^\d+(?=[.)](?: |$))")
"""Matches a number that Markdown would take for the start of a numbered list."""
_PLAIN = re.compile(r"(?!(?:y|n|yes|no|on|off|true|false|null)$)[a-z][a-z0-9_./-]*", re.IGNORECASE | re.ASCII)
"""Matches strings that YAML reads as strings even without quotes."""


def escape_markdown(text: str) -> str:
    """Escape a text, joined into one line, so that Markdown shows it literally."""
    escaped = _MARKUP.sub(r"\\\g<0>", units.printable(" ".join(text.split())))
    return _LIST_NUMBER.sub(r"\g<0>\\", escaped)


def write_table(columns: Sequence[str], alignment: str, rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table, or "" if it has no rows. ``alignment`` has ``l`` or ``r`` per column."""
    cells = [
        [f"{cell:,}" if isinstance(cell, int) else escape_markdown(str(cell)) for cell in row] for row in rows
    ]
    rule = ["---:" if side == "r" else ":---" for side in alignment]
    return "\n".join(f"| {' | '.join(row)} |" for row in (columns, rule, *cells)) if cells else ""


def write_front_matter(values: Mapping[str, Any]) -> str:
    """Return the YAML front matter that starts a card, with the given metadata."""
    lines = []  # written by hand, since a task need not have PyYAML
    for key, value in values.items():
        if isinstance(value, list):
            lines += [f"{key}:", *(f"- {_format_scalar(item)}" for item in value)]
        else:
            lines.append(f"{key}: {_format_scalar(value)}")
    return "\n".join(["---", *lines, "---"])


def _format_scalar(value: Any) -> str:
    """Format a value for YAML: a simple name without quotes, and anything else as JSON."""
    if isinstance(value, str) and _PLAIN.fullmatch(value):
        return value
    return json.dumps(value)


def read_front_matter(card: str) -> Mapping[str, Any]:
    """Return the metadata in a card's front matter, or an empty mapping if it is missing or invalid."""
    import yaml  # deferred: a task need not have a parser for YAML

    from tokenmill.config.yaml_limits import check_yaml_limits

    match = _FRONT_MATTER.match(card)
    if match is None:
        return {}
    try:
        check_yaml_limits(match[1])
        values = yaml.safe_load(match[1])
    except (yaml.YAMLError, ValueError):
        return {}
    return values if isinstance(values, dict) else {}
