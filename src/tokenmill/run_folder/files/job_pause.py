"""The file ``pause.json``, which makes all tasks of a job back off when a server refuses one of them.

``executors.attempt`` opens it for each attempt. The waiting itself is implemented in ``storage.pause``.
"""

import contextlib
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.storage.pause import SharedPause


def open_pause(job_url: str) -> SharedPause:
    """Return the back-off state that a job's tasks share through ``pause.json``.

    If the file cannot be read or written, each task still waits after its own refused requests.
    """
    url = storage.join(job_url, "pause.json")

    def read() -> dict[str, Any]:
        with contextlib.suppress(InputError, StorageError):
            return dict(storage.read_json(url)) if storage.exists(url) else {}
        return {}

    def write(record: dict[str, Any]) -> None:
        with contextlib.suppress(StorageError):
            storage.write_atomic(url, storage.dump_json(record))

    return SharedPause(read, write)
