"""Build the per-item table of an evaluation, with every model's answer and score for each item.

    records of each model ──collect_items──▶ ScoredItem ──list_rows──▶ a row of the table of items
                       the user's files ──source_rows──┘

The Python API and the command that shows wrong answers use this table. An item's score is its value of the
task's primary metric, so the mean over a task is the task's score.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tokenmill.data.row_layout import RowLayout, find_free_name
from tokenmill.evaluation import metrics
from tokenmill.evaluation.analysis import scorecard
from tokenmill.evaluation.clean.records import ModelSearch
from tokenmill.evaluation.metrics import Record

FIRST_COLUMNS = ("task", "item")
_SOURCE_PREFIX = "source_"
"""Prefix for a user's column whose name collides with one of the table's own columns."""
_TEXT_METRIC = "bits_per_byte"
_SEEN_SUFFIXES = ("seen", "seen_in", "seen_file", "seen_job", "not_searched")


class ModelAnswer(NamedTuple):
    """One model's answer to an item."""

    texts: Sequence[str]
    """The text of each sample, or the choice that the model picked.

    Empty for a held-out document, and for an item whose only choice greedy decoding does not generate.
    """
    score: float | None
    """The mean score of the samples, or None if the task has no per-item score."""
    extracted: Sequence[str | None] = ()
    """The part of each sample that the judge compared with the right answer."""
    probabilities: Sequence[float] = ()
    """The probability of each of the item's choices, if they are the labels of a file."""


@dataclass(kw_only=True, slots=True)
class ScoredItem:
    """An item together with the answers of all models that were evaluated on it."""

    task: str
    id: str
    metric: str
    question: str = ""
    choices: Sequence[str] = ()
    right: Sequence[str] = ()
    """The right answers. Empty if a reward function scores the item."""
    answers: dict[str, ModelAnswer] = field(default_factory=dict)
    """Each model's answer, by model name."""
    is_document: bool = False
    """Whether the item is a held-out text. It has only a loss, so no answer counts as wrong."""
    row: int | None = None
    """The zero-based index of the item's row in the user's file."""
    columns: Mapping[str, Any] = field(default_factory=dict)
    """The other columns of the item's row in the user's file."""
    is_from_sheet: bool = False
    """Whether the row comes from a CSV or Excel file, whose numbers were read as strings."""


def collect_items(
    results: scorecard.Models, records: Iterable[tuple[str, Sequence[Record]]]
) -> list[ScoredItem]:
    """Combine the records of all models into one ``ScoredItem`` per item, sorted by task and id.

    ``results`` holds each model's results by name, and ``records`` yields each model's name and records.
    """
    items: dict[tuple[str, str], ScoredItem] = {}
    for model, model_records in records:
        metric_by_task: dict[str, str] = {}
        for record in model_records:
            task = record["task"]
            if task not in metric_by_task:
                metric_by_task[task] = _choose_metric(results[model], record)
            answer = _read_answer(record, metric_by_task[task])
            key = (task, record["id"])
            if key not in items:
                items[key] = _read_item(record, metric_by_task[task], answer)
            items[key].answers[model] = answer
    return sorted(items.values(), key=lambda item: (item.task, _split_numbers(item.id)))


def _split_numbers(text: str) -> list[str | int]:
    """Return a key by which ``test.csv/9`` comes before ``test.csv/10``."""
    # The pattern's group keeps the numbers in the result, at the odd indices.
    parts = re.split("([0-9]{1,18})", text)
    return [int(part) if index % 2 else part for index, part in enumerate(parts)]


def _choose_metric(result: scorecard.Result, record: Record) -> str:
    """Return the metric that scores the items of a record's task.

    This is the task's primary metric, or a fallback if the primary metric is not a mean over items.
    """
    if record["kind"] == "text":
        return _TEXT_METRIC
    primary = scorecard.find_row(result, record["task"]).metric
    if record["kind"] == "choice":
        return primary if primary.startswith(("accuracy_", "soft_score_")) else "accuracy_per_character"
    lower_is_better = result["tasks"][record["task"]].get("lower_is_better", ())
    fallback_metrics = [name for name in record["scores"] if name not in lower_is_better]
    return primary if primary in record["scores"] else next(iter(fallback_metrics), "")


def _read_answer(record: Record, metric: str) -> ModelAnswer:
    """Return a model's answer and its score under ``metric``, from a record of any kind."""
    if record["kind"] == "text":
        bits_per_byte = -record["logprob"] / math.log(2) / max(record["num_bytes"], 1)
        return ModelAnswer((), bits_per_byte)
    if record["kind"] == "choice":
        return _read_chosen(record, metric)
    score = record["scores"].get(metric, 0.0) if metric else None
    if "logprobs" in record:  # a multiple-choice task that lm-evaluation-harness scored
        return _read_harness_chosen(record, metric, score)
    return ModelAnswer(record["written"], score, record["extracted"])


def _read_chosen(record: Record, metric: str) -> ModelAnswer:
    """Return the choice that the model picked in a multiple-choice record, with its score."""
    normalisation = metric.removeprefix("accuracy_").removeprefix("soft_score_")
    scores = metrics.choice_scores(record)
    measure = metrics.correct if metric.startswith("accuracy_") else metrics.soft_score
    values = scores.normalised(normalisation)
    chosen = record["choices"][values.index(max(values))].strip()
    # An item with a single choice counts as answered only if greedy decoding generates that choice.
    has_answer = len(values) > 1 or scores.is_greedy
    probabilities = metrics.probabilities(scores) if record.get("has_labels") else ()
    return ModelAnswer([chosen] if has_answer else [], measure(scores, normalisation), (), probabilities)


def _read_harness_chosen(record: Record, metric: str, score: float | None) -> ModelAnswer:
    """Return the choice that the model picked under a metric of lm-evaluation-harness."""
    names = _name_harness_choices(record)
    if len(names) == 1:
        return ModelAnswer(names if score == 1 else [], score)
    values = record["logprobs"][: len(names)]
    texts = [choice.removeprefix(" ") for choice in record["choices"]]
    if metric.startswith("accuracy_per_character"):
        values = [value / max(len(text), 1) for value, text in zip(values, texts, strict=False)]
    elif metric.startswith("accuracy_per_byte"):
        values = [value / max(len(text.encode()), 1) for value, text in zip(values, texts, strict=False)]
    return ModelAnswer([names[values.index(max(values))]], score)


def _name_harness_choices(record: Record) -> list[str]:
    """Return the display names of the choices in a record from lm-evaluation-harness."""
    choices = [choice.strip() for choice in record["choices"]]
    if len(choices) > 1 and len(set(choices)) == 1:  # the contexts differ instead, as in WinoGrande
        return [f"choice {index}" for index in range(len(choices))]
    first_half = choices[: len(choices) // 2]
    return first_half if choices == 2 * first_half else choices  # mutual information asks each choice twice


def _read_item(record: Record, metric: str, answer: ModelAnswer) -> ScoredItem:
    """Build an item from the first record that mentions it, without the models' answers."""
    item = ScoredItem(task=record["task"], id=record["id"], metric=metric, question=record.get("prompt", ""))
    if record["kind"] == "text":
        item.is_document = True
    elif record["kind"] == "choice":
        item.choices = [choice.strip() for choice in record["choices"]]
        item.right = [item.choices[index] for index in (record["gold"], *record.get("also_right", ()))]
    elif "logprobs" in record:
        item.choices = _name_harness_choices(record)
        item.right = [_find_harness_target(target, item.choices, answer) for target in record["answers"]]
    else:
        item.choices = record.get("choices", ())
        item.right = record["answers"]
    return item


def _find_harness_target(target: str, choices: Sequence[str], answer: ModelAnswer) -> str:
    """Return the text of the right choice, given lm-evaluation-harness's target, an index or a text."""
    text = target.strip()
    if len(choices) == 1 or not text.isdecimal() or int(text) >= len(choices):
        return text
    choice_at_index = choices[int(text)]
    # The choices may be numbers too. The target is a text if reading it as an index contradicts the score.
    would_be_right = choice_at_index in answer.texts
    was_scored_right = answer.score == 1
    if text in choices and would_be_right != was_scored_right:
        return text
    return choice_at_index


def list_rows(
    items: Sequence[ScoredItem], models: Sequence[str], searches: Mapping[str, ModelSearch] | None = None
) -> Iterator[tuple[dict[str, Any], RowLayout]]:
    """Yield a row for each item, with its layout for the table writer. All rows have the same columns.

    ``searches`` has the search of each model's training data, if the evaluation has clean scores.
    """
    searches = searches or {}
    # Decide on the columns first. Optional columns appear only if some item needs them.
    fixed_columns = [*FIRST_COLUMNS, "row", "question", "choices", "answer", "also_right", "metric"]
    is_used = {
        "row": any(item.row is not None for item in items),
        "choices": any(item.choices for item in items),
        "also_right": any(len(item.right) > 1 for item in items),
    }
    answer_columns = {model: _name_answer_columns(items, model) for model in models}
    probability_columns = {model: _name_probability_columns(items, model) for model in models}
    taken_names = {*fixed_columns, *(f"{model}_score" for model in models)}
    taken_names.update(name for names in answer_columns.values() for name in names)
    taken_names.update(name for names in probability_columns.values() for name in names.values())
    taken_names.update(f"{model}_{suffix}" for model in searches for suffix in _SEEN_SUFFIXES)
    user_columns = _name_other_columns(items, taken_names)
    for item in items:
        cells = {
            "task": item.task,
            "item": item.id,
            "row": item.row,
            "question": item.question or None,
            "choices": list(item.choices) or None,
            "answer": item.right[0] if item.right else None,
            "also_right": list(item.right[1:]) or None,
            "metric": item.metric or None,
        }
        row: dict[str, Any] = {name: cell for name, cell in cells.items() if is_used.get(name, True)}
        for model, names in answer_columns.items():
            answer = item.answers.get(model) or ModelAnswer((), None)
            row.update(dict.fromkeys(names))  # an item with fewer samples leaves the other columns empty
            row.update(zip(names, answer.texts, strict=False))
            row[f"{model}_score"] = answer.score
            by_label = dict(zip(item.choices, answer.probabilities, strict=False))
            row |= {name: by_label.get(label) for label, name in probability_columns[model].items()}
            if model in searches:
                row |= _describe_seen(item, model, searches[model])
        user_cells = {name: item.columns.get(source) for source, name in user_columns.items()}
        # Tell the writer which cells were read as strings from a CSV or Excel file.
        sheet_columns: tuple[str, ...] = ()
        if item.is_from_sheet:
            sheet_columns = tuple(name for name, cell in user_cells.items() if isinstance(cell, str))
        yield row | user_cells, RowLayout(columns=sheet_columns, source="csv" if sheet_columns else "")


def _describe_seen(item: ScoredItem, model: str, search: ModelSearch) -> dict[str, Any]:
    """Return the cells that say whether and where a model has seen an item."""
    seen = search.find_seen(item.task, item.id)
    place = (seen.document, seen.file, seen.job) if seen else (None, None, None)
    cells = (search.is_seen(item.task, item.id), *place, search.explain_unknown(item.task, item.id) or None)
    return {f"{model}_{suffix}": cell for suffix, cell in zip(_SEEN_SUFFIXES, cells, strict=True)}


def _name_answer_columns(items: Sequence[ScoredItem], model: str) -> list[str]:
    """Return the names of a model's answer columns, one for each sample."""
    num_samples = max((len(item.answers[model].texts) for item in items if model in item.answers), default=1)
    if num_samples < 2:
        return [f"{model}_answer"]
    return [f"{model}_answer_{number}" for number in range(1, num_samples + 1)]


def _name_probability_columns(items: Sequence[ScoredItem], model: str) -> dict[str, str]:
    """Return the name of the column with a model's probability of each label, by the label."""
    labelled = (item for item in items if model in item.answers and item.answers[model].probabilities)
    labels = dict.fromkeys(label for item in labelled for label in item.choices)
    return {label: f"{model}_probability_{label}" for label in labels}


def _name_other_columns(items: Sequence[ScoredItem], taken: set[str]) -> dict[str, str]:
    """Map each of the user's columns to its name in the table, avoiding the names in ``taken``."""
    sources = dict.fromkeys(name for item in items for name in item.columns)
    names = {}
    used = taken | sources.keys()
    for source in sources:
        names[source] = find_free_name(source, _SOURCE_PREFIX, used) if source in taken else source
        used.add(names[source])
    return names


def find_full_scores(items: Sequence[ScoredItem]) -> dict[str, float]:
    """Return the score that counts as fully right in each task.

    This is 1, unless a reward function gave a higher score. Then it is the highest score.
    """
    full_scores: dict[str, float] = {}
    for item in items:
        full_scores[item.task] = max([full_scores.get(item.task, 1.0), *list_scores(item, item.answers)])
    return full_scores


def list_scores(item: ScoredItem, models: Iterable[str]) -> list[float]:
    """Return the scores of ``models`` on an item, leaving out missing ones. A document has no scores."""
    scores = (item.answers[model].score for model in models if model in item.answers)
    return [] if item.is_document else [score for score in scores if score is not None]
