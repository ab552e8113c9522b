"""Deliver a run's events to one notification target: at least once, and normally exactly once.

The alert relay has one ``Outbox`` for each target. Several processes may serve the same run, so they
coordinate through files:

    <run>/alerts/<digest of the target>/
      <name of an event>   an empty *mark*, written after the target has accepted the event
      lock-<n>             held while a process sends one message; the next number takes over a stale lock

If a sender dies after sending a message but before writing its marks, the message is sent again. The same can
happen if the folder cannot be written, since an alert about the storage must not wait for the storage.
"""

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.operations import notify
from tokenmill.operations.alerts.log import Identity, identity_of
from tokenmill.run_folder.files.events import Event
from tokenmill.run_folder.files.locks import AdvisoryLock
from tokenmill.run_folder.secrets import Redactor
from tokenmill.storage.retries import Backoff

MAX_MESSAGES = 12
"""Maximum number of messages within ``_RATE_SECONDS``. More would overwhelm chat servers and readers."""
_RATE_SECONDS = 60.0
MAX_BATCH = 100
"""Maximum number of events in one message."""
_REFUSED_SECONDS = 600.0
"""Pause before events that the target refused are sent again. Later events do not wait for them."""
_BACKOFF = Backoff(
    first_seconds=2.0, max_seconds=120.0, jitter=(1.0, 1.0), max_asked_seconds=_REFUSED_SECONDS
)
_STALE_LOCK_SECONDS = 120.0
"""Age at which a lock counts as stale. It is longer than any single try at sending a message."""
_LOCK_WAIT_SECONDS = 12.0
"""Time that a driver's final delivery waits for a lock, whose holder may be dead."""
_LOCK_POLL_SECONDS = 0.2


class Outbox:
    """Sends events to one channel. ``send`` and ``deliver`` may be called from two threads at once."""

    def __init__(
        self,
        run_url: str,
        channel: notify.Channel,
        redactor: Redactor,
        warn: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.name = channel.name
        self._run_url = run_url
        self._url = storage.join(run_url, "alerts", channel.key)
        self._channel = channel
        self._redactor = redactor
        self._warn = warn
        self._clock = clock
        self._sending = threading.Lock()  # never held while the run folder is touched, which may hang
        self._sent: set[Identity] = set()
        self._unconfirmed: set[Identity] = set()
        """Events that may have arrived, and that this process therefore does not send again."""
        self._marked: set[str] = set()
        """Names of the events that are known to have a mark, from any process."""
        self._refused_until: dict[Identity, float] = {}
        self._message_times: deque[float] = deque(maxlen=MAX_MESSAGES)
        self._paused_until = float("-inf")
        self._num_failures = 0

    def send(self, events: Sequence[Event], *, is_last: bool = False) -> None:
        """Send the events that are due, without touching the run folder.

        ``is_last`` has the same meaning as in ``deliver``.
        """
        for batch in self._batches(events, is_last):
            if not self._send(batch, is_last):
                return

    def deliver(self, events: Mapping[str, Event], *, is_last: bool = False) -> None:
        """Send the recorded events that are due and that no process has sent yet.

        Args:
            events: all events of the run, by name.
            is_last: this is the final call, so pauses are ignored and each message is tried several times.
        """
        unsent_events = self.unsent(events)
        name_by_identity = {identity_of(event): name for name, event in unsent_events.items()}
        for batch in self._batches(list(unsent_events.values()), is_last):
            batch_by_name = {name_by_identity[identity_of(event)]: event for event in batch}
            with self._locked(is_last) as may_send:
                # Check the marks again under the lock, since another process may have sent some events.
                if not may_send or not self._send(list(self.unsent(batch_by_name).values()), is_last):
                    break
                self.mark(batch_by_name)
        self.mark(events)  # covers events sent by `send`, and marks that could not be written earlier

    def unsent(self, events: Mapping[str, Event]) -> dict[str, Event]:
        """Return the recorded events that the target has not yet accepted from any process."""
        if events.keys() - self._marked:
            with contextlib.suppress(TokenmillError, OSError):  # sending twice is better than never
                self._marked.update(storage.list_names(self._url))
        return {
            name: event
            for name, event in events.items()
            if name not in self._marked and not self.has_sent(event)
        }

    def has_sent(self, event: Event) -> bool:
        """Whether this process has sent an event."""
        return identity_of(event) in self._sent

    def mark(self, events: Mapping[str, Event]) -> None:
        """Write a marker file for each recorded event that this process has sent, unless it has one."""
        try:
            for name, event in events.items():
                if name not in self._marked and self.has_sent(event):
                    storage.write_atomic(storage.join(self._url, name), b"", durable=False)
                    self._marked.add(name)
        except (TokenmillError, OSError):
            self._warn(f"alerts to {self.name} may be sent twice: {self._url} cannot be written")

    def _num_allowed(self) -> int:
        """Return the number of messages that the rate limit allows now."""
        now = self._clock()
        return MAX_MESSAGES - sum(now - sent < _RATE_SECONDS for sent in list(self._message_times))

    def _is_paused(self) -> bool:
        return self._clock() < self._paused_until or not self._num_allowed()

    def _batches(self, events: Sequence[Event], is_last: bool) -> list[list[Event]]:
        """Group the due events into messages.

        Normally each event gets its own message. If that would exceed the rate limit, events of the same kind
        and job share a message.
        """
        if self._is_paused() and not is_last:
            return []
        now = self._clock()
        due = [
            event
            for event in events
            if not self.has_sent(event)
            and identity_of(event) not in self._unconfirmed
            and (is_last or self._refused_until.get(identity_of(event), now) <= now)
        ]
        if len(due) <= self._num_allowed():
            return [[event] for event in due]
        groups: dict[tuple[str, str], list[Event]] = {}
        for event in due:
            groups.setdefault((event.kind, event.job), []).append(event)
        smallest_first = sorted(groups.values(), key=len)  # a flood must not delay a rare event
        return [
            group[start : start + MAX_BATCH]
            for group in smallest_first
            for start in range(0, len(group), MAX_BATCH)
        ]

    def _send(self, batch: Sequence[Event], is_last: bool) -> bool:
        """Send one message, and return whether further messages may be sent now."""
        with self._sending:
            events = [event for event in batch if not self.has_sent(event)]
            if not events:
                return True
            if self._is_paused() and not is_last:
                return False
            alert = notify.Alert(run=self._run_url, events=events)
            failure = notify.send_one(self._channel, alert, self._redactor, retries=is_last)
            if failure is not None:
                self._warn(f"an alert has not been sent yet: {failure.text}")
            # After a transient error, pause all messages. A refusal affects only the events of this message.
            if failure is not None and not failure.is_refusal:
                self._num_failures += 1
                pause_seconds = _BACKOFF.pause_seconds(self._num_failures, failure.asked_seconds)
                self._paused_until = self._clock() + pause_seconds
                return False
            self._num_failures = 0
            self._message_times.append(self._clock())
            identities = [identity_of(event) for event in events]
            if failure is None:
                self._sent.update(identities)
            elif failure.may_have_arrived:
                self._unconfirmed.update(identities)
            else:
                self._refused_until |= dict.fromkeys(identities, self._clock() + _REFUSED_SECONDS)
            return True

    @contextlib.contextmanager
    def _locked(self, is_last: bool) -> Iterator[bool]:
        """Hold the lock that keeps other processes from sending, and yield whether this process may send.

        Yields False if another process holds the lock. The final delivery sends even without the lock, and so
        does a process that cannot access the lock's folder.
        """
        lock = AdvisoryLock(
            folder_url=self._url,
            run_url=self._run_url,
            stale_seconds=_STALE_LOCK_SECONDS,
            poll_seconds=_LOCK_POLL_SECONDS,
        )
        with contextlib.ExitStack() as stack:
            try:
                has_lock = stack.enter_context(lock.hold(_LOCK_WAIT_SECONDS if is_last else 0.0))
                may_send = has_lock or is_last
            except (TokenmillError, OSError):
                may_send = True
            yield may_send
