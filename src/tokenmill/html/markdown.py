"""Markdown for the cards of data sets and models: users' text, and the front matter."""

import re
from collections.abc import Mapping
from typing import Any

import yaml

from tokenmill.html import units
from tokenmill.yaml_limits import check_yaml_limits

__all__: list[str] = []

_MARKUP = re.compile(r"[\\`*\[\]<>|&~$#]|(?<![^\W_])_|_(?![^\W_])|^[-+=]")
_FRONT_MATTER = re.compile(r"\s*---\r?\n(.*?)\n---", re.DOTALL)
_LIST_NUMBER = re.compile(r"^\d+(?=[.)](?: |$))")


def escape_markdown(text: str) -> str:
    """Return a text as one line that Markdown shows as it is."""
    escaped = _MARKUP.sub(r"\\\g<0>", units.printable(" ".join(text.split())))
    return _LIST_NUMBER.sub(r"\g<0>\\", escaped)


def write_front_matter(values: Mapping[str, Any]) -> str:
    """Return the lines that begin a card with its metadata."""
    return f"---\n{yaml.safe_dump(dict(values), sort_keys=False, allow_unicode=True)}---"


def read_front_matter(card: str) -> Mapping[str, Any]:
    """Return a card's metadata; none if they are missing or damaged."""
    match = _FRONT_MATTER.match(card)
    if match is None:
        return {}
    try:
        check_yaml_limits(match[1])
        values = yaml.safe_load(match[1])
    except (yaml.YAMLError, ValueError):
        return {}
    return values if isinstance(values, dict) else {}
