"""Read a run's events incrementally, and format each as one line.

The alert relay and `tokenmill alerts` read events through this module.
"""

from collections.abc import Callable

from tokenmill.run_folder.files.events import Event, read_events
from tokenmill.run_folder.reporting.units import printable

Identity = tuple[str, str, str]
"""The kind, job and key of an event. It is equal for two reports of the same event."""


def identity_of(event: Event) -> Identity:
    """Return a key that is equal for two reports of the same event."""
    return event.kind, event.job, event.key or f"{event.time!r} {event.text}"


def event_line(event: Event) -> str:
    r"""Describe an event in one line without control characters.

    >>> event_line(Event(kind="loss_spike", job="train", text="Rolled back\nto step 200."))
    'loss spike in train: Rolled back to step 200.'
    """
    place = f" in {event.job}" if event.job else ""
    return printable(" ".join(f"{event.kind.replace('_', ' ')}{place}: {event.text}".split()))


class EventLog:
    """Reads each event of a run once, and keeps the events in memory.

    ``warn`` is called with a line for each event that is unreadable at a poll.
    """

    def __init__(self, run_url: str, warn: Callable[[str], None]) -> None:
        self._run_url = run_url
        self._warn = warn
        self._events: dict[str, Event] = {}

    def poll(self) -> dict[str, Event]:
        """Read the new events and return all events by name. Each poll appends its events oldest first."""
        self._events |= read_events(self._run_url, self._events, self._warn)
        return dict(self._events)
