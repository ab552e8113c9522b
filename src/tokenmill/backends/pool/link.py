"""The state that the processes of a pool share, in memory that outlives each of them.

There are no locks, which a killed process would keep. A worker and the agent take turns in writing ``order``.
"""

import contextlib
import ctypes
import enum
import mmap
import os
import select
import time
from typing import Any

__all__: list[str] = []


class Order(enum.IntEnum):
    """The values of ``WorkerLink.order`` other than the index of a shard to attempt."""

    NONE = -1
    WANTS_SHARD = -2
    STANDS_BY = -3
    RESERVED = -4
    """The agent is about to take a shard over for the worker."""
    NO_SHARD = -5


class WorkerLink(ctypes.Structure):
    """The state of one worker. Times are those of the monotonic clock, which all processes share."""

    _fields_ = (
        # The pool writes these. A replacement inherits the shard of the dead worker, and its lease.
        ("task", ctypes.c_int64),
        ("pid", ctypes.c_int64),
        ("process_started", ctypes.c_char * 32),
        ("started_at", ctypes.c_double),
        ("inherited_shard", ctypes.c_int64),
        # The agent writes these, and ``order`` last.
        ("generation", ctypes.c_int64),
        ("is_attempted", ctypes.c_bool),
        ("num_alive", ctypes.c_int64),
        ("is_overtaken", ctypes.c_bool),
        ("order", ctypes.c_int64),
        # The worker writes these. No exit code proves that it ``has_returned`` in order.
        ("shard", ctypes.c_int64),
        ("shard_began_at", ctypes.c_double),
        ("num_heartbeats", ctypes.c_int64),
        ("heartbeat_at", ctypes.c_double),
        ("rss_bytes", ctypes.c_int64),
        ("has_ended", ctypes.c_bool),
        ("has_returned", ctypes.c_bool),
    )

    @property
    def state(self) -> str:
        """The state in its heartbeat."""
        if self.has_ended:
            return "ended"
        return "idle" if self.order == Order.STANDS_BY else "working"

    def to_heartbeat(self) -> dict[str, Any]:
        """Return the heartbeat that the worker would write itself; its number stops if the worker does."""
        shard = self.shard
        now = self.heartbeat_at if self.has_ended else time.monotonic()
        return {
            "task": self.task,
            "pid": self.pid,
            "process_started": self.process_started.decode(),
            "number": self.num_heartbeats,
            "delay_seconds": round(now - self.heartbeat_at, 3),
            "state": self.state,
            "shard": shard,
            "generation": self.generation,
            "seconds": round(max(0.0, now - self.shard_began_at), 3) if shard >= 0 else 0.0,
            "uptime_seconds": round(now - self.started_at, 3),
            "rss_bytes": self.rss_bytes,
        }


class PoolState:
    """The links of all workers of a pool, replacements included.

    Attributes:
        is_complete: whether the agent has found the job complete.
        is_over: whether all workers have exited, so that the agent ends too.
        agent_count: grows while the agent is not frozen.
    """

    def __init__(self, max_links: int) -> None:
        flags = mmap.mmap(-1, mmap.PAGESIZE)
        self._num_links = ctypes.c_int64.from_buffer(flags, 0)
        self.is_complete = ctypes.c_bool.from_buffer(flags, 8)
        self.is_over = ctypes.c_bool.from_buffer(flags, 9)
        self.agent_count = ctypes.c_int64.from_buffer(flags, 16)
        size = ctypes.sizeof(WorkerLink)
        memory = mmap.mmap(-1, max(1, max_links) * size)
        self._links = [WorkerLink.from_buffer(memory, number * size) for number in range(max_links)]
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)

    def add_link(self, task: int) -> WorkerLink:
        """Return the link of a worker that is about to start."""
        link = self._links[self._num_links.value]
        link.task = task
        link.shard = link.inherited_shard = -1
        link.order = Order.NONE
        link.started_at = link.heartbeat_at = time.monotonic()
        self._num_links.value += 1
        return link

    def list_links(self) -> list[WorkerLink]:
        """Return the links in the order in which their workers have started."""
        return self._links[: self._num_links.value]

    def wake_agent(self) -> None:
        """End the agent's ``wait``; this never blocks."""
        with contextlib.suppress(BlockingIOError):
            os.write(self._writer, b"\0")

    def wait(self, seconds: float) -> None:
        """Sleep until ``wake_agent`` is called, or the time is over."""
        if select.select([self._reader], [], [], seconds)[0]:
            os.read(self._reader, 1 << 16)
