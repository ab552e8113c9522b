"""Detect a block that stalls on a document, report the stall, and finally end the attempt.

``StallTimer`` measures how long an attempt has been on the same document or batch. It first shows the stall
in the job's status and sends an alert. At the time limit it returns a fault, on which the shard starts again.
``StallThread`` polls the timer inside the attempt's process, and ``executors.isolation`` from a parent
process.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.events import Event, record_event
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.task.document_faults import DocumentFault, FaultSearch
from tokenmill.run_folder.task.document_watch import DocumentWatch, SearchStep, describe_work

DOCUMENT_SECONDS = 180.0
"""Time limit for one document in one block, unless the job sets ``hang_seconds``."""
_FURTHER_DOCUMENT_SHARE = 1 / 60
"""Share of the time limit that each extra document of a batch adds, enough for an encoder on a CPU."""
_MAX_BATCH_FACTOR = 20.0
"""The largest factor by which a batch can extend the time limit."""
_MIN_SHOWN_SECONDS = 15.0
"""The least time on one document before the status shows a stall, unless the time limit is short."""
_MAX_POLL_SECONDS = 1.0
_REFRESH_SECONDS = 10.0
"""Interval at which the stall message in the job's status is rewritten."""
_GRACE_SECONDS = 3.0
"""Time for a stalled thread to handle its interruption, which native code never does."""
_FILE = "stall.json"


def read_stall(folder: JobFolder, running: Collection[int]) -> str:
    """Return the message about a stall in one of the running shards, or "" if there is none."""
    url = folder.at(_FILE)
    stall = storage.read_json(url) if storage.exists(url) else {"shard": -1}
    if stall["shard"] not in running:
        return ""
    # A task that is killed cannot withdraw its message, so ignore a message that is no longer refreshed.
    age = storage.age_seconds(url, folder.run_url or folder.url) or 0.0
    return str(stall["text"]) if age <= 3 * _REFRESH_SECONDS + folder.job.resources.lease_seconds else ""


class StallTimer:
    """Times how long an attempt stays on one document. Call ``poll`` at least every ``poll_seconds``."""

    def __init__(
        self, folder: JobFolder, shard: int, search: FaultSearch, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._folder = folder
        self._shard = shard
        self._search = search
        self._clock = clock
        resources = folder.job.resources
        self._limit_seconds = resources.hang_seconds or DOCUMENT_SECONDS
        self._show_after_seconds = min(
            self._limit_seconds / 3, max(resources.lease_seconds, _MIN_SHOWN_SECONDS)
        )
        self.poll_seconds = min(_MAX_POLL_SECONDS, self._limit_seconds / 10)
        self._polled_at = clock()
        self._stalled_seconds = 0.0
        self._shown_at: float | None = None
        """The value of ``_stalled_seconds`` when the stall was last shown, or None if it is not shown."""

    def poll(self, unchanged: DocumentFault | None) -> DocumentFault | None:
        """Advance the timer, and return a fault if the current document has exceeded its time limit.

        ``unchanged`` describes the current block and document if they are the same as at the last poll, and
        is None otherwise.
        """
        now = self._clock()
        elapsed = min(now - self._polled_at, 2 * self.poll_seconds)  # a longer gap means a suspended process
        self._polled_at = now
        if unchanged is None:
            self.reset()
            return None
        self._stalled_seconds += elapsed

        # A batch gets more time than a single document, in proportion to its further documents.
        num_further = 0 if unchanged.is_small_batch else unchanged.last - unchanged.first
        batch_factor = min(1 + num_further * _FURTHER_DOCUMENT_SHARE, _MAX_BATCH_FACTOR)
        limit = batch_factor * self._limit_seconds

        is_refresh_due = self._shown_at is None or self._stalled_seconds >= self._shown_at + _REFRESH_SECONDS
        if is_refresh_due and self._stalled_seconds >= batch_factor * self._show_after_seconds:
            self._show(unchanged, limit)
        if self._stalled_seconds < limit or not self._search.may_blame(unchanged.block, "stalled"):
            return None
        option = f"--set jobs.{self._folder.job.name}.resources.hang_seconds=SECONDS"
        return replace(unchanged, kind="stalled", detail=f"not done in {limit:.4g} s ({option} allows more)")

    def reset(self) -> None:
        """Restart the timer, and remove the stall message from the status."""
        if self._shown_at is not None:
            self._write(-1, "")  # no shard has the index -1
        self._stalled_seconds = 0.0
        self._shown_at = None

    def _show(self, work: DocumentFault, limit_seconds: float) -> None:
        """Show the stall in the job's status, and raise an alert the first time."""
        text = (
            f"shard {self._shard} has stalled for {self._stalled_seconds:.0f} s in {work.block}, "
            f"on {work.subject}"
        )
        if self._search.may_blame(work.block, "stalled"):
            text += f"; it restarts after {limit_seconds:.0f} s, and skips a document that stalls twice"
        text = self._folder.redactor.text(text)
        if self._shown_at is None:
            # A crawl dump may have thousands of such documents, so there is only one alert per block.
            job = self._folder.job.name
            event = Event(kind="stall", text=text, job=job, key=work.block, details={"shard": self._shard})
            record_event(self._folder.run_url, event)
        self._shown_at = self._stalled_seconds
        self._write(self._shard, text)

    def _write(self, shard: int, text: str) -> None:
        data = storage.dump_json({"shard": shard, "text": text})
        with contextlib.suppress(TokenmillError, OSError):  # the storage may be what has stalled
            storage.write_atomic(self._folder.at(_FILE), data, durable=False)


class StallThread(threading.Thread):
    """A thread that watches for stalls from inside the attempt's process, until ``stop`` is called.

    Code that holds the GIL blocks this thread, and the heartbeats too. The task then counts as dead, and the
    next attempt is watched by a parent process.

    Args:
        watch: tracks the attempt's current document.
        timer: decides when that document has stalled.
        interrupt: raises its argument in the entry's thread.
        give_up: called if the interruption had no effect.
    """

    def __init__(
        self,
        watch: DocumentWatch,
        timer: StallTimer,
        interrupt: Callable[[SearchStep], None],
        give_up: Callable[[SearchStep], None],
    ) -> None:
        super().__init__(name="stalls", daemon=True)
        self._watch = watch
        self._timer = timer
        self._interrupt = interrupt
        self._give_up = give_up
        self._ended = threading.Event()

    def run(self) -> None:
        """Poll the attempt's current document, and interrupt the entry when it stalls."""
        previous_work: object = None
        while not self._ended.wait(self._timer.poll_seconds):
            work = self._watch.work
            unchanged = describe_work(work) if work is not None and work is previous_work else None
            fault = self._timer.poll(unchanged)
            previous_work = work
            if fault is not None:
                step = SearchStep([fault])
                self._interrupt(step)
                if not self._ended.wait(_GRACE_SECONDS) and self._watch.work is work:
                    self._give_up(step)
        self._timer.reset()

    def stop(self) -> None:
        """End the thread, if it was started."""
        self._ended.set()
        if self.is_alive():
            self.join()
