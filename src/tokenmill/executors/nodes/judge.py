"""Decide whether a gang's failed attempt is the fault of a node or of the job.

The node is blamed first:

    the node is proved faulty, or is suspected for the second time    it is excluded, and the attempt does
                                                                      not count against ``max_attempts``
    the same error follows the job to other nodes                     the job is at fault after all, and
                                                                      those nodes are cleared

``reach_verdict`` is a pure function of the evidence. ``nodes.blame`` reads the evidence, and carries out the
ruling.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tokenmill.executors.nodes.suspects import Cause, StepEnd, weigh_evidence
from tokenmill.run_folder.evidence.records import AttemptRecord, since_progress

MAX_PROOFS = 2
"""Number of consecutive attempts without progress in which the same error may exclude new nodes.

More such attempts suggest a fault that all nodes share, such as a GPU driver that is too old.
"""


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The cause of a failed attempt, and what followed from it."""

    attempt: str
    number: int
    """Position among the job's verdicts, from 0. The clocks of different nodes cannot order them."""
    time: float
    progress: Sequence[str] | None
    """The saved progress from which the attempt started, or None if no rank started."""
    kind: str
    """Failure class."""
    error: str
    """The error in one line."""
    suspects: Sequence[str] = ()
    """The nodes that the failure points to."""
    excluded: Sequence[str] = ()
    """The suspects that were excluded because of this failure."""

    @property
    def text(self) -> str:
        """The cause as a clause for messages."""
        return f"on {', '.join(self.suspects)}: {self.error}" if self.suspects else f"with: {self.error}"


@dataclass(frozen=True, kw_only=True)
class Ruling:
    """A verdict, with its consequences for the nodes."""

    verdict: Verdict
    exclusion_reason: str = ""
    overturned: Sequence[Verdict] = ()
    """Earlier verdicts that blamed nodes for an error which has turned out to be the job's fault."""


def reach_verdict(
    attempt: str,
    records: Sequence[AttemptRecord],
    end: StepEnd,
    history: Sequence[Verdict],
    *,
    on_cluster: bool,
    now: float,
) -> Ruling:
    """Decide the cause of a failed attempt, and which nodes to exclude or to clear.

    Args:
        attempt: name of the attempt.
        records: the records of the attempt's ranks.
        end: what the scheduler knows about the attempt's end.
        history: the earlier verdicts of the job, oldest first.
        on_cluster: False if no other node could take the work.
        now: the time to store in the verdict. The decision does not depend on it.
    """
    cause = weigh_evidence(records, end)
    verdict = Verdict(
        attempt=attempt,
        number=len(history),
        time=now,
        progress=records[0].progress if records else None,
        kind=cause.kind,
        error=cause.error,
        suspects=cause.nodes if on_cluster else (),
    )
    return _blame(verdict, cause, history)


def _blame(verdict: Verdict, cause: Cause, history: Sequence[Verdict]) -> Ruling:
    """Name the nodes to exclude, or overturn earlier verdicts if the error has followed the job."""
    # 1. Find the attempts since the last saved progress that failed with the same error.
    attempts_without_progress = since_progress([*history, verdict])[:-1]  # without the current one
    same_error = [past for past in attempts_without_progress if _is_alike(past, verdict)]
    with_exclusions = [past for past in same_error if past.excluded]

    # 2. If excluding nodes has not stopped the error, the job is at fault. An error that proves a node faulty
    # must have occurred on other nodes several times for that.
    if cause.is_certain and verdict.suspects:
        on_other_nodes = [past for past in with_exclusions if set(past.excluded).isdisjoint(verdict.suspects)]
        is_job_at_fault = len(on_other_nodes) >= MAX_PROOFS
    else:
        is_job_at_fault = bool(with_exclusions) and cause.kind != "node"
    if is_job_at_fault:
        return Ruling(verdict=replace(verdict, suspects=()), overturned=same_error)

    # 3. Otherwise exclude the suspects that are proved faulty, or that were suspected before. Every node has
    # an I/O error now and then, so such an error counts only if it recurs without progress.
    relevant = same_error if cause.kind == "storage" else [past for past in history if past.kind != "storage"]
    suspected_before = {node for past in relevant for node in past.suspects}
    excluded = tuple(node for node in verdict.suspects if cause.is_certain or node in suspected_before)
    reason = (
        cause.error if cause.is_certain else f"it made the job fail twice, most recently with: {cause.error}"
    )
    return Ruling(verdict=replace(verdict, excluded=excluded), exclusion_reason=reason)


def _is_alike(one: Verdict, other: Verdict) -> bool:
    """Return whether two failures are the same error, ignoring numbers such as ranks and times."""
    return one.kind == other.kind and re.sub(r"\d+", "", one.error) == re.sub(r"\d+", "", other.error)
