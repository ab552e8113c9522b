"""The agent of a worker pool, which leases shards and sends heartbeats for all workers of a node.

A lease is a file that reserves a shard for one worker. Workers ask for shards, and get the agent's answers,
through the ``order`` field of their ``WorkerLink`` in shared memory. When no free shard is left, idle workers
stand by: the agent lets them take over the shards of dead or very slow workers, and dismisses the workers
that are not needed for that.

The pool (``backends.pool.workers``) forks the agent as a separate process, because a stalled file system must
not stop the pool's memory monitoring, and a thread would make forking unsafe. The agent keeps no state that a
replacement could not read again.
"""

import contextlib
import threading
import time
from collections.abc import Sequence
from typing import Any

from tokenmill import storage
from tokenmill.backends.pool.link import Order, PoolState, WorkerLink
from tokenmill.backends.pool.standby import ShardWatch
from tokenmill.base import system
from tokenmill.errors import TokenmillError
from tokenmill.executors import worker
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.leasing import (
    MANY_TASKS,
    MAX_PAUSE_SECONDS,
    MAX_STANDBY_TASKS,
    MIN_PAUSE_SECONDS,
    ShardLeases,
)
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.files.heartbeats import HeartbeatSender
from tokenmill.run_folder.files.layout import PER_GROUP
from tokenmill.run_folder.leases import HEARTBEATS_PER_LEASE, HeldShard, is_suspect
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.storage.names import MANIFEST_JSON

MAX_STANDBY_POOLS = 2
"""Number of pools that watch the other pools for failures. The second is a backup for the first."""
_IDLE_SHARE = 0.1
"""Fraction of its run time that a pool may wait between two polls, or idle before it frees its node."""


class PoolAgent:
    """The process that leases shards and sends heartbeats for the workers of one pool.

    Args:
        folder: the job's folder.
        first: position of the pool's first worker.
        state: the memory shared with the pool and its workers.
        leaves_when_idle: whether idle workers should exit soon, so that the node is released.
    """

    def __init__(
        self, folder: JobFolder, first: TaskPosition, state: PoolState, *, leaves_when_idle: bool
    ) -> None:
        self._folder = folder
        self._first = first
        self._state = state
        self._leaves_when_idle = leaves_when_idle
        self._lease_seconds = folder.job.resources.lease_seconds
        self._heartbeat_seconds = self._lease_seconds / HEARTBEATS_PER_LEASE
        self._is_large = first.num_tasks > MANY_TASKS
        self._node = {"host": first.host, "machine": system.machine_id()}
        self._leases = ShardLeases(folder, first)
        self._watch = ShardWatch(folder, first, self._read_own)
        self._groups: set[int] = set()  # groups of PER_GROUP shards in which this pool has worked
        self._started = self._last_busy = time.monotonic()
        # Monotonic times at which the periodic actions are next due.
        self._poll_at = self._check_at = self._ask_for_slot_at = 0.0
        self._list_at = self._started + self._heartbeat_seconds
        # A pool that holds all tasks of the launch watches from the start. Others need a standby slot.
        self._is_watching = sum(link.task < first.num_tasks for link in state.list_links()) == first.num_tasks
        self._is_cancelled = False
        self._states: list[str] = []  # the workers' states in the previous round
        self._sending = threading.Lock()

    def run(self, stop: Stop) -> int:
        """Serve the workers until they have exited, and return a task exit code."""
        system.set_process_name("tokenmill-agent")
        threading.Thread(target=self._increment_liveness_counter, name="alive", daemon=True).start()
        self._send()
        threading.Thread(target=self._send_regularly, name="heartbeat", daemon=True).start()
        has_failed = False
        while not self._state.is_over.value and self._list_active():
            try:
                self._serve()
            except (TokenmillError, OSError) as error:
                # Dismiss only one waiting worker per error, so that a brief outage leaves the node working.
                has_failed = True
                worker.report_error(error)
                waiting = self._list_active(Order.WANTS_SHARD)
                if not waiting:
                    waiting = self._list_active(Order.STANDS_BY, Order.RESERVED)
                _dismiss(waiting[:1])
            self._wait()
        self._send()
        self._leases.free_slot()
        self._folder.folding.after_task(self._groups, self._folder.num_shards() or 0)
        code = worker.finish_array(self._folder, self._first.launch, stop)
        while not self._state.is_over.value:  # a worker may hang in an exit handler
            self._check_requests()
            self._wait()
        self._sending.acquire()  # the exit must not cut a heartbeat short
        return worker.EXIT_FAILED if has_failed else code

    def _list_active(self, *orders: Order) -> list[WorkerLink]:
        """Return the workers that have not ended, filtered by their current order if ``orders`` is given."""
        active = (link for link in self._state.list_links() if not link.has_ended)
        return [link for link in active if not orders or link.order in orders]

    def _choose_pause(self) -> float:
        """Return the seconds between two polls, which grow with the pool's run time up to a limit."""
        share = _IDLE_SHARE * (time.monotonic() - self._started)
        return max(MIN_PAUSE_SECONDS, min(share, self._heartbeat_seconds / 2, MAX_PAUSE_SECONDS))

    def _wait(self) -> None:
        """Sleep until a worker wakes the agent, or until the next poll or check is due."""
        now = time.monotonic()
        until_due = [due_at - now for due_at in (self._poll_at, self._check_at) if due_at > now]
        seconds = min([self._choose_pause(), *until_due])
        with self._watch.observer.pausing(seconds):
            self._state.wait(seconds)

    def _serve(self) -> None:
        """Run one round: check for cancellation, hand out shards, and find work for idle workers."""
        self._check_requests()
        asking = self._list_active(Order.WANTS_SHARD)
        if asking and not self._is_large:  # short shards could all finish before the next periodic check
            self._is_cancelled = self._folder.is_cancelled()
        if self._is_cancelled or self._state.is_complete.value:
            _dismiss(self._list_active(Order.WANTS_SHARD, Order.STANDS_BY))
            return
        for link in asking:
            self._hand_out(link)
        states = [link.state for link in self._state.list_links()]
        # Report a change of state at once. In a large job, do so only when no worker here is working.
        if states != self._states and (not self._is_large or "working" not in states):
            self._send()
            self._poll_at = self._ask_for_slot_at = 0.0
        if "working" in (*states, *self._states):
            self._last_busy = time.monotonic()
        self._states = states
        if idle := self._list_active(Order.STANDS_BY, Order.RESERVED):
            self._stand_by(idle, is_busy="working" in states)

    # heartbeats and requests

    def _read_own(self) -> dict[int, dict[str, Any]]:
        """Return the current heartbeats of this pool's workers, by task index."""
        # An empty machine ID skips the check for dead processes. The pool reports those itself.
        return {link.task: link.to_heartbeat() | {"machine": ""} for link in self._state.list_links()}

    def _send(self) -> None:
        """Write one heartbeat file for all workers of the pool."""
        # Ignore errors: after a full disk or an outage, the next heartbeat may succeed.
        with self._sending, contextlib.suppress(TokenmillError, OSError):
            workers = [link.to_heartbeat() for link in self._state.list_links() if link.pid]
            self._folder.heartbeat_files.write_pool(self._first.launch, self._node, workers)

    def _send_regularly(self) -> None:
        while True:
            time.sleep(self._heartbeat_seconds)
            self._send()
            if journal := self._folder.attempt_files.journal:
                journal.flush()

    def _increment_liveness_counter(self) -> None:
        """Increment a shared counter forever, to show the pool that the agent is not frozen.

        This runs in its own thread, so it continues while the file system stalls.
        """
        while True:
            self._state.agent_count.value += 1
            time.sleep(self._heartbeat_seconds)

    def _check_requests(self) -> None:
        """Check whether the job is cancelled or complete, and mark workers whose shard is not needed."""
        now = time.monotonic()
        if now < self._check_at:
            return
        self._check_at = now + self._heartbeat_seconds
        with contextlib.suppress(TokenmillError, OSError):  # an outage is no reason to give up work
            names = storage.list_names(self._folder.url)
            self._is_cancelled = "cancelled.json" in names
            self._state.is_complete.value |= MANIFEST_JSON in names
            busy = [(link, shard) for link in self._list_active() if (shard := link.shard) >= 0]
            settled: set[int] = set()
            # Find the shards that need no more work. A large job lists them less often.
            if now >= self._list_at:
                self._list_at = now + (self._lease_seconds if self._is_large else 0.0)
                for group in {shard // PER_GROUP for _, shard in busy}:
                    settled |= self._folder.settled_shards(group)
            for link, shard in busy:
                if self._is_cancelled or self._state.is_complete.value or shard in settled:
                    link.is_overtaken = True

    # shards

    def _hand_out(self, link: WorkerLink) -> None:
        """Give a worker the shard of the dead worker that it replaces, or else the next free shard."""
        if link.inherited_shard >= 0:
            held = HeldShard(
                shard=link.inherited_shard, generation=link.generation, is_silent=True, seconds=0.0
            )
            link.inherited_shard = -1
            self._send()  # the heartbeat shows that the loss is already recorded, to avoid a second alert
            if not is_suspect(held) and self._take_over(link, held):
                return
        shard = self._leases.lease_next(_as_holder(link))
        if shard is None:
            link.order = Order.NO_SHARD
            return
        link.generation = link.num_alive = 0
        link.is_attempted = self._leases.was_attempted(shard)
        self._assign(link, shard)

    def _take_over(self, link: WorkerLink, held: HeldShard) -> bool:
        """Try to lease another worker's shard for this worker, and return whether that succeeded."""
        if not self._leases.take_over(held, _as_holder(link)):
            return False
        link.generation = held.generation + 1
        link.num_alive = 0 if held.is_silent else 1
        link.is_attempted = True
        self._assign(link, held.shard)
        return True

    def _assign(self, link: WorkerLink, shard: int) -> None:
        self._groups.add(shard // PER_GROUP)
        self._last_busy = time.monotonic()
        link.order = shard

    def _stand_by(self, idle: list[WorkerLink], *, is_busy: bool) -> None:
        """Give abandoned shards and stragglers to idle workers, and dismiss those that are not needed."""
        now = time.monotonic()
        watch = self._watch
        # Only a few pools watch the whole job for failures. Each needs one of the standby slots.
        if not self._is_watching and now >= self._ask_for_slot_at:
            self._ask_for_slot_at = now + self._lease_seconds
            self._is_watching = self._leases.take_slot(MAX_STANDBY_POOLS, self._is_lost)
        if not self._is_watching:
            watch.find_abandoned()
        elif now >= self._poll_at:
            watch.poll()
            pause = self._choose_pause()
            if not self._is_large:  # a lost node of a large job would cost a poll for each of its workers
                pause = min(pause, watch.observer.find_next_expiry() + MIN_PAUSE_SECONDS)
            self._poll_at = time.monotonic() + pause
            if not watch.num_awaited:  # a second attempt may still hold a worker here
                self._state.is_complete.value |= worker.finish_if_complete(self._folder, self._first.launch)
        is_busy |= self._assign_takeovers(idle)
        has_idled_long = now - self._last_busy > _IDLE_SHARE * (self._last_busy - self._started)
        # A pool without work leaves if it is not watching, or if it has idled long enough on a node that can
        # be released. Otherwise it keeps as many idle workers as takeovers may need.
        if not is_busy and (not self._is_watching or (has_idled_long and self._leaves_when_idle)):
            _dismiss(idle)
        else:
            _dismiss(idle[MAX_STANDBY_TASKS:])
            if watch.num_awaited is not None:
                _dismiss(idle[watch.num_awaited :])

    def _is_lost(self, first_task: int) -> bool:
        """Return whether the pool that holds a standby slot is dead, or is this pool under an earlier agent.

        A standby slot entitles a pool to watch the other pools. ``first_task`` identifies its holder.
        """
        url = self._folder.heartbeat_files.locate(
            self._first.launch, HeartbeatSender(first_task, is_pool=True)
        )
        age = storage.age_seconds(url, self._folder.url)
        return first_task == self._first.index or age is None or age > self._lease_seconds

    def _assign_takeovers(self, idle: list[WorkerLink]) -> bool:
        """Let idle workers take over abandoned or straggling shards, and return whether any did.

        Workers that got a shard are removed from ``idle``.
        """
        candidates = self._watch.candidates
        reserved = idle[: len(candidates)]
        if not reserved:
            return False
        num_idle = len(idle)
        for link in reserved:
            link.order = Order.RESERVED
        self._send()  # report them as working, or other pools would think their new leases are abandoned
        while reserved and candidates:
            if self._take_over(reserved[-1], candidates.pop()):
                idle.remove(reserved.pop())
        for link in reserved:
            link.order = Order.STANDS_BY
        self._states = []  # force a state change next round, even if the attempt is already over by then
        return len(idle) < num_idle


def _as_holder(link: WorkerLink) -> dict[str, int]:
    """Return the values by which a lease file names the worker that holds it."""
    return {"task": link.task, "pid": link.pid}


def _dismiss(links: Sequence[WorkerLink]) -> None:
    """Order the workers to exit, by answering that there is no shard for them."""
    for link in links:
        link.order = Order.NO_SHARD
