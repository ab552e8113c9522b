"""Whether a gang's failed attempt is the fault of a node or of the job. The node is blamed first.

    the node is proved faulty, or is suspected for the second time    it is excluded, and the attempt does
                                                                      not count against ``max_attempts``
    the same error follows the job to other nodes                     the job is at fault after all, and
                                                                      those nodes are cleared

Every failed attempt leaves a verdict, ``<job>/verdicts/<attempt>.json``. So the history of a month is a few
hundred files, however many ranks there are, and ``resume`` does not erase it.
"""

import re
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.executors.events import Event, EventKind, record_event
from tokenmill.executors.failures import OWN
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.nodes.exclusions import Exclusion, clear_node, exclude_node
from tokenmill.executors.nodes.suspects import Cause, StepEnd, find_cause, summary

__all__ = [
    "Verdict",
    "blame_own_node",
    "judge_attempt",
    "lift_suspicion",
    "read_verdicts",
    "report_stop",
    "since_progress",
]

MAX_PROOFS = 2
"""Attempts in a row, without progress between, in which the same error may prove new nodes faulty. More
suggest a fault that all nodes have, such as a driver that is too old."""
_NUM_WRITERS = 16
"""Threads that close the records of ranks: each write waits for the file server, and the gang for all."""
_EVENT_KINDS: Mapping[str, EventKind] = {"hang": "stall", "disk": "low_disk"}


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The cause of a failed attempt, and what followed from it."""

    attempt: str
    number: int
    """Place among the verdicts of the job, from 0; the clocks of nodes cannot order them."""
    time: float
    progress: Sequence[str] | None
    """Saved progress that the attempt began from; None if no rank began."""
    kind: str
    """Failure class."""
    error: str
    suspects: Sequence[str] = ()
    excluded: Sequence[str] = ()

    @property
    def text(self) -> str:
        """The cause as a clause for messages."""
        return f"on {', '.join(self.suspects)}: {self.error}" if self.suspects else f"with: {self.error}"


def read_verdicts(folder: JobFolder) -> list[Verdict]:
    """Return the verdicts on a job's attempts, oldest first."""
    names = storage.list_names(folder.at("verdicts"))
    verdicts = [Verdict(**storage.read_json(folder.at("verdicts", name))) for name in names]
    return sorted(verdicts, key=lambda verdict: verdict.number)


def since_progress(verdicts: Sequence[Verdict]) -> list[Verdict]:
    """Return the last verdicts, back to the one after which the job last saved progress."""
    known = [verdict.progress for verdict in verdicts if verdict.progress is not None]
    streak: list[Verdict] = []
    for verdict in reversed(verdicts):
        if verdict.progress is not None and list(verdict.progress) != list(known[-1]):
            break
        streak.insert(0, verdict)
    return streak


def lift_suspicion(folder: JobFolder, nodes: Collection[str]) -> None:
    """Forget the failures of nodes that are repaired, so that the next one is their first."""
    for verdict in read_verdicts(folder):
        suspects = [node for node in verdict.suspects if node not in nodes]
        if len(suspects) < len(verdict.suspects):
            _write(folder, replace(verdict, suspects=suspects))


def judge_attempt(
    folder: JobFolder,
    attempt: str,
    end: StepEnd,
    *,
    on_cluster: bool = True,
    records: Sequence[Mapping[str, Any]] | None = None,
) -> Verdict:
    """Find the cause of a failed attempt, exclude the nodes at fault, and raise the alerts.

    Safe to interrupt and to repeat, since the verdict is written last.

    Args:
        folder: the job's folder.
        attempt: its name; none of its ranks may still run.
        end: what the scheduler knows of it.
        on_cluster: False for executors that neither choose their nodes nor wait for a full disk.
        records: those of its ranks, if the caller has read them; thousands of GPUs wait while they are read.
    """
    history = read_verdicts(folder)
    if known := [verdict for verdict in history if verdict.attempt == attempt]:
        return known[0]
    records = folder.rank_records(attempt) if records is None else records
    cause = find_cause(records, end)
    verdict = Verdict(
        attempt=attempt,
        number=len(history),
        time=time.time(),
        progress=records[0].get("progress") if records else None,
        kind=cause.kind,
        error=cause.error,
        suspects=cause.nodes if on_cluster else (),
    )
    verdict = _blame(folder, verdict, cause, history)
    is_retried = folder.job.resources.max_lost > 1
    closed = [
        _closed(record, verdict, is_retried=is_retried, waits_for_space=on_cluster) for record in records
    ]
    with ThreadPoolExecutor(_NUM_WRITERS) as pool:
        list(
            pool.map(
                folder.write_attempt, [new for new, old in zip(closed, records, strict=True) if new != old]
            )
        )
    _alert(folder, verdict, sorted({*end.nodes, *(record["host"] for record in records)}))
    _write(folder, verdict)
    return verdict


def blame_own_node(folder: JobFolder, shard: int, node: str) -> bool:
    """Exclude the node of an array task whose attempt at a shard found it faulty; return whether it was.

    It is not if the shard has met the same on several other nodes, which are then cleared.
    """
    records = folder.attempts(f"{shard:05d}.")
    blamed = {record["host"] for record in records if "own_class" in record} - {node}
    if len(blamed) >= MAX_PROOFS:
        for other in blamed:
            clear_node(folder.run_url, other, "the error for which it was excluded recurs on other nodes")
        return False
    for record in records:
        if (record["host"], record["outcome"], record.get("class")) == (node, "error", "hardware"):
            reason = summary(record["error"])
            exclusion = Exclusion(node=node, reason=reason, job=folder.job.name, evidence=record["launch"])
            exclude_node(folder.run_url, exclusion)
            folder.write_attempt({**record, "class": "node", "own_class": "hardware"})
    return True


def _blame(folder: JobFolder, verdict: Verdict, cause: Cause, history: Sequence[Verdict]) -> Verdict:
    """Exclude the nodes at fault, or clear earlier ones if the error has followed the job."""
    streak = since_progress([*history, verdict])[:-1]
    alike = [each for each in streak if _is_alike(each, verdict)]
    blaming = [each for each in alike if each.excluded]
    if cause.is_certain and verdict.suspects:
        is_job = sum(not set(each.excluded) & set(verdict.suspects) for each in blaming) >= MAX_PROOFS
    else:
        is_job = bool(blaming) and cause.kind != "node"
    if is_job:
        for each in alike:
            _acquit(folder, each)
        return replace(verdict, suspects=())
    # Any node meets an I/O error now and then, so that counts only if it recurs at once.
    earlier = alike if cause.kind == "storage" else [each for each in history if each.kind != "storage"]
    suspected = {node for each in earlier for node in each.suspects}
    excluded = tuple(node for node in verdict.suspects if cause.is_certain or node in suspected)
    reason = cause.error if cause.is_certain else f"it has ended the job twice, last with: {cause.error}"
    for node in excluded:
        exclusion = Exclusion(node=node, reason=reason, job=folder.job.name, evidence=verdict.attempt)
        exclude_node(folder.run_url, exclusion)
    return replace(verdict, excluded=excluded)


def _is_alike(one: Verdict, other: Verdict) -> bool:
    """Whether two failures are the same error, but for numbers such as ranks, times and addresses."""
    return one.kind == other.kind and re.sub(r"\d+", "", one.error) == re.sub(r"\d+", "", other.error)


def _acquit(folder: JobFolder, verdict: Verdict) -> None:
    """Take back the blame on nodes, so that the attempt counts against the job again."""
    for node in verdict.excluded:
        clear_node(folder.run_url, node, "the error for which it was excluded recurs on other nodes")
    for record in folder.rank_records(verdict.attempt) if verdict.excluded else ():
        if "own_class" in record:
            folder.write_attempt({**record, "class": record["own_class"]})
    _write(folder, replace(verdict, suspects=(), excluded=()))


def _closed(
    record: Mapping[str, Any], verdict: Verdict, *, is_retried: bool, waits_for_space: bool
) -> Mapping[str, Any]:
    """Return the record of a rank with an outcome, and with the class that the retry limits count."""
    if record["outcome"] == "running":
        kind = verdict.kind if verdict.kind in ("node", "killed", "storage", "oom") else "lost"
        is_peer = bool(verdict.suspects) and record["host"] not in verdict.suspects
        error = f"ended unexpectedly on {record['host']} ({kind})"
        if is_peer:  # failures.at_fault passes over ranks that only lost their peers
            error = f"GangError: ended after a failure on {', '.join(verdict.suspects)}"
        return {**record, "outcome": "lost", "class": kind, "error": error, "seconds": 0.0}
    if record["outcome"] == "error" and record.get("class") in OWN and is_retried:
        if verdict.excluded or verdict.kind == "node":
            return {**record, "class": "node", "own_class": record["class"]}
        if verdict.kind == "storage" or (verdict.kind == "disk" and waits_for_space):
            return {**record, "class": "storage", "own_class": record["class"]}
    return record


def _alert(folder: JobFolder, verdict: Verdict, nodes: Sequence[str]) -> None:
    job = folder.job.name
    text = f"attempt {verdict.attempt} of job {job} ended {verdict.text}"
    if len(nodes) == 1 and not verdict.suspects:
        text += f" (all its ranks were on {nodes[0]})"
    details = {"attempt": verdict.attempt, "class": verdict.kind, "hosts": list(verdict.suspects)}
    kinds = [_EVENT_KINDS[verdict.kind]] if verdict.kind in _EVENT_KINDS else []
    if verdict.kind != "mistake":  # else no restart follows, and the run's end has its own notification
        kinds.append("restart")
    for kind in kinds:
        sequel = (
            "; the job restarts by itself, unless a notification of its failure follows"
            if kind == "restart"
            else ""
        )
        event = Event(kind=kind, text=text + sequel, job=job, key=verdict.attempt, details=details)
        record_event(folder.run_url, event)


def report_stop(
    folder: JobFolder, attempt: str, why: str = "on a signal (time limit, preemption, requeue or cancel)"
) -> None:
    """Raise the alert for an attempt that saved its progress and is to be continued by another."""
    job = folder.job.name
    text = f"attempt {attempt} of job {job} saved and stopped {why}; the job restarts from there"
    details = {"attempt": attempt, "class": "stopped"}
    record_event(folder.run_url, Event(kind="restart", text=text, job=job, key=attempt, details=details))


def _write(folder: JobFolder, verdict: Verdict) -> None:
    url = folder.at("verdicts", f"{verdict.attempt}.json")
    storage.write_atomic(url, storage.dump_json(asdict(verdict), indent=1))
