"""The events of a run as an observer reads them, and their text."""

from collections.abc import Callable

from tokenmill.html.units import printable
from tokenmill.run_folder.files.events import Event, read_events

__all__ = ["EventLog", "Identity", "event_line", "identity_of"]

Identity = tuple[str, str, str]


def identity_of(event: Event) -> Identity:
    """Return a value that two reports of the same event share."""
    return event.kind, event.job, event.key or f"{event.time!r} {event.text}"


def event_line(event: Event) -> str:
    r"""Describe an event in one line without control characters.

    >>> event_line(Event(kind="loss_spike", job="train", text="Rolled back\nto step 200."))
    'loss spike in train: Rolled back to step 200.'
    """
    place = f" in {event.job}" if event.job else ""
    return printable(" ".join(f"{event.kind.replace('_', ' ')}{place}: {event.text}".split()))


class EventLog:
    """Reads each event of a run once; ``warn`` gets a line for one that is unreadable at a poll."""

    def __init__(self, run_url: str, warn: Callable[[str], None]) -> None:
        self._run_url = run_url
        self._warn = warn
        self._events: dict[str, Event] = {}

    def poll(self) -> dict[str, Event]:
        """Return all events by their names, oldest first within each poll."""
        self._events |= read_events(self._run_url, self._events, self._warn)
        return dict(self._events)
