"""Compare two models on the same items: paired differences, intervals, and changed answers.

    details of one evaluation ───┐                 ┌─▶ pairs/pairs.json    a row for every task and metric
                                 ├─ item by item ──┤
    details of another ──────────┘                 └─▶ pairs/changed.jsonl items that only one gets right

The standard errors are those of the per-item differences, not of two separate means (see
``uncertainty.difference``). Every metric is split into a score for each item, so one formula serves means,
ratios and macro F1.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.errors import IdentityError, InputError
from tokenmill.evaluation import classification, metrics
from tokenmill.evaluation.metrics import Estimate, Record, choice_scores
from tokenmill.evaluation.results import read_details
from tokenmill.evaluation.uncertainty import interval, share_difference_interval
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

Pairs = Sequence[tuple[Record, Record]]

# The displayed table has only these of the many multiple-choice metrics. The JSON file has all.
_SHOWN = ("accuracy_raw", "accuracy_per_character", "soft_score_per_character")
_VARIANTS = {f"{kind}_{norm}" for kind in ("accuracy", "soft_score") for norm in metrics.NORMALISATIONS}
_HIDDEN = _VARIANTS - {*_SHOWN}
_BITS = "bits_per_byte"
_VERDICTS = ("pass_at_1", "exact_match", "accuracy_per_character", "accuracy_raw")
"""The scores that say whether an answer is right, in order of preference."""


@dataclass(frozen=True, kw_only=True)
class PairsConfig:
    """Config of the job that compares two models item by item."""

    confidence: float = 0.95
    """Confidence level of the intervals."""
    normalisation: str = "per_character"
    """The normalisation of log-probabilities that decides which choice a model picked."""
    any_prompt: bool = False
    """Pair items by id even if their prompts differ, for example with and without answer letters."""


@dataclass(frozen=True, kw_only=True)
class ItemScores:
    """One model's metric on a task, split into a score for each item."""

    value: float
    items: npt.NDArray[np.float64]
    """One score per item. Their mean is ``value``, and their spread gives its standard error."""
    is_share: bool = False
    """Whether the metric is a proportion of right answers. Its differences get an adjusted interval."""


@role("evaluation_part")
@ports(lambda _: Ports(needs=("first", "second"), gives=("pairs",)))
def run(config: PairsConfig, task: Task) -> None:
    """Compare two models item by item, from the details in the inputs ``first`` and ``second``.

    The job runs as one shard (``mode: whole``).

    Raises:
        IdentityError: an item has different prompts.
        InputError: the evaluations share no item.
    """
    first, second = (
        [record for piece in task.inputs(name) for record in read_details(piece)[1]]
        for name in ("first", "second")
    )
    paired, num_unpaired = pair(first, second, any_prompt=config.any_prompt)
    rows = [row for name, pairs in paired.items() for row in compare_pairs(name, pairs, config.confidence)]
    with task.output("pairs/pairs.json") as file:
        file.write(storage.dump_json(rows, indent=1))
    with task.output("pairs/changed.jsonl") as file:
        for pairs in paired.values():
            for record in changed_items(pairs, config.normalisation):
                file.write(storage.dump_json(record))
    task.counters.add("items", sum(map(len, paired.values())))
    task.counters.add("items_of_one_evaluation", num_unpaired)
    columns, cells = table_of(rows)
    task.report.table("Paired differences (second model minus first)", columns=columns, rows=cells)


def pair(
    first: Sequence[Record],
    second: Sequence[Record],
    names: str = "inputs first and second",
    *,
    any_prompt: bool = False,
) -> tuple[dict[str, Pairs], int]:
    """Pair the records of two evaluations by item.

    Returns the pairs by task, and the number of items that only one evaluation has. ``names`` describes the
    evaluations in error messages.

    Raises:
        IdentityError: an item has different prompts, and ``any_prompt`` is off.
        InputError: the evaluations share no item, or one has two different records for an item.
    """
    first_by_item = _by_item(first, names)
    second_by_item = _by_item(second, names)
    paired: dict[str, list[tuple[Record, Record]]] = {}
    for task_name, item_id in sorted(first_by_item.keys() & second_by_item.keys()):
        first_record = first_by_item[task_name, item_id]
        second_record = second_by_item[task_name, item_id]
        if first_record["digest"] != second_record["digest"] and not any_prompt:
            raise IdentityError(
                "an item has different prompts in the two evaluations",
                where=f"task {task_name}, item {item_id}",
                expected=_describe_prompt(first_record),
                got=_describe_prompt(second_record),
                fix="evaluate both with the same suite and version, or set any_prompt=true",
            )
        paired.setdefault(task_name, []).append((first_record, second_record))
    if not paired:
        raise InputError(
            "the two evaluations have no item in common",
            where=names,
            got=f"{len(first_by_item)} items in the first, "
            f"and {len(second_by_item)} different ones in the second",
        )
    num_unpaired = len(first_by_item.keys() ^ second_by_item.keys())
    return dict(paired), num_unpaired


def _by_item(records: Sequence[Record], names: str) -> dict[tuple[str, str], Record]:
    """Index records by task and item id. An item may occur twice only with equal records."""
    items: dict[tuple[str, str], Record] = {}
    for record in records:
        if items.setdefault((record["task"], record["id"]), record) != record:
            raise InputError(
                "one of the evaluations has several results for an item",
                where=f"{names}: task {record['task']}, item {record['id']}",
                expected="the details of one checkpoint on each side",
                fix="pass the details of a single training step",
            )
    return items


def _describe_prompt(record: Record) -> str:
    return f"prompt {record.get('prompt_version', 'of a text')}, digest {record['digest'][:12]}"


def compare_pairs(
    name: str, pairs: Pairs, confidence: float = 0.95, *, primary_metric: str = ""
) -> Iterator[dict[str, Any]]:
    """Yield one row per metric of a task, with both models' values and their paired difference.

    A row has the keys ``first``, ``second``, ``difference``, ``stderr`` and ``interval``. The task's
    ``primary_metric`` decides which choices count as predictions for the macro F1 of multiple choice.
    """
    first = score_items([record for record, _ in pairs], primary_metric)
    second = score_items([record for _, record in pairs], primary_metric)
    # Bits per byte are not comparable if one model scored answer letters and the other answer texts.
    has_same_bytes = all(one.get("num_bytes") == other.get("num_bytes") for one, other in pairs)
    is_text_task = pairs[0][0]["kind"] == "text"
    can_compare_bits = is_text_task or has_same_bytes
    for metric in first:
        if metric not in second or (metric == _BITS and not can_compare_bits):
            continue
        gain = subtract(first[metric], second[metric])
        if first[metric].is_share and second[metric].is_share:
            bounds = share_difference_interval(gain, len(pairs), confidence)
        else:
            bounds = interval(gain, confidence)
        yield {
            "task": name,
            "metric": metric,
            "num_items": len(pairs),
            "first": first[metric].value,
            "second": second[metric].value,
            "difference": gain.value,
            "stderr": gain.stderr,
            "interval": bounds,
        }


def subtract(first: ItemScores, second: ItemScores) -> Estimate:
    """Return the second model's metric minus the first one's, with the paired standard error."""
    gains = second.items - first.items
    stderr = float(gains.std(ddof=1)) / math.sqrt(len(gains)) if len(gains) > 1 else None
    return Estimate(value=second.value - first.value, stderr=stderr)


def score_items(
    records: Sequence[Record], primary_metric: str = "", wanted: Collection[str] | None = None
) -> dict[str, ItemScores]:
    """Split each metric of one model's records of a task into per-item scores.

    Returns them by metric name. With ``wanted``, other metrics may be left out to save time.
    """
    kind = records[0]["kind"]
    if kind == "text":
        logprobs = [record["logprob"] for record in records]
        return {_BITS: _split_bits(logprobs, [record["num_bytes"] for record in records])}
    if kind == "answer":
        names = sorted({name for record in records for name in record["scores"]})
        scores_by_metric = {
            name: _split_mean([record["scores"].get(name, 0.0) for record in records])
            for name in names
            if wanted is None or name in wanted
        }
    else:
        scores_by_metric = _score_choices(records, wanted)
    labels = classification.read_classification(records, primary_metric)
    if labels is not None:
        value, items = classification.split_macro_f1(labels)
        scores_by_metric[classification.MACRO_F1] = ItemScores(
            value=value, items=np.array(items), is_share=True
        )
    return scores_by_metric


def _score_choices(records: Sequence[Record], wanted: Collection[str] | None) -> dict[str, ItemScores]:
    items = [choice_scores(record) for record in records]
    # Some normalisations need extra log-probabilities. Use them only if every item has those.
    extra_normalisations = [
        name for name, key in metrics.SUBTRACTED.items() if all(getattr(item, key) for item in items)
    ]
    scores_by_metric = {}
    for kind, score in (("accuracy", metrics.correct), ("soft_score", metrics.soft_score)):
        for normalisation in (*metrics.NORMALISATIONS, *extra_normalisations):
            name = f"{kind}_{normalisation}"
            if wanted is None or name in wanted:
                values = [score(item, normalisation) for item in items]
                scores_by_metric[name] = _split_mean(values, is_soft=kind == "soft_score")
    logprobs = [item.logprobs[item.gold] for item in items]
    return scores_by_metric | {_BITS: _split_bits(logprobs, [item.num_bytes[item.gold] for item in items])}


def _split_mean(values: Sequence[float], *, is_soft: bool = False) -> ItemScores:
    """Return the mean of the items' scores, which is a proportion if they are in [0, 1] and not soft."""
    is_share = not is_soft and min(values) >= 0 and max(values) <= 1
    value = math.fsum(values) / len(values)
    return ItemScores(value=value, items=np.array(values, dtype=np.float64), is_share=is_share)


def _split_bits(logprobs: Sequence[float], num_bytes: Sequence[int]) -> ItemScores:
    """Return the bits per byte, with the linearized item scores that ``metrics.ratio`` also uses."""
    sizes = np.maximum(num_bytes, 1)
    value = metrics.bits_per_byte(logprobs, sizes.tolist()).value
    bits = -np.array(logprobs) / math.log(2)
    return ItemScores(value=value, items=value + (bits - value * sizes) / sizes.mean())


def changed_items(pairs: Pairs, normalisation: str) -> Iterator[Record]:
    """Yield the items that only one of the two models gets right, with both models' outputs."""
    for first, second in pairs:
        first_verdict = _read_verdict(first, normalisation)
        second_verdict = _read_verdict(second, normalisation)
        if {first_verdict, second_verdict} == {0, 1}:
            yield {
                "task": first["task"],
                "id": first["id"],
                "gold": first["gold"] if first["kind"] == "choice" else next(iter(first["answers"]), None),
                "right": "first" if first_verdict else "second",
                "first": _read_output(first),
                "second": _read_output(second),
            }


def _read_output(record: Record) -> Any:
    """Return the log-probabilities of a record's choices, or its generated answers."""
    return record["logprobs"] if record["kind"] == "choice" else record["written"]


def _read_verdict(record: Record, normalisation: str) -> float | None:
    """Return 1 for a right answer and 0 for a wrong one, or None if the record has no such score.

    An item with several samples may have a value in between.
    """
    if record["kind"] == "choice":
        return metrics.correct(choice_scores(record), normalisation)
    scores: Mapping[str, float] = record.get("scores", {})
    # Match by prefix, since a metric of lm-eval may end in the name of its filter.
    for prefix in (f"accuracy_{normalisation}", *_VERDICTS):
        for name, score in scores.items():
            if name.startswith(prefix):
                return score
    return None


def table_of(rows: Sequence[Mapping[str, Any]]) -> tuple[list[str], list[list[Any]]]:
    """Return the column headings and the rows to display. Rarely used and redundant metrics are hidden."""
    exact_match_tasks = {row["task"] for row in rows if row["metric"] == "exact_match"}
    cells = []
    for row in rows:
        is_redundant = row["task"] in exact_match_tasks and row["metric"] in ("pass_at_1", "majority_at_1")
        if row["metric"] in _HIDDEN or is_redundant:
            continue
        limits = (
            "unknown" if row["interval"] is None else " to ".join(f"{end:+.4f}" for end in row["interval"])
        )
        numbers = [round(row["first"], 4), round(row["second"], 4), f"{row['difference']:+.4f}", limits]
        cells.append([row["task"], row["metric"].replace("_", " "), row["num_items"], *numbers])
    return ["task", "metric", "items", "first", "second", "difference", "interval"], cells
