"""``<job>/last_failure.json``: the cause of a gang's newest failure, which ``status`` shows while it retries.

The first rank with an error of its own writes it at once. If there is none, the attempt's verdict does.
"""

import contextlib
import time
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError

__all__: list[str] = []

_NAME = "last_failure.json"
_SHOWN_SECONDS = 3600.0
"""After this time the failure is no news; ``tokenmill alerts`` still lists it."""


def note_failure(job_url: str, attempt: str, cause: str) -> None:
    """Store the cause of an attempt's failure, unless one is stored; it is a clause as ``Verdict.text``."""
    if storage.is_local(job_url) and _read(job_url).get("attempt") != attempt:
        note = {"attempt": attempt, "cause": cause, "time": time.time()}
        with contextlib.suppress(OSError, TokenmillError):  # the attempt's records have the cause too
            storage.write_atomic(storage.join(job_url, _NAME), storage.dump_json(note), durable=False)


def describe_last_failure(job_url: str) -> str:
    """Return a clause about a recent failure; empty if there is none."""
    note = _read(job_url) if storage.is_local(job_url) else {}  # requests to an object store cost money
    if not note or time.time() - note["time"] > _SHOWN_SECONDS:
        return ""
    return f"attempt {note['attempt']} failed {note['cause']}"


def _read(job_url: str) -> dict[str, Any]:
    try:
        return dict(storage.read_json(storage.join(job_url, _NAME)))
    except (OSError, TokenmillError):
        return {}
