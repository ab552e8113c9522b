"""Store the cause of the newest failure of a multi-rank job (a gang) in ``<job>/last_failure.json``.

``tokenmill status`` shows the cause while the job retries. The first rank that raises an error itself writes
the file at once. If no rank does, it is written when the failed attempt has been diagnosed (see
``executors.nodes.blame``).
"""

import contextlib
import time
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError

_NAME = "last_failure.json"
_SHOWN_SECONDS = 3600.0
"""The seconds for which a failure is shown. After that, ``tokenmill alerts`` still lists it."""


def note_failure(job_url: str, attempt: str, cause: str) -> None:
    """Store the cause of an attempt's failure, unless a cause is already stored for that attempt.

    ``cause`` completes the sentence "attempt X failed ...", like ``Verdict.text``. Nothing is stored for a
    job in an object store.
    """
    if storage.is_local(job_url) and _read(job_url).get("attempt") != attempt:
        note = {"attempt": attempt, "cause": cause, "time": time.time()}
        with contextlib.suppress(OSError, TokenmillError):  # the attempt's records have the cause too
            storage.write_atomic(storage.join(job_url, _NAME), storage.dump_json(note), durable=False)


def describe_last_failure(job_url: str) -> str:
    """Return a status clause about a job's recent failure, or an empty string if there is none."""
    note = _read(job_url) if storage.is_local(job_url) else {}  # requests to an object store cost money
    if not note or time.time() - note["time"] > _SHOWN_SECONDS:
        return ""
    return f"attempt {note['attempt']} failed {note['cause']}"


def _read(job_url: str) -> dict[str, Any]:
    """Return the stored failure, or an empty dict if the file is missing or unreadable."""
    try:
        return dict(storage.read_json(storage.join(job_url, _NAME)))
    except (OSError, TokenmillError):
        return {}
