"""The job that computes each model's scores on its unseen items, from the stored answers to all items.

An item is *unseen* if it was searched for and not found. An item that is too short to be recognized is
neither seen nor unseen. A benchmark with subtasks is averaged over those that still have an item.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.evaluation.analysis import scorecard
from tokenmill.evaluation.clean import table
from tokenmill.evaluation.clean.records import (
    SCORES_NAME,
    CleanScore,
    ModelHistory,
    ModelSearch,
    SeenItem,
    ShardMatches,
    dump_searches,
    read_matches,
    read_versioned,
)
from tokenmill.evaluation.headers import merge_headers
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import read_details, summarise
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

_ItemKey = tuple[str, str]
"""An item's task and id."""


@dataclass(frozen=True, kw_only=True)
class CleanScoresConfig:
    """Config of the job that computes the scores on unseen items. ``tokenmill evaluate`` fills it in."""

    histories: Mapping[str, ModelHistory] = field(default_factory=dict)
    """The training of each model, by the model's name."""
    columns: tuple[str, ...] = ()
    """The models' names, in the order of the table."""
    results: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For each model, the inputs with its results."""
    details: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For each model, the inputs with its details, in the order of ``results``."""


def _list_ports(config: CleanScoresConfig) -> Ports:
    inputs = [name for names in (*config.results.values(), *config.details.values()) for name in names]
    return Ports(
        needs=tuple(inputs), takes=("findable", "matches"), gives=("clean",), contents={"clean": "text"}
    )


@role("analysis")
@ports(_list_ports)
def run(config: CleanScoresConfig, task: Task) -> None:
    """Score each model on the items that a search has not found in its training data."""
    shards = [read_matches(piece.url) for piece in task.inputs("matches")]
    findable: set[_ItemKey] = set()
    for piece in task.inputs("findable"):
        findable.update(map(tuple, read_versioned(piece.url)["items"]))

    searches = {}
    for name in config.columns:
        results = [storage.read_json(task.inputs(source)[0].url) for source in config.results[name]]
        details = [_read_all_details(task, source) for source in config.details[name]]
        keys = [(record["task"], record["id"]) for _, records in details for record in records]
        search = _collect_matches(config.histories[name], shards, keys, findable)
        searches[name] = replace(search, scores=_score_model(search, results, details))
    with task.output(SCORES_NAME) as file:
        file.write(dump_searches(searches))
    table.add_to_report(searches, task.report)


def _read_all_details(task: Task, source: str) -> tuple[Record, list[Record]]:
    """Return the header and the records of all shards of one scoring job."""
    shards = {piece.url: read_details(piece) for piece in task.inputs(source)}
    header = merge_headers({url: header for url, (header, _) in shards.items()}, "details")
    return header, [record for _, records in shards.values() for record in records]


def _collect_matches(
    history: ModelHistory, shards: Sequence[ShardMatches], keys: Sequence[_ItemKey], findable: set[_ItemKey]
) -> ModelSearch:
    """Return what the search has found of a model's evaluated items, and what it has left out."""
    stages = set(history.stages)
    gaps = [gap for shard in shards for gap in shard.gaps if gap.stage in stages]
    not_searched = list(dict.fromkeys([*history.not_searched, *(gap.text for gap in gaps)]))
    has_searched_data = any(stages.intersection(shard.searched_stages) for shard in shards)

    # Name the best match of the model's earliest stage that has the item.
    evaluated = set(keys)
    matches = sorted(seen for shard in shards for seen in shard.seen if seen.stage in stages)
    seen_items: dict[str, dict[str, SeenItem]] = {}
    for seen in sorted(matches, key=lambda seen: history.stages.index(seen.stage)):
        if (seen.task, seen.id) in evaluated:
            seen_items.setdefault(seen.task, {}).setdefault(seen.id, seen)

    unfindable: dict[str, dict[str, bool]] = {}
    if has_searched_data:
        for task, item_id in evaluated - findable:
            unfindable.setdefault(task, {})[item_id] = True
    return ModelSearch(
        is_searched=has_searched_data or not not_searched,  # an untrained model has nothing to search
        not_searched=not_searched,
        missing_files=sorted({gap.missing_file for gap in gaps if gap.missing_file}),
        seen=seen_items,
        unfindable=unfindable,
    )


def _score_model(
    search: ModelSearch, results: Sequence[scorecard.Result], details: Sequence[tuple[Record, list[Record]]]
) -> list[CleanScore]:
    """Return a score for each row of the model's scorecard."""

    def is_unseen(record: Record) -> bool:
        is_findable = record["id"] not in search.unfindable.get(record["task"], {})
        return search.is_searched and is_findable and not search.find_seen(record["task"], record["id"])

    num_unseen: Counter[str] = Counter()
    unseen_results = []
    for result, (header, records) in zip(results, details, strict=True):
        unseen_records = list(filter(is_unseen, records))
        num_unseen.update(record["task"] for record in unseen_records)
        if len(unseen_records) == len(records):
            unseen_results.append(result)
        elif unseen_records:
            unseen_results.append(_summarise_subset(result, header, unseen_records))

    whole = scorecard.joined(results)
    rows = scorecard.rows_of({"": whole})
    unseen_rows = scorecard.rows_of({"": scorecard.joined(unseen_results)}) if unseen_results else []
    unseen_scores = {(row.benchmark, row.metric): row.scores.get("") for row in unseen_rows}
    benchmarks = set(scorecard.benchmarks_of(whole))
    has_all_benchmarks = benchmarks <= {row.benchmark for row in unseen_rows}
    scores = []
    for row in rows:
        if "" not in row.scores:
            continue
        score = CleanScore(
            benchmark=row.benchmark,
            metric=row.metric,
            is_share=row.is_share,
            num_items=row.num_items,
            value=row.scores[""].value,
            stderr=row.scores[""].stderr,
        )
        if search.is_searched and row.num_items:
            tasks = scorecard.list_task_names(whole, row.benchmark)
            num_seen = sum(len(search.seen.get(task, {})) for task in tasks)
            score = replace(
                score, num_seen_items=num_seen, num_unseen_items=sum(num_unseen[t] for t in tasks)
            )
        # CORE's mean has another name if items are missing. No mean is comparable if a benchmark is missing.
        name = (
            row.benchmark if row.benchmark in benchmarks else row.benchmark.replace("core", "centered_mean")
        )
        unseen = unseen_scores.get((row.benchmark, row.metric)) or unseen_scores.get((name, row.metric))
        if unseen and (row.benchmark in benchmarks or has_all_benchmarks):
            score = replace(score, unseen_value=unseen.value, unseen_stderr=unseen.stderr)
        scores.append(score)
    return scores


def _summarise_subset(
    result: scorecard.Result, header: Record, records: Sequence[Record]
) -> scorecard.Result:
    """Return the results on some records of a scoring job, whose results on all records are ``result``."""
    is_harness = any("lower_is_better" in task for task in result["tasks"].values())
    subset = summarise(header, records, classifies=not is_harness)
    if not is_harness:
        return subset
    # lm-eval chooses the primary metrics and the groups. Only the metrics that are means have item scores.
    for name, task in subset["tasks"].items():
        whole_task = result["tasks"][name]
        task |= {key: whole_task[key] for key in ("metric", "lower_is_better") if key in whole_task}
    subset["tasks"] = {name: task for name, task in subset["tasks"].items() if task["metrics"]}
    subset["groups"] = {
        name: _average_group(group, result["tasks"], subset["tasks"])
        for name, group in result["groups"].items()
        if not subset["tasks"].keys().isdisjoint(group["members"])
    }
    return subset


def _average_group(
    group: scorecard.Result, whole_tasks: scorecard.Result, subset_tasks: scorecard.Result
) -> dict[str, Any]:
    """Average the members of an lm-eval group on a subset of items, with the weights that the group uses."""
    names = [name for name in group["members"] if name in subset_tasks]
    whole_members = [whole_tasks[name] for name in group["members"]]
    members = [subset_tasks[name] for name in names]

    def average_like(target: Mapping[str, Any], key: str) -> dict[str, Any] | None:
        # The results do not say whether the group weights its members by size, but its value shows it.
        for is_weighted in (True, False):
            whole = _average(whole_members, key, is_weighted=is_weighted)
            if whole and math.isclose(whole["value"], target["value"], abs_tol=1e-12):
                return _average(members, key, is_weighted=is_weighted)
        return None

    metrics = {key: mean for key, value in group["metrics"].items() if (mean := average_like(value, key))}
    averaged = {"members": names, "harness": True, "metrics": metrics}
    score = average_like(group["score"], "") if "score" in group else None
    return averaged | {"score": score} if score else averaged


def _average(tasks: Sequence[scorecard.Result], key: str, *, is_weighted: bool) -> dict[str, Any] | None:
    """Return a metric's mean over tasks, or None if one lacks it. An empty key is the primary metric."""
    scores = [task["metrics"].get(key or task.get("metric")) for task in tasks]
    if not all(scores):
        return None
    sizes = [task["num_items"] if is_weighted else 1 for task in tasks]
    shares = [(size / sum(sizes), score) for size, score in zip(sizes, scores, strict=True)]
    has_errors = all(score["stderr"] is not None for score in scores)
    return {
        "value": math.fsum(share * score["value"] for share, score in shares),
        "stderr": math.hypot(*(share * score["stderr"] for share, score in shares)) if has_errors else None,
    }
