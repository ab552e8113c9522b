"""Wait out outages of the run folder's storage or of the scheduler, and report them.

The driver's polling loop uses ``Outage`` when the run folder is unreachable or full. The driver uses
``SchedulerOutage`` when the scheduler does not answer.
"""

import logging
import time
from collections.abc import Callable

from tokenmill.run_folder.evidence.failures import error_class, is_outage
from tokenmill.run_folder.files.events import Event, EventKind, record_event

MAX_OUTAGE_SECONDS = 12 * 3600.0
"""The longest storage outage that a driver on a cluster waits out. It covers a night without staff."""
MAX_LOCAL_OUTAGE_SECONDS = 120.0
"""The longest storage outage that a driver without a queue waits out. Its tasks hit the same errors."""
SCHEDULER_ALERT_SECONDS = 30.0
"""Time without an answer from the scheduler before an alert. A busy one misses polls of up to 20 s."""
_EPISODE_SECONDS = 120
"""Length of the time window in which all reports of an outage, by any process, count as one event."""
_log = logging.getLogger("tokenmill.driver")


def outage_event(error: BaseException) -> Event:
    """Return the event that reports an unreachable or full run folder."""
    is_full = error_class(error) == "disk"
    problem = "is full or over its quota" if is_full else "cannot be reached"
    cause = getattr(error, "got", "") or str(error)
    kind: EventKind = "low_disk" if is_full else "storage_outage"
    key = f"outage {time.time() // _EPISODE_SECONDS:.0f}"
    return Event(
        kind=kind, text=f"the run folder {problem} ({cause}); the run is waiting until it recovers", key=key
    )


class Outage:
    """Decides whether the driver waits out a storage error, and reports when the wait starts and ends.

    The first warning carries its event as the log record's attribute ``event``, so that a handler can send
    the alert while the run folder is of no use.

    Args:
        run_url: folder of the run.
        queues: whether the jobs run without the driver.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        run_url: str,
        *,
        queues: bool,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._run_url = run_url
        self._max_seconds = MAX_OUTAGE_SECONDS if queues else MAX_LOCAL_OUTAGE_SECONDS
        self._clock = clock
        self._began = 0.0
        self._event: Event | None = None

    @property
    def is_on(self) -> bool:
        """Whether the driver is waiting for the run folder."""
        return self._event is not None

    def tolerates(self, error: BaseException, *, waits_for_space: bool) -> bool:
        """Return whether the driver should try again after an error.

        A full disk is waited out only with ``waits_for_space``.
        """
        is_full = error_class(error) == "disk"
        if not is_outage(error) or (is_full and not waits_for_space):
            return False
        if self._event is None:
            self._began = self._clock()
            self._event = outage_event(error)
            _log.warning("%s", self._event.text, extra={"event": self._event})
        return self._clock() - self._began < self._max_seconds

    def end(self) -> None:
        """End the current outage, if any, and report that the run folder works again."""
        if self._event is not None and record_event(self._run_url, self._event):
            _log.warning("the run folder is usable again after %.0f s", self._clock() - self._began)
            self._event = None


class SchedulerOutage:
    """Reports a scheduler that does not answer: a warning at once, and one alert if the silence lasts."""

    def __init__(self, run_url: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._run_url = run_url
        self._clock = clock
        self._began: float | None = None
        self._is_recorded = False

    def note_silence(self, asked_at: float) -> None:
        """Record that the scheduler did not answer the poll that started at time ``asked_at``."""
        if self._began is None:
            self._began = asked_at
            _log.warning(
                "the scheduler is not responding; waiting until it does. If it will not come back, stop "
                "this driver and resume with --executor processes"
            )
        seconds = self._clock() - self._began
        if seconds >= SCHEDULER_ALERT_SECONDS and not self._is_recorded:
            text = (
                f"The scheduler has not answered for {seconds:.0f} s. Running tasks continue, but nothing "
                "can start or restart until it is back."
            )
            self._is_recorded = record_event(self._run_url, Event(kind="scheduler_outage", text=text))

    def end(self) -> None:
        """Record that the scheduler has answered, which ends any outage."""
        if self._began is not None and self._is_recorded:
            _log.warning("the scheduler is responding again after %.0f s", self._clock() - self._began)
        self._began = None
        self._is_recorded = False
