"""The two jobs of an evaluation with lm-evaluation-harness.

    requests, checkpoint ──run_answers──▶ answers/<shard>.jsonl ──run_scores──▶ details/, results/results.json

The first job runs the model, in shards. The second has lm-eval score all answers, and needs no model.
``recipes.benchmarks`` adds both to a recipe with ``harness_jobs``.
"""

import dataclasses
import json
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.config.values import added
from tokenmill.errors import IdentityError, InputError
from tokenmill.evaluation.analysis.tracking import track_results
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.evaluation.harness import folder
from tokenmill.evaluation.harness.catalog import harness_version
from tokenmill.evaluation.harness.config import HarnessConfig
from tokenmill.evaluation.harness.folder import HarnessItem, lines_of, read_manifest
from tokenmill.evaluation.harness.grading import GradedTask, grade, results_of
from tokenmill.evaluation.harness.limits import RequestLimits
from tokenmill.evaluation.headers import merge_headers
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import read_details, report
from tokenmill.executors.planning.estimate import checker
from tokenmill.inference.configs import EngineConfig
from tokenmill.models.origins import check_model_inputs
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, entry_name, ports, role

SHARD_TOKENS = 1_000_000
"""The amount of work per shard, in tokens."""
MAX_SHARDS = 256


@dataclass(frozen=True, kw_only=True)
class HarnessAnswersConfig(RequestLimits):
    """Config of the job that answers lm-eval's requests."""

    engine: EngineConfig = field(default_factory=EngineConfig)
    """Options of the inference engine."""
    seed: int = 0
    """Sampling seed."""
    chat_template_kwargs: Mapping[str, Any] | None = None
    """Variables of the chat template, such as ``{enable_thinking: false}``."""
    trained_prompt: bool = added(False)
    """Use the system prompt and template options of the model's fine-tuning in chats that have none."""

    def count_stored_items(self, requests_url: str) -> int:
        """Return the number of items that the job answers from a folder of requests, or 0 if it is none."""
        url = storage.join(requests_url, folder.MANIFEST)
        manifest = storage.read_json(url) if storage.exists(url) else {}
        if manifest.get("version") != folder.VERSION:
            return 0
        task_sizes = [task["num_items"] for task in manifest["tasks"].values()]
        return sum(min(size, self.max_items or size) for size in task_sizes)


@dataclass(frozen=True, kw_only=True)
class HarnessScoresConfig(RequestLimits):
    """Config of the job in which lm-eval scores the answers."""

    sandbox: SandboxConfig = field(default_factory=SandboxConfig)
    """Permission and limits for running generated code."""


def harness_jobs(
    config: HarnessConfig,
    written: str,
    *,
    requests: str,
    checkpoint: str,
    tokenizer: str,
    name: str = "lm-eval",
    num_shards: int = 0,
) -> dict[str, dict[str, Any]]:
    """Return the recipe jobs ``NAME-answers`` and ``NAME``. The second has the details and results.

    Args:
        config: the options that the requests were written with.
        written: the folder that ``write_requests`` returned, or empty if it was not called yet.
        requests: name of the recipe's input that is set to this folder.
        checkpoint: the model, as a job's output or an input of the recipe.
        tokenizer: the model's tokenizer, given in the same way.
        name: name of the scoring job.
        num_shards: number of shards of the answering job. 0 chooses it by the amount of work.
    """
    tasks = storage.read_json(storage.join(written, folder.MANIFEST))["tasks"].values() if written else ()
    num_tokens, num_items = (sum(task[key] for task in tasks) for key in ("num_tokens", "num_items"))
    shard_count = num_shards or min(-(-num_tokens // SHARD_TOKENS), num_items, MAX_SHARDS)
    sandbox = json.loads(json.dumps(dataclasses.asdict(config.sandbox)))
    return {
        f"{name}-answers": {
            "entry": entry_name(run_answers),
            "inputs": {"requests": requests, "checkpoint": checkpoint, "tokenizer": tokenizer},
            "config": {},
            "sharding": {"mode": "count", "count": max(shard_count, 1)},
            "resources": {"memory_bytes": 4_000_000_000},
        },
        name: {
            "entry": entry_name(run_scores),
            "inputs": {"requests": requests, "answers": f"{name}-answers.answers"},
            "config": {"sandbox": sandbox} if config.sandbox.allow else {},
            "sharding": {"mode": "whole"},
            "resources": {"memory_bytes": 4_000_000_000},
        },
    }


@checker(check_model_inputs)
@role("evaluation_part")
@ports(
    lambda _: Ports(needs=("requests", "checkpoint", "tokenizer"), gives=("answers",), packages=("torch",))
)
def run_answers(config: HarnessAnswersConfig, task: Task) -> None:
    """Answer lm-eval's requests with a model. With N shards, each shard takes every N-th item.

    Raises:
        ConfigError: requests are conversations, and the model has no chat template.
        InputError: the input ``requests`` is not a folder of requests.
        TaskStopped: a stop was requested. Finished items are kept.
    """
    from tokenmill.evaluation.harness.answering import answer_shard  # imports torch, which slows down plans

    manifest = read_manifest(task.inputs("requests"))
    lines = lines_of(task.inputs("requests"), folder.REQUESTS)
    if config.max_items:
        # The limit comes before the division into shards, so every shard has to parse all lines.
        limited = config.limit_items(_parse_items(lines))
        items = list(islice(limited, task.shard.index, None, task.num_shards))
    else:
        shard_lines = islice(lines, task.shard.index, None, task.num_shards)
        items = list(config.limit_items(_parse_items(shard_lines)))
    header, records = answer_shard(
        items,
        manifest,
        task,
        config.engine,
        config.seed,
        config.chat_template_kwargs,
        trained_prompt=config.trained_prompt,
    )
    if task.rank == 0:
        _write_details(task, f"answers/{task.shard_name}.jsonl", header, records)


@role("evaluation_part")
@ports(lambda _: Ports(needs=("requests", "answers"), gives=("details", "results")))
def run_scores(config: HarnessScoresConfig, task: Task) -> None:
    """Have lm-eval score the answers of all shards. The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: a task runs programs, and they are not allowed.
        IdentityError: the answers come from different models, or another lm-eval version wrote the requests.
        InputError: an item has no answer.
    """
    pieces = task.inputs("requests")
    manifest = read_manifest(pieces)
    if manifest["harness_version"] != harness_version():
        raise IdentityError(
            "the requests were written by a different version of lm-eval",
            expected=manifest["harness_version"],
            got=harness_version(),
            fix="install that version where the job runs, or submit a new run",
        )
    header, answers = _read_answers(task.inputs("answers"))
    items = _parse_items(lines_of(pieces, folder.REQUESTS))
    rows = map(json.loads, lines_of(pieces, folder.ROWS))
    graded: dict[str, GradedTask] = {}
    with tempfile.TemporaryDirectory() as work:
        _provide_punkt(pieces, Path(work))
        for name, stored in manifest["tasks"].items():
            # Both files list the items task by task, in the order of the manifest.
            task_items = list(config.limit_items(islice(items, stored["num_items"])))
            task_rows = list(islice(rows, stored["num_items"]))[: len(task_items)]
            task_answers = [_answer_to(item, answers) for item in task_items]
            graded[name] = grade(stored, task_rows, task_items, task_answers, config.sandbox)
            task.counters.add("items", len(task_items))
            task.log.info("%s: %d items scored", name, len(task_items))
    records = [record for graded_task in graded.values() for record in graded_task.records]
    _write_details(task, f"details/{task.shard_name}.jsonl", header, records)
    results = results_of(header, graded, manifest["groups"])
    with task.output("results/results.json") as file:
        file.write(storage.dump_json(results, indent=1))
    report(results, task)
    track_results(results, task)


def _parse_items(lines: Iterable[bytes]) -> Iterator[HarnessItem]:
    return (HarnessItem(**json.loads(line)) for line in lines)


def _write_details(task: Task, name: str, header: Record, records: Sequence[Record]) -> None:
    with task.output(name) as file:
        for record in (header, *records):
            file.write(storage.dump_json(record))


def _read_answers(pieces: Sequence[Piece]) -> tuple[Record, dict[tuple[str, str], Record]]:
    """Return the merged header of all shards, and their records by (task, id)."""
    shards = [read_details(piece) for piece in pieces]
    if not shards:
        raise InputError("the input has no answers to score", where="inputs.answers")
    headers = {piece.url: header for piece, (header, _) in zip(pieces, shards, strict=True)}
    answers = {(record["task"], record["id"]): record for _, records in shards for record in records}
    return merge_headers(headers, "answers"), answers


def _answer_to(item: HarnessItem, answers: Mapping[tuple[str, str], Record]) -> Record:
    answer = answers.get((item.task, item.id))
    if answer is None or answer["digest"] != item.digest:
        raise InputError(
            "an item has no answer, or its answer was computed for other requests",
            where=f"task {item.task}, item {item.id}",
            fix="give this job the same requests as the run_answers job, and all of that job's answers",
        )
    return answer


def _provide_punkt(pieces: Sequence[Piece], work: Path) -> None:
    """Let nltk find the sentence model that came with the requests, so that no task downloads it."""
    files = [piece for piece in pieces if piece.url.split("/")[-2] == folder.PUNKT]
    target = work / "tokenizers" / folder.PUNKT / "english"
    target.mkdir(parents=True)
    for piece in files:
        (target / piece.url.rpartition("/")[2]).write_bytes(storage.read_bytes(piece.url))
    if files:
        optional("nltk", "tasks of lm-evaluation-harness", "harness").data.path.append(str(work))
