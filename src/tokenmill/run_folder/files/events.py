"""Events of a run that its operator should know of while it runs: restarts, stalls, excluded nodes.

    <run>/events/<kind>-<digest of job and key>.json

Any process may record one, on any node. Compute nodes often have no route to a chat or mail server, so they
only write the file; the driver sends it on as an alert.
"""

import functools
import hashlib
import logging
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from tokenmill import storage
from tokenmill.errors import TokenmillError

__all__ = ["Event", "EventKind", "count_events", "read_events", "record_event", "warn_once"]

EventKind = Literal[
    "restart",
    "stall",
    "loss_spike",
    "straggler",
    "slow_network",
    "excluded_node",
    "low_disk",
    "storage_outage",
    "scheduler_outage",
    "driver_lost",
    "checkpoint_skipped",
    "code_changed",
    "no_heldout",
    "first_step_check",
    "tracker_outage",
    "obstacle",
    "worker_lost",
]
_log = logging.getLogger("tokenmill.events")


@dataclass(frozen=True, kw_only=True)
class Event:
    """One thing that happened to a run."""

    kind: EventKind
    text: str
    """A sentence for the operator, without secrets."""
    job: str = ""
    """Name of the job; empty for an event of the whole run."""
    key: str = ""
    """Events of one kind and job with the same key are recorded once; empty: every one is recorded."""
    details: Mapping[str, Any] = field(default_factory=dict)
    """Plain values for programs, such as ``host``, ``rank``, ``step`` and ``attempt``."""
    time: float = field(default_factory=time.time)
    """Seconds since the epoch, by the clock of the recording host."""


def plain_details(value: Any, redact: Callable[[str], str]) -> Any:
    """Return the details of an event without secrets; what JSON cannot hold becomes its text."""
    if isinstance(value, Mapping):
        return {str(key): plain_details(item, redact) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain_details(item, redact) for item in value]
    if value is None or isinstance(value, int | float):
        return value
    return redact(str(value))


def record_event(run_url: str, event: Event) -> bool:
    """Store an event; return False if the run folder cannot be written, so that the caller may try again.

    Nothing is raised: events are often about the storage itself, and must not end the work that they report.
    """
    if not run_url:  # a job folder outside of any run
        return True
    key = f"{event.job}\0{event.key}".encode() if event.key else os.urandom(16)
    url = storage.join(run_url, "events", f"{event.kind}-{hashlib.sha256(key).hexdigest()[:16]}.json")
    try:
        storage.publish_once(url, storage.dump_json(asdict(event)))
    except (TokenmillError, OSError, TypeError, ValueError) as error:  # the last two: it is no JSON
        _log.warning("an event is not recorded (%s): %s", error, event.text)
        return False
    return True


def count_events(run_url: str) -> Counter[str]:
    """Return the numbers of a run's events by kind, from one listing."""
    return Counter(name.partition("-")[0] for name in storage.list_names(storage.join(run_url, "events")))


def read_events(
    run_url: str, known: Collection[str] = (), on_error: Callable[[str], None] | None = None
) -> dict[str, Event]:
    """Return the events of a run by their names, oldest first, without reading the ``known`` names.

    With ``on_error`` an unreadable event does not hide the others: it is left out and described to that.
    """
    folder = storage.join(run_url, "events")
    names = [name.removesuffix(".json") for name in storage.list_names(folder) if name.endswith(".json")]
    events = {}
    for name in (name for name in names if name not in known):
        try:
            events[name] = Event(**storage.read_json(storage.join(folder, f"{name}.json")))
        except (TokenmillError, OSError, TypeError) as error:
            if on_error is None:
                raise
            on_error(f"the event {name} cannot be read: {' '.join(str(error).split())}")
    return dict(sorted(events.items(), key=lambda item: (item[1].time, item[0])))


@functools.cache
def warn_once(text: str) -> None:
    """Log a warning, unless this process has done so before."""
    _log.warning("%s", text)
