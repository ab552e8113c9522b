"""Events of a run that its operator should know of while it runs: restarts, stalls, excluded nodes.

    <run>/events/<kind>-<digest of job and key>.json

Any process may record one, on any node. Compute nodes often have no route to a chat or mail server, so they
only write the file; the driver sends it on as an alert.
"""

import hashlib
import logging
import os
import time
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from tokenmill import storage
from tokenmill.errors import TokenmillError

__all__ = ["Event", "EventKind", "read_events", "record_event"]

EventKind = Literal[
    "restart",
    "stall",
    "loss_spike",
    "straggler",
    "excluded_node",
    "low_disk",
    "storage_outage",
    "checkpoint_skipped",
    "code_changed",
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
    except (TokenmillError, OSError) as error:
        _log.warning("an event is not recorded (%s): %s", error, event.text)
        return False
    return True


def read_events(run_url: str, known: Collection[str] = ()) -> dict[str, Event]:
    """Return the events of a run by their names, oldest first, without reading the ``known`` names."""
    folder = storage.join(run_url, "events")
    names = [name.removesuffix(".json") for name in storage.list_names(folder) if name.endswith(".json")]
    events = {
        name: Event(**storage.read_json(storage.join(folder, f"{name}.json")))
        for name in names
        if name not in known
    }
    return dict(sorted(events.items(), key=lambda item: (item[1].time, item[0])))
