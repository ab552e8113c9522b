"""Lay out the scorecard (scores by benchmark and model) and its paired differences.

The leaderboard job and ``tokenmill evaluate`` use the layout for the terminal and for the HTML page. With few
models, each model is a column and each metric a row. If those columns do not fit, each model becomes a row:

    model     exact match  vs base
    base      41.0 ± 3.5
    router@8  62.0 ± 3.4   +21.0 [+13.1, +28.4] *

If a terminal is still too narrow, only the primary metrics keep their differences. Columns that do not fit
then continue in a further block, which repeats the names of the rows.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tokenmill.evaluation.analysis import confusions, scorecard
from tokenmill.evaluation.analysis.comparison import Comparison, Difference
from tokenmill.evaluation.analysis.scorecard import Models, ScorecardRow
from tokenmill.operations.tables import Table, measure_table
from tokenmill.run_folder.reporting.markup import Html, join, note, table
from tokenmill.run_folder.reporting.units import counted

MAX_MODELS_SIDE_BY_SIDE = 2
"""Up to this many models are always shown as columns, however narrow the terminal is."""
_PAGE_WIDTH = 150
"""Number of characters that fit into a line of the HTML page."""
_MAX_VERDICTS = 3
_MAX_NOTES = 4
_MAX_QUOTED_CHARACTERS = 100
_NUM_NAMING_COLUMNS = 2  # the benchmark and the metric

_Column = list[str]
"""A table column: the heading, followed by the cells."""


@dataclass(frozen=True, kw_only=True)
class ScoreLayout:
    """A table of scores, split into blocks of columns that each fit the line width."""

    blocks: Sequence[Table]
    captions: Sequence[str] = field(default_factory=list)
    """Lines that give each benchmark's metric and size. They are needed when the models are rows."""


def lay_out(
    models: Models,
    comparison: Comparison,
    width: int | None,
    *,
    is_brief: bool = False,
    is_page: bool = False,
) -> ScoreLayout:
    """Lay out the scores and differences in lines of at most ``width`` characters, where possible.

    With ``is_page``, no differences are dropped to save space. For ``is_brief``, see ``scorecard.table_of``.
    """
    rows = scorecard.list_brief_rows(models) if is_brief else scorecard.rows_of(models)
    row_by_name = {(row.benchmark, row.metric): row for row in rows}
    differences = {}  # the formatted difference, by benchmark, metric and model
    for gain in comparison.differences:
        if (gain.benchmark, gain.metric) in row_by_name:
            text = format_difference(gain, row_by_name[gain.benchmark, gain.metric])
            differences[gain.benchmark, gain.metric, gain.model] = text

    # Prefer one table with a column for each model.
    heads, cells = scorecard.table_of(models, is_brief=is_brief, differences=differences)
    if width is None or len(models) == 1 or measure_table(heads, cells) <= width:
        return ScoreLayout(blocks=[(heads, cells)])

    # A few models stay columns, and the table is split into blocks.
    if len(models) <= MAX_MODELS_SIDE_BY_SIDE:
        columns = [list(column) for column in zip(heads, *cells, strict=True)]
        single_column_groups = [[column] for column in columns[_NUM_NAMING_COLUMNS:]]
        return ScoreLayout(blocks=_cut_blocks(columns[:_NUM_NAMING_COLUMNS], single_column_groups, width))

    # Too many models for columns: transpose the table, so that each model is a row.
    naming_columns = [["model", *models]]
    groups = _list_metric_columns(rows, list(models), differences)
    blocks = _cut_blocks(naming_columns, groups, width)
    captions = _list_captions(rows)
    # If that needs several blocks, drop the difference columns of secondary metrics (rows with a `key`).
    narrow_groups = [group[:1] if row.key else group for row, group in zip(rows, groups, strict=True)]
    if len(blocks) > 1 and narrow_groups != groups and not is_page:
        blocks = _cut_blocks(naming_columns, narrow_groups, width)
        captions.append("The HTML page also shows the differences of the other metrics.")
    return ScoreLayout(blocks=blocks, captions=captions)


def _list_metric_columns(
    rows: Sequence[ScorecardRow], names: Sequence[str], differences: Mapping[tuple[str, str, str], str]
) -> list[list[_Column]]:
    """Return the columns for each scorecard row: its scores, and its differences if it has any."""
    has_one_benchmark = len({row.benchmark for row in rows}) == 1
    groups = []
    for row in rows:
        head = row.metric.replace("_", " ")
        if not has_one_benchmark:
            head = f"{row.benchmark}, {head}" if row.key else row.benchmark
        scores = [head, *(scorecard.format_score(row, name) for name in names)]
        gains = [differences.get((row.benchmark, row.metric, name), "") for name in names]
        groups.append([scores, [f"vs {names[0]}", *gains]] if any(gains) else [scores])
    return groups


def _list_captions(rows: Sequence[ScorecardRow]) -> list[str]:
    """Return a line for each benchmark, with its primary metric, its size and its random baseline."""
    captions = []
    for row in rows:
        if row.key or not row.num_items:
            continue
        parts = [row.metric.replace("_", " "), counted(row.num_items, "item")]
        if row.random_baseline is not None:
            parts.append(f"random {100 * row.random_baseline:.1f}")
        captions.append(f"{row.benchmark}: {', '.join(parts)}")
    return captions


def _cut_blocks(naming: Sequence[_Column], groups: Sequence[Sequence[_Column]], width: int) -> list[Table]:
    """Split groups of columns into tables that fit ``width``, without splitting a group.

    Each table starts with the ``naming`` columns, which identify the rows.
    """
    blocks = [[*naming, *groups[0]]]
    for group in groups[1:]:
        if measure_table(*_join_columns([*blocks[-1], *group])) <= width:
            blocks[-1] += group
        else:
            blocks.append([*naming, *group])
    return [_join_columns(block) for block in blocks]


def _join_columns(columns: Sequence[_Column]) -> Table:
    heads, *cells = (list(line) for line in zip(*columns, strict=True))
    return heads, cells


def format_difference(gain: Difference, row: ScorecardRow) -> str:
    """Return a difference and its interval in the unit of its row, with a star if it is significant."""
    value, low, high = (_format_signed(number, row) for number in (gain.difference, gain.low, gain.high))
    text = f"{value} [{low}, {high}]"
    return f"{text} *" if gain.is_significant else text


def _format_signed(value: float, row: ScorecardRow) -> str:
    return f"{100 * value:+.1f}" if row.is_share else f"{value:+.3g}"


def describe_comparison(models: Models, comparison: Comparison) -> list[str]:
    """Return the sentences below the table: how to read a difference, and which model is the best."""
    notes = []
    if comparison.differences:
        notes.append(
            f"Differences are paired by item, with {100 * comparison.confidence:g} % confidence intervals; "
            "* marks an interval that excludes 0."
        )
    if prompt_note := _describe_prompts(models):
        notes.append(prompt_note)
    rows = {(row.benchmark, row.metric): row for row in scorecard.rows_of(models)}
    # Name the best model on each benchmark's first metric. With many benchmarks, do so only for the mean.
    verdicts: dict[str, Difference] = {}
    for gain in comparison.best:
        verdicts.setdefault(gain.benchmark, gain)
    if len(verdicts) > _MAX_VERDICTS:
        verdicts = {name: gain for name, gain in verdicts.items() if name == scorecard.MEAN}
    return notes + [_describe_best(gain, rows[gain.benchmark, gain.metric]) for gain in verdicts.values()]


def _describe_prompts(models: Models) -> str:
    """Return a note if the models got different system prompts or template options, and otherwise ""."""
    # Stored answers come from a column, and were not prompted here.
    prompted = {name: result for name, result in models.items() if "column" not in result.get("model", {})}
    texts_by_task: dict[str, dict[str, list[str]]] = {}
    for name, result in prompted.items():
        for task, entry in result["tasks"].items():
            if "system_texts" in entry:
                texts_by_task.setdefault(task, {})[name] = entry["system_texts"]
    for task, texts_by_model in texts_by_task.items():
        (first, first_texts), *others = texts_by_model.items()
        for other, texts in others:
            if texts != first_texts:
                return (
                    f"The models' system prompts differ on {task}, which alone can change the scores: "
                    f"{first} gets {_quote(first_texts, texts)}, and {other} gets "
                    f"{_quote(texts, first_texts)}. A system prompt comes from the model's fine-tuning or "
                    "its chat template. To give all models the same one on your own rows, add --system TEXT."
                )
    # An endpoint and older results have no rendered texts, so their options are compared instead.
    is_rendered = any(len(texts_by_model) == len(prompted) for texts_by_model in texts_by_task.values())
    prompts = [result.get("model", {}).get("prompt", {}) for result in prompted.values()]
    if is_rendered:
        prompts = [prompt.get("chat_template_kwargs", {}) for prompt in prompts]
    if all(prompt == prompts[0] for prompt in prompts):
        return ""
    return (
        "The models' prompts differ on your own rows, since each model gets the system prompt and the "
        "template options that it was trained with. To give all models one system prompt, add --system TEXT."
    )


def _quote(texts: Sequence[str], other_texts: Sequence[str]) -> str:
    """Quote the start of a model's system text, if possible of one that the other model does not get."""
    text = next((text for text in texts if text not in other_texts), texts[0])
    ending = " …" if len(text) > _MAX_QUOTED_CHARACTERS else ""
    return f'"{text[:_MAX_QUOTED_CHARACTERS]}{ending}"' if text else "none"


def _describe_best(gain: Difference, row: ScorecardRow) -> str:
    subject = f"Best on {row.benchmark} ({row.metric.replace('_', ' ')})" if row.num_items else "Best mean"
    amount = format_difference(gain, row).removesuffix(" *")
    if gain.difference == 0:
        return f"{subject}: {gain.model} and {gain.baseline} are tied, {amount}."
    verdict = "significant" if gain.is_significant else "not significant"
    return f"{subject}: {gain.model}. Its lead over the second best, {gain.baseline}, is {verdict}: {amount}."


def shorten_notes(notes: Sequence[str]) -> list[str]:
    """Cut a long list of notes short, and end it with a sentence that counts the omitted notes."""
    if len(notes) <= _MAX_NOTES:
        return list(notes)
    return [*notes[: _MAX_NOTES - 1], f"The HTML page has {len(notes) - _MAX_NOTES + 1} more such notes."]


def build_sections(models: Models, comparison: Comparison, fixes: scorecard.Fixes) -> Html:
    """Return the sections of a page with the scores, their differences and the confusions."""
    layout = lay_out(models, comparison, _PAGE_WIDTH, is_page=True)
    notes = map(note, [*layout.captions, *describe_comparison(models, comparison)])
    scores = join(*(table(*block) for block in layout.blocks), *notes)
    return join(scorecard.section(models, fixes, scores), confusions.build_section(models))
