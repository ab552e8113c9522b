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
    """An event in a run that its operator should know about, such as a restart."""

    kind: EventKind
    text: str
    """A sentence for the operator, without secrets."""
    job: str = ""
    """Name of the job; empty for an event of the whole run."""
    key: str = ""
    """A key for deduplication: events with the same kind, job and key are recorded once.

    If the key is empty, every event is recorded.
    """
    details: Mapping[str, Any] = field(default_factory=dict)
    """Plain values for programs, such as ``host``, ``rank``, ``step`` and ``attempt``."""
    time: float = field(default_factory=time.time)
    """Seconds since the epoch, by the clock of the recording host."""


def plain_details(value: Any, redact: Callable[[str], str]) -> Any:
    """Convert an event's details to JSON values with secrets redacted. Other objects become strings."""
    if isinstance(value, Mapping):
        return {str(key): plain_details(item, redact) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain_details(item, redact) for item in value]
    if value is None or isinstance(value, int | float):
        return value
    return redact(str(value))


def record_event(run_url: str, event: Event) -> bool:
    """Store an event. Returns False if that fails, so that the caller may try again.

    Nothing is raised: events are often about the storage itself, and must not end the work that they report.
    """
    if not run_url:  # a job folder outside of any run
        return True
    key = f"{event.job}\0{event.key}".encode() if event.key else os.urandom(16)
    url = storage.join(run_url, "events", f"{event.kind}-{hashlib.sha256(key).hexdigest()[:16]}.json")
    try:
        storage.publish_once(url, storage.dump_json(asdict(event)))
    except (TokenmillError, OSError, TypeError, ValueError) as error:  # the last two: not serializable
        _log.warning("cannot record an alert in the run folder (%s): %s", error, event.text)
        return False
    return True


def count_events(run_url: str) -> Counter[str]:
    """Count a run's events by kind, from the file names alone."""
    return Counter(name.partition("-")[0] for name in storage.list_names(storage.join(run_url, "events")))


def read_events(
    run_url: str, known: Collection[str] = (), on_error: Callable[[str], None] | None = None
) -> dict[str, Event]:
    """Return a run's events by name, oldest first, skipping the names in ``known``.

    An unreadable event raises an error, unless ``on_error`` is given. The event is then left out, and
    ``on_error`` is called with a message.
    """
    folder = storage.join(run_url, "events")
    names = [name.removesuffix(".json") for name in storage.list_names(folder) if name.endswith(".json")]
    events = {}
    for name in names:
        if name in known:
            continue
        try:
            events[name] = Event(**storage.read_json(storage.join(folder, f"{name}.json")))
        except (TokenmillError, OSError, TypeError) as error:
            if on_error is None:
                raise
            on_error(f"the event {name} cannot be read: {' '.join(str(error).split())}")
    return dict(sorted(events.items(), key=lambda item: (item[1].time, item[0])))


@functools.cache
def warn_once(text: str) -> None:
    """Log a warning, unless this process has already logged the same text."""
    _log.warning("%s", text)
