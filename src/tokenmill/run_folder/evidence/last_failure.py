"""Store the cause of the newest failure of a multi-rank job (a gang) in ``<job>/last_failure.json``.

``tokenmill status`` shows the cause until a retry has got further. The first rank that raises an error itself
writes the file at once. If no rank does, it is written when the failed attempt has been diagnosed (see
``executors.nodes.blame``).
"""

import contextlib
import time
from collections.abc import Iterable
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.evidence.records import AttemptRecord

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


def is_overcome(job_url: str, records: Iterable[AttemptRecord]) -> bool:
    """Return whether a later attempt has run for longer than the attempt that failed last."""
    note = _read(job_url)
    attempts = {record.attempt: record for record in records}
    failed = attempts.get(note.get("attempt", ""))
    if failed is None:
        return False
    seconds_until_failure = note["time"] - failed.started
    return any(
        (record.ended or time.time()) - record.started > seconds_until_failure
        for record in attempts.values()
        if record.started > failed.started
    )


def _read(job_url: str) -> dict[str, Any]:
    """Return the stored failure, or an empty dict if the file is missing or unreadable."""
    try:
        return dict(storage.read_json(storage.join(job_url, _NAME)))
    except (OSError, TokenmillError):
        return {}
