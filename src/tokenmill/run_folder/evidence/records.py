"""The record of an attempt, its failure, and the order of attempts."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Protocol, Self, TypeVar

from tokenmill.errors import GangError, StartError, TokenmillError
from tokenmill.run_folder.evidence.earlier import (
    MAX_SUMMARY_CHARACTERS,
    recover_error_fields,
    recover_place_in_launch,
)

__all__ = ["since_progress"]

UNKNOWN_LAUNCH = -1
"""Number of a launch that has no record, which a custom blocking executor may leave out."""
_LaunchNumbers = Callable[[str], int]


@dataclass(frozen=True, kw_only=True)
class AttemptFailure:
    """A message for users, and the facts about it that decisions use."""

    message: str
    error_type: str = ""
    """Name of the exception's class; empty if none was raised."""
    error_summary: str = ""
    """One line without place and fix, so that the same error on another node has the same summary."""
    is_peer_loss: bool = False
    """Whether the rank only lost its peers, and so is not the cause."""
    names_rank: bool = False
    """Whether the message names the ranks at fault."""
    has_timed_out: bool = False
    """Whether the rank gave up waiting for peers that were still connected."""

    @classmethod
    def from_error(cls, error: BaseException, redact: Callable[[str], str] = str) -> Self:
        """Describe an exception; ``redact`` removes secrets from a text."""
        own = error if isinstance(error, TokenmillError) else TokenmillError(str(error))
        name = type(error).__name__
        # Secrets go first, since one that is cut off or split would not be found.
        brief = redact(f"{name}: {TokenmillError(own.what, expected=own.expected, got=own.got)}")
        one_line = "; ".join(filter(None, map(str.strip, brief.splitlines())))
        return cls(
            message=redact("\n".join([f"{name}: {error}", *getattr(error, "__notes__", ())])),
            error_type=name,
            error_summary=one_line[:MAX_SUMMARY_CHARACTERS],
            is_peer_loss=type(error) in (GangError, StartError),
            names_rank=own.names_rank,
            has_timed_out=isinstance(error, GangError) and error.tag == "no_answer",
        )

    @classmethod
    def from_json(cls, stored: Mapping[str, Any], message_key: str = "error") -> Self:
        """Read the failure in a record of any release."""
        message = str(stored.get(message_key) or "")
        if message and "error_type" not in stored:
            stored = recover_error_fields(message)
        return cls(message=message, **{name: stored[name] for name in _FACTS if name in stored})

    def to_json(self, message_key: str = "error") -> dict[str, Any]:
        """Return the keys that a record gets from its failure."""
        return {message_key: self.message, **{name: getattr(self, name) for name in _FACTS}}


_FACTS = tuple(each.name for each in fields(AttemptFailure) if each.name != "message")


@dataclass(slots=True)
class AttemptRecord:
    """One rank's record of one attempt at a shard, from any release.

    A key is decoded only when it is asked for, since a report reads a few keys of 100,000 records. The clocks
    of nodes differ, so decisions order attempts by ``sequence``, never by their times.
    """

    stored: Mapping[str, Any]
    """The whole JSON object, so that a rewrite loses no key."""
    launch_number: int = UNKNOWN_LAUNCH
    """Needed only for the ``sequence`` of an earlier release's record."""

    @classmethod
    def from_json(cls, stored: Mapping[str, Any], launch_number: _LaunchNumbers | None = None) -> Self:
        """Read a record, and look up the number of its launch if it has no sequence number."""
        record = cls(stored)
        if launch_number and stored.get("sequence") is None:
            record.launch_number = launch_number(record.launch)
        return record

    @property
    def shard(self) -> int:
        """Index of its shard."""
        return self.stored.get("shard") or 0

    @property
    def attempt(self) -> str:
        """Name of the attempt, which all ranks share."""
        return str(self.stored.get("attempt", ""))

    @property
    def launch(self) -> str:
        """Token of its launch."""
        return self.stored.get("launch") or self.attempt.partition("-")[0]

    @property
    def sequence(self) -> tuple[int, ...]:
        """Sequence number among the shard's attempts, which all ranks know without asking each other.

        It has the launch's number, then a gang's segment, requeue and restart, or an array's earlier
        attempts.
        """
        sequence = self.stored.get("sequence")
        if sequence is None:
            return (self.launch_number, *recover_place_in_launch(self.attempt))
        return tuple(sequence)

    @property
    def rank(self) -> int:
        """Rank in its gang; 0 in an array."""
        return self.stored.get("rank") or 0

    @property
    def world_size(self) -> int:
        """Ranks of its gang; 1 in an array."""
        return self.stored.get("world_size") or 1

    @property
    def task(self) -> int | None:
        """Number of its task in the launch; None if it was not recorded."""
        return self.stored.get("task")

    @property
    def host(self) -> str:
        """Name of its node."""
        return self.stored.get("host") or ""

    @property
    def pid(self) -> int:
        """Process id on that node."""
        pid: int = self.stored["pid"]
        return pid

    @property
    def scheduler_id(self) -> str:
        """The scheduler's id of its task; empty if there is none."""
        return str(self.stored.get("scheduler_id") or "")

    @property
    def outcome(self) -> str:
        """One of running, done, late, stopped, error, lost, or ``forgiven`` after ``resume``."""
        outcome: str = self.stored["outcome"]
        return outcome

    @property
    def started(self) -> float:
        """Unix time of its start, by its node's clock."""
        started: float = self.stored["started"]
        return started

    @property
    def ended(self) -> float | None:
        """Unix time of its end; None if none was recorded."""
        return self.stored.get("ended")

    @property
    def seconds(self) -> float | None:
        """Duration; None if none was recorded."""
        return self.stored.get("seconds")

    @property
    def killed_after_seconds(self) -> float | None:
        """Time for which the rank had run when the driver killed it; else None."""
        return self.stored.get("killed_after_seconds")

    @property
    def cpu_seconds(self) -> float:
        """CPU time; 0 until it has ended."""
        return self.stored.get("cpu_seconds") or 0.0

    @property
    def max_rss_bytes(self) -> int:
        """Peak resident memory; 0 until it has ended."""
        return self.stored.get("max_rss_bytes") or 0

    @property
    def memory_bytes(self) -> int:
        """Memory that its task had asked for."""
        memory_bytes: int = self.stored["memory_bytes"]
        return memory_bytes

    @property
    def recorded_kind(self) -> str:
        """Failure class in the record; empty if there is none."""
        return self.stored.get("class") or ""

    @property
    def kind(self) -> str:
        """Failure class that the retry limits count; see ``failures``."""
        if self.has_failed:
            return self.recorded_kind or "error"
        return self.recorded_kind

    @property
    def has_class(self) -> bool:
        """Whether ``kind`` was recorded, and is not only assumed."""
        return bool(self.recorded_kind)

    @property
    def own_kind(self) -> str:
        """The class before a node or the storage was blamed instead; empty if none was."""
        return self.stored.get("own_class") or ""

    @property
    def failure(self) -> AttemptFailure:
        """Its failure, whose message is empty if there was none."""
        return AttemptFailure.from_json(self.stored)

    @property
    def hanging_ranks(self) -> Sequence[int]:
        """Ranks that the hang watchdog has named."""
        return self.stored.get("hangs") or ()

    @property
    def progress(self) -> Sequence[str] | None:
        """Saved progress that a gang began from; None in an array."""
        return self.stored.get("progress")

    @property
    def error_type(self) -> str:
        """Name of the class of the exception that ended it; empty if none did."""
        return self.failure.error_type

    @property
    def is_peer_loss(self) -> bool:
        """Whether the rank only lost its peers."""
        return self.failure.is_peer_loss

    @property
    def has_failed(self) -> bool:
        """Whether it has ended in a failure that still counts."""
        return self.outcome in ("error", "lost")

    @property
    def is_silent(self) -> bool:
        """Whether the rank itself has recorded no end."""
        return self.outcome in ("running", "lost")

    @property
    def first_kind(self) -> str:
        """Failure class as it was first recorded."""
        return self.own_kind or self.kind


def as_lost(
    stored: Mapping[str, Any], kind: str, message: str = "", *, is_peer_loss: bool = False
) -> dict[str, Any]:
    """Return the record of an attempt whose process has died; all such records are made here."""
    message = message or f"ended unexpectedly on {stored['host']} ({kind})"
    failure = AttemptFailure(message=message, is_peer_loss=is_peer_loss)
    return {"seconds": 0.0, **stored, "outcome": "lost", "class": kind, **failure.to_json()}


def read_records(
    stored: Iterable[Mapping[str, Any]], launch_number: _LaunchNumbers | None = None
) -> list[AttemptRecord]:
    """Return the records of a shard as typed values, oldest first."""
    records = [AttemptRecord.from_json(each, launch_number) for each in stored]
    if all(record.sequence[0] != UNKNOWN_LAUNCH for record in records):
        return sorted(records, key=lambda record: (record.sequence, list(record.progress or ())))
    # Without numbers, the launch that has got furthest is the newest: the names of checkpoints ascend.
    furthest: dict[str, list[str]] = {}
    for record in records:
        furthest[record.launch] = max(furthest.get(record.launch, []), list(record.progress or ()))
    places = {launch: place for place, launch in enumerate(sorted(furthest, key=furthest.__getitem__))}
    return sorted(
        records, key=lambda record: (places[record.launch], record.sequence[1:], list(record.progress or ()))
    )


class _HasProgress(Protocol):
    @property
    def progress(self) -> Sequence[str] | None: ...


_Entry = TypeVar("_Entry", bound=_HasProgress)


def since_progress(verdicts: Sequence[_Entry]) -> list[_Entry]:
    """Return the verdicts or records, given oldest first, that began from the same progress as the newest.

    Only they count against the limits, since a long training may fail many times. One whose progress is
    unknown counts unless an attempt from other progress has followed it.
    """
    known = [list(each.progress) for each in verdicts if each.progress is not None]
    streak: list[_Entry] = []
    is_unbroken = True
    for each in reversed(verdicts):
        counts = is_unbroken if each.progress is None else list(each.progress) == known[-1]
        if counts:
            streak.append(each)
        else:
            is_unbroken = False
    return streak[::-1]
