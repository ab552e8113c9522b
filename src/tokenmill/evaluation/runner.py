"""The evaluation job: asks a model questions, and writes a record of each answer and the metrics over all.

    questions ──run──▶ details/SHARD.jsonl ──run_merge──▶ results/results.json

There are three kinds of question. An item is multiple choice, and is scored by the likelihood of its choices.
A problem is scored by judging a generated answer, and a held-out text by its loss. A suite is a named set of
benchmarks. The model is a checkpoint, or an endpoint, which is a server with OpenAI's API.

The details are a header that identifies the evaluation, and then a record per question. The results are the
metrics. If one shard has all the questions, ``run`` writes the results too.

With ``sharding: {each: checkpoint}`` the job evaluates several checkpoints, and the files are
``details/CHECKPOINT/SHARD.jsonl`` and ``results/CHECKPOINT.json``.

``evaluator`` runs the model, ``results`` defines the formats, and this module writes the files.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.config.values import nearest
from tokenmill.errors import InputError
from tokenmill.evaluation.analysis.tracking import track_results
from tokenmill.evaluation.evaluate_config import DetailsMergeConfig, EvaluateConfig
from tokenmill.evaluation.grading.diagnosis import check_refusals, check_timeouts
from tokenmill.evaluation.headers import merge_headers
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import read_details, report, summarise
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.items import PREPARED
from tokenmill.evaluation.tasks.manager import OTHERS
from tokenmill.evaluation.tasks.suites import SUITES
from tokenmill.executors.planning.estimate import checker
from tokenmill.executors.references.queued_models import refuse_replaced_models
from tokenmill.models.origins import check_model_inputs
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import Workload, workload


def ports_of_evaluation(config: EvaluateConfig) -> Ports:
    """Return the inputs and outputs of ``run``, whose docstring describes them."""
    required = []
    optional = ["items", "heldout", "shots", "tasks"]
    if config.endpoint is None:
        required += ["checkpoint", "tokenizer"]
        optional += ["texts", "passages"]
    else:
        optional.append("tokenizer")
    reasons = {}  # shown to the user if the input is missing
    if reason := _explain_need_for_definitions(config):
        required.append("tasks")
        reasons["tasks"] = reason
    return Ports(
        needs=tuple(required),
        takes=tuple(optional),
        gives=("details", "results"),
        reasons=reasons,
        packages=("torch",) if config.endpoint is None else (),
    )


def _explain_need_for_definitions(config: EvaluateConfig) -> str:
    """Return a message about the first suite or benchmark that is not built in, or an empty string."""
    if config.suite and config.suite not in SUITES:
        hint = nearest(config.suite, SUITES) or "a custom suite must be defined in this input"
        return f"the suite {config.suite!r} is not built in: {hint}"
    # `asks` has prompt options by benchmark, and `formats` the benchmark of each file. In place of a
    # benchmark they accept OTHERS, a wildcard, and PREPARED, for files of ready-made questions.
    known = (OTHERS, PREPARED, *BENCHMARKS)
    for name in [*config.asks, *config.formats.values()]:
        if name not in known:
            hint = nearest(name, known) or "a custom benchmark must be defined in this input"
            return f"the benchmark {name!r} is not built in: {hint}"
    return ""


def _list_kernel_modules(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the CPU kernel modules to preload. An endpoint or a multi-threaded engine gets none."""
    if config.get("endpoint") or config.get("engine", {}).get("num_threads", 1) != 1:
        return ()
    return ("numba", "tokenmill.kernels.cpu.numba_ops")


@role("evaluation")
@checker(check_model_inputs)
@ports(ports_of_evaluation)
@workload(lambda _: Workload(max_shard_bytes=2_000_000))
@Preloads(("tokenmill.evaluation.evaluator",), list_modules=_list_kernel_modules)
def run(config: EvaluateConfig, task: Task) -> None:
    """Evaluate a model on multiple-choice items, generative problems and held-out text.

    Inputs:

    - ``checkpoint`` and ``tokenizer``: the model, unless the config names an endpoint.
    - ``items``: the rows of benchmarks, which become items or problems.
    - ``heldout`` and ``texts``: held-out text, as token shards and as documents.
    - ``passages``: token shards for items that ask for the true continuation of a passage.
    - ``shots``: rows for few-shot examples.
    - ``tasks``: definitions of custom benchmarks and suites.

    If an input is not split between the N shards, each shard takes every Nth of its questions.

    Raises:
        ConfigError: a config value is invalid.
        IdentityError: the tokenizer does not belong to the model or to the held-out shards.
        InputError: there is nothing to evaluate, or an item is invalid.
        TaskStopped: a stop was requested. Finished records are kept.
    """
    refuse_replaced_models(task)
    task.log.info("loading the questions and the model")
    from tokenmill.evaluation.evaluator import evaluate_shard  # imports torch, which would slow down plans

    header, records = evaluate_shard(config, task)
    # Every rank has all the records, so only rank 0 writes them.
    if task.rank != 0:
        return
    checkpoint_name = header["model"]["name"] if task.job.sharding.each else ""
    folder = f"details/{checkpoint_name}" if checkpoint_name else "details"
    with task.output(f"{folder}/{task.shard_name}.jsonl") as file:
        for record in [header, *records]:
            file.write(storage.dump_json(record))
    has_all_questions = task.num_shards == 1 or task.job.sharding.mode == "whole"
    if has_all_questions:
        _write_results(header, records, task, checkpoint_name)


@role("score_merge")
@ports(lambda _: Ports(needs=("details",), gives=("results",)))
def run_merge(config: DetailsMergeConfig, task: Task) -> None:
    """Merge the details of all shards into one results file per checkpoint.

    The job needs all the ``details`` of a checkpoint in one shard. So its sharding is ``{mode: whole}``, or
    ``{mode: whole, each: details}`` for a shard per checkpoint.

    Raises:
        FormatError: a file is not a details file, or has another format version.
        IdentityError: the details belong to different evaluations.
        InputError: an item occurs twice, or the input is empty.
    """
    del config
    headers: dict[str, dict[str, Record]] = {}  # by checkpoint, then by file
    records: dict[str, list[Record]] = {}  # by checkpoint
    for piece in task.inputs("details"):
        header, shard_records = read_details(piece)
        folder = piece.name.rpartition("/")[0]  # "details/CHECKPOINT", or just "details"
        checkpoint_name = folder.partition("/")[2]
        records.setdefault(checkpoint_name, []).extend(shard_records)
        headers.setdefault(checkpoint_name, {})[piece.url] = header
    if not headers:
        raise InputError("there are no details to merge: the input has no files", where="details")
    for checkpoint_name, headers_by_file in headers.items():
        header = merge_headers(headers_by_file, "details")
        _write_results(header, records[checkpoint_name], task, checkpoint_name)


def _write_results(header: Record, records: Sequence[Record], task: Task, checkpoint_name: str) -> None:
    """Compute, write and report one checkpoint's metrics. The name is empty if the job has only one."""
    # An endpoint may refuse a prompt. Fail if it has refused so many that the metrics would mislead.
    answers = [record for record in records if record["kind"] == "answer"]
    refused = [record for record in answers if "refusal" in record]
    generation_options = header["config"].get("writing", {})
    check_refusals(refused, len(answers), generation_options.get("max_refused_share"))
    check_timeouts(answers, task.job.tolerance.broken_share)

    results = summarise(header, records)
    with task.output(f"results/{checkpoint_name or 'results'}.json") as file:
        file.write(storage.dump_json(results, indent=1))
    report(results, task, checkpoint_name)
    track_results(results, task, checkpoint_name)
