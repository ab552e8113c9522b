"""Relay a run's events to its notification targets in background threads.

The driver uses a ``Relay`` so that it never waits for a webhook or a mail server. One thread works on the run
folder: it runs the checks, reads new events and delivers them. A second thread sends the events that were
handed over in memory, and so keeps working while the file system hangs.
"""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.operations.alerts.checks import RunChecks
from tokenmill.operations.alerts.log import EventLog, Identity, identity_of
from tokenmill.run_folder.files.events import Event, record_event

if TYPE_CHECKING:
    from tokenmill.operations.alerts.outbox import Outbox


_POLL_SECONDS = 2.0
_STORE_POLL_SECONDS = 30.0
"""Poll interval for a run in an object store, where every request costs money."""
_CHECK_POLLS = 5
"""The checks for low disk space and stalled training run once in this many polls."""
_RECORD_POLLS = 150
"""Polls between retries of an event that could not be recorded. Each failed retry logs a warning."""


@contextlib.contextmanager
def warning_on_error(warn: Callable[[str], None], consequence: str) -> Iterator[None]:
    """Turn any exception into a warning, since alerts must not end the run or the sending thread."""
    try:
        yield
    except Exception as error:
        warn(f"{consequence}: {' '.join(str(error).split()) or type(error).__name__}")


class Relay:
    """Finds, shows and sends the events of a run.

    Args:
        run_url: absolute URL of the run folder.
        outboxes: one outbox for each notification target.
        warn: called with a line for each problem, again at every poll while the problem lasts.
        show: called once for each event that occurs after this relay was created.
    """

    def __init__(
        self,
        run_url: str,
        outboxes: Sequence["Outbox"],
        warn: Callable[[str], None],
        show: Callable[[Event], None] = lambda event: None,
    ) -> None:
        self._run_url = run_url
        self._outboxes = outboxes
        self._warn = warn
        self._show = show
        self._log = EventLog(run_url, warn)
        self._checks = RunChecks(run_url)
        self._recorded: dict[str, Event] = {}
        """The events in the run folder, by name."""
        self._unrecorded: dict[Identity, Event] = {}
        """Events that the checks have found, but that could not be written to the run folder."""
        self._direct_events: dict[Identity, Event] = {}
        """Events that were passed to ``alert``."""
        self._is_closed = threading.Event()
        self._has_news = threading.Event()
        self._threads: dict[str, threading.Thread] = {}
        self._guard = threading.Lock()
        self._read()
        self._shown = {identity_of(event) for event in self._recorded.values()}

    def start(self) -> None:
        """Start the thread that polls the run folder, unless it is running already."""
        self._start("alerts", self._poll_folder)

    def alert(self, event: Event) -> None:
        """Show an event and have it sent in the background, without touching the run folder."""
        self._show_once(event)
        with self._guard:
            # Build a new dictionary, since the sending thread may be reading the old one.
            self._direct_events = {identity_of(event): event} | self._direct_events
        self._start("direct alerts", self._send_direct_events)
        self._has_news.set()

    def close(self, timeout_seconds: float) -> None:
        """Send the remaining events and stop the threads, waiting at most ``timeout_seconds``."""
        deadline = time.monotonic() + timeout_seconds
        self._is_closed.set()
        self._has_news.set()
        for thread in list(self._threads.values()):
            thread.join(max(0.0, deadline - time.monotonic()))
        for outbox in self._outboxes:
            num_unsent = sum(not outbox.has_sent(event) for event in self._direct_events.values())
            if num_unsent or any(thread.is_alive() for thread in self._threads.values()):
                self._warn(f"some alerts may not have reached {outbox.name}")

    def run_once(self) -> dict[str, Event]:
        """Check the run and deliver its unsent events in this thread. Return all events by name."""
        self._check()
        self._deliver(is_last=False)
        return self._recorded | {"-".join(identity): event for identity, event in self._unrecorded.items()}

    def _start(self, name: str, work: Callable[[], None]) -> None:
        with self._guard:
            if name not in self._threads:
                # A daemon thread, so that a hung file server or mail program cannot keep the process alive.
                # Starting it may fail, since login hosts limit the number of threads.
                thread = threading.Thread(target=work, name=name, daemon=True)
                with warning_on_error(self._warn, "alerts cannot be sent at the moment"):
                    thread.start()
                    self._threads[name] = thread

    def _poll_folder(self) -> None:
        """Check the run and deliver its events at intervals, until the relay is closed."""
        pause = _POLL_SECONDS if storage.is_local(self._run_url) else _STORE_POLL_SECONDS
        for num_polls in itertools.count():
            is_last = self._is_closed.is_set()
            if is_last or num_polls % _RECORD_POLLS == 0:
                self._record(list(self._unrecorded.values()))
            if num_polls % _CHECK_POLLS == 0:
                self._check()
            # Even at the end, first try each target once, so that retries at one do not delay the others.
            self._deliver(is_last=False)
            if is_last:
                break
            self._is_closed.wait(pause)
        self._deliver(is_last=True)

    def _send_direct_events(self) -> None:
        """Send the events that were passed to ``alert``, until the relay is closed."""
        is_last = False
        while not is_last:
            self._has_news.wait(_POLL_SECONDS)
            self._has_news.clear()
            is_last = self._is_closed.is_set()
            events = sorted(self._direct_events.values(), key=lambda event: event.time)
            for outbox in self._outboxes:
                with warning_on_error(self._warn, f"alerts are not sent to {outbox.name}"):
                    outbox.send(events, is_last=is_last)

    def _check(self) -> None:
        """Run the checks, and record the events that are new."""
        known = {identity_of(event) for event in self._recorded.values()} | self._unrecorded.keys()
        with warning_on_error(self._warn, "disk space and training progress cannot be checked at the moment"):
            self._record([event for event in self._checks.find_events() if identity_of(event) not in known])

    def _record(self, events: Sequence[Event]) -> None:
        """Record events in the run folder. Events that cannot be written are kept and sent from memory."""
        for event in events:
            if record_event(self._run_url, event):
                self._unrecorded.pop(identity_of(event), None)
            else:
                self._unrecorded[identity_of(event)] = event

    def _read(self) -> None:
        with (
            warning_on_error(self._warn, "the events cannot be read"),
            contextlib.suppress(TokenmillError, OSError),  # the checks report it, and the next poll retries
        ):
            self._recorded = self._log.poll()

    def _deliver(self, *, is_last: bool) -> None:
        """Read the new events, show them, and send the unsent events to each target."""
        self._read()
        unrecorded = list(self._unrecorded.values())
        for event in (*self._recorded.values(), *unrecorded):
            self._show_once(event)
        for outbox in self._outboxes:
            with warning_on_error(self._warn, f"alerts are not sent to {outbox.name}"):
                outbox.send(unrecorded, is_last=is_last)
                outbox.deliver(self._recorded, is_last=is_last)

    def _show_once(self, event: Event) -> None:
        with self._guard:
            is_new = identity_of(event) not in self._shown
            self._shown.add(identity_of(event))
        if is_new:
            with warning_on_error(self._warn, "an alert cannot be shown"):
                self._show(event)
