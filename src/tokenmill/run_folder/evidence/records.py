"""The record of an attempt, its failure, and the order of attempts."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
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


@dataclass(frozen=True, kw_only=True)
class AttemptRecord:
    """One rank's record of one attempt at a shard. It has no times, since the clocks of nodes differ."""

    shard: int
    attempt: str
    launch: str
    sequence: tuple[int, ...]
    """Sequence number among the shard's attempts: the launch's number, then a gang's segment, requeue and
    restart, or an array's earlier attempts. All ranks know it without asking each other."""
    rank: int
    world_size: int
    host: str
    outcome: str
    """running, done, late, stopped, error, lost, or ``forgiven`` after ``resume``."""
    kind: str
    """Failure class that the retry limits count; see ``failures``."""
    has_class: bool = True
    """Whether ``kind`` was recorded, and is not only assumed."""
    own_kind: str
    """The class before a node or the storage was blamed instead; empty if none was."""
    failure: AttemptFailure
    hanging_ranks: Sequence[int]
    """Ranks that the hang watchdog has named."""
    progress: Sequence[str] | None
    """Saved progress that a gang began from; None in an array."""
    stored: Mapping[str, Any] = field(repr=False, compare=False)
    """The whole JSON object, so that a rewrite loses no key."""

    @classmethod
    def from_json(cls, stored: Mapping[str, Any], launch_number: _LaunchNumbers | None = None) -> Self:
        """Read a record of any release; an earlier one needs ``launch_number`` for its sequence number."""
        attempt = str(stored.get("attempt", ""))
        launch = str(stored.get("launch", attempt.partition("-")[0]))
        sequence = stored.get("sequence")
        if sequence is None:
            number = launch_number(launch) if launch_number else UNKNOWN_LAUNCH
            sequence = (number, *recover_place_in_launch(attempt))
        kind = stored.get("class") or ""
        if not kind and stored["outcome"] in ("error", "lost"):
            kind = "error"
        return cls(
            shard=stored.get("shard", 0),
            attempt=attempt,
            launch=launch,
            sequence=tuple(sequence),
            rank=stored.get("rank", 0),
            world_size=stored.get("world_size", 1),
            host=stored.get("host", ""),
            outcome=stored["outcome"],
            kind=kind,
            has_class=bool(stored.get("class")),
            own_kind=stored.get("own_class", ""),
            failure=AttemptFailure.from_json(stored),
            hanging_ranks=stored.get("hangs", ()),
            progress=stored.get("progress"),
            stored=stored,
        )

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
