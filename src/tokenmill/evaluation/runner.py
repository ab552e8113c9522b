"""The evaluation job: multiple-choice items, generative problems and held-out text.

    items, heldout ──run──▶ details/<shard>.jsonl  (a header, then a record per item, problem and text)
                                   │
                                   └──(one shard: at once; several: run_merge)──▶ results/results.json

An item is scored by the likelihood of its choices, a problem by judging a generated answer, and a text by its
loss. Details are the records of single questions, and results are the metrics over them. ``evaluator`` runs
the model, and this module writes the files.

With ``sharding: {each: checkpoint, over: items}`` each checkpoint gets its own folder in ``details/`` and a
file in ``results/``. See ``results`` for the formats, and ``journal`` for resuming an interrupted attempt.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.config.values import nearest
from tokenmill.errors import InputError
from tokenmill.evaluation.analysis.tracking import track_results
from tokenmill.evaluation.evaluate_config import DetailsMergeConfig, EvaluateConfig
from tokenmill.evaluation.grading.diagnosis import check_refusals
from tokenmill.evaluation.headers import merge_headers
from tokenmill.evaluation.limits import MAX_REFUSED_SHARE
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import read_details, report, summarise
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.items import PREPARED
from tokenmill.evaluation.tasks.manager import OTHERS
from tokenmill.evaluation.tasks.suites import SUITES
from tokenmill.executors.planning.estimate import checker
from tokenmill.models.origins import check_model_inputs
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import Workload, workload

__all__ = ["run", "run_merge"]


def ports_of_evaluation(config: EvaluateConfig) -> Ports:
    """Inputs and outputs of ``run``; a suite or benchmark that is not built in requires ``tasks``."""
    model = ("checkpoint", "tokenizer") if config.endpoint is None else ()
    takes = ("items", "heldout", "shots", "tasks", *(["texts", "passages"] if model else []))
    reasons = [
        f"no {what} {name!r} is built in: {nearest(name, known) or 'this input defines it'}"
        for what, names, known in (
            ("suite", filter(None, [config.suite]), SUITES),
            ("benchmark", [*config.asks, *config.formats.values()], (OTHERS, PREPARED, *BENCHMARKS)),
        )
        for name in names
        if name not in known
    ]
    return Ports(
        needs=(*model, *(["tasks"] if reasons else [])),
        takes=takes if model else (*takes, "tokenizer"),
        gives=("details", "results"),
        reasons={"tasks": reasons[0]} if reasons else {},
        packages=("torch",) if model else (),
    )


def _list_kernel_modules(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the CPU kernel modules to preload; none for an endpoint or an engine with several threads."""
    if config.get("endpoint") or config.get("engine", {}).get("num_threads", 1) != 1:
        return ()
    return ("numba", "tokenmill.kernels.cpu.numba_ops")


@role("evaluation")
@checker(check_model_inputs)
@ports(ports_of_evaluation)
@workload(lambda _: Workload(max_shard_bytes=2_000_000))
@Preloads(("tokenmill.evaluation.evaluator",), list_modules=_list_kernel_modules)
def run(config: EvaluateConfig, task: Task) -> None:
    """Evaluate a model on items, problems and held-out text.

    Inputs: ``checkpoint`` and ``tokenizer``, unless the config names an endpoint; ``items``, ``heldout`` or
    both; ``passages``, token shards for the task continuation; ``texts``, documents whose perplexity is
    measured; ``shots``, few-shot rows; ``tasks``, definitions of benchmarks and suites. An input that is not
    split between shards is strided over them.

    Raises:
        ConfigError: a config value is invalid.
        IdentityError: the tokenizer is not the model's, or the held-out shards are another tokenizer's.
        InputError: there is nothing to evaluate, or an item is invalid.
        TaskStopped: a stop was requested; finished records are kept.
    """
    task.log.info("loading the questions and the model")
    from tokenmill.evaluation.evaluator import evaluate_shard  # imports torch, which would slow down plans

    header, records = evaluate_shard(config, task)
    # Every rank has all the records, so only rank 0 writes them.
    if task.rank:
        return
    name = header["model"]["name"] if task.job.sharding.each else ""
    with task.output("/".join(filter(None, ["details", name, f"{task.shard_name}.jsonl"]))) as file:
        for record in [header, *records]:
            file.write(storage.dump_json(record))
    if task.num_shards == 1 or task.job.sharding.mode == "whole":
        _write_results(header, records, task, name)


@role("evaluation_part")
@ports(lambda _: Ports(needs=("details",), gives=("results",)))
def run_merge(config: DetailsMergeConfig, task: Task) -> None:
    """Merge the details of all shards into one results file per checkpoint.

    Input ``details``; sharding whole, or ``{mode: whole, each: details}`` for many checkpoints.

    Raises:
        FormatError: a file holds no details, or details of another version.
        IdentityError: the details are of different evaluations.
        InputError: an item was scored twice, or there is nothing.
    """
    del config
    headers: dict[str, dict[str, Record]] = {}
    records: dict[str, list[Record]] = {}
    for piece in task.inputs("details"):
        header, shard_records = read_details(piece)
        # The name is CHECKPOINT in details/CHECKPOINT/SHARD.jsonl, and empty without that folder.
        name = piece.name.rpartition("/")[0].partition("/")[2]
        records.setdefault(name, []).extend(shard_records)
        headers.setdefault(name, {})[piece.url] = header
    if not headers:
        raise InputError("no details to merge", where="details")
    for name, by_file in headers.items():
        _write_results(merge_headers(by_file, "details"), records[name], task, name)


def _write_results(header: Record, records: Sequence[Record], task: Task, name: str) -> None:
    """Compute, write and report one checkpoint's metrics, unless an endpoint refused too many problems."""
    answers = [record for record in records if record["kind"] == "answer"]
    max_share = header["config"].get("writing", {}).get("max_refused_share", MAX_REFUSED_SHARE)
    check_refusals([record for record in answers if "refusal" in record], len(answers), max_share)
    results = summarise(header, records)
    with task.output(f"results/{name or 'results'}.json") as file:
        file.write(storage.dump_json(results, indent=1))
    report(results, task, name)
    track_results(results, task, name)
