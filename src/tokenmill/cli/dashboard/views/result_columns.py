"""The result columns of the table of trained models: final metrics, verdicts and benchmark scores.

``dashboard.views.run_list`` adds these columns to the table on the start page. A *measure* is a benchmark, a
metric and a *setup*, which is a set of items and prompts. Only scores of the same measure share a column. A
*marked* score belongs to weights other than the model's final ones, and has a label such as "step 500".
"""

import functools
from collections import Counter
from collections.abc import Sequence

from tokenmill.cli.dashboard.experiments.score_index import FoundScore
from tokenmill.cli.dashboard.experiments.stored_scores import (
    BenchmarkMeasure,
    MeasuredScore,
    find_best,
    title_measures,
)
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.score_labels import format_score, format_value, is_share_metric
from tokenmill.cli.dashboard.views.model_rows import ModelRow
from tokenmill.cli.dashboard.views.sortable_table import TableColumn
from tokenmill.evaluation.analysis.signal import LOWER_IS_BETTER
from tokenmill.operations.curves.labels import TASK_PREFIX, is_task_metric
from tokenmill.run_folder.reporting.markup import Html, join, link, tag
from tokenmill.run_folder.reporting.units import counted

_METRIC_TITLES = {"loss": "loss", "reward": "reward", "heldout_loss": "held-out loss"}
_MAX_MARKED = 2
"""The most scores of non-final weights that one cell shows."""


def list_training_columns(rows: Sequence[ModelRow]) -> list[TableColumn[ModelRow]]:
    """Return the columns for loss, reward, held-out loss and verdict that at least one row can fill."""
    columns = [
        TableColumn(
            key=title,
            group="training",
            cell=functools.partial(_render_metric, metric),
            sort_value=functools.partial(_read_metric, metric),
            is_number=True,
            is_higher_better=metric == "reward",
        )
        for metric, title in _METRIC_TITLES.items()
        if any(_read_metric(metric, row) is not None for row in rows)
    ]
    if any(row.model.verdict for row in rows):
        verdict: TableColumn[ModelRow] = TableColumn(
            key="verdict",
            group="training",
            cell=lambda row: join(*(tag("div", words) for words in row.model.verdict)),
            sort_value=lambda row: tuple(row.model.verdict) or None,
        )
        columns.append(verdict)
    return columns


def _read_metric(metric: str, row: ModelRow) -> float | None:
    if metric == "loss" and "reward" in row.metrics:  # the loss of a policy says nothing about its quality
        return None
    return row.metrics.get(metric)


def _render_metric(metric: str, row: ModelRow) -> str:
    value = _read_metric(metric, row)
    return "" if value is None else f"{value:#.4g}"


def list_validation_columns(rows: Sequence[ModelRow]) -> list[TableColumn[ModelRow]]:
    """Return a column for each task metric that fine-tuning jobs compute during validation.

    A metric that was computed on different task files gets a separate, numbered column for each set of files.
    """
    metrics_with_files = {
        (metric, row.model.task_urls) for row in rows for metric in filter(is_task_metric, row.metrics)
    }
    columns = []
    column_counts: Counter[str] = Counter()
    for metric, urls in sorted(metrics_with_files):
        column_counts[metric] += 1
        suffix = f" ({column_counts[metric]})" if column_counts[metric] > 1 else ""
        columns.append(_build_validation_column(metric, urls, suffix))
    return columns


def _build_validation_column(metric: str, urls: tuple[str, ...], suffix: str) -> TableColumn[ModelRow]:
    task, _, name = metric.removeprefix(TASK_PREFIX).rpartition("/")

    def read_value(row: ModelRow) -> float | None:
        return row.metrics.get(metric) if row.model.task_urls == urls else None

    def render_cell(row: ModelRow) -> str:
        value = read_value(row)
        return "" if value is None else format_value(value, in_percent=is_share_metric(name))

    return TableColumn(
        key=metric + suffix,
        title=task + suffix,
        subtitles=[name.replace("_", " ")],
        group="validation",
        cell=render_cell,
        sort_value=read_value,
        is_number=True,
        is_higher_better=name not in LOWER_IS_BETTER,
    )


def list_score_columns(rows: Sequence[ModelRow]) -> list[TableColumn[ModelRow]]:
    """Return a column for each combination of benchmark, metric and setup that has a score."""
    examples: dict[BenchmarkMeasure, MeasuredScore] = {}
    for row in rows:
        for measure, scores in row.scores.items():
            examples.setdefault(measure, scores[0].score)
    titles = title_measures(examples)
    return [_build_score_column(title, examples[measure], rows) for measure, title in titles.items()]


def _build_score_column(
    title: str, example: MeasuredScore, rows: Sequence[ModelRow]
) -> TableColumn[ModelRow]:
    """Build the column of one measure. ``example`` is any score of that measure."""
    measure = example.measure
    read_final_score = functools.partial(_read_final_score, measure)
    best = find_best([row.scores[measure][0].score for row in rows if read_final_score(row) is not None])
    # Show percentages only if all scores are shares. A metric that exceeds 1 for one model is not a share,
    # although it may look like one for another model.
    in_percent = all(found.score.is_share for row in rows for found in row.scores.get(measure, ()))
    items = counted(example.num_items, "item") if example.num_items else ""
    return TableColumn(
        key=f"score:{measure.benchmark}:{measure.metric}:{measure.setup}",
        title=title,
        subtitles=list(filter(None, [measure.metric.replace("_", " "), items])),
        group="scores",
        cell=functools.partial(_render_scores, measure, best, in_percent=in_percent),
        sort_value=read_final_score,
        is_number=True,
        is_higher_better=not example.is_lower_better,
    )


def _read_final_score(measure: BenchmarkMeasure, row: ModelRow) -> float | None:
    """Return the score of the model's final weights, or None if they have no score on this measure."""
    scores = row.scores.get(measure)
    return scores[0].score.value if scores and not scores[0].mark else None


def _render_scores(measure: BenchmarkMeasure, best: float | None, row: ModelRow, *, in_percent: bool) -> Html:
    """Render the score of a model's final weights, then those of other steps and superseded weights."""
    scores = row.scores.get(measure, ())
    parts = []
    if scores and not scores[0].mark:
        selector = "a.score.best" if scores[0].score.value == best else "a.score"
        parts.append(_render_score(scores[0], selector, in_percent=in_percent))
    marked = [found for found in scores if found.mark]
    parts += [_render_score(found, "a.marked", in_percent=in_percent) for found in marked[:_MAX_MARKED]]
    if len(marked) > _MAX_MARKED:
        address = Query().address(run=row.run_name, view="scores")
        parts.append(tag("div.marked", link(f"{len(marked) - _MAX_MARKED:,} more", address)))
    return join(*parts)


def _render_score(found: FoundScore, selector: str, *, in_percent: bool) -> Html:
    """Render a score as a link to its items, with the standard error and the source in a tooltip."""
    score = found.score
    stored = found.origin.stored
    with_error = format_score({"value": score.value, "stderr": score.stderr}, in_percent=in_percent)
    text = format_value(score.value, in_percent=in_percent)
    return tag(
        selector,
        f"{found.mark}: {text}" if found.mark else text,
        href=found.address,
        title=f"{with_error}, as {stored.label} in {found.origin.run}",
    )
