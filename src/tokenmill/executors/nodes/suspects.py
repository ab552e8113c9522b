"""Find the cause of a gang's failed attempt, and the nodes that it points to.

``nodes.judge`` calls ``weigh_evidence``, which is a pure function of the ranks' records and the scheduler's
report. When one rank fails, all others fail too, so the evidence is ranked:

1. The scheduler has lost a node.
2. A rank found its own node faulty.
3. The hang watchdog named the ranks that the others wait for.
4. A rank raised an error of its own, unlike the ranks that only lost their peers.
5. The ranks that ended first, according to the scheduler's output.
6. The nodes whose ranks never started, or recorded no end.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.run_folder.evidence.failures import NOT_THE_NODE, find_culprits, find_own_errors
from tokenmill.run_folder.evidence.records import (
    AttemptRecord,
)

Record = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class StepEnd:
    """The scheduler's view of how an attempt ended. Fields that are unknown stay empty."""

    nodes: tuple[str, ...] = ()
    """Nodes on which the ranks were started."""
    failed_nodes: tuple[str, ...] = ()
    """Nodes that the scheduler has lost."""
    has_spare: bool = False
    """Whether a spare node is available, on which a single-node gang can test whose fault a failure is."""
    first_nodes: tuple[str, ...] = ()
    """Nodes whose ranks ended before the scheduler killed the other ranks."""
    first_exit: str = ""
    """The scheduler's description of that first exit, such as ``Segmentation fault``."""
    is_outage: bool = False
    """Whether the run folder was unreachable or full during the attempt, which explains any failure."""
    is_out_of_memory: bool = False
    """Whether the scheduler has killed a rank for exceeding its memory limit."""
    is_interrupted: bool = False
    """Whether the whole submission ended while the ranks ran, so that their records blame no node."""


@dataclass(frozen=True, kw_only=True)
class Cause:
    """The reason for which an attempt failed."""

    kind: str
    """Failure class; see ``failures``."""
    error: str
    """One line, which does not name the node if the same error could recur on another."""
    nodes: tuple[str, ...] = ()
    """The suspected nodes. Empty if the failure is not specific to some nodes."""
    is_certain: bool = False
    """Whether a single such failure is enough to exclude the suspected nodes."""


def is_minority(num_faulty: int, num_nodes: int) -> bool:
    """Return whether few enough nodes show a fault to blame those nodes, and not the job or storage.

    It is not enough that some node shows no fault: SLURM kills ranks before they can record a common error.
    """
    return num_faulty < num_nodes and num_faulty <= max(2, num_nodes // 8)


def weigh_evidence(records: Sequence[AttemptRecord], end: StepEnd) -> Cause:
    """Return the cause of a failed attempt, given the records of its ranks."""
    own_errors = find_own_errors(records)
    if end.failed_nodes:
        return Cause(kind="node", error="the node failed", nodes=end.failed_nodes)
    if end.is_out_of_memory:
        return Cause(kind="oom", error="a rank ran out of memory")
    if any(record.first_kind == "disk" for record in own_errors):
        return Cause(kind="disk", error="the disk or the quota is full")
    if end.is_outage:
        return Cause(kind="storage", error="the run folder could not be written")
    nodes = {*end.nodes, *(record.host for record in records)}
    if not own_errors:
        return _cause_without_error(records, end, nodes)
    kind = own_errors[0].first_kind
    suspects = _hosts(find_culprits(records))
    # A gang's only node is suspected only for a faulty GPU, or if a spare node can test the suspicion.
    may_blame_only_node = len(nodes) == 1 and (kind == "hardware" or end.has_spare)
    is_node_specific = is_minority(len(suspects), len(nodes)) or may_blame_only_node
    return Cause(
        kind=kind,
        error=own_errors[0].failure.error_summary,
        nodes=suspects if is_node_specific and kind not in NOT_THE_NODE else (),
        is_certain=kind == "hardware",
    )


def _cause_without_error(records: Sequence[AttemptRecord], end: StepEnd, nodes: set[str]) -> Cause:
    """Return the cause of an attempt in which no rank recorded an error of its own.

    For example, a gang ran on the nodes n1 to n4:

        evidence                                       kind     blamed nodes
        n3 has no records; the others lost a peer      launch   n3, for certain
        n3 recorded no end; the others lost a peer     killed   n3
        n3 recorded no end; the others timed out       hang     n3
        no node recorded an end                        killed   none, since they are no minority
        every rank only lost a peer                    lost     none
    """
    lost_kind = next((record.kind for record in records if record.outcome == "lost"), "")
    if lost_kind in (*NOT_THE_NODE, "oom"):
        return Cause(kind=lost_kind, error=f"the scheduler ended it ({lost_kind})")
    if end.is_interrupted:
        return Cause(kind="lost", error="its submission was requeued, preempted or killed, or lost a node")

    # Suspect the nodes that ended first, else those whose ranks never started, else the silent nodes.
    started_nodes = set(_hosts(records))
    unstarted_nodes = nodes - started_nodes
    silent_nodes = set(_hosts(find_culprits(records)))
    first_to_end = set(end.first_nodes) & (silent_nodes | unstarted_nodes)
    suspects = first_to_end or unstarted_nodes or silent_nodes
    is_node_specific = is_minority(len(suspects), len(nodes)) or (len(nodes) == 1 and end.has_spare)
    blamed_nodes = tuple(sorted(suspects)) if is_node_specific else ()

    timed_out = [record for record in records if record.failure.has_timed_out]
    exited = [record for record in records if "exit" in record.stored]
    if timed_out and not exited and suspects <= started_nodes:
        # In an attempt's first steps the watchdog knows no usual step time yet, so a hang ends with a
        # collective's timeout.
        return Cause(kind="hang", error=timed_out[0].failure.error_summary, nodes=blamed_nodes)
    if not suspects:  # every rank has only lost its peers
        errors = (record.failure.error_summary for record in records if record.outcome == "error")
        return Cause(kind="lost", error=next(errors, "its ranks ended"))

    # The ranks on the suspected nodes have died, or never started. The latter is enough to exclude a node.
    has_started = bool(suspects & started_nodes)
    summary = "a rank ended unexpectedly" if has_started else "its ranks did not start"
    if exited:
        summary += f" (rank {exited[0].rank}: {exited[0].stored['exit']})"
    if first_to_end and end.first_exit:
        summary += f" ({end.first_exit})"
    kind = lost_kind or ("killed" if has_started else "launch")
    return Cause(kind=kind, error=summary, nodes=blamed_nodes, is_certain=not has_started)


def _hosts(records: Iterable[AttemptRecord]) -> tuple[str, ...]:
    return tuple(sorted({record.host for record in records}))
