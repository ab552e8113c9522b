"""The verdicts of finished tunings, from the figures that their jobs have published."""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.results import VERDICT_TITLE

__all__: list[str] = []

_WARNINGS = ("Overfitting:", "Probably overfitting:")


def read_notes(manifest: Mapping[str, Any] | None, title: str) -> list[str]:
    """Return the sentences of a complete job's notes whose title begins so."""
    figures = manifest.get("figures", ()) if manifest else ()
    return [str(row[0]) for each in figures if each["title"].startswith(title) for row in each["rows"]]


def read_verdict(manifest: Mapping[str, Any] | None) -> list[str]:
    """Return the first sentence of a verdict, and that on overfitting, without which it would mislead."""
    sentences = read_notes(manifest, VERDICT_TITLE)
    return [*sentences[:1], *(each for each in sentences[1:] if each.startswith(_WARNINGS))]
