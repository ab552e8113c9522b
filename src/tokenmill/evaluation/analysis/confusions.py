"""Build confusion tables for classification tasks, for the terminal and for the HTML page.

A task with few labels gets a confusion matrix. With many labels, the terminal shows the most frequent
confusions, and the page has a row for each label with all its confusions.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

from tokenmill.evaluation.analysis import scorecard
from tokenmill.evaluation.analysis.scorecard import Models
from tokenmill.evaluation.classification import Confusion
from tokenmill.operations.results import CONFUSIONS_TITLE
from tokenmill.operations.tables import Table, measure_table
from tokenmill.run_folder.reporting.markup import Html, join, note, table
from tokenmill.run_folder.reporting.page import card, collapsed

_NO_LABEL = "(no label)"
_MAX_MATRIX_LABELS = 12
_MAX_CONFUSIONS = 10
_MAX_SHORT_TABLES = 3


def list_confusions(models: Models) -> list[dict[str, Any]]:
    """Return one row for each non-zero confusion count of every model and task."""
    return [
        {"benchmark": name, "model": model, "label": label, "answer": answer, "count": count}
        for model, result in models.items()
        for name, task in result["tasks"].items()
        for label, answer, count in task.get("confusions", ())
    ]


def list_short_tables(models: Models, width: int) -> list[tuple[str, Table]]:
    """Return (title, table) pairs for a terminal of ``width`` columns.

    Each table shows the best model's confusions on one of the first few classification tasks.
    """
    tables = []
    for row in scorecard.list_primary_rows(models):
        cells_by_model = {
            name: models[name]["tasks"].get(row.benchmark, {}).get("confusions") for name in row.scores
        }
        classified_models = [name for name, cells in cells_by_model.items() if cells]
        if not classified_models:
            continue
        best_model = max(classified_models, key=lambda name: row.scores[name].value)
        title = f"{CONFUSIONS_TITLE}{best_model} on {row.benchmark}"
        matrix = _build_matrix(cells_by_model[best_model])
        mistakes = _sort_wrong(cells_by_model[best_model])
        if matrix is not None and measure_table(*matrix) <= width:
            tables.append((f"{title}: true labels in rows, answers in columns", matrix))
        elif mistakes:  # the matrix is too large, so list the most frequent mistakes
            shown = [
                [label, _name(answer), f"{count:,}"] for label, answer, count in mistakes[:_MAX_CONFUSIONS]
            ]
            if len(mistakes) > len(shown):
                title += f": the {len(shown)} most frequent of {len(mistakes):,}; the HTML page lists all"
            tables.append((title, (["right label", "answer", "items"], shown)))
    return tables[:_MAX_SHORT_TABLES]


def build_section(models: Models) -> Html:
    """Return the HTML section with all confusions. It is empty if there is no classification task."""
    parts = []
    for model, result in models.items():
        for name, task in result["tasks"].items():
            cells = task.get("confusions")
            if not cells:
                continue
            content = [table(*_build_label_table(cells))]
            matrix = _build_matrix(cells)
            if matrix is not None:
                content = [note("True labels in rows, answers in columns"), table(*matrix), *content]
            parts.append(collapsed(f"{model} on {name}", join(*content)))
    return card("Confusions", join(*parts))


def _build_matrix(cells: Sequence[Confusion]) -> Table | None:
    """Return the confusion matrix, or None if it has too many labels to be readable."""
    labels = sorted({label for label, _, _ in cells})
    predictions = {answer for _, answer, _ in cells}
    answers: list[str | None] = [
        *sorted({*labels, *(answer for answer in predictions if answer is not None)})
    ]
    if len(answers) > _MAX_MATRIX_LABELS:
        return None
    if None in predictions:
        answers.append(None)
    counts = {(label, answer): count for label, answer, count in cells}
    rows = [[label, *(f"{counts.get((label, answer), 0):,}" for answer in answers)] for label in labels]
    return ["label", *map(_name, answers)], rows


def _build_label_table(cells: Sequence[Confusion]) -> Table:
    """Return each label's precision, recall and F1 in percent, and the answers that it is confused with."""
    num_expected = Counter[str]()
    num_predicted = Counter[str | None]()
    num_right = Counter[str]()
    for label, answer, count in cells:
        num_expected[label] += count
        num_predicted[answer] += count
        if answer == label:
            num_right[label] = count
    mistakes = defaultdict(list)
    for label, answer, count in _sort_wrong(cells):
        mistakes[label].append(f"{_name(answer)}: {count:,}")
    rows = []
    for label, total in sorted(num_expected.items()):
        right = num_right[label]
        precision = f"{100 * right / num_predicted[label]:.1f}" if num_predicted[label] else "–"
        recall = f"{100 * right / total:.1f}"
        f1 = f"{200 * right / (total + num_predicted[label]):.1f}"
        rows.append([label, f"{total:,}", precision, recall, f1, "; ".join(mistakes[label])])
    return ["label", "items", "precision", "recall", "F1", "wrong answers"], rows


def _sort_wrong(cells: Sequence[Confusion]) -> list[Confusion]:
    """Return the cells of wrong answers, the most frequent first."""
    mistakes = [(label, answer, count) for label, answer, count in cells if answer != label]
    return sorted(mistakes, key=lambda mistake: -mistake[2])


def _name(answer: str | None) -> str:
    """Return a predicted label for display. None is an answer that is not a label."""
    return _NO_LABEL if answer is None else answer
