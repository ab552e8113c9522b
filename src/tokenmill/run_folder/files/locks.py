"""An advisory lock between processes on any hosts, which a dead holder cannot keep for ever.

    <folder>/lock-<n>   exists while a process holds the lock; the next number takes over a stale lock

The lock is a published file, since shared file systems do not all support ``flock``.
"""

import contextlib
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.errors import TokenmillError

__all__: list[str] = []

_PREFIX = "lock-"


@dataclass(frozen=True, kw_only=True)
class _Claim:
    """The file of a holder, and the stale files that it has taken over."""

    url: str
    content: bytes
    stale_urls: list[str]

    def release(self) -> None:
        # If this holder was so slow that its lock was taken over, the name may be another holder's by now.
        if storage.read_bytes(self.url) == self.content:
            for url in (*self.stale_urls, self.url):
                storage.remove(url)


@dataclass(frozen=True, kw_only=True)
class AdvisoryLock:
    """A lock whose files are in one folder of a run."""

    folder_url: str
    run_url: str
    """The run's folder, where the file server's clock is read."""
    stale_seconds: float
    """Age at which another process takes the lock over. It should exceed the usual work of a holder."""
    poll_seconds: float

    @contextlib.contextmanager
    def hold(self, wait_seconds: float) -> Iterator[bool]:
        """Hold the lock during the block. Yields False if another process has kept it for the whole wait."""
        deadline = time.monotonic() + wait_seconds
        claim = self._take()
        while claim is None and time.monotonic() < deadline:
            time.sleep(self.poll_seconds)
            claim = self._take()
        try:
            yield claim is not None
        finally:
            if claim is not None:
                with contextlib.suppress(TokenmillError, OSError):  # a lock that stays becomes stale
                    claim.release()

    def _take(self) -> _Claim | None:
        """Take the lock; None if another process holds it."""
        names = [name for name in storage.list_names(self.folder_url) if re.fullmatch(rf"{_PREFIX}\d+", name)]
        numbers = sorted(int(name.removeprefix(_PREFIX)) for name in names)
        urls = [storage.join(self.folder_url, f"{_PREFIX}{number}") for number in numbers]
        if urls and self._age_seconds(urls[-1]) < self.stale_seconds:
            return None
        own_url = storage.join(self.folder_url, f"{_PREFIX}{max(numbers, default=-1) + 1}")
        claim = _Claim(url=own_url, content=storage.dump_json(time.time()), stale_urls=urls)
        return claim if storage.publish_once(claim.url, claim.content, durable=False) else None

    def _age_seconds(self, url: str) -> float:
        """Return the age of a lock; 0 if it was released a moment ago."""
        if storage.is_local(url):
            return storage.age_seconds(url, self.run_url) or 0.0
        return time.time() - float(storage.read_json(url)) if storage.exists(url) else 0.0
