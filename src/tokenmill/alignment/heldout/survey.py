"""One split for all shards of a job, since the copies of a question may be in any file.

The shards share the work through scratch files, so the rows are read for it once, by any number of tasks.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from tokenmill.alignment.heldout.fingerprints import (
    NUM_WORDS,
    Array,
    Fingerprints,
    RowQuestion,
    find_template,
    make_keys,
    sample_questions,
    take_fingerprints,
)
from tokenmill.alignment.heldout.groups import HeldoutAmount, choose_sides
from tokenmill.run_folder.jobs.job import Shard, Task
from tokenmill.run_folder.ledger import open_job_folder

if TYPE_CHECKING:
    from tokenmill.data.dedup.clusters.stages import Letters, StageMail

__all__: list[str] = []

Questions = Iterable[tuple[RowQuestion, bool]]
"""Each with whether the user gave it for validation."""
_MAX_PARTS = 64
"""Every shard reads a record of every part, so their number must not grow with the data."""
_KEY_BITS = 4
"""Keys are compared in batches by so many of their first bits, which bounds the memory."""


def split_questions(questions: Questions, amount: HeldoutAmount) -> Array:
    """Return the sides of some questions, for ``find_side``."""
    batch = take_fingerprints(questions)
    keys = make_keys(batch, find_template(sample_questions([batch])))
    return choose_sides(batch.table, _cut_keys(keys), amount)


def split_job(task: Task, read: Callable[[Shard], Questions], amount: HeldoutAmount) -> Array:
    """Return what ``split_questions`` gives for the questions of all shards of a task's job."""
    folder = open_job_folder(task)
    if task.num_shards == 1 or not folder.has_plan():
        return split_questions(read(replace(task.shard, index=0)), amount)  # as the only shard
    from tokenmill.data.dedup.clusters.stages import SharedStages  # deferred: most jobs have one shard

    num_parts = min(task.num_shards, _MAX_PARTS)
    key = hashlib.sha256(folder.plan_inputs.encode()).hexdigest()
    shared = SharedStages(task, num_parts, key[:16])
    single = SharedStages(task, 1, key[16:32])
    rows = shared.run(
        "reading the questions", lambda part: _send_rows(map(read, folder.plan()[part::num_parts]), part)
    )
    template = single.run("finding their template", lambda _: _send_template(rows))
    keys = shared.run("hashing the questions", lambda part: _send_keys(rows, template, part))
    sides = single.run("choosing the held-out rows", lambda _: _send_sides(keys, amount))
    return np.ascontiguousarray(_gather(sides, "sides", 4).T)


def _send_rows(shards: Iterable[Questions], part: int) -> "Letters":
    sample = take_fingerprints(())
    for batch in map(take_fingerprints, shards):
        yield from _send_batch("rows", part, batch)
        sample = sample_questions([sample, batch])
    yield from _send_batch("sample", 0, sample)


def _send_template(rows: "StageMail") -> "Letters":
    yield "phrases", 0, find_template(sample_questions(_read_batches(rows, "sample", 0)))[:, None]


def _send_keys(rows: "StageMail", template: "StageMail", part: int) -> "Letters":
    phrases = _gather(template, "phrases", 1)[:, 0]
    for batch in _read_batches(rows, "rows", part):
        yield "table", 0, batch.table[:, :NUM_WORDS]
        for number, pairs in enumerate(_cut_keys(make_keys(batch, phrases))):
            yield f"keys-{number}", 0, pairs


def _send_sides(keys: "StageMail", amount: HeldoutAmount) -> "Letters":
    batches = (_gather(keys, f"keys-{number}", 2) for number in range(2**_KEY_BITS))
    yield "sides", 0, choose_sides(_gather(keys, "table", NUM_WORDS), batches, amount).T


def _cut_keys(pairs: Array) -> Iterator[Array]:
    numbers = pairs[:, 0] >> np.uint64(64 - _KEY_BITS)
    return (pairs[numbers == number] for number in range(2**_KEY_BITS))


def _send_batch(topic: str, part: int, batch: Fingerprints) -> "Letters":
    yield f"{topic}-table", part, batch.table
    yield f"{topic}-words", part, batch.words


def _read_batches(mail: "StageMail", topic: str, part: int) -> Iterator[Fingerprints]:
    words = mail.read(f"{topic}-words", part)
    for _, table in mail.read(f"{topic}-table", part):
        # An empty array is not sent.
        yield Fingerprints(table, next(words)[1] if table[:, NUM_WORDS].any() else np.zeros(0, np.uint32))


def _gather(mail: "StageMail", topic: str, width: int) -> Array:
    return np.concatenate([np.zeros((0, width), np.uint64), *(rows for _, rows in mail.read(topic, 0))])
