"""The parts of a rendezvous that need no torch: the file for its store, and the wait for all ranks.

A *rendezvous* is how the ranks of a job find each other before they create their process groups.
"""

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator

from tokenmill.base import system
from tokenmill.errors import GangError


@contextlib.contextmanager
def store_file() -> Iterator[str]:
    """Yield the path of a new private file (mode 0600) for a ``FileStore``, and unlink it afterwards."""
    # Prefer a folder in memory. TMPDIR is the last resort, since its file system may not support flock.
    folder = next((path for path in system.MEMORY_FOLDERS if os.access(path, os.W_OK)), None)
    with tempfile.NamedTemporaryFile(prefix="tokenmill-rendezvous-", dir=folder) as file:
        yield file.name


def wait_for_ranks(
    count: Callable[[str], int],
    rank: int,
    world_size: int,
    *,
    timeout_seconds: float,
    check: Callable[[], None],
) -> None:
    """Wait until all ranks have called ``Store.arrive``, calling ``check`` between polls.

    ``count`` reads a counter of the store.

    Raises:
        GangError: some ranks have not arrived within ``timeout_seconds``.
    """
    deadline = time.monotonic() + timeout_seconds
    while count("arrived") < world_size:
        check()
        if time.monotonic() > deadline:
            missing = [other for other in range(world_size) if not count(f"arrived/{other}")]
            raise GangError(
                "not all ranks reached the rendezvous in time",
                where=f"rank {rank} of {world_size}",
                expected=f"all ranks within {timeout_seconds:g} s",
                got=f"missing: rank {', '.join(map(str, missing))}",
                fix="check the missing ranks' logs",
            )
        time.sleep(0.02)
