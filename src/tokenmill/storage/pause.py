"""A pause that all tasks of a job observe after a web server has refused one of them.

The refused task writes a shared record, and every task reads it before a request (see ``web_client``).
Responses that are in progress are read to their end, since breaking them off would only cost the server more
requests.
"""

import contextlib
import logging
import random
import time
from collections.abc import Callable, Iterator
from typing import Any

_MAX_JITTER_SHARE = 0.5
"""The maximum random extension of a pause, as a share of its length.

Tasks then return one by one, so that the first can renew the pause before the others send requests.
"""
_MAX_JITTER_SECONDS = 30.0
_log = logging.getLogger("tokenmill.storage")


class SharedPause:
    """Lets one task announce and wait for the job-wide pauses that web servers ask for.

    The tasks share a record with the end, length and cause of each host's pause.

    Args:
        read: returns the record, or an empty dict if there is none.
        write: replaces the record.
    """

    def __init__(self, read: Callable[[], dict[str, Any]], write: Callable[[dict[str, Any]], None]) -> None:
        self._read = read
        self._write = write
        # For each host, the last pause that this task has announced or waited for.
        self._handled_pauses: dict[str, Any] = {}

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Make this process's web requests observe and announce pauses during the block."""
        ACTIVE_PAUSES.append(self)
        try:
            yield
        finally:
            ACTIVE_PAUSES.remove(self)

    def announce(self, host: str, seconds: float, problem: str) -> None:
        """Ask the other tasks to wait ``seconds`` before using a host, unless they already wait longer."""
        record = self._read()
        until = time.time() + seconds
        if host not in record or record[host]["until"] < until:
            self._handled_pauses[host] = {"until": until, "seconds": seconds, "problem": problem}
            self._write(record | {host: self._handled_pauses[host]})

    def keep(self, host: str, sleep: Callable[[float], None]) -> None:
        """Sleep until all pauses that other tasks have announced for a host are over."""
        while True:
            pause = self._read().get(host)
            if not pause or pause == self._handled_pauses.get(host):
                return
            self._handled_pauses[host] = pause
            seconds = min(pause["seconds"], pause["until"] - time.time())  # the clocks of nodes may differ
            if seconds > 0:
                _log.warning(
                    "%s answered %s; the whole job pauses for %.0f s", host, pause["problem"], seconds
                )
                max_jitter = min(_MAX_JITTER_SECONDS, _MAX_JITTER_SHARE * pause["seconds"])
                sleep(seconds + random.uniform(0, max_jitter))


ACTIVE_PAUSES: list[SharedPause] = []
"""The ``SharedPause`` objects that apply to this process's web requests.

This is not a context variable, since Arrow reads from its own threads.
"""
