"""Show the clean scores in the terminal, the report and the HTML page, and as plain values.

benchmark  metric       items  score       seen  unseen  score on unseen
quiz       exact match  200    61.0 ± 3.5  100   100     22.0 ± 4.2
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.evaluation.analysis.scorecard import percent
from tokenmill.evaluation.clean.records import CleanScore, ModelSearch
from tokenmill.evaluation.metrics import Estimate
from tokenmill.operations.results import CLEAN_SCORES_NOTE_TITLE, CLEAN_SCORES_TITLE
from tokenmill.operations.tables import Table
from tokenmill.run_folder.reporting.markup import Html, join, note, table
from tokenmill.run_folder.reporting.page import card
from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.run_folder.reporting.units import with_error

Searches = Mapping[str, ModelSearch]
"""The search of each model's training data, by the model's name."""
_MAX_NAMED_MODELS = 3


def lay_out(searches: Searches) -> Table:
    """Return the headings and the rows of the table. The models of one metric are next to each other."""
    lines: dict[tuple[str, str], list[dict[str, str]]] = {}
    for model, search in searches.items():
        for score in search.scores:
            cells = {
                "benchmark": score.benchmark,
                "metric": score.metric.replace("_", " "),
                "model": model if len(searches) > 1 else "",
                "items": _format_count(score.num_items),
                "score": _format_value(score, score.value, score.stderr),
                "seen": _format_count(score.num_seen_items),
                "too short": _format_count(_count_unfindable(score) or None),
                "unseen": _format_count(score.num_unseen_items),
                "score on unseen": _format_unseen(score, search),
            }
            lines.setdefault((score.benchmark, score.metric), []).append(cells)
    rows = [cells for group in lines.values() for cells in group]
    headings = [heading for heading in next(iter(rows), ()) if any(cells[heading] for cells in rows)]
    return headings, [[cells[heading] for heading in headings] for cells in rows]


def _count_unfindable(score: CleanScore) -> int:
    if score.num_items is None or score.num_seen_items is None or score.num_unseen_items is None:
        return 0
    return score.num_items - score.num_seen_items - score.num_unseen_items


def _format_count(count: int | None) -> str:
    return "" if count is None else f"{count:,}"


def _format_value(score: CleanScore, value: float, stderr: float | None) -> str:
    if score.is_share:
        return percent(Estimate(value=value, stderr=stderr))
    return f"{value:.4g}" if stderr is None else with_error(value, stderr)


def _format_unseen(score: CleanScore, search: ModelSearch) -> str:
    if not search.is_searched:
        return "not searched"
    if score.unseen_value is None:
        return "–"
    text = _format_value(score, score.unseen_value, score.unseen_stderr)
    return f"{text} (partly searched)" if search.not_searched else text


def list_notes(searches: Searches) -> list[str]:
    """Return the sentences below the table, which say what was not searched."""
    models_by_gap: dict[str, list[str]] = {}
    for model, search in searches.items():
        for text in search.not_searched:
            models_by_gap.setdefault(text, []).append(model)
    notes = []
    for text, models in models_by_gap.items():
        names = ", ".join(models) if len(models) <= _MAX_NAMED_MODELS else f"{models[0]}, …, {models[-1]}"
        notes.append(f"Not searched for {names}: {text}.")
    if any(search.unfindable for search in searches.values()):
        notes.append(
            "Items that are too short to be recognized are not searched for, and do not count as unseen."
        )
    seen_sets = {
        frozenset((task, item_id) for task, items in search.seen.items() for item_id in items)
        for search in searches.values()
        if search.is_searched
    }
    if len(seen_sets) > 1:
        notes.append("The models have seen different items, so their unseen items differ too.")
    return notes


def list_values(searches: Searches) -> dict[tuple[str, str, str], dict[str, Any]]:
    """Return the columns that the clean scores add to a row of scores, by benchmark, metric and model."""
    return {
        (score.benchmark, score.metric, model): {
            "num_seen_items": score.num_seen_items,
            "num_unseen_items": score.num_unseen_items,
            "unseen_value": score.unseen_value,
            "unseen_stderr": score.unseen_stderr,
            "not_searched": "; ".join(search.not_searched) or None,
        }
        for model, search in searches.items()
        for score in search.scores
    }


def add_to_report(searches: Searches, report: Report) -> None:
    """Add the table and its notes to a job's report."""
    headings, rows = lay_out(searches)
    report.table(CLEAN_SCORES_TITLE, columns=headings, rows=rows)
    if notes := list_notes(searches):
        report.note(CLEAN_SCORES_NOTE_TITLE, *notes)


def build_section(searches: Searches) -> Html:
    """Return the section of an HTML page with the table and its notes. It is empty without models."""
    if not searches:
        return Html()
    return card(CLEAN_SCORES_TITLE, join(table(*lay_out(searches)), *map(note, list_notes(searches))))
