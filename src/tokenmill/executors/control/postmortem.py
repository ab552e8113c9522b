"""Analysis of an ended launch: classes of its lost attempts, and resources and nodes for the next launch."""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.executors.failures import (
    bad_hosts,
    bad_hosts_of_gang,
    death_class,
    grow_resources,
    quarantine_reason,
)
from tokenmill.executors.job import Resources
from tokenmill.executors.launch import Launch
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.run_state import job_status

MAX_IDLE_LAUNCHES = 3
"""Launches in a row of a job in which no task began an attempt."""
_JUDGED = "judged.json"


def is_classified(folder: JobFolder, launch: str) -> bool:
    """Whether the lost attempts of a launch have been classified."""
    return storage.exists(folder.at("submissions", launch, _JUDGED))


def losses(folder: JobFolder, launch: str) -> int:
    """Number of attempts that a classified launch lost."""
    url = folder.at("submissions", launch, _JUDGED)
    return sum(storage.read_json(url).values()) if storage.exists(url) else 0


def classify_losses(
    folder: JobFolder, launch: str, ends: Mapping[str, str], bounded: Resources | None = None
) -> dict[str, int]:
    """Record an outcome and a class for every attempt of an ended launch that has none.

    Shards without attempts left are quarantined. Safe to interrupt: the next call does the rest.

    Args:
        folder: the job's folder.
        launch: token of the launch.
        ends: result of ``Executor.ends``.
        bounded: the job's resources within the limits of its cluster.

    Returns:
        Class -> number of attempts that this launch lost.
    """
    counts: dict[str, int] = {}
    failed: set[int] = set()
    for record in folder.attempts(launch):
        if record["outcome"] == "running":
            kind = _mark_lost(folder, record, ends.get(str(record.get("scheduler_id")), ""))
            counts[kind] = counts.get(kind, 0) + 1
        if record["outcome"] in ("running", "error"):
            failed.add(record["shard"])
    failed -= folder.done() | set(folder.quarantined())
    for shard, records in _by_shard(folder, failed).items():
        if reason := quarantine_reason(records, folder.job.resources):
            folder.quarantine(shard, reason)
        elif bounded and (reason := quarantine_reason(records, bounded)):
            fix = "the site grants no more: choose another partition or other flags, or make shards smaller"
            folder.quarantine(shard, f"{reason.partition(';')[0]}; {fix}")
    storage.write_atomic(folder.at("submissions", launch, _JUDGED), storage.dump_json(counts))
    return counts


def _by_shard(folder: JobFolder, shards: set[int]) -> dict[int, list[dict[str, Any]]]:
    records: dict[int, list[dict[str, Any]]] = {shard: [] for shard in sorted(shards)}
    for record in folder.attempts() if shards else []:  # one listing, however many shards there are
        if record["shard"] in records:
            records[record["shard"]].append(record)
    return records


def _mark_lost(folder: JobFolder, record: Mapping[str, Any], reported: str) -> str:
    heartbeat = folder.heartbeat(record["launch"], record.get("task", 0))
    kind = death_class(record, heartbeat, reported, folder.intent(record["launch"]))
    on_shard = heartbeat if heartbeat is not None and heartbeat["shard"] == record["shard"] else None
    outcome = {
        "outcome": "lost",
        "class": kind,
        "error": f"ended unexpectedly on {record['host']} ({kind})",
        "seconds": 0.0 if on_shard is None else on_shard["seconds"],
    }
    folder.write_attempt({**record, **outcome})
    return kind


def next_resources(folder: JobFolder, shards: Sequence[int], bounded: Resources | None = None) -> Resources:
    """Resources of the next launch, increased if attempts at these shards ran out of them."""
    records = [record for of_shard in _by_shard(folder, set(shards)).values() for record in of_shard]
    failed = [record for record in records if record["outcome"] in ("error", "lost")]
    return grow_resources(bounded or folder.job.resources, failed)


def hosts_to_avoid(folder: JobFolder) -> tuple[str, ...]:
    """Nodes on which attempts at several shards failed, or that ended a gang several times."""
    is_gang = folder.job.layout == "gang"
    return tuple((bad_hosts_of_gang if is_gang else bad_hosts)(folder.attempts()))


def failure_of(folder: JobFolder, refusal: Exception | None, idle: Sequence[Launch]) -> str:
    """Reason why a job cannot continue; empty if it can. ``idle`` are its launches, if it was given up."""
    status = job_status(folder)
    if status.failed and folder.job.layout == "gang":  # it has one shard
        return status.message.removeprefix("shard 0: ")
    if status.failed:
        return f"{status.failed} of {status.num_shards} shards failed: {status.message}"
    if refusal:
        return str(refusal)
    if idle:
        reason = folder.output_tail(idle[-1].token) or "nothing was printed"
        return (
            f"{MAX_IDLE_LAUNCHES} launches in a row ended before a task began to work; "
            f"see {idle[-1].url}: {reason}"
        )
    return "cancelled" if folder.is_cancelled() and status.state != "complete" else ""
