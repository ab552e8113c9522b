"""Evaluation loop of one shard: read the questions, run the model, return the details.

A question is an item, a problem or a held-out text (see ``runner``). The backend answers questions with a
checkpoint or through an endpoint. Its ``team`` is the ranks, which form replicas of the model and split the
questions. The journal stores each answer, so that the next attempt can resume. ``task`` is the worker's task,
but ``question.task`` and ``TaskManager`` refer to benchmarks.
"""

import dataclasses
import hashlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

from tokenmill import __version__
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError
from tokenmill.evaluation.backend import ModelBackend, Question, open_backend
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.grading.answers import ONLY_REASONING, PYTHON, TIMEOUT, check_judge
from tokenmill.evaluation.grading.diagnosis import check_refusals
from tokenmill.evaluation.grading.replies import opened_reasoning
from tokenmill.evaluation.grading.sandbox import Sandbox
from tokenmill.evaluation.headers import dump_journal_key
from tokenmill.evaluation.journal import Journal
from tokenmill.evaluation.limits import MAX_REFUSED_SHARE
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import DETAILS_VERSION, duplicate_item_error
from tokenmill.evaluation.scoring import HeldoutText, question_ids
from tokenmill.evaluation.tasks.continuations import build_continuations
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.core import CORE_TASKS
from tokenmill.evaluation.tasks.core_items import check_core_model
from tokenmill.evaluation.tasks.items import REWARD, Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.texts import read_texts
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.endpoint.fields import identify_endpoint
from tokenmill.inference.engine import task_engine
from tokenmill.inference.trained_prompt import warn_of_missing_tools, warn_of_unused
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import open_shards

__all__ = ["evaluate_resumably", "make_header", "make_task_manager", "update_counters"]

_CHUNK = 512
T = TypeVar("T")

_PLACEMENT = (
    "device",
    "compile",
    "cuda_graphs",
    "triton",
    "plain",
    "check_first_step",
    "batch_tokens",
    "cache_tokens",
    "num_threads",
    "tp",
    "pp",
)
"""Engine fields that only affect execution: results depend on them only through rounding."""


def evaluate_shard(config: EvaluateConfig, task: Task) -> tuple[Record, list[Record]]:
    """Evaluate a shard, and return the header and the records of its details. See ``runner.run``."""
    if config.endpoint is None:
        config = dataclasses.replace(config, engine=task_engine(config.engine, task))
    manager = make_task_manager(config, task)
    heldout = _read_heldout(config, task, "heldout")
    questions = [
        *read_items(config, task, manager),
        *_select_shard(task, "heldout", itertools.islice(heldout, config.max_heldout_documents or None)),
        *_select_shard(task, "passages", _build_continuations(config, task, manager.warnings)),
        *_read_texts(config, task, manager.warnings),
    ]
    for warning in manager.warnings:
        task.log.warning("%s", warning)
        task.report.note(f"Warnings of the rows of {task.job.name}", warning, kind="warning")
    # Check before the backend opens, since loading a model is slow.
    check_questions(questions, config)
    writing = dataclasses.replace(config.writing, as_chat=config.as_chat or config.writing.as_chat)
    with open_backend(task, config.engine, writing, config.endpoint, as_chat=config.as_chat) as backend:
        header = make_header(config, backend, manager)
        _warn_of_template(backend, questions, task)
        _warn_of_server_defaults(backend, questions, task)
        records = evaluate_resumably(questions, backend, task, _journal_key(header))
    if task.rank == 0:
        update_counters(records, task)
    return header, records


def _warn_of_template(backend: ModelBackend, questions: Sequence[Question], task: Task) -> None:
    """Warn of options that the template ignores, of an unused trained prompt, and of choices in reasoning."""
    tokenizer = backend.tokenizer
    if tokenizer is None:
        return
    for name in backend.writing.chat_template_kwargs or ():
        if name not in tokenizer.special.chat_template:
            task.log.warning("writing.chat_template_kwargs: the model's chat template does not read %s", name)
    if backend.engine is not None:
        given = PromptDefaults(options=backend.writing.chat_template_kwargs or {})
        chats = [one.chat for one in questions if isinstance(one, Problem) and one.chat]
        if backend.writing.as_chat and len(chats) < len(questions):
            chats.append(Chat(()))  # a benchmark's question has no system message
        warn_of_missing_tools(task, backend.engine.state, chats)
        if not backend.writing.trained_prompt:
            warn_of_unused(task, backend.engine.state, map(given.apply, chats), "writing.trained_prompt")
    has_choices = backend.as_chat and any(isinstance(one, Item) for one in questions)
    if has_choices and opened_reasoning(tokenizer.decode(question_ids(tokenizer, "?", as_chat=True))):
        task.log.warning(
            "the chat template opens the reasoning, so choices are scored as its first words. Set "
            "asks={'*': {formulation: generative}}, or replace as_chat with writing.as_chat"
        )


def _warn_of_server_defaults(backend: ModelBackend, questions: Sequence[Question], task: Task) -> None:
    """Warn if an endpoint generates with sampling options that the evaluation has not asked for."""
    if backend.endpoint is None or not any(isinstance(one, Problem) for one in questions):
        return
    if defaults := backend.endpoint.find_applied_defaults(backend.writing.sampling):
        listed = ", ".join(f"{key} {value}" for key, value in defaults.items())
        warning = (
            f"the endpoint generates with its own {listed}, so scores may differ from those of the model "
            "itself; start tokenmill serve with --no-generation-config"
        )
        task.log.warning("%s", warning)
        task.report.note(f"Warnings of the endpoint of {task.job.name}", warning, kind="warning")


def _journal_key(header: Record) -> bytes:
    """Return the key under which answers can be reused. It omits the device cpu, as older journals do."""
    return dump_journal_key(
        {key: value for key, value in header.items() if (key, value) != ("device", "cpu")}
    )


def make_task_manager(config: EvaluateConfig, task: Task) -> TaskManager:
    """Task manager for a job's config and inputs."""
    return TaskManager(
        config.suite,
        config.formats,
        config.asks,
        task.inputs("tasks"),
        task.inputs("shots"),
        config.conversations,
    )


def read_items(config: EvaluateConfig, task: Task, asker: TaskManager) -> Iterator[Question]:
    """Items and problems of a shard."""
    files = (asker.read(piece, config.max_items) for piece in task.inputs("items"))
    return _select_shard(task, "items", itertools.chain.from_iterable(files))


def _read_texts(config: EvaluateConfig, task: Task, warnings: list[str]) -> Iterator[HeldoutText]:
    pieces = task.inputs("texts")
    if not pieces:
        return
    tokenizer = load_tokenizer(task.inputs("tokenizer"))
    options = config.conversations or ConversationsConfig()
    texts = read_texts(pieces, options, config.max_items, warnings.append)
    for name, text_id, text in _select_shard(task, "texts", texts):
        if ids := tokenizer.encode(text):
            yield HeldoutText(task=name, id=text_id, ids=tuple(ids))


def _read_heldout(config: EvaluateConfig, task: Task, input_name: str) -> Iterator[HeldoutText]:
    """Yield the documents of an input's token shards, without their begin and end tokens."""
    pieces = [piece for piece in task.inputs(input_name) if piece.start == 0]
    if not pieces:
        return
    if config.endpoint is not None:
        raise ConfigError(
            "held-out tokens need a checkpoint",
            where=f"inputs.{input_name}",
            fix="leave it out with an endpoint",
        )
    tokenizer = load_tokenizer(task.inputs("tokenizer"))
    shards = open_shards([piece.url for piece in pieces], tokenizer_sha256=tokenizer.sha256)
    file_indices = {piece.url: piece.file_index for piece in pieces}
    documents = (
        (f"{file_indices[shard.url]}:{index}", tuple(shard.document(index)[:-1].tolist()))
        for shard in shards
        for index in range(len(shard))
    )
    begin = tokenizer.special.begin  # scoring prepends these ids itself
    yield from (
        HeldoutText(task="heldout", id=name, ids=stripped)
        for name, ids in documents
        if (stripped := ids[len(begin) :] if ids[: len(begin)] == begin else ids)
    )


def _build_continuations(config: EvaluateConfig, task: Task, warnings: list[str]) -> list[Item]:
    if "passages" not in task.job.inputs:
        return []
    documents = {text.id: text.ids for text in _read_heldout(config, task, "passages")}
    decode = load_tokenizer(task.inputs("tokenizer")).decode
    items = build_continuations(documents, decode, config.num_continuations)
    if not items:
        warnings.append("the held-out text is too short for the task continuation; hold out more documents")
    return items


def _select_shard(task: Task, name: str, records: Iterable[T]) -> Iterator[T]:
    """This shard's records: all of a split input, a strided slice of an unsplit one."""
    sharding, index, count = task.job.sharding, task.shard.index, task.num_shards
    if sharding.mode == "pieces" and name == (sharding.over or next(iter(task.job.inputs), "")):
        return iter(records)
    if sharding.each:  # every folder gets the same partition
        count = sharding.count if sharding.mode == "count" else 1
    return itertools.islice(records, index % count, None, count)


def check_questions(questions: Sequence[Question], config: EvaluateConfig) -> None:
    """Validate questions and config up front, rather than fail after hours.

    Raises:
        ConfigError: the generation options or a judge are invalid.
        InputError: two questions of a task have one id.
    """
    config.writing.check()
    if config.as_chat and config.endpoint is not None:
        raise ConfigError(
            "as_chat is for checkpoints", where="as_chat", fix="set endpoint.api=chat, which has no choices"
        )
    is_chat = config.endpoint.api == "chat" if config.endpoint else config.as_chat or config.writing.as_chat
    has_chats = any(isinstance(question, Problem) and question.chat for question in questions)
    if has_chats and config.endpoint is not None and not is_chat:
        raise ConfigError(
            "conversations need a chat API",
            where="endpoint.api",
            fix="set endpoint.api=chat, or send plain prompts: conversations.as_chat=false",
        )
    if config.writing.chat_template_kwargs and not (is_chat or has_chats):
        raise ConfigError(
            "no chat template is used",
            where="writing.chat_template_kwargs",
            fix="set endpoint.api=chat" if config.endpoint else "set as_chat=true",
        )
    if any(isinstance(question, Item) and question.span for question in questions):
        check_core_model(as_chat=config.as_chat, has_endpoint=config.endpoint is not None)
    seen: set[tuple[str, str]] = set()
    for question in questions:
        if (question.task, question.id) in seen:
            raise duplicate_item_error({"task": question.task, "id": question.id})
        seen.add((question.task, question.id))
    _check_judges(
        {one.judge for one in questions if isinstance(one, Problem) and not one.checks_calls}, config
    )


def _check_judges(judges: set[str], config: EvaluateConfig) -> None:
    if REWARD in judges and config.writing.reward is None:
        raise ConfigError(
            "the judge reward has no function",
            where="writing.reward",
            fix="--judge MODULE.FUNCTION, or in a job's config writing.reward={function: MODULE.FUNCTION}",
        )
    sandbox = Sandbox(config.writing.sandbox)
    for judge in judges - {REWARD}:
        check_judge(judge, sandbox)
        if judge == PYTHON:
            sandbox.find_isolation()


def evaluate_resumably(
    questions: Sequence[Question], backend: ModelBackend, task: Task, key: bytes
) -> list[Record]:
    """Records of all questions, in order; those in the journal of earlier attempts are reused."""
    with Journal(task, hashlib.sha256(key).hexdigest()) as journal:
        digests = {(one.task, one.id): one.digest for one in questions}
        done = {
            (record["task"], record["id"]): record
            for record in journal.read()
            if digests.get((record["task"], record["id"])) == record["digest"]
            and "refusal" not in record  # the server may have been repaired since
        }
        remaining = [one for one in questions if (one.task, one.id) not in done]
        if done:
            task.log.info("%d of %d were answered before", len(done), len(questions))
        records = _evaluate_local(remaining, backend, task, journal, num_known=len(done))
    done |= {(record["task"], record["id"]): record for record in backend.team.gather(records)}
    return [done[one.task, one.id] for one in questions]


def _evaluate_local(
    questions: Sequence[Question], backend: ModelBackend, task: Task, journal: Journal, num_known: int
) -> list[Record]:
    """Records of this rank's share of the questions; the attempt can stop between chunks."""
    records: list[Record] = []
    size = _CHUNK * backend.team.num_replicas
    progress = _Progress(task, backend, questions, num_known)
    refused: list[Record] = []
    # The limit on refusals applies to all shards together, so compare with the size of the whole evaluation.
    max_problems = (num_known + len(questions) + 1) * task.num_shards - 1
    for start in range(0, len(questions), size):
        for record in backend.ask(backend.team.share(questions[start : start + size])):
            records.append(record)
            progress.add(record)
            if backend.team.is_leader:
                journal.add(record)
            if "refusal" in record:
                refused.append(record)
                check_refusals(refused, max_problems, backend.writing.max_refused_share)
        num_answered = min(start + size, len(questions))
        task.log.info("%d of %d answered", num_known + num_answered, num_known + len(questions))
        if backend.team.any_rank(task.stop_requested()) and num_answered < len(questions):
            raise TaskStopped
    return records


class _Progress:
    """Reports answers as they come. The ETA is by the size of questions, since the longest come first."""

    def __init__(
        self, task: Task, backend: ModelBackend, questions: Sequence[Question], num_known: int
    ) -> None:
        self._sizes = {
            (one.task, one.id): backend.estimate_size(one) for one in backend.team.share(questions)
        }
        self._num_replicas = backend.team.num_replicas
        self._num_answered = num_known
        self._num_questions = num_known + len(questions)
        self._done = num_known * sum(self._sizes.values()) / max(1, len(questions))
        self._total = self._done + sum(self._sizes.values())
        self._meter = task.progress_meter(self._done)
        task.log.info("answering %d of %d questions", len(questions), self._num_questions)

    def add(self, record: Record) -> None:
        """Count an answer of this replica, and assume that the other replicas are equally far."""
        self._done += self._sizes[record["task"], record["id"]]
        self._num_answered = min(self._num_questions, self._num_answered + self._num_replicas)
        text = f"{self._num_answered:,} of {self._num_questions:,} answered, now {record['task']}"
        self._meter.update(text, self._done, self._total)


def update_counters(records: Sequence[Record], task: Task) -> None:
    """Count the records, and warn of truncated prompts and of answers that could not be judged."""
    names = {"choice": "items", "text": "texts", "answer": "problems"}
    for name in ("items", "texts", "truncated_items"):
        task.counters.add(name, 0)
    for record in records:
        tokens = record["num_tokens"]
        task.counters.add("scored_tokens", sum(tokens) if isinstance(tokens, list) else tokens)
        task.counters.add(names[record["kind"]])
        task.counters.add("truncated_items", int(record.get("dropped_tokens", 0) > 0))
    remarks = [remark for record in records for remark in record.get("remarks", ())]
    for name, what in (
        (ONLY_REASONING, "end within their reasoning; raise writing.max_new_tokens"),
        (TIMEOUT, "could not be compared with the right one in time"),
    ):
        if count := remarks.count(name):
            task.counters.add(name, count)
            task.log.warning("%d of %d answers count as wrong because they %s", count, len(remarks), what)
    truncated = [record for record in records if record.get("dropped_tokens", 0) > 0]
    if truncated:
        worst = max(truncated, key=lambda record: int(record["dropped_tokens"]))
        task.log.warning(
            "%d of %d prompts were left-truncated to fit the model's context; %s of %s lost the "
            "most, %d tokens. Use fewer few-shot examples or fewer new tokens",
            *(len(truncated), len(records), worst["id"], worst["task"], worst["dropped_tokens"]),
        )


def make_header(config: EvaluateConfig, panel: ModelBackend, asker: TaskManager) -> Record:
    """Return the first record of the details, which identifies the model, options and benchmarks.

    Options that older releases lacked are omitted at their defaults, so that the config stays as it was.
    """
    values: dict[str, Any] = dataclasses.asdict(config)
    values["engine"] = {key: value for key, value in values["engine"].items() if key not in _PLACEMENT}
    for key in ("weights", "packed_gguf", "cache_dtype"):  # older headers lack these keys
        if values["engine"][key] == getattr(EngineConfig, key):
            del values["engine"][key]
    for key in ("max_new_tokens", "chat_template_kwargs", "reward", "trained_prompt"):  # and these
        if not values["writing"][key]:
            del values["writing"][key]
    if config.writing.max_refused_share == MAX_REFUSED_SHARE:
        del values["writing"]["max_refused_share"]
    if config.num_continuations == EvaluateConfig.num_continuations:
        del values["num_continuations"]
    if config.conversations is None:
        del values["conversations"]
    elif not config.conversations.tool_calls:
        del values["conversations"]["tool_calls"]
    values["writing"]["sampling"] = plain(config.writing.sampling)  # without added fields at their default
    if panel.engine is not None:
        values["engine"]["dtype"] = panel.engine.config.dtype
    elif config.engine.dtype == "auto":  # unused with an endpoint, and as in older headers
        values["engine"]["dtype"] = "float32"
    if config.endpoint is not None:
        values["endpoint"] = identify_endpoint(config.endpoint)
    return {
        "kind": "header",
        "version": DETAILS_VERSION,
        "code_version": __version__,
        "config": values,
        **({} if panel.engine is None else {"device": panel.engine.stage.device.type}),
        "model": panel.model,
        "tokenizer": panel.tokenizer_info,
        **({"sources": dict(asker.sources)} if asker.sources else {}),
        "groups": {name: list(members) for name, members in asker.suite.groups.items()},
        "metrics": {
            name: asker.metric_of(name)
            for name in asker.benchmarks
            if name not in CORE_TASKS or name in asker.suite.metrics  # older headers lack these keys
        }
        | asker.conversation_metrics,
    }
