"""The code that runs in a pool's worker process.

A worker is a task of an array job. Unlike a standalone task, it writes no lease or heartbeat files: it asks
the pool's agent for shards, and updates its heartbeat in shared memory. ``backends.pool.workers`` gives each
forked worker a ``PoolMember``.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.backends.pool.link import Order, PoolState, WorkerLink
from tokenmill.executors.array import ShardWorker
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.jobs.job import Shard
from tokenmill.run_folder.jobs.plan import Plan
from tokenmill.run_folder.leases import Heartbeat
from tokenmill.run_folder.ledger import JobFolder

_MIN_POLL_SECONDS = 0.0002
_MAX_POLL_SECONDS = 0.05


@dataclass(frozen=True)
class PoolMember:
    """A forked worker's connection to its pool. It implements the ``PoolLink`` protocol."""

    state: PoolState
    link: WorkerLink
    plan: Plan

    def work(self, folder: JobFolder, place: TaskPosition, stop: Stop) -> None:
        """Process the shards that the pool's agent assigns to this worker."""
        with _SharedHeartbeat(folder, place, self) as heartbeat:
            _PoolTask(folder, place, stop, heartbeat, self).run()


class _SharedHeartbeat(Heartbeat):
    """Heartbeat that is written to shared memory, from where the agent publishes it.

    Like a heartbeat file, it stops if the worker freezes or some code holds the GIL.
    """

    def __init__(self, folder: JobFolder, place: TaskPosition, member: PoolMember) -> None:
        super().__init__(folder, place.launch, place.index, place.host)
        self._member = member

    def _send(self, heartbeat: Mapping[str, Any]) -> None:
        link = self._member.link
        link.heartbeat_at = time.monotonic()
        link.num_heartbeats += 1
        link.rss_bytes = heartbeat["rss_bytes"]
        # A worker that exits in the middle of a shard, such as by sys.exit, is not marked as ended here,
        # because the pool must replace it first.
        if heartbeat["state"] == "ended" and link.shard < 0:
            link.has_ended = True
            self._member.state.wake_agent()

    def _run(self) -> None:
        # Only send heartbeats. In a pool, it is the agent that checks whether the shard is obsolete.
        while not self._stopped.wait(self._seconds):
            self.beat()


class _PoolTask(ShardWorker):
    """A ``ShardWorker`` that gets its shards from the pool's agent."""

    def __init__(
        self, folder: JobFolder, place: TaskPosition, stop: Stop, heartbeat: Heartbeat, member: PoolMember
    ) -> None:
        super().__init__(folder, place, stop, heartbeat)
        self._member = member
        self._link = member.link

    def run(self) -> None:
        """Process shards until no free one is left, then take over those of dead or slow workers."""
        self._work_through(lambda: self._ask(Order.WANTS_SHARD))
        if not self._may_stand_by():
            return
        # The agent decides which shard this worker takes over.
        while self._may_begin():
            shard = self._ask(Order.STANDS_BY)
            if not shard:
                break
            self._process_takeover(shard, self._link.num_alive)

    def _ask(self, question: Order) -> Shard | None:
        """Ask the agent for a shard and wait for the answer.

        Returns None if the agent has no shard, or if this worker may not start another shard.
        """
        link = self._link
        link.order = question
        self._member.state.wake_agent()
        pause = _MIN_POLL_SECONDS
        # The agent answers by overwriting `link.order` with a shard index or NO_SHARD. RESERVED is not yet an
        # answer: the agent is still taking over a shard for this worker.
        while link.order in (question, Order.RESERVED):
            if not self._may_begin():
                return None
            time.sleep(pause)
            pause = min(1.5 * pause, _MAX_POLL_SECONDS)
        if link.order == Order.NO_SHARD:
            return None
        if link.is_attempted:
            self._attempted.add(link.order)
        return self._member.plan[int(link.order)]

    def _process(self, shard: Shard, *, num_alive: int = 0) -> str:
        """Process a shard, and meanwhile publish its index in shared memory (-1 means no shard)."""
        self._link.shard_began_at = time.monotonic()
        self._link.shard = shard.index
        outcome = super()._process(shard, num_alive=num_alive)
        self._link.shard = -1
        return outcome
