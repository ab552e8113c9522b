"""Hang watchdog of a gang: logs the stack of every rank, names the rank at fault, and ends the attempt.

``executors.attempt`` runs the watchdog on every rank while the job's entry function runs.

    rank 0   counts its progress events (Task.tell, outputs), and writes the count when it has grown
    rank r   polls that count, and times its own activities (Task.doing)

The gang hangs if a nonzero count stalls for too long, or an activity takes many times the median of its kind.
The rank that detects this raises the alarm, and every rank then publishes the line of code that it is on.
Ranks that wait in a collective are not the cause. The other ranks are, above all a rank that does not answer.
Under NCCL a rank may wait at any later line that needs its GPU, such as an ``item()``, so the flight recorder
decides whether it is waiting.

The watchdog is a thread, since the rank itself may be stuck. If native code holds the GIL, faulthandler's own
thread writes the stacks. Time during which the process was suspended does not count.
"""

import contextlib
import faulthandler
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType
from typing import Any

from tokenmill import storage
from tokenmill.errors import HangError, TokenmillError
from tokenmill.executors.gangs.ending import holds_nccl
from tokenmill.executors.gangs.flight_recorder import may_await_collective, request_flight_record
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.task.pace import TimedActivity
from tokenmill.storage.beneath import open_unless_link

_MAX_POLL_SECONDS = 5.0
_SILENT_POLLS = 4
"""Missed polls after which faulthandler dumps the stacks."""
_WAITING_FILES = ("collectives.py", "world.py", "mpi_world.py", "roll_call.py", "saving.py")
"""Files in which ranks wait for each other."""
_NUM_SEARCHED_FRAMES = 3
"""Number of innermost frames that are searched for a file in ``_WAITING_FILES``."""
_HELPER_THREADS = ("checkpoint",)
"""Names of threads that do a part of the entry's work."""


@contextlib.contextmanager
def watch_for_hang(
    task: Task, end: Callable[[HangError], None], stacks: Path | None = None
) -> Iterator[None]:
    """Watch a rank of a gang while the block runs.

    Args:
        task: the rank; ``Resources.hang_seconds`` and ``Task.pace`` set the timeouts.
        end: records the error and ends this process.
        stacks: file for faulthandler's dumps; None: standard error.
    """
    over = threading.Event()
    with open(stacks, "ab", opener=open_unless_link) if stacks else contextlib.nullcontext(2) as file:
        watch = _Watchdog(task, end, over, file if isinstance(file, int) else file.fileno())
        thread = threading.Thread(target=watch.run, name="hang-watch", daemon=True)
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()


@dataclass(frozen=True, kw_only=True)
class RankLocation:
    """Current code location of a rank."""

    place: str
    """File, line and function."""
    waits: bool
    """Whether it waits for other ranks in a collective."""

    @classmethod
    def of(cls, frame: FrameType | None) -> "RankLocation":
        """Return the location of a thread, given its innermost frame."""
        if frame is None:
            return cls(place="no line of Python", waits=False)
        place = f"{_file(frame)}:{frame.f_lineno} in {frame.f_code.co_name}"
        # The thread waits if one of its innermost frames is in ``_WAITING_FILES`` or in torch.distributed.
        waits = False
        current = frame
        for _ in range(_NUM_SEARCHED_FRAMES):
            folder = Path(current.f_code.co_filename).parent.name
            if _file(current) in _WAITING_FILES or folder == "distributed":
                waits = True
            current = current.f_back or current
        return cls(place=place, waits=waits)

    @classmethod
    def of_process(cls) -> "RankLocation":
        """Return the location of the main thread, or of the helper thread that it waits for."""
        frames = sys._current_frames()
        main = threading.main_thread()
        frame = frames.get(main.ident or 0)
        if frame is None or _file(frame) != "threading.py":
            return cls.of(frame)

        # The main thread waits for another thread. Prefer a helper that does not wait for other ranks.
        helper_locations = [
            cls.of(frames.get(thread.ident or 0))
            for thread in threading.enumerate()
            if thread not in (main, threading.current_thread()) and thread.name in _HELPER_THREADS
        ]
        for location in helper_locations:
            if not location.waits:
                return location
        return helper_locations[0] if helper_locations else cls.of(frame)


def _handled_error() -> Any:
    """Return the exception that the main thread is currently handling, or None."""
    found = vars(sys)["_current_exceptions"]().get(threading.main_thread().ident)
    return found[1] if isinstance(found, tuple) else found  # a triple before Python 3.12


def _file(frame: FrameType) -> str:
    return Path(frame.f_code.co_filename).name


def culprits(stands: Mapping[int, RankLocation], world_size: int) -> list[int]:
    """Return the ranks that cause a hang, given the location of each rank that has answered.

    These are the ranks that did not answer, or else the ranks that are not waiting, or else all ranks.

    >>> stuck = RankLocation(place="loader.py:1", waits=False)
    >>> waits = RankLocation(place="collectives.py:9", waits=True)
    >>> culprits({0: waits, 1: stuck}, 2), culprits({0: waits, 2: stuck}, 3)
    ([1], [1])
    >>> culprits({0: waits, 1: waits}, 2)
    [0, 1]
    """
    silent = [rank for rank in range(world_size) if rank not in stands]
    return silent or [rank for rank, location in stands.items() if not location.waits] or sorted(stands)


def describe(stands: Mapping[int, RankLocation], named: Sequence[int]) -> str:
    """Describe all ranks' locations in one line, with the ranks at the same location grouped.

    ``stands`` has the location of each rank that has answered. The ranks in ``named`` come first.
    """
    ranks_by_text: dict[str, list[int]] = {}
    for rank in [*named, *(rank for rank in sorted(stands) if rank not in named)]:
        location = stands.get(rank)
        text = "does not respond: it is stopped, dead, or stuck outside Python code"
        if location is not None:
            text = ("is waiting for other ranks" if location.waits else "is") + f" at {location.place}"
        ranks_by_text.setdefault(text, []).append(rank)
    return "; ".join(f"rank {', '.join(map(str, ranks))} {text}" for text, ranks in ranks_by_text.items())


class _Watchdog:
    """The watchdog thread of one rank."""

    def __init__(
        self, task: Task, end: Callable[[HangError], None], over: threading.Event, descriptor: int
    ) -> None:
        self.task = task
        self.end = end
        self.over = over
        self.descriptor = descriptor  # where faulthandler writes the stacks
        self.hang_seconds = task.job.resources.hang_seconds  # 0 turns the check of progress off
        self.progress_url = storage.join(task.exchange_url, "signs.json")
        self.activity: TimedActivity | None = None  # the activity at the last poll
        self.activity_seconds = 0.0  # the time spent in that activity

    @property
    def poll_seconds(self) -> float:
        """The interval between polls: a fifth of the shortest time limit, up to ``_MAX_POLL_SECONDS``."""
        pace = self.task.pace
        progress_limit = self.hang_seconds or float("inf")
        activity_limit = pace.least_seconds if pace.factor else float("inf")
        return min(_MAX_POLL_SECONDS, min(progress_limit, activity_limit) / 5)

    def run(self) -> None:
        """Poll for a hang or another rank's alarm, until the attempt is over."""
        last_count = -1
        stalled_seconds = 0.0
        polled_at = time.monotonic()
        while not self.over.wait(poll_seconds := self.poll_seconds):
            if not (self.hang_seconds or self.task.pace.factor):  # both checks are off, for now
                continue
            # Re-arm faulthandler at every poll. It fires only if this thread is blocked, as by the GIL.
            faulthandler.dump_traceback_later(_SILENT_POLLS * poll_seconds, file=self.descriptor)
            # A gap of more than two polls means that the process was suspended.
            elapsed = min(time.monotonic() - polled_at, 2 * poll_seconds)
            polled_at = time.monotonic()
            try:
                count = self.share_progress_count(last_count) if self.hang_seconds else 0
                is_alarmed = self.task.published("alarm") is not None
            except (OSError, TokenmillError):  # the watchdog must survive a storage outage
                continue

            # A count of 0 is not timed, since startup has its own deadlines.
            is_stalled = count == last_count and count != 0
            stalled_seconds = stalled_seconds + elapsed if is_stalled else 0.0
            last_count = count
            reason = self.time_activity(elapsed)
            if self.hang_seconds and stalled_seconds > self.hang_seconds:
                reason = f"no progress for {self.hang_seconds:g} s"
            if reason or is_alarmed:
                try:
                    self.give_up(reason)
                except (OSError, TokenmillError) as error:  # the ranks cannot communicate, but must still end
                    self.end(hang_error(self.task, f"{reason or 'another rank hangs'}; {error}", []))
                break
        faulthandler.cancel_dump_traceback_later()

    def share_progress_count(self, last_count: int) -> int:
        """Return rank 0's count of progress events. On rank 0, also publish it if it has changed."""
        url = self.progress_url
        if self.task.rank:
            return int(storage.read_json(url)["signs"]) if storage.exists(url) else 0
        if self.task.signs != last_count:
            storage.write_atomic(url, storage.dump_json({"signs": self.task.signs}))
        return self.task.signs

    def time_activity(self, elapsed: float) -> str:
        """Add to the time of the rank's current activity. Return a message if it is overdue, or else ""."""
        activity = self.task.pace.now
        pace = self.task.pace
        self.activity_seconds = self.activity_seconds + elapsed if activity is self.activity else 0.0
        self.activity = activity
        if activity is None:
            return ""
        allowed = pace.allowed_seconds(activity)
        if self.activity_seconds <= allowed:
            return ""
        median = pace.median_seconds(activity.kind)
        return f"{activity.name} is taking longer than {allowed:.3g} s; the median so far is {median:.3g} s"

    def give_up(self, reason: str) -> None:
        """Publish this rank's location, agree on the culprits, and end the attempt.

        ``reason`` is empty if this rank only responds to another rank's alarm.
        """
        task = self.task
        request_flight_record(task)  # torch writes it while the ranks agree

        # 1. Raise the alarm. The first rank to publish it leads the search for the culprits.
        is_leader = bool(reason) and task.publish("alarm", {"rank": task.rank, "reason": reason})
        alarm = task.published("alarm") or {}

        # 2. Log this rank's stacks, and publish its location.
        with tempfile.TemporaryFile("w+") as file:
            faulthandler.dump_traceback(file, all_threads=True)
            file.seek(0)
            task.log.error("%s; stacks of all threads:\n%s", alarm["reason"], file.read())
        if handled := _handled_error():
            task.log.error("this rank was handling an error:", exc_info=handled)
        location = RankLocation.of_process()
        if holds_nccl() and may_await_collective():
            location = replace(location, waits=True)
        task.publish(f"stands-{task.rank}", vars(location))

        # 3. The leader publishes the verdict, and every rank records that verdict as its error.
        if is_leader:
            locations = self.gather_locations()
            blamed = culprits(locations, task.world_size)
            task.publish("verdict", {"named": blamed, "got": f"{reason}; {describe(locations, blamed)}"})
        verdict = self.await_verdict() or {"named": [], "got": f"rank {alarm['rank']}: {alarm['reason']}"}
        if not self.over.is_set():
            blamed = verdict["named"]
            task.findings["hangs"] = blamed if len(blamed) < task.world_size else []
            self.end(hang_error(task, verdict["got"], blamed))

    def gather_locations(self) -> dict[int, RankLocation]:
        """Return the locations of the ranks that answer within three polls."""
        deadline = time.monotonic() + 3 * self.poll_seconds
        names = {rank: f"stands-{rank}" for rank in range(self.task.world_size)}
        while time.monotonic() < deadline:
            present = storage.list_names(self.task.exchange_url)
            if all(f"{name}.json" in present for name in names.values()):
                break
            time.sleep(self.poll_seconds / 10)
        replies = {rank: self.task.published(name) for rank, name in names.items()}
        return {rank: RankLocation(**reply) for rank, reply in replies.items() if reply}

    def await_verdict(self) -> dict[str, Any] | None:
        """Wait for the verdict of the rank that raised the alarm. Return None on timeout."""
        deadline = time.monotonic() + 5 * self.poll_seconds
        verdict = self.task.published("verdict")
        while verdict is None and time.monotonic() < deadline:
            time.sleep(self.poll_seconds / 10)
            verdict = self.task.published("verdict")
        time.sleep(self.poll_seconds)  # give the other ranks time, since the first to exit ends them all
        return verdict


def hang_error(task: Task, got: str, named: Sequence[int]) -> HangError:
    """Return the ``HangError`` that every rank records. ``named`` are the ranks at fault."""
    numbers = ", ".join(map(str, named))
    fault = f": rank {numbers} of {task.world_size} is at fault" if 0 < len(named) < task.world_size else ""
    return HangError(
        f"the gang hangs{fault}",
        where=f"job {task.job.name}, attempt {task.attempt}",
        expected="signs of progress",
        got=got,
        fix="read the stacks of all ranks in the logs of this attempt; if this duration is normal: "
        f"--set jobs.{task.job.name}.resources.hang_seconds=SECONDS",
    )
