"""Choose one held-out split for all shards of a job, since copies of a question may be in any file.

The job that prepares examples calls this module. Its tasks share the work in four stages, and pass arrays
between the stages through scratch files (``SharedStages``). The rows are therefore read twice for the split,
however many tasks there are.
"""

import hashlib
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from tokenmill.alignment.heldout.fingerprints import (
    NUM_COLUMNS,
    Array,
    RowQuestion,
    count_hashes,
    sample_questions,
    take_fingerprints,
)
from tokenmill.alignment.heldout.groups import HeldoutAmount, choose_sides
from tokenmill.run_folder.jobs.job import Shard, Task
from tokenmill.run_folder.ledger import open_job_folder

if TYPE_CHECKING:
    from tokenmill.data.dedup.clusters.stages import Letters, StageMail


Questions = Iterable[tuple[RowQuestion, bool]]
"""Questions, each with whether the user gave it for validation."""
MAX_PARTS = 64
"""Maximum number of parts that the work is split into.

Every shard reads a record of every part, so their number must not grow with the data.
"""


def split_questions(questions: Questions, amount: HeldoutAmount) -> Array:
    """Choose the held-out questions, and return the array in which ``find_side`` looks them up."""
    questions = list(questions)
    counts = count_hashes([sample_questions(question for question, _ in questions)])
    return choose_sides(take_fingerprints(questions, counts), amount)


def split_job(task: Task, read: Callable[[Shard], Questions], amount: HeldoutAmount) -> Array:
    """Choose the held-out questions among all shards of a job, with the result of ``split_questions``."""
    folder = open_job_folder(task)
    if task.num_shards == 1 or not folder.has_plan():
        return split_questions(read(replace(task.shard, index=0)), amount)  # as the only shard
    from tokenmill.data.dedup.clusters.stages import SharedStages  # deferred: most jobs have one shard

    num_parts = min(task.num_shards, MAX_PARTS)
    key = hashlib.sha256(folder.plan_inputs.encode()).hexdigest()
    shared = SharedStages(task, num_parts, key[:16])
    single = SharedStages(task, 1, key[16:32])

    def read_part(part: int) -> Iterable[Questions]:
        return map(read, folder.plan()[part::num_parts])

    samples = shared.run("sampling the questions", lambda part: _send_sample(read_part(part)))
    counts = single.run("finding their common words", lambda _: _send_counts(samples))
    table = shared.run("hashing the questions", lambda part: _send_table(read_part(part), counts))
    sides = single.run("choosing the held-out rows", lambda _: _send_sides(table, amount))
    return np.ascontiguousarray(gather(sides, "sides", 4).T)  # a spelling and the three fields of RowSide


def _send_sample(shards: Iterable[Questions]) -> "Letters":
    yield "sample", 0, sample_questions(question for shard in shards for question, _ in shard)


def _send_counts(samples: "StageMail") -> "Letters":
    yield "counts", 0, count_hashes(sample for _, sample in samples.read("sample", 0))


def _send_table(shards: Iterable[Questions], counts: "StageMail") -> "Letters":
    pairs = gather(counts, "counts", 2)
    return (("table", 0, take_fingerprints(shard, pairs)) for shard in shards)


def _send_sides(table: "StageMail", amount: HeldoutAmount) -> "Letters":
    yield "sides", 0, choose_sides(gather(table, "table", NUM_COLUMNS), amount).T


def gather(mail: "StageMail", topic: str, width: int) -> Array:
    """Return all rows that a stage has sent under ``topic``, as one array with ``width`` columns.

    The array is filled in place, since concatenating would hold all rows twice.
    """
    gathered = np.empty((mail.count(topic, 0), width), np.uint64)
    start = 0
    for _, rows in mail.read(topic, 0):
        gathered[start : start + len(rows)] = rows
        start += len(rows)
    return gathered
