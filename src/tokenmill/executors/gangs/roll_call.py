"""The roll call of a gang: a rendezvous that holds back the work until all ranks are present.

``executors.attempt`` calls ``call_roll`` on every rank before the job's function starts. Each rank must
appear exactly once, with the same job and the same code. The ranks communicate through files in the run
folder:

    rank r ── here-r.json ──> rank 0 ── roster.json ──> rank r

The round trip detects a folder that is not shared. Both messages carry timestamps, which bound the clock
skew. Nothing depends on clocks, but skew makes logs hard to read, so it causes a warning.
"""

import os
import socket
import time
from collections.abc import Callable, Mapping
from typing import Any

import tokenmill
from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.errors import GangError, StartError, WorldError
from tokenmill.run_folder.files.versions import installation_id, read_code_digest
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.task.clock import AwakeClock

START_SECONDS = 300.0
"""Timeout for all ranks to arrive."""
PATIENCE_SECONDS = 20.0
"""Time that a rank keeps waiting after a stop request: its peers may be about to make the same call."""
MAX_SKEW_SECONDS = 1.0
"""Clock skew above which a warning is logged."""
TIMEOUT_KEY = "roll_call_timed_out"
"""Key in the record of a rank that timed out waiting for other ranks."""
_ROSTER = "roster"


def stop_check(stop_requested: Callable[[], bool]) -> Callable[[], None]:
    """Return a callback for wait loops, which raises ``TaskStopped`` some time after a stop request.

    The delay is ``PATIENCE_SECONDS``.
    """
    first_requested_at: float | None = None

    def check() -> None:
        nonlocal first_requested_at
        if not stop_requested():
            return
        if first_requested_at is None:
            first_requested_at = time.monotonic()
        if time.monotonic() > first_requested_at + PATIENCE_SECONDS:
            raise TaskStopped

    return check


def check_size(task: Task) -> None:
    """Raise ``WorldError`` at once if the world size differs from the number of ranks requested."""
    wanted = task.job.resources.rank_counts
    if task.world_size in wanted:
        return
    is_alone = task.world_size == 1
    raise WorldError(
        "every process started as rank 0 of 1" if is_alone else "the gang of ranks has the wrong size",
        where=f"job {task.job.name}, rank {task.rank}",
        names_rank=True,
        expected=f"{' or '.join(map(str, wanted))} ranks",
        got="rank 0 of 1" if is_alone else f"{task.world_size} ranks",
        fix="start one worker per rank with a single srun, as the script in submissions/ does; "
        "srun_args of the site must not change the number of tasks",
    )


def call_roll(
    task: Task,
    identity: str,
    *,
    timeout_seconds: float = START_SECONDS,
    clock: Callable[[], float] = time.time,
) -> dict[str, Any]:
    """Wait until all ranks of the job with this ``identity`` have arrived.

    Returns the skew of this rank's wall ``clock``, for the attempt's record.

    Raises:
        GangError: a rank is missing, there twice, or works on something else.
        StartError: a stop was requested before all ranks arrived.
    """
    # 1. Announce this rank. Only one process can publish the message for a given rank.
    message = _build_message(task, identity, clock)
    if not task.publish(f"here-{task.rank}", message):
        raise _duplicate_rank_error(task, message)
    storage_skew = _measure_storage_skew(task, message["time"])

    # 2. Rank 0 collects and checks all messages, and publishes the roster.
    if task.rank == 0:
        _publish_roster(task, message, timeout_seconds, clock)
        return {"clock": {"store_seconds": storage_skew}}

    # 3. The other ranks wait for the roster, and check that it lists this process.
    roster = _wait_for_roster(task, timeout_seconds)
    roster_read_at = clock()
    entry = roster["ranks"][str(task.rank)]
    if (entry["host"], entry["pid"]) != (message["host"], message["pid"]):
        raise _duplicate_rank_error(task, message)
    # A message arrives after it was sent, so the two messages bound this clock's lead over rank 0's.
    skew_bounds = [message["time"] - entry["seen"], roster_read_at - roster["time"]]
    _warn_of_skew(task, skew_bounds, storage_skew)
    return {"clock": {"store_seconds": storage_skew, "rank_0_seconds": skew_bounds}}


def _build_message(task: Task, identity: str, clock: Callable[[], float]) -> dict[str, Any]:
    """Return the message with which this rank reports to the roll call."""
    is_first_on_node = task.rank == 0 or task.local_rank == 0
    return {
        "rank": task.rank,
        "world_size": task.world_size,
        "identity": identity,
        "tokenmill": tokenmill.__version__,
        "host": socket.gethostname(),
        "pid": os.getpid(),
        # Read the digest afresh: ranks that outlive a job, as under torchrun, would otherwise keep digests
        # from different times. Only one rank per node does this, since it opens every source file.
        "code_digest": read_code_digest() if is_first_on_node else "",
        "installation": installation_id(),
        "local_rank": task.local_rank,
        "visible_gpus": variable("CUDA_VISIBLE_DEVICES"),
        "slurm_local_id": variable("SLURM_LOCALID"),
        "node": task.host,
        "time": clock(),
    }


def _publish_roster(
    task: Task, own_message: Mapping[str, Any], timeout_seconds: float, clock: Callable[[], float]
) -> None:
    """On rank 0, wait for the messages of all ranks, check them, and publish them as the roster."""
    arrivals = _gather(task, timeout_seconds, clock)
    _check_agreement(task, own_message, {rank: message for rank, (message, _) in arrivals.items()})
    ranks = {str(rank): message | {"seen": seen_at} for rank, (message, seen_at) in arrivals.items()}
    task.publish(_ROSTER, {"ranks": ranks, "time": clock()})

    # A message that seems to have been sent after it was seen comes from a clock that is ahead.
    leads = {rank: message["time"] - seen_at for rank, (message, seen_at) in arrivals.items()}
    furthest = max(leads, key=lambda rank: leads[rank])
    if leads[furthest] > MAX_SKEW_SECONDS:
        task.log.warning(
            "the clock of rank %d is at least %.1f s ahead of rank 0's", furthest, leads[furthest]
        )


def spans_nodes(task: Task) -> bool:
    """Return whether a roll call has found ranks on several hosts."""
    roster = task.published(_ROSTER) or {"ranks": {}}
    return len({message["host"] for message in roster["ranks"].values()}) > 1


def list_nodes_of_ranks(task: Task) -> list[str]:
    """Return the scheduler's name of each rank's node, in the order of the ranks."""
    roster = task.published(_ROSTER)
    if roster is None:  # a single rank has no roll call
        return [task.host]
    return [roster["ranks"][str(rank)]["node"] for rank in range(task.world_size)]


def list_node_ranks(task: Task) -> list[dict[str, Any]]:
    """Return what the ranks on this host have reported at the roll call, in the order of their ranks."""
    roster = task.published(_ROSTER) or {"ranks": {}}
    ranks = [message for message in roster["ranks"].values() if message["host"] == socket.gethostname()]
    return sorted(ranks, key=lambda message: message["rank"])


def _duplicate_rank_error(task: Task, own_message: Mapping[str, Any]) -> GangError:
    other = task.published(f"here-{task.rank}") or {}
    return GangError(
        f"two processes both claim to be rank {task.rank}",
        names_rank=True,
        where=f"job {task.job.name}, attempt {task.attempt}",
        expected=f"ranks 0 to {task.world_size - 1}, once each",
        got=f"process {other.get('pid')} on {other.get('host')} "
        f"and process {own_message['pid']} on {own_message['host']}",
        fix="start all ranks with a single srun or mpiexec; if this job was submitted twice, cancel one",
    )


def _gather(
    task: Task, timeout_seconds: float, clock: Callable[[], float]
) -> dict[int, tuple[dict[str, Any], float]]:
    """Wait for the messages of all ranks, and return each with the time at which it was first seen."""
    arrived: dict[int, tuple[dict[str, Any], float]] = {}
    waited_seconds = AwakeClock()
    pause = 0.005
    while True:
        names = storage.list_names(task.exchange_url)
        for rank in set(range(task.world_size)) - set(arrived):
            if f"here-{rank}.json" in names:
                arrived[rank] = (task.published(f"here-{rank}") or {}, clock())
        missing = sorted(set(range(task.world_size)) - set(arrived))
        if not missing:
            return arrived
        if waited_seconds() > timeout_seconds:
            task.findings[TIMEOUT_KEY] = True
            raise GangError(
                "not all ranks started in time",
                where=f"job {task.job.name}, attempt {task.attempt}",
                expected=f"{task.world_size} ranks within {timeout_seconds:g} s",
                got=f"missing: rank {', '.join(map(str, missing))}",
                fix=f"read their output in submissions/; if they did start, they cannot see "
                f"{task.exchange_url}: the run folder must be shared by all nodes",
            )
        pause = _pause(task, pause)


def _wait_for_roster(task: Task, timeout_seconds: float) -> dict[str, Any]:
    waited_seconds = AwakeClock()
    pause = 0.005
    while (roster := task.published(_ROSTER)) is None:
        if waited_seconds() > timeout_seconds:
            task.findings[TIMEOUT_KEY] = True
            raise GangError(
                "rank 0 did not confirm in time that all ranks have started",
                where=f"job {task.job.name}, rank {task.rank} of {task.world_size}, attempt {task.attempt}",
                expected=f"{_ROSTER}.json in {task.exchange_url} within {timeout_seconds:g} s",
                fix="read rank 0's log, which names missing ranks; if it has none, the run folder is not "
                "shared by all nodes",
            )
        pause = _pause(task, pause)
    return roster


def _pause(task: Task, seconds: float) -> float:
    """Sleep between two polls, and return the next pause. Raise ``StartError`` on a stop request."""
    if task.stop_requested():  # not TaskStopped, since no progress was saved
        raise StartError(
            "a stop was requested before all ranks had started",
            where=f"job {task.job.name}, rank {task.rank} of {task.world_size}, attempt {task.attempt}",
            fix="read the output of the other ranks in submissions/: one of them may have failed at startup",
        )
    time.sleep(seconds)
    return min(0.2, seconds * 1.5)  # back off to spare the shared file system


def _check_agreement(
    task: Task, own_message: Mapping[str, Any], messages: Mapping[int, Mapping[str, Any]]
) -> None:
    """Raise ``GangError`` if a rank has a different job, tokenmill version, code or world size."""
    for key in ("identity", "tokenmill", "code_digest", "world_size"):
        for rank, message in messages.items():
            if not _agree(own_message, message, key):
                raise GangError(
                    f"ranks do not agree on {key}",
                    where=f"job {task.job.name}, rank {rank} on {message['host']}",
                    expected=f"{own_message[key]}, as rank 0 on {own_message['host']}",
                    got=str(message.get(key)),
                    fix="give all nodes the same installation and the same run folder",
                )


def _agree(own: Mapping[str, Any], other: Mapping[str, Any], key: str) -> bool:
    """Return whether another rank's message agrees with rank 0's ``own`` message on ``key``."""
    if key == "code_digest" and other.get(key) == "":
        # The node's first rank reports the digest; `check_code` catches a rank of another installation.
        return True
    if key == "code_digest" and all(other.get(name) == own[name] for name in ("host", "installation")):
        return True  # both have read the same files, perhaps during an edit
    return bool(other.get(key) == own[key])


def _measure_storage_skew(task: Task, written: float) -> float | None:
    """Return the file server's clock minus this rank's, from the file just written. None if unknown."""
    url = storage.join(task.exchange_url, f"here-{task.rank}.json")
    stamp = storage.written_at(url)
    return None if stamp is None else stamp - written


def _warn_of_skew(task: Task, bounds: list[float], storage_skew: float | None) -> None:
    lower, upper = bounds
    if lower > MAX_SKEW_SECONDS:
        task.log.warning("this rank's clock is at least %.1f s ahead of rank 0's", lower)
    if upper < -MAX_SKEW_SECONDS:
        task.log.warning("this rank's clock is at least %.1f s behind rank 0's", -upper)
    if storage_skew is not None and abs(storage_skew) > MAX_SKEW_SECONDS:
        task.log.warning(
            "the clock of the run folder's storage differs from this rank's clock by %.1f s", storage_skew
        )
