"""The file ``pause.json`` of a job, through which its tasks share a server's refusal."""

import contextlib
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.storage.pause import SharedPause

__all__ = ["open_pause"]


def open_pause(job_url: str) -> SharedPause:
    """Return a job's pause. If its file fails, each task still waits after its own refusals."""
    url = storage.join(job_url, "pause.json")

    def read() -> dict[str, Any]:
        with contextlib.suppress(InputError, StorageError):
            return dict(storage.read_json(url)) if storage.exists(url) else {}
        return {}

    def write(record: dict[str, Any]) -> None:
        with contextlib.suppress(StorageError):
            storage.write_atomic(url, storage.dump_json(record))

    return SharedPause(read, write)
