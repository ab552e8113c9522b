"""Whether a gang's failed attempt is the fault of a node or of the job. The node is blamed first.

    the node is proved faulty, or is suspected for the second time    it is excluded, and the attempt does
                                                                      not count against ``max_attempts``
    the same error follows the job to other nodes                     the job is at fault after all, and
                                                                      those nodes are cleared

``reach_verdict`` is a pure function of the evidence; ``blame`` reads that, and carries out the ruling.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tokenmill.executors.nodes.suspects import Cause, StepEnd, weigh_evidence
from tokenmill.run_folder.evidence.records import AttemptRecord, since_progress

__all__ = ["Verdict"]

MAX_PROOFS = 2
"""Attempts in a row, without progress between, in which the same error may prove new nodes faulty. More
suggest a fault that all nodes have, such as a driver that is too old."""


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


@dataclass(frozen=True, kw_only=True)
class Ruling:
    """A verdict, with its consequences for the nodes."""

    verdict: Verdict
    exclusion_reason: str = ""
    overturned: Sequence[Verdict] = ()
    """Earlier verdicts that blamed nodes for what is the job's fault."""


def reach_verdict(
    attempt: str,
    records: Sequence[AttemptRecord],
    end: StepEnd,
    history: Sequence[Verdict],
    *,
    on_cluster: bool,
    now: float,
) -> Ruling:
    """Return the ruling on a failed attempt.

    Args:
        attempt: its name.
        records: those of its ranks.
        end: what the scheduler knows of it.
        history: the earlier verdicts of the job, oldest first.
        on_cluster: False if no other node could take the work.
        now: the time that the verdict shows; nothing depends on it.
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
    streak = since_progress([*history, verdict])[:-1]
    alike = [each for each in streak if _is_alike(each, verdict)]
    blaming = [each for each in alike if each.excluded]
    if cause.is_certain and verdict.suspects:
        is_job = sum(not set(each.excluded) & set(verdict.suspects) for each in blaming) >= MAX_PROOFS
    else:
        is_job = bool(blaming) and cause.kind != "node"
    if is_job:
        return Ruling(verdict=replace(verdict, suspects=()), overturned=alike)
    # Any node meets an I/O error now and then, so that counts only if it recurs at once.
    earlier = alike if cause.kind == "storage" else [each for each in history if each.kind != "storage"]
    suspected = {node for each in earlier for node in each.suspects}
    excluded = tuple(node for node in verdict.suspects if cause.is_certain or node in suspected)
    reason = cause.error if cause.is_certain else f"it has ended the job twice, last with: {cause.error}"
    return Ruling(verdict=replace(verdict, excluded=excluded), exclusion_reason=reason)


def _is_alike(one: Verdict, other: Verdict) -> bool:
    """Whether two failures are the same error, but for numbers such as ranks, times and addresses."""
    return one.kind == other.kind and re.sub(r"\d+", "", one.error) == re.sub(r"\d+", "", other.error)
