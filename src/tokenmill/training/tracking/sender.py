"""The background thread that sends a job's history of steps to one tracker.

``tracked_job`` creates one ``Sender`` for each tracker, so the job never waits for a tracker while it runs.
The sender keeps the whole history in memory. After an error it opens the run again, asks for the tracker's
last step, and sends the steps after it.
"""

import bisect
import contextlib
import math
import threading
import time
from collections.abc import Callable, Sequence

from tokenmill.training.tracking.clients import Ending, TrackedStep, TrackerClient

_BATCH_STEPS = 50
_FIRST_PAUSE_SECONDS = 2.0
_MAX_PAUSE_SECONDS = 300.0
_LAST_TRY_SECONDS = 5.0
"""The longest wait at the end of a job for a tracker that is already known to be down."""
_SILENT_SECONDS = 120.0
"""Seconds in one call after which a tracker is reported as not answering."""
_IDLE_FACTOR = 19
"""After a full batch, the thread pauses this many times as long as the batch used the CPU.

A long backlog thus takes a twentieth of the time, which matters because the thread shares the GIL with the
job.
"""


class Sender:
    """A thread that sends steps to one tracker, in order and each once.

    After an error it opens the run again, and continues after the last step that the tracker has.

    Args:
        open_client: opens the run, given the last step that is still valid.
        kept_step: the last valid step when the sender starts.
        on_outage: called with the cause, once for each outage. Any thread may call it.

    Attributes:
        problem: the cause of the current outage, or empty if there is none.
    """

    def __init__(
        self, open_client: Callable[[int], TrackerClient], kept_step: int, on_outage: Callable[[str], None]
    ) -> None:
        self._open_client = open_client
        self._on_outage = on_outage
        self._changed = threading.Condition()
        self._history: list[TrackedStep] = []
        self._kept_step = kept_step
        self._has_rolled_back = False
        self._ending: Ending | None = None
        # The time at which the current call to the client began, or None while the thread is waiting.
        self._busy_since: float | None = time.monotonic()
        self.problem = ""
        # The thread is a daemon, so that a client that hangs does not keep the process alive.
        self._thread = threading.Thread(target=self._send_until_end, name="tracker", daemon=True)
        self._thread.start()

    def add(self, steps: Sequence[TrackedStep]) -> None:
        """Append steps to the history."""
        with self._changed:
            self._history += steps
            self._changed.notify()
        if self._is_silent_for(_SILENT_SECONDS):
            self._report_outage("the tracker is not responding")

    def go_back(self, step: int, open_client: Callable[[int], TrackerClient]) -> None:
        """Drop the steps after ``step`` from the history, and continue in the run of ``open_client``."""
        with self._changed:
            self._open_client = open_client
            del self._history[self._index_after(step) :]
            self._kept_step = min(self._kept_step, step)
            self._has_rolled_back = True

    def end(self, ending: Ending) -> None:
        """Ask the thread to send the remaining steps and close the run, without waiting for it."""
        with self._changed:
            self._ending = ending
            self._changed.notify()

    def wait(self, deadline: float) -> None:
        """Wait for the thread to finish, at most until the monotonic time ``deadline``.

        The wait also ends if the tracker has not answered for a long time.
        """
        if self.problem and math.isfinite(deadline):  # nodes should not idle for a tracker that is down
            deadline = min(deadline, time.monotonic() + _LAST_TRY_SECONDS)
        while self._thread.is_alive():
            if time.monotonic() >= deadline or self._is_silent_for(_SILENT_SECONDS):
                self._report_outage("the upload did not finish in time")
                return
            self._thread.join(0.1)

    def _is_silent_for(self, seconds: float) -> bool:
        """Return whether the current call to the client has lasted longer than ``seconds``."""
        since = self._busy_since
        return since is not None and time.monotonic() - since > seconds

    def _index_after(self, step: int) -> int:
        """Return the position in the history of the first step after ``step``."""
        return bisect.bisect_right(self._history, step, key=lambda tracked: tracked.step)

    def _report_outage(self, problem: str) -> None:
        """Record the cause of an outage, and call ``on_outage`` if the outage is new."""
        is_new = not self.problem
        self.problem = problem
        if is_new:
            self._on_outage(problem)

    def _pause(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until the job ends."""
        self._busy_since = None
        with self._changed:
            self._changed.wait_for(lambda: self._ending, seconds)

    def _send_until_end(self) -> None:
        """Run the thread: open the run and send steps, with exponential backoff after errors."""
        pause_seconds = _FIRST_PAUSE_SECONDS
        while True:
            is_last_try = self._ending is not None
            try:
                if self._open_and_send():
                    return
            except Exception as error:  # each client has its own error types, and none may end the job
                if self.problem:  # the outage continues, so back off further
                    pause_seconds = min(2 * pause_seconds, _MAX_PAUSE_SECONDS)
                else:
                    pause_seconds = _FIRST_PAUSE_SECONDS
                self._report_outage(" ".join(f"{type(error).__name__}: {error}".split()))
                if is_last_try:
                    return
                self._pause(pause_seconds)

    def _open_and_send(self) -> bool:
        """Open the run, send steps, and close the run.

        Returns True at the end of the job, and False if a run must be opened again after a rollback.
        """
        with self._changed:
            open_client = self._open_client
            kept_step = self._kept_step
            self._has_rolled_back = False
        self._busy_since = time.monotonic()
        client = open_client(kept_step)
        try:
            self._send_steps(client)
        except Exception:
            with contextlib.suppress(Exception):  # the first error is the one to report
                client.finish("stopped")
            raise
        with self._changed:
            ending = None if self._has_rolled_back else self._ending
        client.finish(ending or "superseded")
        self.problem = ""
        return ending is not None

    def _send_steps(self, client: TrackerClient) -> None:
        """Send batches of steps until the job has ended or has rolled back."""
        sent_step = client.last_step
        while steps := self._wait_for_steps(sent_step):
            cpu_start_seconds = time.thread_time()
            client.send(steps)
            sent_step = steps[-1].step
            self.problem = ""
            if len(steps) == _BATCH_STEPS:
                self._pause(_IDLE_FACTOR * (time.thread_time() - cpu_start_seconds))

    def _wait_for_steps(self, sent_step: int) -> list[TrackedStep]:
        """Wait for the next batch of steps, and return it.

        The batch is empty when the job has ended and all steps are sent, or after a rollback.
        """
        with self._changed:
            if not self._has_rolled_back:
                self._kept_step = max(self._kept_step, sent_step)
            self._busy_since = None
            self._changed.wait_for(
                lambda: (
                    self._ending or self._has_rolled_back or self._index_after(sent_step) < len(self._history)
                )
            )
            self._busy_since = time.monotonic()
            if self._has_rolled_back:
                return []
            start = self._index_after(sent_step)
            return self._history[start : start + _BATCH_STEPS]
