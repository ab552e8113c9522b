"""An advisory lock between processes on any hosts, which expires if its holder dies.

The lock is a file that is created exclusively, since not all shared file systems support ``flock``::

    <folder>/lock-<n>   exists while a process holds the lock

A process takes over a stale lock by creating the file with the next number.
"""

import contextlib
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.errors import TokenmillError

_PREFIX = "lock-"


@dataclass(frozen=True, kw_only=True)
class _Claim:
    """A held lock: its file, and the stale lock files that its holder has taken over."""

    url: str
    content: bytes
    stale_urls: list[str]

    def release(self) -> None:
        """Remove the lock file and the stale ones, unless the lock file is no longer this holder's."""
        # If this holder was so slow that its lock was taken over, the name may be another holder's by now.
        if storage.read_bytes(self.url) == self.content:
            for url in (*self.stale_urls, self.url):
                storage.remove(url)


@dataclass(frozen=True, kw_only=True)
class AdvisoryLock:
    """A cross-host advisory lock whose files are in one folder of a run."""

    folder_url: str
    run_url: str
    """The run's folder, where the file server's clock is read."""
    stale_seconds: float
    """The age at which another process takes the lock over. It should exceed the usual holding time."""
    poll_seconds: float

    @contextlib.contextmanager
    def hold(self, wait_seconds: float) -> Iterator[bool]:
        """Hold the lock during the block, and yield whether it was acquired within ``wait_seconds``."""
        deadline = time.monotonic() + wait_seconds
        claim = self._take()
        while claim is None and time.monotonic() < deadline:
            time.sleep(self.poll_seconds)
            claim = self._take()
        try:
            yield claim is not None
        finally:
            if claim is not None:
                with contextlib.suppress(TokenmillError, OSError):  # a lock that is left behind expires
                    claim.release()

    def _take(self) -> _Claim | None:
        """Try once to take the lock. Returns None if another process holds it."""
        names = [name for name in storage.list_names(self.folder_url) if re.fullmatch(rf"{_PREFIX}\d+", name)]
        numbers = sorted(int(name.removeprefix(_PREFIX)) for name in names)
        urls = [storage.join(self.folder_url, f"{_PREFIX}{number}") for number in numbers]
        if urls and self._age_seconds(urls[-1]) < self.stale_seconds:
            return None
        # The lock is free or stale. Of the processes that try to create the next file, only one succeeds.
        own_url = storage.join(self.folder_url, f"{_PREFIX}{max(numbers, default=-1) + 1}")
        claim = _Claim(url=own_url, content=storage.dump_json(time.time()), stale_urls=urls)
        return claim if storage.publish_once(claim.url, claim.content, durable=False) else None

    def _age_seconds(self, url: str) -> float:
        """Return the age of a lock file in seconds, or 0 if it is unknown, as just after a release."""
        if storage.is_local(url):
            return storage.age_seconds(url, self.run_url) or 0.0
        return time.time() - float(storage.read_json(url)) if storage.exists(url) else 0.0
