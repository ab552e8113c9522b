"""Typed views of the stored record of an attempt, and the ordering of a shard's attempts.

An *attempt* is one try at a shard, and each of its ranks writes one JSON record. A *launch* is one start of a
job's tasks. In an *array* job the tasks are independent, and in a *gang* the ranks start together. The retry
policy, ``status`` and the reports read the records through ``AttemptRecord``.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Protocol, Self, TypeVar

from tokenmill.errors import GangError, StartError, TokenmillError
from tokenmill.run_folder.evidence.earlier import (
    MAX_SUMMARY_CHARACTERS,
    recover_error_fields,
    recover_place_in_launch,
)

UNKNOWN_LAUNCH = -1
"""The number of a launch that has no record. A custom blocking executor need not write one."""
_LaunchNumbers = Callable[[str], int]


@dataclass(frozen=True, kw_only=True)
class AttemptFailure:
    """The failure of an attempt: a message for users, and the fields that retry decisions use."""

    message: str
    error_type: str = ""
    """Name of the exception's class; empty if none was raised."""
    error_summary: str = ""
    """The error on one line, without its `where` and `fix`, so that it is the same on every node."""
    is_peer_loss: bool = False
    """Whether the rank only lost its peers, and so is not the cause."""
    names_rank: bool = False
    """Whether the message names the ranks at fault."""
    has_timed_out: bool = False
    """Whether the rank gave up waiting for peers that were still connected."""

    @classmethod
    def from_error(cls, error: BaseException, redact: Callable[[str], str] = str) -> Self:
        """Create the failure that describes an exception. ``redact`` removes secrets from a text."""
        structured = error if isinstance(error, TokenmillError) else TokenmillError(str(error))
        name = type(error).__name__
        # Redact before shortening, since a secret that is cut off or split would not be recognized.
        brief = redact(
            f"{name}: {TokenmillError(structured.what, expected=structured.expected, got=structured.got)}"
        )
        one_line = "; ".join(filter(None, map(str.strip, brief.splitlines())))
        return cls(
            message=redact("\n".join([f"{name}: {error}", *getattr(error, "__notes__", ())])),
            error_type=name,
            error_summary=one_line[:MAX_SUMMARY_CHARACTERS],
            is_peer_loss=type(error) in (GangError, StartError),
            names_rank=structured.names_rank,
            has_timed_out=isinstance(error, GangError) and error.tag == "no_answer",
        )

    @classmethod
    def from_json(cls, stored: Mapping[str, Any], message_key: str = "error") -> Self:
        """Read the failure from a stored record, which may come from any release."""
        message = str(stored.get(message_key) or "")
        if message and "error_type" not in stored:
            stored = recover_error_fields(message)
        return cls(message=message, **{name: stored[name] for name in _DETAIL_FIELDS if name in stored})

    def to_json(self, message_key: str = "error") -> dict[str, Any]:
        """Return the failure's fields as they are stored in a record."""
        return {message_key: self.message, **{name: getattr(self, name) for name in _DETAIL_FIELDS}}


_DETAIL_FIELDS = tuple(field.name for field in fields(AttemptFailure) if field.name != "message")


@dataclass(slots=True)
class AttemptRecord:
    """One rank's record of one attempt at a shard, written by any release.

    A key is decoded only when it is asked for, since a report reads a few keys of 100,000 records. The clocks
    of nodes differ, so decisions order attempts by ``sequence``, never by their times.
    """

    stored: Mapping[str, Any]
    """The whole JSON object, so that a rewrite loses no key."""
    launch_number: int = UNKNOWN_LAUNCH
    """The number of the attempt's launch. It is needed only for records without a ``sequence``."""

    @classmethod
    def from_json(cls, stored: Mapping[str, Any], launch_number: _LaunchNumbers | None = None) -> Self:
        """Read a record, and look up the number of its launch if it has no sequence number."""
        record = cls(stored)
        if launch_number and stored.get("sequence") is None:
            record.launch_number = launch_number(record.launch)
        return record

    @property
    def shard(self) -> int:
        """The index of the attempt's shard."""
        return self.stored.get("shard") or 0

    @property
    def attempt(self) -> str:
        """Name of the attempt, which all ranks share."""
        return str(self.stored.get("attempt", ""))

    @property
    def launch(self) -> str:
        """The token (id) of the launch that made the attempt."""
        return self.stored.get("launch") or self.attempt.partition("-")[0]

    @property
    def sequence(self) -> tuple[int, ...]:
        """The attempt's position among the shard's attempts, as a sortable tuple.

        It starts with the launch's number. A gang adds its segment, requeue and restart numbers, and an array
        adds the count of earlier attempts. All ranks know the tuple without communicating.
        """
        sequence = self.stored.get("sequence")
        if sequence is None:
            return (self.launch_number, *recover_place_in_launch(self.attempt))
        return tuple(sequence)

    @property
    def rank(self) -> int:
        """The rank within the gang, or 0 for an array job."""
        return self.stored.get("rank") or 0

    @property
    def world_size(self) -> int:
        """The number of ranks in the gang, or 1 for an array job."""
        return self.stored.get("world_size") or 1

    @property
    def task(self) -> int | None:
        """The index of the attempt's task in its launch, or None if it was not recorded."""
        return self.stored.get("task")

    @property
    def host(self) -> str:
        """The name of the node on which the rank ran."""
        return self.stored.get("host") or ""

    @property
    def pid(self) -> int:
        """The id of the rank's process on its node."""
        pid: int = self.stored["pid"]
        return pid

    @property
    def scheduler_id(self) -> str:
        """The scheduler's id of the attempt's task, or an empty string if there is none."""
        return str(self.stored.get("scheduler_id") or "")

    @property
    def outcome(self) -> str:
        """The attempt's state: running, done, late, stopped, error, lost or forgiven.

        "late" means that another attempt committed first or the job was cancelled. "forgiven" is a failure
        that ``resume`` has reset.
        """
        outcome: str = self.stored["outcome"]
        return outcome

    @property
    def started(self) -> float:
        """The Unix time at which the attempt started, by its node's clock."""
        started: float = self.stored["started"]
        return started

    @property
    def ended(self) -> float | None:
        """The Unix time at which the attempt ended, or None if it was not recorded."""
        return self.stored.get("ended")

    @property
    def seconds(self) -> float | None:
        """The duration of the attempt in seconds, or None if it was not recorded."""
        return self.stored.get("seconds")

    @property
    def killed_after_seconds(self) -> float | None:
        """The seconds that the rank had run when the driver killed it, or None if it was not killed."""
        return self.stored.get("killed_after_seconds")

    @property
    def cpu_seconds(self) -> float:
        """The CPU time of the attempt in seconds, or 0 until the attempt has ended."""
        return self.stored.get("cpu_seconds") or 0.0

    @property
    def max_rss_bytes(self) -> int:
        """The peak resident memory in bytes, or 0 until the attempt has ended."""
        return self.stored.get("max_rss_bytes") or 0

    @property
    def memory_bytes(self) -> int:
        """The memory in bytes that the attempt's task requested."""
        memory_bytes: int = self.stored["memory_bytes"]
        return memory_bytes

    @property
    def recorded_kind(self) -> str:
        """The failure class stored in the record, or an empty string if there is none."""
        return self.stored.get("class") or ""

    @property
    def kind(self) -> str:
        """The failure class that the retry limits count (see ``failures``).

        A failed attempt without a recorded class counts as "error".
        """
        if self.has_failed:
            return self.recorded_kind or "error"
        return self.recorded_kind

    @property
    def has_class(self) -> bool:
        """Whether the record has a failure class, so that ``kind`` is not just the default."""
        return bool(self.recorded_kind)

    @property
    def own_kind(self) -> str:
        """The original failure class if a node or the storage was blamed later, or else an empty string."""
        return self.stored.get("own_class") or ""

    @property
    def failure(self) -> AttemptFailure:
        """The attempt's failure. Its message is empty if the attempt did not fail."""
        return AttemptFailure.from_json(self.stored)

    @property
    def hanging_ranks(self) -> Sequence[int]:
        """Ranks that the hang watchdog has named."""
        return self.stored.get("hangs") or ()

    @property
    def progress(self) -> Sequence[str] | None:
        """The names of the saved progress, such as checkpoints, that a gang started from.

        It is None for an attempt of an array job.
        """
        return self.stored.get("progress")

    @property
    def error_type(self) -> str:
        """The class name of the exception that ended the attempt, or an empty string if there was none."""
        return self.failure.error_type

    @property
    def is_peer_loss(self) -> bool:
        """Whether the rank failed only because it lost the connection to its peers."""
        return self.failure.is_peer_loss

    @property
    def has_failed(self) -> bool:
        """Whether the attempt ended in a failure that still counts against the retry limits."""
        return self.outcome in ("error", "lost")

    @property
    def is_silent(self) -> bool:
        """Whether the rank did not record its own end, because it is still running or has died."""
        return self.outcome in ("running", "lost")

    @property
    def first_kind(self) -> str:
        """The failure class as first recorded, before a node or the storage was blamed."""
        return self.own_kind or self.kind


def as_lost(
    stored: Mapping[str, Any], kind: str, message: str = "", *, is_peer_loss: bool = False
) -> dict[str, Any]:
    """Return an attempt's record with the outcome "lost", for an attempt whose process has died."""
    message = message or f"ended unexpectedly on {stored['host']} ({kind})"
    failure = AttemptFailure(message=message, is_peer_loss=is_peer_loss)
    return {"seconds": 0.0, **stored, "outcome": "lost", "class": kind, **failure.to_json()}


def read_records(
    stored: Iterable[Mapping[str, Any]], launch_number: _LaunchNumbers | None = None
) -> list[AttemptRecord]:
    """Return the records of a shard as typed values, oldest first."""
    records = [AttemptRecord.from_json(record, launch_number) for record in stored]
    if all(record.sequence[0] != UNKNOWN_LAUNCH for record in records):
        return sorted(records, key=lambda record: (record.sequence, list(record.progress or ())))
    # Some launches have no number. Treat the launch with the most progress as the newest, since checkpoint
    # names sort in ascending order.
    max_progress: dict[str, list[str]] = {}
    for record in records:
        max_progress[record.launch] = max(max_progress.get(record.launch, []), list(record.progress or ()))
    launches = sorted(max_progress, key=max_progress.__getitem__)
    launch_order = {launch: index for index, launch in enumerate(launches)}
    return sorted(
        records,
        key=lambda record: (launch_order[record.launch], record.sequence[1:], list(record.progress or ())),
    )


class _HasProgress(Protocol):
    @property
    def progress(self) -> Sequence[str] | None: ...


_Entry = TypeVar("_Entry", bound=_HasProgress)


def since_progress(verdicts: Sequence[_Entry]) -> list[_Entry]:
    """Return the attempts that started from the same saved progress as the newest attempt.

    ``verdicts`` holds verdicts or attempt records, oldest first. Only the returned attempts count against the
    retry limits, since a long training run may fail many times in total. An attempt whose progress is unknown
    counts unless a later attempt started from different progress.
    """
    known_progress = [list(attempt.progress) for attempt in verdicts if attempt.progress is not None]
    counted: list[_Entry] = []  # newest first
    has_seen_other_progress = False
    for attempt in reversed(verdicts):
        if attempt.progress is None:
            if not has_seen_other_progress:
                counted.append(attempt)
        elif list(attempt.progress) == known_progress[-1]:
            counted.append(attempt)
        else:
            has_seen_other_progress = True
    return counted[::-1]
