"""Read the verdicts of finished fine-tuning jobs from their manifests, for the UI.

A verdict is the note in a job's report that says in a few sentences how the fine-tuning went.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.results import VERDICT_TITLE

_WARNINGS = ("Overfitting:", "Probably overfitting:")


def read_notes(manifest: Mapping[str, Any] | None, title: str) -> list[str]:
    """Return the sentences of a complete job's notes whose title starts with ``title``."""
    figures = manifest.get("figures", ()) if manifest else ()
    return [str(row[0]) for figure in figures if figure["title"].startswith(title) for row in figure["rows"]]


def read_verdict(manifest: Mapping[str, Any] | None) -> list[str]:
    """Return the first sentence of a job's verdict, and any sentence about overfitting.

    The first sentence alone would mislead if the job overfitted.
    """
    sentences = read_notes(manifest, VERDICT_TITLE)
    return [*sentences[:1], *(sentence for sentence in sentences[1:] if sentence.startswith(_WARNINGS))]
