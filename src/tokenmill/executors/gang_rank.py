"""The work of one rank in a gang, which is a job whose tasks run together, as in training.

``executors.worker`` calls ``work_gang`` on every rank, and the ranks make one attempt at the gang's only
shard.

An error on one rank ends the attempt for all ranks. After a stop signal the ranks save their progress, and
the next attempt resumes from there. A gang that outlasts a time limit is queued as a chain of submissions,
called segments. On SLURM each segment has a supervisor, a process that restarts the ranks after a failure.

Rank 0 keeps the records of the whole gang: the lease, the heartbeat and the manifest. When the shard has used
up its retries it is quarantined, which fails the job.
"""

import contextlib
import logging
import os
from collections.abc import Iterator

from tokenmill.executors.attempt import AttemptOutcome, TaskPosition, attempt_name, run_attempt, shard_of
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.evidence import failures
from tokenmill.run_folder.evidence.records import as_lost
from tokenmill.run_folder.leases import Heartbeat
from tokenmill.run_folder.ledger import JobFolder

_log = logging.getLogger("tokenmill.worker")


def work_gang(folder: JobFolder, place: TaskPosition, stop: Stop) -> AttemptOutcome:
    """Run this rank's part of one attempt at the gang's shard.

    Returns "done", "late" (another attempt committed first), "stopped" or "error".

    Raises:
        TokenmillError: the job cannot be worked on at all.
    """
    # 1. Segments are queued in advance, so an earlier one may have finished or failed the job.
    shard = shard_of(folder, folder.job)
    if shard.index in folder.done():
        folder.publish_manifest()
        return "done"
    if shard.index in folder.quarantined():
        return "error"

    # 2. Mark the shard as running. Attempts that died count as retries, so record them if no supervisor does.
    if place.rank == 0:
        folder.lease(place.launch, shard.index, {"task": 0, "pid": os.getpid()})
        if not place.has_supervisor:
            record_lost_attempts(folder, place)
            is_quarantined = folder.quarantine_if_due(shard.index)
            if is_quarantined:
                return "error"

    # 3. Call the job's function.
    with _send_heartbeats(folder, place, shard.index), _guard_children(folder, place):
        outcome = run_attempt(folder, shard, place, stop.requested)
    _log.info("rank %d: %s", place.rank, outcome)

    # 4. Fail or complete the job. Under a scheduler a node may have caused the error, so there the
    # supervisor or the driver decides on quarantine.
    if outcome == "error" and not place.has_scheduler and _is_at_fault(folder, place, shard.index):
        folder.quarantine_if_due(shard.index)
    if outcome in ("done", "late") and place.rank == 0:
        folder.publish_manifest()
    return outcome


def record_lost_attempts(folder: JobFolder, place: TaskPosition) -> None:
    """Mark the launch's earlier attempts that recorded no outcome as lost.

    Rank 0 calls this before it starts a new attempt.
    """
    current = attempt_name(place, "gang")
    for record in folder.read_attempts(place.launch):
        if record.outcome == "running" and record.attempt != current:
            error = f"ended unexpectedly on {record.host}; attempt {current} was started in its place"
            folder.write_attempt(as_lost(record.stored, "lost", error))


@contextlib.contextmanager
def _send_heartbeats(folder: JobFolder, place: TaskPosition, shard: int) -> Iterator[None]:
    """Write heartbeats on rank 0, so that users who cannot query the scheduler see that the gang runs."""
    if place.rank != 0 or not place.has_scheduler:
        yield
        return
    with Heartbeat(folder, place.launch, 0, place.host) as heartbeat, heartbeat.working_on(shard):
        heartbeat.beat()
        yield


def _guard_children(folder: JobFolder, place: TaskPosition) -> contextlib.AbstractContextManager[object]:
    """Return a context that kills this rank's child processes if the rank dies.

    This applies only to an exclusive job, which writes outside the run folder, so that its attempts must
    never overlap.
    """
    if not folder.job.kind.is_exclusive:
        return contextlib.nullcontext()
    from tokenmill.executors.exclusive.guard import guarding

    return guarding(folder.url, place.launch, [place.rank])


def _is_at_fault(folder: JobFolder, place: TaskPosition, shard: int) -> bool:
    """Return whether this rank failed by itself, rather than because it lost its peers.

    If the rank only lost its peers, the driver finds the cause.
    """
    records = folder.read_rank_attempt(shard, attempt_name(place, "gang"), place.rank)
    return any(record.kind in failures.OWN for record in records)
