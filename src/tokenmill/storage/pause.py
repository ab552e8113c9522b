"""A pause that all tasks of a job keep after a server has refused one of them.

The refused task writes a record, and every task reads it before a request. Responses that are under way are
read to their end: breaking them off would only cost the server more requests.
"""

import contextlib
import logging
import random
import time
from collections.abc import Callable, Iterator
from typing import Any

__all__ = ["ACTIVE_PAUSES", "SharedPause"]

_MAX_JITTER_SHARE = 0.5
"""Tasks come back one by one, so that the first can renew the pause before the others have asked."""
_MAX_JITTER_SECONDS = 30.0
_log = logging.getLogger("tokenmill.storage")


class SharedPause:
    """One task's view of the record: host -> end and length of its pause, and the refusal.

    Args:
        read: returns the record; an empty one if there is none.
        write: replaces it.
    """

    def __init__(self, read: Callable[[], dict[str, Any]], write: Callable[[dict[str, Any]], None]) -> None:
        self._read = read
        self._write = write
        self._kept: dict[str, Any] = {}

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Let the web requests of this process keep and announce the pause."""
        ACTIVE_PAUSES.append(self)
        try:
            yield
        finally:
            ACTIVE_PAUSES.remove(self)

    def announce(self, host: str, seconds: float, problem: str) -> None:
        """Ask the other tasks to wait, unless they already wait longer."""
        record = self._read()
        until = time.time() + seconds
        if host not in record or record[host]["until"] < until:
            self._kept[host] = {"until": until, "seconds": seconds, "problem": problem}
            self._write(record | {host: self._kept[host]})

    def keep(self, host: str, sleep: Callable[[float], None]) -> None:
        """Wait until no other task's pause for a host is left."""
        while (pause := self._read().get(host)) and pause != self._kept.get(host):
            self._kept[host] = pause
            seconds = min(pause["seconds"], pause["until"] - time.time())  # the clocks of nodes may differ
            if seconds > 0:
                _log.warning(
                    "%s answered %s; the whole job pauses for %.0f s", host, pause["problem"], seconds
                )
                sleep(
                    seconds
                    + random.uniform(0, min(_MAX_JITTER_SECONDS, _MAX_JITTER_SHARE * pause["seconds"]))
                )


ACTIVE_PAUSES: list[SharedPause] = []
"""Those of the running attempts. No context variable, since Arrow reads files from threads of its own."""
