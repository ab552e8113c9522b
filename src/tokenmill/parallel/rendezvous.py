"""The parts of a rendezvous that need no torch: the file of its store, and the wait for all ranks."""

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator

from tokenmill.base import system
from tokenmill.errors import GangError

__all__: list[str] = []


@contextlib.contextmanager
def store_file() -> Iterator[str]:
    """Yield the path of a new file of mode 0600 for a ``FileStore``, and unlink it after the block."""
    # TMPDIR comes last, since it may be a file system without flock.
    folder = next((each for each in system.MEMORY_FOLDERS if os.access(each, os.W_OK)), None)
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
    """Wait until the counters that ``count`` reads show that all ranks have called ``Store.arrive``."""
    deadline = time.monotonic() + timeout_seconds
    while count("arrived") < world_size:
        check()
        if time.monotonic() > deadline:
            missing = [other for other in range(world_size) if not count(f"arrived/{other}")]
            raise GangError(
                "ranks did not come to the rendezvous",
                where=f"rank {rank} of {world_size}",
                expected=f"all ranks within {timeout_seconds:g} s",
                got=f"missing: rank {', '.join(map(str, missing))}",
                fix="check the missing ranks' logs",
            )
        time.sleep(0.02)
