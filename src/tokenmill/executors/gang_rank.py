"""One rank of a gang: one attempt at the gang's only shard, together with the other ranks.

A gang that outlasts a time limit is queued as a chain of submissions, called segments. Within a segment, a
supervisor process restarts failed ranks; ``place.step`` counts these restarts, and is None without one.

A segment that finds the shard done or quarantined exits at once. After a signal, ranks save and stop, and the
next segment or launch resumes from there. An error of one rank ends the attempt for all. On SLURM the ranks
leave it to their supervisor or the driver whether the job has attempts left, since a node may be at fault.
"""

import contextlib
import logging
import os
from collections.abc import Iterator

from tokenmill.executors.attempt import TaskPosition, attempt_name, run_attempt, shard_of
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.evidence.failures import OWN
from tokenmill.run_folder.evidence.records import (
    as_lost,
    read_records,
)
from tokenmill.run_folder.leases import Heartbeat
from tokenmill.run_folder.ledger import JobFolder

__all__ = ["work_gang"]

_log = logging.getLogger("tokenmill.worker")


def work_gang(folder: JobFolder, place: TaskPosition, stop: Stop) -> str:
    """Work as one rank; returns the outcome: done, late, stopped or error.

    Raises:
        TokenmillError: the job cannot be worked on at all.
    """
    shard = shard_of(folder, folder.job)
    if shard.index in folder.done():
        folder.publish_manifest()
        return "done"
    if shard.index in folder.quarantined():
        return "error"
    if place.rank == 0:  # the lease is uncontested; it marks the shard as running
        folder.lease(place.launch, shard.index, {"task": 0, "pid": os.getpid()})
    # Without a supervisor, rank 0 records the attempts that died, so that they count towards quarantine.
    if place.rank == 0 and place.step is None:
        close_predecessors(folder, place)
        if folder.quarantine_if_due(shard.index):
            return "error"
    with _heartbeat(folder, place, shard.index), contextlib.ExitStack() as stack:
        if folder.job.kind.is_exclusive:
            from tokenmill.executors.exclusive.guard import guarding

            stack.enter_context(guarding(folder.url, place.launch, [place.rank]))
        outcome = run_attempt(folder, shard, place, stop.requested)
    _log.info("rank %d: %s", place.rank, outcome)
    if outcome == "error" and not place.on_slurm and _is_at_fault(folder, place):
        folder.quarantine_if_due(shard.index)
    if outcome in ("done", "late") and place.rank == 0:
        folder.publish_manifest()
    return outcome


@contextlib.contextmanager
def _heartbeat(folder: JobFolder, place: TaskPosition, shard: int) -> Iterator[None]:
    """Let rank 0 show that a gang on SLURM lives, to operators who cannot ask the scheduler."""
    if place.rank or not place.on_slurm:
        yield
        return
    with Heartbeat(folder, place.launch, 0, place.host) as heartbeat, heartbeat.working_on(shard):
        heartbeat.beat()
        yield


def _is_at_fault(folder: JobFolder, place: TaskPosition) -> bool:
    """Return whether this rank failed by itself. If it only lost its peers, the driver finds the cause."""
    name = attempt_name(place, "gang")
    own = folder.attempts(f"{0:05d}.{name}.rank{place.rank}.")
    return any(record.kind in OWN for record in read_records(own))


def close_predecessors(folder: JobFolder, place: TaskPosition) -> None:
    """Mark earlier attempts of this launch that recorded no outcome as lost; called by rank 0."""
    mine = attempt_name(place, "gang")
    for record in folder.read_attempts(place.launch):
        if record.outcome == "running" and record.attempt != mine:
            error = f"ended unexpectedly on {record.host}; attempt {mine} was started in its place"
            folder.write_attempt(as_lost(record.stored, "lost", error))
