"""A reading of the file server's clock.

Deprecated: use ``tokenmill.storage.age_seconds``.
"""

import os

from tokenmill import storage


def read_storage_time(run_url: str) -> float | None:
    """Return the current time by the file server's clock, or None on an object store.

    Raises:
        StorageError: the run folder cannot be written.
    """
    if not storage.is_local(run_url):
        return None
    url = storage.join(run_url, "alerts", f"clock-{os.urandom(4).hex()}")
    storage.write_atomic(url, b"", durable=False)
    try:
        return storage.written_at(url)
    finally:
        storage.remove(url)
