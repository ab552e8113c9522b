"""Paired comparison of two models on the same items: differences, intervals, and changed answers.

    details of one evaluation ───┐                 ┌─▶ pairs/pairs.json    a row for every task and metric
                                 ├─ item by item ──┤
    details of another ──────────┘                 └─▶ pairs/changed.jsonl items that only one gets right

Errors are those of the differences, not of two separate means: see ``uncertainty.difference``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.errors import IdentityError, InputError
from tokenmill.evaluation import metrics
from tokenmill.evaluation.metrics import Estimate, Record, choice_scores
from tokenmill.evaluation.results import read_details
from tokenmill.evaluation.uncertainty import difference, interval
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

__all__ = ["Pairs", "PairsConfig", "changed_items", "compare_pairs", "pair", "run", "table_of"]

Pairs = Sequence[tuple[Record, Record]]

_SHOWN = ("accuracy_raw", "accuracy_per_character", "soft_score_per_character")
_VARIANTS = {f"{kind}_{norm}" for kind in ("accuracy", "soft_score") for norm in metrics.NORMALISATIONS}
_HIDDEN = _VARIANTS - {*_SHOWN}


@dataclass(frozen=True, kw_only=True)
class PairsConfig:
    """Config of ``run``."""

    confidence: float = 0.95
    """Confidence level of the intervals."""
    normalisation: str = "per_character"
    """Normalisation that decides whether an answer changed."""
    any_prompt: bool = False
    """Pair items by id even if their prompts differ, for example with and without letters."""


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
    task.report.table("Second minus first, item by item", columns=columns, rows=cells)


def pair(
    first: Sequence[Record],
    second: Sequence[Record],
    names: str = "inputs first and second",
    *,
    any_prompt: bool = False,
) -> tuple[dict[str, Pairs], int]:
    """Task -> paired records of the items in both evaluations; and the number of unpaired items.

    ``names`` describes the evaluations in errors.

    Raises:
        IdentityError: an item has different prompts, and ``any_prompt`` is off.
        InputError: they share no item, or one has two different results for an item.
    """
    firsts, seconds = _by_item(first, names), _by_item(second, names)
    paired: dict[str, list[tuple[Record, Record]]] = {}
    for key in sorted(firsts.keys() & seconds.keys()):
        one, other = firsts[key], seconds[key]
        if one["digest"] != other["digest"] and not any_prompt:
            raise IdentityError(
                "an item has different prompts",
                where=f"task {key[0]}, item {key[1]}",
                expected=_describe_prompt(one),
                got=_describe_prompt(other),
                fix="evaluate both with the same suite and version, or set any_prompt=true",
            )
        paired.setdefault(key[0], []).append((one, other))
    if not paired:
        raise InputError(
            "the evaluations share no item", where=names, got=f"{len(firsts)} and {len(seconds)} others"
        )
    return dict(paired), len(firsts.keys() ^ seconds.keys())


def _by_item(records: Sequence[Record], names: str) -> dict[tuple[str, str], Record]:
    items: dict[tuple[str, str], Record] = {}
    for record in records:
        if items.setdefault((record["task"], record["id"]), record) != record:
            raise InputError(
                "one side has several results for an item",
                where=f"{names}: task {record['task']}, item {record['id']}",
                expected="the details of one checkpoint on each side",
                fix="name the details of a single step",
            )
    return items


def _describe_prompt(record: Record) -> str:
    return f"prompt {record.get('prompt_version', 'of a text')}, digest {record['digest'][:12]}"


def compare_pairs(name: str, pairs: Pairs, confidence: float = 0.95) -> Iterator[dict[str, Any]]:
    """Rows of a task: ``first``, ``second``, their ``difference``, its ``stderr`` and ``interval``."""
    for metric, (first, second, gained) in _differences(pairs).items():
        yield {
            "task": name,
            "metric": metric,
            "num_items": len(pairs),
            "first": first,
            "second": second,
            "difference": gained.value,
            "stderr": gained.stderr,
            "interval": interval(gained, confidence),
        }


def _differences(pairs: Pairs) -> dict[str, tuple[float, float, Estimate]]:
    """Metric -> value of the first, of the second, and the difference."""
    sides = list(zip(*pairs, strict=True))
    if pairs[0][0]["kind"] == "text":
        first, second = ([record["logprob"] for record in side] for side in sides)
        return {"bits_per_byte": _bits(first, second, [one["num_bytes"] for one, _ in pairs])}
    by_metric: dict[str, tuple[float, float, Estimate]] = {}
    if pairs[0][0]["kind"] == "answer":
        for name in sorted({name for pair in pairs for record in pair for name in record["scores"]}):
            by_metric[name] = _means(*([one["scores"].get(name, 0.0) for one in side] for side in sides))
        return by_metric
    before, after = ([choice_scores(record) for record in side] for side in sides)
    for kind, score in (("accuracy", metrics.correct), ("soft_score", metrics.soft_score)):
        for norm in metrics.NORMALISATIONS:
            by_metric[f"{kind}_{norm}"] = _means(
                *([score(item, norm) for item in side] for side in (before, after))
            )
    first, second = ([item.logprobs[item.gold] for item in side] for side in (before, after))
    sizes, others = ([item.num_bytes[item.gold] for item in side] for side in (before, after))
    if sizes == others:  # otherwise one scored letters and the other texts
        by_metric["bits_per_byte"] = _bits(first, second, sizes)
    return by_metric


def _means(first: Sequence[float], second: Sequence[float]) -> tuple[float, float, Estimate]:
    return metrics.mean(first).value, metrics.mean(second).value, difference(first, second)


def _bits(
    before: Sequence[float], after: Sequence[float], num_bytes: Sequence[int]
) -> tuple[float, float, Estimate]:
    """Bits per byte by the log-probabilities of both models, and their difference over the same bytes."""
    sizes = [max(size, 1) for size in num_bytes]
    gains = [late - early for early, late in zip(before, after, strict=True)]
    return (
        metrics.bits_per_byte(before, sizes).value,
        metrics.bits_per_byte(after, sizes).value,
        metrics.bits_per_byte(gains, sizes),
    )


def changed_items(pairs: Pairs, normalisation: str) -> Iterator[Record]:
    """Multiple choice items that only one of two models gets right."""
    for one, other in pairs:
        if one["kind"] != "choice":
            continue
        right = [metrics.correct(choice_scores(record), normalisation) for record in (one, other)]
        if right[0] != right[1]:
            yield {
                "task": one["task"],
                "id": one["id"],
                "gold": one["gold"],
                "right": "first" if right[0] else "second",
                "first": one["logprobs"],
                "second": other["logprobs"],
            }


def table_of(rows: Sequence[Mapping[str, Any]]) -> tuple[list[str], list[list[Any]]]:
    """Columns and cells for display; for multiple choice only the common metrics."""
    cells = []
    for row in rows:
        if row["metric"] in _HIDDEN:
            continue
        limits = (
            "unknown" if row["interval"] is None else " to ".join(f"{end:+.4f}" for end in row["interval"])
        )
        numbers = [round(row["first"], 4), round(row["second"], 4), f"{row['difference']:+.4f}", limits]
        cells.append([row["task"], row["metric"].replace("_", " "), row["num_items"], *numbers])
    return ["task", "metric", "items", "first", "second", "difference", "interval"], cells
