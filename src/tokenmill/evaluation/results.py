"""Read an evaluation's details files, and aggregate them into ``results.json`` and report tables.

    records of all shards ──summarise──▶ results.json

A *details* file (version 1) is JSON lines: a header, then one record per item, text or problem. Version 1 of
``results.json`` has these keys::

    format, version     tokenmill.results, 1
    code_version, config, model {name, digest, step, consumed_tokens, seq_len}, tokenizer {sha256, vocab_size}
    device              cpu or cuda, or both if shards differ; absent for an endpoint and in older files
    sources             benchmark -> URL and commit of its items, for benchmarks that were downloaded
    tasks               name -> kind, number and digest of items, prompt version, primary metric, metrics
    groups              name -> members, metrics averaged over them, score: mean of their primary metrics;
                        includes the groups from ``core_metric``

Some tasks have further keys:

- Generative tasks have the counts and warnings from ``diagnosis``.
- ``system_texts`` lists the system texts of the rendered chats, as the module of that name finds them.
- ``isolation`` lists the sandbox isolations under which generated code ran.
- ``adapted_fields`` maps each request field that an endpoint rejected to the name sent instead, or null.
- Classification tasks have the metric ``macro_f1``, and ``confusions``, a list of
  [right label, the model's label or null, number of items].
- ``resampled`` holds the bootstrap values of those lm-eval metrics that are not means.

A metric is ``{value, stderr}``, and an accuracy also has ``sigma_above_random``. Metrics are computed from
the records alone. No digit depends on the number of shards, and they can be recomputed without a model.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError, InputError
from tokenmill.evaluation import classification, metrics
from tokenmill.evaluation.core_metric import core_groups, report_core
from tokenmill.evaluation.grading import diagnosis
from tokenmill.evaluation.metrics import Estimate, Record, choice_scores
from tokenmill.evaluation.tasks.core import CORE_METRIC, CORE_TASKS
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.reporting.units import with_error

DETAILS_VERSION = 1
RESULTS_VERSION = 1

Value = dict[str, float | None]
_KEYS = ("code_version", "config", "model", "tokenizer")


def read_details(piece: Piece) -> tuple[Record, list[Record]]:
    """Read a details file, and return its header and its records.

    Raises:
        FormatError: the file is not a details file, or has another format version.
    """
    return _parse_details(storage.read_bytes(piece.url).splitlines(), piece.name)


def read_header(url: str) -> Record:
    """Read only the header of a details file. Raises the same errors as ``read_details``."""
    with storage.open_input(url) as file:
        header, _ = _parse_details([file.readline()], url)
    return header


def _parse_details(lines: Sequence[bytes], name: str) -> tuple[Record, list[Record]]:
    try:
        header, *records = [json.loads(line) for line in lines]
        version = header["version"] if header["kind"] == "header" else None
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError("this is not an evaluation details file", where=name, got=str(error)) from error
    if version != DETAILS_VERSION:
        raise FormatError(
            "the evaluation details file has an unsupported format version",
            where=name,
            expected=str(DETAILS_VERSION),
            got=str(version),
        )
    return header, records


def summarise(header: Record, records: Sequence[Record], *, classifies: bool = True) -> dict[str, Any]:
    """Return the content of ``results.json``, given the header and the records of all shards in any order.

    With ``classifies``, classification tasks also get their macro F1 and their confusion counts.

    Raises:
        InputError: there are no records, or two records of the same item.
    """
    records_by_task: dict[str, list[Record]] = {}
    for record in sorted(records, key=lambda record: (record["task"], record["id"])):
        task_records = records_by_task.setdefault(record["task"], [])
        if task_records and task_records[-1]["id"] == record["id"]:  # duplicates are adjacent after sorting
            raise duplicate_item_error(record)
        task_records.append(record)
    if not records_by_task:
        raise InputError(
            "there is nothing to evaluate",
            where="inputs items and heldout",
            expected="at least one item or one held-out document",
        )

    tasks = {}
    for name, task_records in records_by_task.items():
        summarise_task = _SUMMARISER_BY_RECORD_KIND[task_records[0]["kind"]]
        tasks[name] = summarise_task(task_records)
    for name, summary in tasks.items():
        if metric := find_primary_metric(header, name):
            summary["metric"] = metric
        if system_texts := header.get("system_texts", {}).get(name):
            summary["system_texts"] = system_texts
        if summary["kind"] == "written":
            summary.update(diagnosis.diagnose(records_by_task[name], summary))
        if classifies:
            _add_classification(summary, records_by_task[name])
    return {
        "format": "tokenmill.results",
        "version": RESULTS_VERSION,
        **{key: header[key] for key in _KEYS},
        **{key: header[key] for key in ("device", "sources") if key in header},
        "tasks": tasks,
        "groups": _groups(tasks, header.get("groups", {})) | core_groups(tasks),
    }


def find_primary_metric(header: Record, task_name: str) -> str:
    """Return the name of a task's primary metric from a details header, or an empty string if unknown."""
    benchmark = task_name.partition(":")[0]
    default = CORE_METRIC if benchmark in CORE_TASKS else ""
    metric: str = header.get("metrics", {}).get(benchmark, default)
    return metric


def _add_classification(task: dict[str, Any], records: Sequence[Record]) -> None:
    """Add macro F1 and the confusion counts to a task's summary, if it is a classification task."""
    labels = classification.read_classification(records, task.get("metric", ""))
    if labels is not None:
        task["metrics"][classification.MACRO_F1] = _value(classification.macro_f1(labels))
        task["confusions"] = [list(cell) for cell in classification.count_confusions(labels)]


def duplicate_item_error(record: Record) -> InputError:
    """Return the error for two items of a task that have the same id."""
    return InputError(
        "the same item id occurs twice in one task",
        where=f"task {record['task']}, item {record['id']}",
        fix="give every item of a task a unique id",
    )


def _common_fields(records: Sequence[Record]) -> dict[str, Any]:
    """Return the summary fields that multiple-choice and generative tasks share."""
    return {
        "num_items": len(records),
        "num_truncated": sum(record["dropped_tokens"] > 0 for record in records),
        "digest": _digest(records),
        "prompt_version": ", ".join(sorted({record["prompt_version"] for record in records})),
    }


def _digest(records: Sequence[Record]) -> str:
    return hashlib.sha256("".join(record["digest"] for record in records).encode()).hexdigest()


def _summarise_choices(records: Sequence[Record]) -> dict[str, Any]:
    items = [choice_scores(record) for record in records]
    random_accuracy, random_stddev = metrics.random_baseline(items)
    values: dict[str, Value] = {}
    # Some normalisations need extra log-probabilities. Report them only if every item has those.
    extra_normalisations = [
        name for name, field in metrics.SUBTRACTED.items() if all(getattr(item, field) for item in items)
    ]
    for normalisation in (*metrics.NORMALISATIONS, *extra_normalisations):
        accuracy = metrics.mean([metrics.correct(item, normalisation) for item in items])
        soft_score = metrics.mean([metrics.soft_score(item, normalisation) for item in items])
        sigma = accuracy.sigma_above(random_accuracy, random_stddev)
        values[f"accuracy_{normalisation}"] = {**_value(accuracy), "sigma_above_random": sigma}
        values[f"soft_score_{normalisation}"] = _value(soft_score)
    gold_logprobs = [item.logprobs[item.gold] for item in items]
    gold_bytes = [max(item.num_bytes[item.gold], 1) for item in items]
    values["bits_per_byte"] = _value(metrics.bits_per_byte(gold_logprobs, gold_bytes))
    return {
        "kind": "multiple_choice",
        **_common_fields(records),
        "random_baseline": random_accuracy,
        "metrics": values,
    }


def _summarise_texts(records: Sequence[Record]) -> dict[str, Any]:
    logprobs = [record["logprob"] for record in records]
    tokens = [record["num_tokens"] for record in records]
    num_bytes = [record["num_bytes"] for record in records]
    return {
        "kind": "text",
        "num_texts": len(records),
        "num_tokens": sum(tokens),
        "num_bytes": sum(num_bytes),
        "digest": _digest(records),
        "metrics": {
            "perplexity": _value(metrics.perplexity(logprobs, tokens)),
            "bits_per_byte": _value(metrics.bits_per_byte(logprobs, num_bytes)),
        },
    }


def _summarise_answers(records: Sequence[Record]) -> dict[str, Any]:
    names = sorted({name for record in records for name in record["scores"]})
    values = {
        name: _value(metrics.mean([record["scores"].get(name, 0.0) for record in records])) for name in names
    }
    return {"kind": "written", **_common_fields(records), "metrics": values}


_SUMMARISER_BY_RECORD_KIND = {
    "choice": _summarise_choices,
    "text": _summarise_texts,
    "answer": _summarise_answers,
}


def _value(estimate: Estimate) -> Value:
    """Return an estimate in the form that ``results.json`` stores."""
    return {"value": estimate.value, "stderr": estimate.stderr}


def _groups(
    tasks: Mapping[str, Mapping[str, Any]], suite_groups: Mapping[str, Sequence[str]]
) -> dict[str, Any]:
    """Average the metrics of each group whose members were all evaluated.

    The groups are those of the suite, and each benchmark that has subtasks (named ``benchmark:subtask``).
    """
    # Both dictionaries start with the tasks. Each finished group is added to them, so that later groups can
    # have it as a member.
    metrics_by_name: dict[str, Mapping[str, Value]] = {
        name: summary["metrics"] for name, summary in tasks.items() if summary["kind"] != "text"
    }
    primary_by_name = {
        name: tasks[name]["metrics"].get(tasks[name].get("metric")) for name in metrics_by_name
    }

    subtasks_by_benchmark: dict[str, list[str]] = {}
    for name in metrics_by_name:
        if ":" in name:
            subtasks_by_benchmark.setdefault(name.partition(":")[0], []).append(name)

    groups: dict[str, Any] = {}
    for group, members in {**subtasks_by_benchmark, **suite_groups}.items():
        if not all(name in metrics_by_name for name in members):
            continue
        metrics_by_name[group] = _average_metrics([metrics_by_name[name] for name in members])
        groups[group] = {"members": list(members), "metrics": metrics_by_name[group]}
        # A group has a score only if each of its members has a primary metric.
        primaries = [primary_by_name[name] for name in members if primary_by_name[name] is not None]
        score = _mean_of(primaries) if len(primaries) == len(members) else None
        primary_by_name[group] = score
        if score is not None:
            groups[group]["score"] = score
    return groups


def _average_metrics(members: Sequence[Mapping[str, Value]]) -> dict[str, Value]:
    """Return the mean of each metric that all members have."""
    shared = [key for key in members[0] if all(key in member for member in members)]
    return {key: _mean_of([member[key] for member in members]) for key in shared}


def _mean_of(values: Sequence[Value]) -> Value:
    return _value(metrics.mean_of([_as_estimate(value) for value in values]))


def _as_estimate(value: Value) -> Estimate:
    assert value["value"] is not None
    return Estimate(value=value["value"], stderr=value["stderr"])


def report(results: Mapping[str, Any], task: Task, name: str = "") -> None:
    """Add the result tables to a task's report. ``name`` identifies the model if there are several."""
    title = f" of {name}" if name else ""
    rows_by_kind: dict[str, list[list[Any]]] = {}
    report_core(results["tasks"], task.report, title)
    for task_name, entry in results["tasks"].items():
        if task_name not in CORE_TASKS:
            rows_by_kind.setdefault(entry["kind"], []).append(
                [task_name, *_CELLS_BY_TASK_KIND[entry["kind"]](entry)]
            )
    for kind, rows in rows_by_kind.items():
        heading, columns = _TABLES[kind]
        task.report.table(heading + title, columns=columns, rows=rows)
    group_rows = []
    for group, entry in results["groups"].items():
        if "score" in entry:
            members = entry["members"]
            names_or_count = ", ".join(members) if len(members) < 10 else len(members)
            group_rows.append([group, names_or_count, show(entry["score"])])
    if group_rows:
        task.report.table("Groups" + title, columns=["group", "members", "score"], rows=group_rows)
    warnings = diagnosis.warnings_of(results)
    task.report.warn("Warnings" + title, *warnings)
    for text in warnings:
        task.log.warning("%s", f"{name}, {text}" if name else text)


def _choice_cells(entry: Mapping[str, Any]) -> list[Any]:
    values = entry["metrics"]
    sigma = values["accuracy_per_character"]["sigma_above_random"]
    return [
        entry["num_items"],
        round(entry["random_baseline"], 4),
        show(values["accuracy_raw"]),
        show(values["accuracy_per_character"]),
        "" if sigma is None else round(sigma, 2),
        show(values["soft_score_per_character"]),
        show(values["bits_per_byte"]),
    ]


def _text_cells(entry: Mapping[str, Any]) -> list[Any]:
    counts = [entry["num_texts"], entry["num_tokens"], entry["num_bytes"]]
    return [*counts, show(entry["metrics"]["perplexity"]), show(entry["metrics"]["bits_per_byte"])]


def _answer_cells(entry: Mapping[str, Any]) -> list[Any]:
    scores = ", ".join(f"{name.replace('_', ' ')} {show(value)}" for name, value in entry["metrics"].items())
    counts = [entry.get(key, "") for key in ("num_answers", "num_truncated_answers", "num_unparsed_answers")]
    return [entry["num_items"], scores, *counts]


_CELLS_BY_TASK_KIND = {"multiple_choice": _choice_cells, "text": _text_cells, "written": _answer_cells}
_TABLES = {
    "multiple_choice": (
        "Multiple choice",
        [
            "task",
            "items",
            "random",
            "accuracy",
            "accuracy per character",
            "sigma above random",
            "soft score per character",
            "bits per byte",
        ],
    ),
    "text": ("Held-out text", ["text", "documents", "tokens", "bytes", "perplexity", "bits per byte"]),
    "written": ("Written answers", ["task", "problems", "scores", "answers", "truncated", "unparsed"]),
}
"""The heading and the columns of the report's table for each kind of task."""


def show(value: Value) -> str:
    """Format a metric as ``value ± stderr``, rounded to the precision of the error."""
    assert value["value"] is not None
    if value["stderr"] is None:
        return f"{value['value']:.4g} ± unknown"
    return with_error(value["value"], value["stderr"])
