"""Act on a failed attempt: exclude faulty nodes, complete the ranks' records, and send alerts.

The driver and a gang's supervisor call ``judge_attempt``, and ``judge`` has the rules that it applies. Every
failed attempt leaves a verdict, ``<job>/verdicts/<attempt>.json``. So a month of history is a few hundred
files, however many ranks there are, and ``resume`` does not erase it.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from typing import Any

from tokenmill import storage
from tokenmill.executors.nodes.exclusions import Exclusion, clear_node, exclude_node
from tokenmill.executors.nodes.judge import MAX_PROOFS, Verdict, reach_verdict
from tokenmill.executors.nodes.suspects import StepEnd
from tokenmill.run_folder.evidence.earlier import PEER_LOSS_PREFIX
from tokenmill.run_folder.evidence.failures import OWN
from tokenmill.run_folder.evidence.last_failure import note_failure
from tokenmill.run_folder.evidence.records import AttemptRecord, as_lost
from tokenmill.run_folder.files.events import Event, EventKind, record_event
from tokenmill.run_folder.ledger import JobFolder

_NUM_WRITERS = 16
"""Number of threads that write the ranks' records.

Each write waits for the file server, and the gang waits until all writes are done.
"""
_EVENT_KINDS: Mapping[str, EventKind] = {"hang": "stall", "disk": "low_disk"}


def read_verdicts(folder: JobFolder) -> list[Verdict]:
    """Return the verdicts on a job's attempts, oldest first."""
    names = storage.list_names(folder.at("verdicts"))
    verdicts = [Verdict(**storage.read_json(folder.at("verdicts", name))) for name in names]
    return sorted(verdicts, key=lambda verdict: verdict.number)


def exclude_faulty(folder: JobFolder, reasons: Mapping[str, str], evidence: str) -> None:
    """Exclude nodes that a job has found faulty. All exclusions except an operator's go through here.

    Args:
        folder: the job's folder.
        reasons: the fault of each node, by node name.
        evidence: name of the attempt or the launch that showed the fault.
    """
    for node, reason in reasons.items():
        exclusion = Exclusion(node=node, reason=reason, job=folder.job.name, evidence=evidence)
        exclude_node(folder.run_url, exclusion)


def lift_suspicion(folder: JobFolder, nodes: Collection[str]) -> None:
    """Forget the past failures of repaired nodes, so that their next failure counts as the first."""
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
        attempt: name of the attempt. None of its ranks may still be running.
        end: what the scheduler knows about the attempt's end.
        on_cluster: False for executors that neither choose their nodes nor wait for a full disk.
        records: the records of the attempt's ranks, if the caller has already read them. Reading them again
            would keep all GPUs of the gang waiting.
    """
    history = read_verdicts(folder)
    for earlier_verdict in history:
        if earlier_verdict.attempt == attempt:
            return earlier_verdict

    # 1. Reach the verdict.
    records = folder.rank_records(attempt) if records is None else records
    ranks = [AttemptRecord(record) for record in records]
    ruling = reach_verdict(attempt, ranks, end, history, on_cluster=on_cluster, now=time.time())
    verdict = ruling.verdict

    # 2. Update the run's excluded nodes.
    for overturned in ruling.overturned:
        _acquit(folder, overturned)
    exclude_faulty(folder, dict.fromkeys(verdict.excluded, ruling.exclusion_reason), attempt)

    # 3. Give each rank's record its final outcome and failure class.
    is_retried = folder.job.resources.max_lost > 1
    final_records = [
        _finalize_record(record, verdict, is_retried=is_retried, waits_for_space=on_cluster)
        for record in ranks
    ]
    with ThreadPoolExecutor(_NUM_WRITERS) as pool:
        changed = [new for new, old in zip(final_records, records, strict=True) if new != old]
        list(pool.map(folder.write_attempt, changed))

    # 4. Report the failure, and store the verdict.
    _alert(folder, verdict, sorted({*end.nodes, *(record.host for record in ranks)}))
    note_failure(folder.url, attempt, verdict.text)
    _write(folder, verdict)
    return verdict


def blame_own_node(folder: JobFolder, shard: int, node: str) -> bool:
    """Exclude an array task's node after a hardware error on a shard. Return whether it is to blame.

    The node is not to blame if the shard has hit such an error on several other nodes. The exclusions of
    those nodes are then lifted.
    """
    records = folder.shard_history(shard)
    other_blamed_nodes = {record.host for record in records if record.own_kind} - {node}
    if len(other_blamed_nodes) >= MAX_PROOFS:
        for other in other_blamed_nodes:
            clear_node(folder.run_url, other, "the error for which it was excluded recurs on other nodes")
        return False
    for record in records:
        if (record.host, record.outcome, record.kind) == (node, "error", "hardware"):
            exclude_faulty(folder, {node: record.failure.error_summary}, record.launch)
            folder.write_attempt(_reclassified(record, "node"))
    return True


def _acquit(folder: JobFolder, verdict: Verdict) -> None:
    """Withdraw a verdict's blame from its nodes, so that the attempt counts against the job again."""
    for node in verdict.excluded:
        clear_node(folder.run_url, node, "the error for which it was excluded recurs on other nodes")
    stored = folder.rank_records(verdict.attempt) if verdict.excluded else ()
    for record in map(AttemptRecord, stored):
        if record.own_kind:
            folder.write_attempt({**record.stored, "class": record.own_kind})
    _write(folder, replace(verdict, suspects=(), excluded=()))


def _finalize_record(
    record: AttemptRecord, verdict: Verdict, *, is_retried: bool, waits_for_space: bool
) -> Mapping[str, Any]:
    """Return a rank's record with an outcome, and with the failure class that the retry limits count."""
    if record.outcome == "running":  # the rank died without recording an outcome
        kind = verdict.kind if verdict.kind in ("node", "killed", "storage", "oom") else "lost"
        if verdict.suspects and record.host not in verdict.suspects:
            message = f"{PEER_LOSS_PREFIX}ended after a failure on {', '.join(verdict.suspects)}"
            return as_lost(record.stored, kind, message, is_peer_loss=True)
        return as_lost(record.stored, kind)

    # A rank's own error does not count against the job if a node or the storage has caused it.
    if record.outcome == "error" and record.kind in OWN and is_retried:
        if verdict.excluded or verdict.kind == "node":
            return _reclassified(record, "node")
        if verdict.kind == "storage" or (verdict.kind == "disk" and waits_for_space):
            return _reclassified(record, "storage")
    return record.stored


def _reclassified(record: AttemptRecord, kind: str) -> dict[str, Any]:
    """Return a record with another failure class. The old class is kept, so that it can be restored."""
    return {**record.stored, "class": kind, "own_class": record.kind}


def _alert(folder: JobFolder, verdict: Verdict, nodes: Sequence[str]) -> None:
    """Record the events about a failed attempt: its restart, and a stall or a full disk if it had one."""
    job = folder.job.name
    text = f"attempt {verdict.attempt} of job {job} ended {verdict.text}"
    if len(nodes) == 1 and not verdict.suspects:
        text += f" (all its ranks were on {nodes[0]})"
    details = {"attempt": verdict.attempt, "class": verdict.kind, "hosts": list(verdict.suspects)}
    if verdict.kind in _EVENT_KINDS:
        event = Event(
            kind=_EVENT_KINDS[verdict.kind], text=text, job=job, key=verdict.attempt, details=details
        )
        record_event(folder.run_url, event)
    # A user's mistake gets no restart, nor does an error of a job with one try. The run's end is notified.
    is_only_try = verdict.kind == "error" and not verdict.excluded and folder.job.resources.max_attempts == 1
    if verdict.kind != "mistake" and not is_only_try:
        text += "; the job restarts by itself, unless a notification of its failure follows"
        event = Event(kind="restart", text=text, job=job, key=verdict.attempt, details=details)
        record_event(folder.run_url, event)


def report_stop(
    folder: JobFolder, attempt: str, why: str = "on a signal (time limit, preemption, requeue or cancel)"
) -> None:
    """Send the alert that an attempt has saved its progress and stopped, and that the job restarts."""
    job = folder.job.name
    text = f"attempt {attempt} of job {job} saved and stopped {why}; the job restarts from there"
    if folder.job.kind.role == "script":  # nothing shows whether a user's script has saved
        text = f"attempt {attempt} of job {job} stopped {why}; the command starts again"
    details = {"attempt": attempt, "class": "stopped"}
    record_event(folder.run_url, Event(kind="restart", text=text, job=job, key=attempt, details=details))


def _write(folder: JobFolder, verdict: Verdict) -> None:
    url = folder.at("verdicts", f"{verdict.attempt}.json")
    storage.write_atomic(url, storage.dump_json(asdict(verdict), indent=1))
