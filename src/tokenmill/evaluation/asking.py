"""Questions of a shard, asked of a model: header and records of its details."""

import dataclasses
import hashlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

from tokenmill import __version__, storage
from tokenmill.errors import ConfigError
from tokenmill.evaluation.answers import check_judge
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.journal import Journal
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import DETAILS_VERSION, scored_twice
from tokenmill.evaluation.sandbox import Sandbox
from tokenmill.evaluation.scoring import Text
from tokenmill.evaluation.tasks.asker import Asker
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.evaluation.team import Panel, Question, opened
from tokenmill.executors.job import Task, TaskStopped
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import open_shards

_CHUNK = 512
T = TypeVar("T")

_PLACEMENT = ("device", "compile", "batch_tokens", "cache_tokens", "num_threads", "tp", "pp")
"""Fields of the engine that say where and how it runs: results do not depend on them, but for rounding."""


def answered(config: EvaluateConfig, task: Task) -> tuple[Record, list[Record]]:
    """Header and records of the details of a shard; arguments and errors as for ``run``."""
    asker = asker_of(config, task)
    questions = [*read_items(config, task, asker), *_share(task, "heldout", _read_heldout(config, task))]
    check_questions(questions, config)
    writing = dataclasses.replace(config.writing, as_chat=config.as_chat or config.writing.as_chat)
    with opened(task, config.engine, writing, config.endpoint, as_chat=config.as_chat) as panel:
        header = header_of(config, panel, asker)
        records = _ask(questions, panel, task, storage.dump_json(header))
    if task.rank == 0:
        _count(records, task)
    return header, records


def asker_of(config: EvaluateConfig, task: Task) -> Asker:
    """Asker that makes items of the rows a task reads; raises what ``Asker`` raises."""
    return Asker(config.suite, config.formats, config.asks, task.inputs("tasks"), task.inputs("shots"))


def read_items(config: EvaluateConfig, task: Task, asker: Asker) -> Iterator[Question]:
    """Items and problems of a shard; raises what ``Asker.read`` raises."""
    found = (itertools.islice(asker.read(piece), config.max_items or None) for piece in task.inputs("items"))
    return _share(task, "items", itertools.chain.from_iterable(found))


def _read_heldout(config: EvaluateConfig, task: Task) -> Iterator[Text]:
    pieces = [piece for piece in task.inputs("heldout") if piece.start == 0]
    if not pieces:
        return
    if config.endpoint is not None:
        raise ConfigError(
            "held-out tokens need a checkpoint", where="inputs.heldout", fix="leave it out with an endpoint"
        )
    tokenizer = load_tokenizer(task.inputs("tokenizer"))
    shards = open_shards([piece.url for piece in pieces], tokenizer_sha256=tokenizer.sha256)
    found = (
        (f"{piece.file_index}:{index}", tuple(shard.document(index)[:-1].tolist()))
        for piece, shard in zip(pieces, shards, strict=True)
        for index in range(len(shard))
    )
    begin = tokenizer.special.begin  # comes before every text that is scored
    texts = (
        Text(task="heldout", id=name, ids=own)
        for name, ids in found
        if (own := ids[len(begin) :] if ids[: len(begin)] == begin else ids)
    )
    yield from itertools.islice(texts, config.max_heldout_documents or None)


def _share(task: Task, name: str, records: Iterable[T]) -> Iterator[T]:
    """Records of an input that are this shard's: all of a cut input, a stride of one that comes whole."""
    sharding, index, count = task.job.sharding, task.shard.index, task.num_shards
    if sharding.mode == "pieces" and name == (sharding.over or next(iter(task.job.inputs), "")):
        return iter(records)
    if sharding.each:  # each of the folders meets the same parts
        count = sharding.count if sharding.mode == "count" else 1
    return itertools.islice(records, index % count, None, count)


def check_questions(questions: Sequence[Question], config: EvaluateConfig) -> None:
    """Refuse what would only be found after hours of asking.

    Raises:
        ConfigError: answers cannot be written or judged as the config says.
        InputError: two questions of a task have one id.
    """
    config.writing.check()
    if config.as_chat and config.endpoint is not None:
        raise ConfigError(
            "as_chat is for checkpoints", where="as_chat", fix="set endpoint.api=chat, which has no choices"
        )
    known: set[tuple[str, str]] = set()
    for one in questions:
        if (one.task, one.id) in known:
            raise scored_twice({"task": one.task, "id": one.id})
        known.add((one.task, one.id))
    for judge in {one.judge for one in questions if isinstance(one, Problem)}:
        check_judge(judge, Sandbox(config.writing.sandbox))


def _ask(questions: Sequence[Question], panel: Panel, task: Task, key: bytes) -> list[Record]:
    """Records of all questions, in their order; those of earlier attempts are not asked again."""
    with Journal(task, hashlib.sha256(key).hexdigest()) as journal:
        digests = {(one.task, one.id): one.digest for one in questions}
        known = {
            (record["task"], record["id"]): record
            for record in journal.read()
            if digests.get((record["task"], record["id"])) == record["digest"]
        }
        left = [one for one in questions if (one.task, one.id) not in known]
        if known:
            task.log.info("%d of %d were answered before", len(known), len(questions))
        found = _answers(left, panel, task, journal, num_known=len(known))
    known |= {(record["task"], record["id"]): record for record in panel.team.gather(found)}
    return [known[one.task, one.id] for one in questions]


def _answers(
    questions: Sequence[Question], panel: Panel, task: Task, journal: Journal, num_known: int
) -> list[Record]:
    """Records of this rank's share of questions, in chunks, between which the attempt may be stopped."""
    found: list[Record] = []
    size = _CHUNK * panel.team.num_shares
    for start in range(0, len(questions), size):
        for record in panel.ask(panel.team.share(questions[start : start + size])):
            found.append(record)
            if panel.team.speaks:
                journal.add(record)
        num_answered = min(start + size, len(questions))
        task.log.info("%d of %d answered", num_known + num_answered, num_known + len(questions))
        if panel.team.agrees(task.stop_requested()) and num_answered < len(questions):
            raise TaskStopped
    return found


def _count(records: Sequence[Record], task: Task) -> None:
    names = {"choice": "items", "text": "texts", "answer": "problems"}
    for name in ("items", "texts", "truncated_items"):
        task.counters.add(name, 0)
    for record in records:
        tokens = record["num_tokens"]
        task.counters.add("scored_tokens", sum(tokens) if isinstance(tokens, list) else tokens)
        task.counters.add(names[record["kind"]])
        task.counters.add("truncated_items", int(record.get("dropped_tokens", 0) > 0))
    cut = [record for record in records if record.get("dropped_tokens", 0) > 0]
    if cut:
        worst = max(cut, key=lambda record: int(record["dropped_tokens"]))
        task.log.warning(
            "%d of %d prompts have lost their beginning, for which the model has no room; %s of %s lost the "
            "most, %d tokens. Ask with fewer examples or fewer new tokens",
            *(len(cut), len(records), worst["id"], worst["task"], worst["dropped_tokens"]),
        )


def header_of(config: EvaluateConfig, panel: Panel, asker: Asker) -> Record:
    """First record of details."""
    values: dict[str, Any] = dataclasses.asdict(config)
    values["engine"] = {key: value for key, value in values["engine"].items() if key not in _PLACEMENT}
    if not config.engine.weights:  # which earlier headers did not have
        del values["engine"]["weights"]
    if config.endpoint is not None:
        values["endpoint"] = {key: values["endpoint"][key] for key in ("base_url", "model", "api")}
    return {
        "kind": "header",
        "version": DETAILS_VERSION,
        "code_version": __version__,
        "config": values,
        "model": panel.model,
        "tokenizer": panel.tokenizer_facts,
        "groups": {name: list(members) for name, members in asker.suite.groups.items()},
        "metrics": {name: asker.metric_of(name) for name in asker.benchmarks},
    }
