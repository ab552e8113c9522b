"""Failure classes and the retry policy, as pure functions of attempt records.

Every failed attempt at a shard gets a class. Tasks and the driver use the classes to decide whether to retry
the shard, to retry it with more resources, or to *quarantine* it, which stops further attempts. The *entry*
is the job's own function, and a *gang* is a job whose ranks start together.

    class       what happened                                what follows
    gpu_oom     a GPU ran out of memory                      retried with smaller options, max_lost times
    mistake     an error that another attempt would repeat   quarantined at once
    hardware    the node reported a hardware fault           as error; on SLURM the node is excluded first
    error       the entry raised an exception                quarantined after max_attempts
    disk        no disk space was left                       as error, but not retried by the same task
    hang        a gang showed no progress                    as error
    oom         the task ran out of memory                   more memory, up to max_memory_bytes
    timeout     the shard used the whole time limit          more time, up to max_time_seconds
    cut         the limit came early, or on a later shard    retried, up to a separate limit
    document    a document is suspected as the cause         retried; see ``documents.faults``
    node        the node failed                              -+
    preempted   the scheduler preempted the task              |  retried, at most max_lost times;
    cancelled   the task was cancelled                        |  these do not count as errors
    launch      the scheduler could not start the task        |  of the entry
    network     a server stayed busy or did not respond       |
    storage     the file system gave I/O errors               |
    killed      a signal ended the process                    |
    lost        the task's heartbeat expired                 -+

The scheduler's state of a task is only a hint: it may be missing, late or wrong. A wrong class does little
harm, since every class leads to another attempt or to quarantine with the reason.
"""

import errno
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.errors import (
    ConfigError,
    FormatError,
    GangError,
    GpuMemoryError,
    HangError,
    IdentityError,
    InputError,
    MissingExtraError,
    NetworkError,
    NodeError,
    StartError,
    WorldError,
)
from tokenmill.run_folder.evidence.records import (
    AttemptFailure,
    AttemptRecord,
    since_progress,
)
from tokenmill.run_folder.jobs.job import Resources

MISTAKES = (ConfigError, FormatError, IdentityError, InputError, MissingExtraError, WorldError)
"""Errors that another attempt at the same input would only repeat."""
_GANG_CLASSES = {WorldError: "mistake", HangError: "hang", StartError: "launch"}
"""The failure class of each specific gang error.

Any other gang error means that a peer rank is gone. If that peer raised an error, it has recorded the error
itself.
"""
OWN = ("mistake", "hardware", "error", "disk", "hang")
"""The failure classes that count as errors of the job's own code."""
LOST = ("node", "preempted", "cancelled", "launch", "network", "storage", "killed", "lost")
"""Classes that are not blamed on the shard until they recur ``max_lost`` times."""
CLASSES = ("gpu_oom", *OWN, "oom", "timeout", "cut", "document", *LOST)
"""All failure classes, with the most informative first."""
STATES: Mapping[str, str] = {
    "OUT_OF_MEMORY": "oom",
    "TIMEOUT": "timeout",
    "DEADLINE": "timeout",
    "NODE_FAIL": "node",
    "BOOT_FAIL": "node",
    "PREEMPTED": "preempted",
    "CANCELLED": "cancelled",
    "REVOKED": "cancelled",
}
"""The failure class of each SLURM job state. For other states the exit code decides."""
GROWTH = 1.5
"""The factor by which memory or time grows after an attempt has run out of it."""
_MAX_GROWTH = 4.0
"""The default cap on memory and time, as a multiple of the job's request."""
_OOM_MEMORY_SHARE = 0.95
"""The share of the memory limit from which a task's death counts as out of memory."""
_TIMEOUT_SHARE = 0.8
"""Share of the time limit above which one shard counts as having used all of it."""
_CUT_FACTOR = 4
"""The factor on ``max_lost`` for a single task's attempts that a time limit ended early.

Such a task may just have started the shard late.
"""
_MIN_FAILED_SHARDS = 3
"""The number of different shards that must fail on a node before the node is avoided."""
NOT_THE_NODE = ("mistake", "cancelled", "preempted", "network", "timeout", "cut", "oom", "gpu_oom")
"""The failure classes that would have been the same on any node."""
_NO_BAD_HOST = ("mistake", "cancelled", "document", "cut", "preempted", "gpu_oom")
"""The failure classes that ``bad_hosts`` does not hold against a node."""
_OUTAGE_ERRORS = (errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.EHOSTDOWN, errno.ESHUTDOWN)
"""Errors of NFS, Lustre and FUSE clients whose server is away, or has evicted them."""
_FAULTY_GPU = re.compile(r"uncorrectable (ECC|NVLink) error|fallen off the bus")
"""Matches CUDA's messages for hardware faults. A program bug, such as a bad access, does not match."""


def error_class(error: BaseException) -> str:
    """Return the failure class of an exception that a job's entry function raised."""
    if isinstance(error, MemoryError):
        return "oom"
    if isinstance(error, GpuMemoryError):
        return "gpu_oom"
    if isinstance(error, NodeError) or _FAULTY_GPU.search(str(error)):
        return "hardware"
    if isinstance(error, GangError):
        return _GANG_CLASSES.get(type(error), "lost")
    return _storage_class(error) or ("mistake" if isinstance(error, MISTAKES) else "error")


def _storage_class(error: BaseException) -> str:
    """Return the failure class of an error caused by storage or the network, or else an empty string."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT):
            return "disk"
        if isinstance(cause, NetworkError):
            return "network"
        if isinstance(cause, OSError) and cause.errno in _OUTAGE_ERRORS:
            return "storage"
        cause = cause.__cause__
    return ""


def is_outage(error: BaseException) -> bool:
    """Return whether an error comes from unreachable or full storage, so that waiting may cure it."""
    return bool(_storage_class(error))


def state_class(state: str, exit_code: str) -> str:
    """Return a task's failure class from its SLURM state and its ``code:signal`` exit code.

    Returns an empty string if they are inconclusive.

    >>> state_class("NODE_FAIL", "0:0"), state_class("FAILED", "0:53"), state_class("COMPLETED", "0:0")
    ('node', 'launch', '')
    """
    state_name = state.split(" ", maxsplit=1)[0].rstrip("+")
    if state_name in STATES:
        return STATES[state_name]
    code, _, signal_number = exit_code.partition(":")
    if signal_number == "53":  # SLURM reports this signal if it could not launch the job
        return "launch"
    if signal_number not in ("", "0") or code in ("137", "143"):  # a shell's codes for SIGKILL and SIGTERM
        return "killed"
    return ""


def uses_pools(intent: Mapping[str, Any]) -> bool:
    """Return whether an array job's launch, given by its recorded request, uses worker pools."""
    return "packing" in intent or "allocation" in intent or intent.get("executor") == "allocation"


def death_class(
    record: Mapping[str, Any], beat: Mapping[str, Any] | None, told: str, intent: Mapping[str, Any]
) -> str:
    """Return the failure class of an attempt whose process died without recording an outcome.

    Args:
        record: the attempt's record.
        beat: the last heartbeat of its task, if any.
        told: the class that the scheduler reports; may be empty.
        intent: the recorded request of the launch, with ``memory_bytes`` and ``time_seconds``.
    """
    time_limit = float(intent.get("time_seconds", 0) or 0)
    # A pool's worker may use memory that the other workers leave free, so its peak does not show why it died.
    memory_limit = 0.0 if uses_pools(intent) else float(intent.get("memory_bytes", 0) or 0)
    # The last heartbeat may be from an earlier shard of the same task.
    shard_beat = beat if beat is not None and beat["shard"] == record["shard"] else None

    if told == "oom":
        return "oom"
    if beat is not None and memory_limit and beat["rss_bytes"] >= _OOM_MEMORY_SHARE * memory_limit:
        return "oom"

    # A time limit counts as "timeout" if this shard took nearly all of it, and as "cut" if it took less.
    min_timeout_seconds = _TIMEOUT_SHARE * time_limit
    if told == "timeout":
        return "timeout" if shard_beat is None or shard_beat["seconds"] >= min_timeout_seconds else "cut"
    if told:
        return told

    # The scheduler has reported nothing, but the heartbeat may show that the time limit was reached.
    if time_limit and beat is not None and beat["uptime_seconds"] >= time_limit:
        return "timeout" if shard_beat is not None and shard_beat["seconds"] >= min_timeout_seconds else "cut"
    return "lost"


def final_failure(
    records: Sequence[AttemptRecord], resources: Resources, cap_fix: str = ""
) -> AttemptFailure | None:
    """Return the failure for which a shard must be quarantined, or None if it can be retried.

    Args:
        records: the records of the attempts at the shard, oldest first.
        resources: the job's resources, with its retry limits.
        cap_fix: the fix to suggest if the shard failed at the maximum memory or time. It replaces the default
            advice when no option can raise that maximum.
    """
    failed = [record for record in since_progress(records) if record.has_failed]
    # Each attempt counts once, with the most informative class among its ranks.
    attempts = [min(ranks, key=lambda record: CLASSES.index(record.kind)) for ranks in _by_attempt(failed)]

    # Errors of the job's own code.
    own_errors = [record for record in attempts if record.kind in OWN]
    if mistakes := [record for record in own_errors if record.kind == "mistake"]:
        return _with_rank(mistakes[-1])
    if own_errors and len(own_errors) >= resources.max_attempts:
        return _with_rank(own_errors[-1])

    # Too little memory or time, although neither can grow any further.
    if any(_at_cap(record, "oom", "memory_bytes", memory_cap(resources)) for record in failed):
        fix = cap_fix or "raise max_memory_bytes"
        return AttemptFailure(message=f"out of memory with {memory_cap(resources) / 1e9:.1f} GB; {fix}")
    if any(_at_cap(record, "timeout", "time_seconds", time_cap(resources)) for record in failed):
        fix = cap_fix or "raise max_time_seconds, or make shards smaller"
        return AttemptFailure(message=f"the shard did not finish within {time_cap(resources):.0f} s; {fix}")

    # Too many attempts that a time limit ended early.
    if cut := [record for record in attempts if record.kind == "cut"]:
        is_gang = cut[-1].world_size > 1
        max_cut = resources.max_lost if is_gang else resources.max_lost * _CUT_FACTOR
        if len(cut) >= max_cut:
            return AttemptFailure(
                message=f"a time limit ended the shard early {_times(len(cut))} without progress; save more "
                "often, make shards smaller, or raise the site's signal_seconds or its sbatch flag time-min"
            )

    # Too many attempts that were lost, or ran out of GPU memory.
    lost = [record for record in attempts if record.kind in (*LOST, "gpu_oom")]
    return _lost_failure(lost, failed) if len(lost) >= resources.max_lost else None


def _lost_failure(lost: Sequence[AttemptRecord], failed: Sequence[AttemptRecord]) -> AttemptFailure:
    """Describe the failure of a shard that has reached its limit of lost attempts."""
    if lost and lost[-1].outcome == "error" and lost[-1].kind in ("network", "storage", "node", "gpu_oom"):
        # The error's own message already suggests a fix.
        return _with_rank(lost[-1])
    counts = Counter(record.kind for record in lost)
    kinds = ", ".join(f"{_times(count)} {kind}" for kind, count in sorted(counts.items()))
    return AttemptFailure(
        message=f"the shard's task ended {_times(len(lost))} before the shard was done "
        f"({kinds}{_describe_first_failed_ranks(failed)}); the shard itself may be the cause"
    )


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"


def _by_attempt(records: Iterable[AttemptRecord]) -> list[list[AttemptRecord]]:
    """Group records into one list per attempt, with one record for each rank."""
    attempts: dict[str, list[AttemptRecord]] = defaultdict(list)
    for record in records:
        attempts[record.attempt].append(record)
    return list(attempts.values())


def _with_rank(record: AttemptRecord) -> AttemptFailure:
    """Return an attempt's failure. For a gang, add the rank and host unless the message names a rank."""
    failure = record.failure
    if record.world_size == 1 or record.kind == "hang" or failure.names_rank:
        return failure
    message = f"rank {record.rank} of {record.world_size} on {record.host}: {failure.message}"
    return replace(failure, message=message, names_rank=True)


def _describe_first_failed_ranks(records: Iterable[AttemptRecord]) -> str:
    """Return a message clause that names the ranks of a gang that failed first, if they are known."""
    ranks = Counter((record.rank, record.host) for record in _known_culprits(records))
    return "".join(
        f", rank {rank} on {host} ended first" + (f" {count} times" if count > 1 else "")
        for (rank, host), count in ranks.most_common(3)
    )


def find_own_errors(ranks: Iterable[AttemptRecord]) -> list[AttemptRecord]:
    """Return the ranks of one attempt that raised an error themselves, the most informative first."""
    own = [record for record in ranks if record.outcome == "error" and not record.is_peer_loss]
    return sorted(own, key=lambda record: CLASSES.index(record.first_kind))


def find_culprits(ranks: Sequence[AttemptRecord]) -> list[AttemptRecord]:
    """Return the records of the ranks that caused one attempt to fail.

    These are the ranks with the most informative error, or in a hang the ranks that the watchdog named. If no
    rank raised an error, they are the ranks whose process ended first, or else those that recorded no end.
    """
    own_errors = find_own_errors(ranks)
    if own_errors and own_errors[0].first_kind != "hang":
        return [record for record in own_errors if record.first_kind == own_errors[0].first_kind]
    hanging_ranks = {rank for record in ranks for rank in record.hanging_ranks}
    if own_errors or hanging_ranks:  # the attempt hung
        return [record for record in ranks if record.rank in hanging_ranks]
    silent = [record for record in ranks if record.is_silent and not record.is_peer_loss]
    with_recorded_exit = [record for record in silent if "exit" in record.stored]
    return with_recorded_exit or silent


def _known_culprits(records: Iterable[AttemptRecord]) -> list[AttemptRecord]:
    """Return the ranks that caused each failed attempt, skipping attempts where all ranks are blamed."""
    found: list[AttemptRecord] = []
    for ranks in _by_attempt(record for record in records if record.has_failed):
        culprits = find_culprits(ranks)
        if len(culprits) < ranks[0].world_size:
            found += culprits
    return found


def at_fault(records: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the records of the ranks that caused each failed attempt of a gang, where that is clear."""
    return [record.stored for record in _known_culprits(map(AttemptRecord, records))]


def _at_cap(record: AttemptRecord, kind: str, key: str, cap: float) -> bool:
    """Return whether an attempt failed with class ``kind`` although its resource ``key`` was at the cap."""
    return record.kind == kind and float(record.stored.get(key, cap)) >= cap


def memory_cap(resources: Resources) -> int:
    """Return the maximum bytes to which a task's memory grows after out-of-memory failures."""
    return resources.max_memory_bytes or int(resources.memory_bytes * _MAX_GROWTH)


def time_cap(resources: Resources) -> int:
    """Return the maximum seconds to which a task's time limit grows after timeouts."""
    return resources.max_time_seconds or int(resources.time_seconds * _MAX_GROWTH)


def grow_resources(resources: Resources, records: Iterable[Mapping[str, Any]]) -> Resources:
    """Return the resources for the next launch, with more memory or time if attempts ran out of it."""
    wanted_bytes = float(resources.memory_bytes)
    wanted_seconds = float(resources.time_seconds)
    for record in records:
        if record.get("class") == "oom":
            failed_bytes = float(record.get("memory_bytes", resources.memory_bytes))
            wanted_bytes = max(wanted_bytes, GROWTH * failed_bytes)
        if record.get("class") == "timeout":
            failed_seconds = float(record.get("time_seconds", resources.time_seconds))
            wanted_seconds = max(wanted_seconds, GROWTH * failed_seconds)
    # A cap limits the growth, but never lowers the job's own request.
    memory_bytes = min(int(wanted_bytes), max(memory_cap(resources), resources.memory_bytes))
    time_seconds = min(int(wanted_seconds), max(time_cap(resources), resources.time_seconds))
    # The parts of a heterogeneous gang grow by the same factor.
    factor = memory_bytes / resources.memory_bytes if memory_bytes > resources.memory_bytes > 0 else 1
    parts = tuple(replace(part, memory_bytes=int(factor * part.memory_bytes)) for part in resources.parts)
    return replace(resources, memory_bytes=memory_bytes, parts=parts, time_seconds=time_seconds)


def bad_hosts(records: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the sorted nodes on which several shards failed and none succeeded.

    The result is empty if no shard has succeeded on any node.
    """
    failed_shards: dict[str, set[int]] = defaultdict(set)
    good_hosts: set[str] = set()
    for record in map(AttemptRecord, records):
        if record.outcome in ("done", "late"):
            good_hosts.add(record.host)
        elif record.has_failed and record.kind not in _NO_BAD_HOST:
            failed_shards[record.host].add(record.shard)
    if not good_hosts:
        return []  # the nodes are not the cause
    return sorted(
        host
        for host, shards in failed_shards.items()
        if len(shards) >= _MIN_FAILED_SHARDS and host not in good_hosts
    )
