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
class AdvisoryLock:
    """A lock whose files are in one folder of a run."""

    folder_url: str
    run_url: str
    """The run's folder, where the file server's clock is read."""
    stale_seconds: float
    """Age at which another process takes the lock over. It must exceed the longest work of a holder."""
    poll_seconds: float

    @contextlib.contextmanager
    def hold(self, wait_seconds: float) -> Iterator[bool]:
        """Hold the lock during the block. Yields False if another process has kept it for the whole wait."""
        deadline = time.monotonic() + wait_seconds
        urls = self._take()
        while not urls and time.monotonic() < deadline:
            time.sleep(self.poll_seconds)
            urls = self._take()
        try:
            yield bool(urls)
        finally:
            with contextlib.suppress(TokenmillError, OSError):  # a lock that stays becomes stale
                for url in urls:
                    storage.remove(url)

    def _take(self) -> list[str]:
        """Return the URLs of the new lock and of the stale ones; none if another process holds the lock."""
        names = [name for name in storage.list_names(self.folder_url) if re.fullmatch(rf"{_PREFIX}\d+", name)]
        numbers = sorted(int(name.removeprefix(_PREFIX)) for name in names)
        urls = [storage.join(self.folder_url, f"{_PREFIX}{number}") for number in numbers]
        if urls and self._age_seconds(urls[-1]) < self.stale_seconds:
            return []
        own_url = storage.join(self.folder_url, f"{_PREFIX}{max(numbers, default=-1) + 1}")
        is_first = storage.publish_once(own_url, storage.dump_json(time.time()), durable=False)
        return [*urls, own_url] if is_first else []

    def _age_seconds(self, url: str) -> float:
        """Return the age of a lock; 0 if it was released a moment ago."""
        if storage.is_local(url):
            return storage.age_seconds(url, self.run_url) or 0.0
        return time.time() - float(storage.read_json(url)) if storage.exists(url) else 0.0
