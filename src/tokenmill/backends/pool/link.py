"""The shared memory through which a pool, its agent and its workers communicate.

Each worker has one ``WorkerLink``. To get a shard, the worker writes a request into the link's ``order``
field and wakes the agent, which overwrites the request with a shard index or ``NO_SHARD``.

The memory survives the death of any one process. There are no locks, because a killed process would never
release them.
"""

import contextlib
import ctypes
import enum
import mmap
import os
import select
import time
from typing import Any


class Order(enum.IntEnum):
    """A worker's requests for a shard, and the agent's replies, as stored in ``WorkerLink.order``.

    A non-negative value in that field is the index of the shard that the agent assigns.
    """

    NONE = -1
    WANTS_SHARD = -2
    """The worker asks for the next free shard."""
    STANDS_BY = -3
    """The worker is idle, and offers to take over the shard of a dead or slow worker."""
    RESERVED = -4
    """The agent is about to take over a shard for this worker."""
    NO_SHARD = -5
    """The agent has no shard for this worker."""


class WorkerLink(ctypes.Structure):
    """The shared state of one worker. Times are on the monotonic clock, which all processes share."""

    _fields_ = (
        # The pool writes these. A replacement inherits the shard of the dead worker, and its lease.
        ("task", ctypes.c_int64),
        ("pid", ctypes.c_int64),
        ("process_started", ctypes.c_char * 32),
        ("started_at", ctypes.c_double),
        ("inherited_shard", ctypes.c_int64),
        # The agent writes these, and ``order`` last.
        ("generation", ctypes.c_int64),  # of the shard's lease, which grows with each takeover
        ("is_attempted", ctypes.c_bool),  # the shard has been attempted before
        ("num_alive", ctypes.c_int64),  # other workers that still work on the shard
        ("is_overtaken", ctypes.c_bool),  # the shard needs no more work, so the pool interrupts the worker
        ("order", ctypes.c_int64),
        # The worker writes these. ``has_returned`` marks an orderly exit, which an exit code cannot prove.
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
        """The worker's state as reported in heartbeats: ``working``, ``idle`` or ``ended``."""
        if self.has_ended:
            return "ended"
        return "idle" if self.order == Order.STANDS_BY else "working"

    def to_heartbeat(self) -> dict[str, Any]:
        """Return the worker's heartbeat record, for the agent to write on the worker's behalf.

        The ``number`` field stops increasing if the worker freezes or dies.
        """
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
    """The shared memory of a pool: a few flags, and one ``WorkerLink`` per worker or replacement.

    Attributes:
        is_complete: whether the agent has found the job complete.
        is_over: whether all workers have exited, so that the agent should exit too.
        agent_count: a counter that the agent increments regularly, to show that it is not frozen.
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
        """Initialise and return the link for a worker that is about to start."""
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
        """Wake the agent from ``wait``, without blocking."""
        with contextlib.suppress(BlockingIOError):
            os.write(self._writer, b"\0")

    def wait(self, seconds: float) -> None:
        """Sleep until ``wake_agent`` is called, or for at most ``seconds``."""
        if select.select([self._reader], [], [], seconds)[0]:
            os.read(self._reader, 1 << 16)
