"""The behaviour of simulated tasks: lease shards, attempt them, retry failed ones, then stand by.

A task that finds no free shard *stands by*: it polls for shards whose holder has died or is a straggler, and
takes them over. The rules are those of the real worker in ``executors.array``. Its decisions are called
rather than copied: which shard an idle task takes over, and the straggler threshold. Only the time is
simulated.

Each step of a task schedules its next step on the event clock, and charges the elapsed time and its file
system calls to ``usage``.
"""

import functools
import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.executors.array import NUM_CHECKED
from tokenmill.executors.launch import Launch
from tokenmill.executors.leasing import (
    MANY_TASKS,
    MAX_LEASE_CONFLICTS,
    MAX_PAUSE_SECONDS,
    MAX_STANDBY_TASKS,
    MIN_PAUSE_SECONDS,
    SAMPLE,
)
from tokenmill.operations.simulation.cluster import Cluster, SimulatedLaunch, SimulatedTask
from tokenmill.operations.simulation.events import Events, Unclaimed
from tokenmill.operations.simulation.ledger import SimulatedFolder
from tokenmill.operations.simulation.scenario import Durations, JobWorkload
from tokenmill.operations.simulation.usage import USEFUL, SlotUsage
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.leases import (
    HEARTBEATS_PER_LEASE,
    MAX_TAKEOVERS,
    HeldShard,
    choose_takeover,
    straggler_seconds,
)

_PER_FOLDER = 1000
"""The number of shards whose records share a folder, and so are listed by one call."""


@dataclass(kw_only=True)
class SimulationContext:
    """State shared by all simulated jobs."""

    events: Events
    cluster: Cluster
    usage: SlotUsage
    rng: random.Random
    """The random source for errors and for the timing of heartbeats."""
    speculation: bool = True
    """Whether stragglers get a second attempt."""
    signal_seconds: float = 90.0
    """The seconds before the time limit at which tasks are asked to stop."""


def draw_seconds(
    durations: Durations, num_shards: int, num_bytes: npt.NDArray[np.float64] | None, seed: int
) -> npt.NDArray[np.float64]:
    """Sample the duration of an attempt at each shard. ``num_bytes`` has shape (num_shards,) if known."""
    rng = np.random.default_rng(seed)
    if durations.measured_seconds:
        picked = rng.integers(len(durations.measured_seconds), size=num_shards)
        seconds = np.asarray(durations.measured_seconds, dtype=np.float64)[picked]
        if durations.measured_bytes and num_bytes is not None:
            seconds *= num_bytes / np.maximum(1.0, np.asarray(durations.measured_bytes)[picked])
    else:
        sigma = durations.sigma
        # A log-normal distribution with the given mean.
        seconds = durations.mean_seconds * np.exp(rng.normal(size=num_shards) * sigma - sigma**2 / 2)
    if num_bytes is not None:
        seconds = seconds + durations.seconds_per_byte * num_bytes
    return np.asarray(seconds, dtype=np.float64)


class SimulatedJob:
    """The shards of one simulated job and the behaviour of its tasks.

    ``seconds`` holds the duration of each shard.
    """

    def __init__(
        self,
        job: Job,
        folder: SimulatedFolder,
        work: JobWorkload,
        seconds: npt.NDArray[np.float64],
        setting: SimulationContext,
    ) -> None:
        self.job = job
        self.folder = folder
        self.work = work
        self.setting = setting
        self.seconds: list[float] = seconds.tolist()
        self.elapsed: dict[int, float] = {}
        """Seconds that committed attempts took, by shard."""
        self._heartbeat_seconds = job.resources.lease_seconds / HEARTBEATS_PER_LEASE
        folder.beat_seconds = self._heartbeat_seconds
        # The number of finished shards when the straggler threshold was last computed, and that threshold.
        self._cached_threshold: tuple[int, float] = (0, math.inf)
        self._max_shards = job.resources.max_shards
        self._running: dict[int, list[SimulatedTask]] = {}  # the tasks that work on each shard
        self._attempts_by_age: deque[tuple[SimulatedTask, int]] = deque()  # (task, turn), oldest first
        self._dead_holders: dict[int, float] = {}  # shard of a dead task -> time of its last heartbeat
        self._unclaimed: dict[str, Unclaimed] = {}  # the free shards, by launch token
        self._standby: set[SimulatedTask] = set()

    # tasks begin and end

    def crew(self, launch: Launch, after: tuple[SimulatedLaunch, ...]) -> SimulatedLaunch:
        """Create the ``SimulatedLaunch`` for a launch of this job."""
        is_gang = self.job.layout == "gang"
        return SimulatedLaunch(
            token=launch.token,
            job=self.job.name,
            num_tasks=1 if is_gang else launch.num_tasks,
            width=launch.num_tasks if is_gang else 1,
            time_seconds=float(launch.asked.time_seconds),
            after=after,
            exclude=frozenset(launch.exclude),
            begin=self.begin,
            interrupt=self.interrupt,
        )

    def begin(self, task: SimulatedTask) -> None:
        """Start a task's work, on the shard of the worker that it replaces or on a free shard."""
        self.folder.ensure_plan()
        self._spend("start", task)
        token = task.crew.token
        num_shards = self.folder.size
        if token not in self._unclaimed:  # this is the first task of its launch
            finished = self.folder.finished
            quarantined = self.folder.aside
            is_free = [shard not in finished and shard not in quarantined for shard in range(num_shards)]
            self._unclaimed[token] = Unclaimed(is_free)
            self._dead_holders.clear()
        self.folder.pulses.setdefault(token, {})[task.index] = task
        task.began_at = self.setting.events.now

        # The tasks start their search for free shards at evenly spaced positions.
        task.position = task.index % task.crew.num_tasks * num_shards // task.crew.num_tasks
        task.scanned = 0
        self._count_calls("list", 3 + num_shards // _PER_FOLDER)

        # A worker that replaces a dead one takes over its shard, without waiting for the lease to expire.
        shard = task.inherited_shard
        if shard in self._dead_holders and self.folder.taken[token].get(shard, 0) < MAX_TAKEOVERS:
            del self._dead_holders[shard]
            self._attempt(task, shard, self.folder.taken[token].get(shard, 0) + 1)
        else:
            self._next(task)

    def interrupt(self, task: SimulatedTask, cause: str) -> None:
        """Handle a task's death. Other tasks may take over its shard after the lease expires."""
        self._standby.discard(task)
        if task.shard < 0:
            self._spend("idle" if task.num_attempts else "start", task)
            return
        now = self.setting.events.now
        shard = task.shard
        self._release(task)
        # The work up to the last checkpoint counts as useful, and the next attempt need not repeat it.
        saved_seconds = self._checkpointed_seconds(max(0.0, now - task.attempt_began))
        self.seconds[shard] -= saved_seconds / task.factor
        task.since += saved_seconds
        self.setting.usage.spend(USEFUL, saved_seconds, task.width, self.job.resources.cpus)
        self._spend(cause, task)
        self.setting.usage.outcomes[cause] += 1
        newest_generation = self.folder.taken[task.crew.token].get(shard, 0)
        if shard not in self.folder.finished and task.generation == newest_generation:
            attempt_seconds = max(0.0, now - task.attempt_began)  # the last heartbeat was some time ago
            self._dead_holders[shard] = now - min(
                attempt_seconds, self.setting.rng.uniform(0, self._heartbeat_seconds)
            )

    def _checkpointed_seconds(self, elapsed: float) -> float:
        """Return how many of an attempt's ``elapsed`` seconds its last checkpoint has saved."""
        interval = self.work.checkpoint_seconds
        return interval * math.floor(elapsed / interval) if interval else 0.0

    def _end(self, task: SimulatedTask) -> None:
        """End a task that has no shard. It counts as failed if time ran out or a shard is quarantined."""
        if task.alive and task.shard < 0:
            self._standby.discard(task)
            self._spend("idle", task)
            out_of_time = not self._has_time(task, 0.0) and not self._is_over()
            self.setting.cluster.end(task, failed=out_of_time or bool(self.folder.aside))

    # the task's loop

    def _next(self, task: SimulatedTask) -> None:
        """Let a task take its next step: poll for a shard to take over, exit, or claim a free shard."""
        if task.is_helping:
            self._poll(task)
            return
        if not self._may_begin(task):
            self._end(task)
            return
        if task.num_attempts <= 1:  # the leases are listed after the first shard
            task.free_share = self._unclaimed[task.crew.token].left / self.folder.size
        scanned_before = task.scanned
        shard = self._claim(task)

        # Estimate how many leases the task tried in vain, on shards that were free in its listing but have
        # been taken since.
        num_refused = round((task.scanned - scanned_before) * task.free_share)
        if num_refused > MAX_LEASE_CONFLICTS:  # the listing is stale, so the task lists the leases again
            num_refused = MAX_LEASE_CONFLICTS
            task.free_share = self._unclaimed[task.crew.token].left / self.folder.size
            self._count_calls("list", 3 + self.folder.size // _PER_FOLDER)
        self._count_calls("lease", num_refused)

        pause = num_refused * self.setting.cluster.machines.call_seconds
        if shard is not None:
            self._attempt(task, shard, 0, pause)
        else:
            self._schedule(task, pause, functools.partial(self._retry_or_stand_by, task))

    def _retry_or_stand_by(self, task: SimulatedTask) -> None:
        """Let a task that found no free shard retry a failed shard, wait to take one over, or exit."""
        self._spend("overhead", task)
        if task.repeats:
            self._attempt(task, task.repeats.pop(), 0)
        elif task.crew.num_tasks > 1 and self._has_quota(task):
            task.is_helping = True
            self._stand_by(task)
        else:
            self._end(task)

    def _may_begin(self, task: SimulatedTask) -> bool:
        """Return whether a task may start another shard, given ``max_shards`` and its time limit."""
        return self._has_quota(task) and self._has_time(task, task.mean_seconds)

    def _has_quota(self, task: SimulatedTask) -> bool:
        """Return whether a task is below the job's ``max_shards``."""
        return not self._max_shards or task.num_attempts < self._max_shards

    def _has_time(self, task: SimulatedTask, seconds: float) -> bool:
        """Return whether work of ``seconds`` would end before the task's stop signal, as a worker checks."""
        return self.setting.events.now + seconds < task.deadline - self.setting.signal_seconds

    def _is_over(self) -> bool:
        """Return whether every shard is done or quarantined."""
        return len(self.folder.finished) + len(self.folder.aside) >= self.folder.size

    def _claim(self, task: SimulatedTask) -> int | None:
        """Claim the next free shard from the task's position, and count the skipped shards as scanned."""
        size = self.folder.size
        shard = self._unclaimed[task.crew.token].claim(task.position)
        num_skipped = size - task.scanned if shard is None else (shard - task.position) % size
        task.scanned += num_skipped
        if shard is not None:
            task.position = (shard + 1) % size
        return shard

    # standby

    def _stand_by(self, task: SimulatedTask) -> None:
        """Let a task wait to take over other tasks' shards, or end it if enough tasks already wait."""
        num_held = self.folder.size - len(self.folder.finished) - len(self.folder.aside)
        max_standby = min(num_held, MAX_STANDBY_TASKS)
        is_large_launch = task.crew.num_tasks > MANY_TASKS
        num_calls = 2 + self.folder.size // _PER_FOLDER + (2 if is_large_launch else task.crew.num_tasks)
        self._count_calls("look", num_calls)
        task.watches_since = self.setting.events.now
        # A large launch counts the tasks that have ever stood by, and a small one those that do so now.
        num_standby = task.crew.num_hands if is_large_launch else len(self._standby)
        if num_standby >= max_standby:
            if is_large_launch and self._take_over_sampled(task, num_held):
                return
            calls_seconds = num_calls * self.setting.cluster.machines.call_seconds
            self._schedule(task, calls_seconds, functools.partial(self._end, task))
            return
        task.crew.num_hands += 1
        self._standby.add(task)
        self._poll(task)

    def _take_over_sampled(self, task: SimulatedTask, num_held: int) -> bool:
        """Check a sample of the unfinished shards, and take over one whose task is dead.

        Returns whether a shard was taken over.
        """
        checked_indices = self.setting.rng.sample(range(num_held), min(NUM_CHECKED, num_held))
        self._count_calls("look", 4 * len(checked_indices) + 1)
        generations = self.folder.taken[task.crew.token]
        expired_before = self.setting.events.now - self.job.resources.lease_seconds
        abandoned = list(self._dead_holders)  # treat these as the first of the held shards
        checked_shards = (abandoned[index] for index in checked_indices if index < len(abandoned))
        for shard in checked_shards:
            if self._dead_holders[shard] < expired_before and generations.get(shard, 0) < MAX_TAKEOVERS:
                del self._dead_holders[shard]
                task.is_helping = False
                self._attempt(task, shard, generations.get(shard, 0) + 1)
                return True
        return False

    def _poll(self, task: SimulatedTask) -> None:
        """Let a standby task take over a shard if it can, and otherwise poll again after a pause."""
        self._standby.add(task)
        if self._is_over() or not self._may_begin(task):
            self._end(task)
            return
        candidates = self._held(task)
        choice = choose_takeover(candidates, self._straggler_threshold(task))
        self._count_calls("look", 3 * (self.folder.size - len(self.folder.finished)))
        if choice is not None:
            task.pause = MIN_PAUSE_SECONDS
            self._standby.discard(task)
            self._spend("idle", task)
            self._dead_holders.pop(choice.shard, None)
            self._attempt(task, choice.shard, choice.generation + 1)
            return
        half_attempt_seconds = max(MIN_PAUSE_SECONDS, task.mean_seconds / 2)
        self._schedule(task, task.pause, functools.partial(self._poll, task))
        task.pause = min(1.5 * task.pause, MAX_PAUSE_SECONDS, half_attempt_seconds)

    def _held(self, task: SimulatedTask) -> list[HeldShard]:
        """Return the only candidates for a takeover: the first abandoned and the longest-running shard."""
        now = self.setting.events.now
        generations = self.folder.taken[task.crew.token]
        abandoned = (
            shard for shard in self._abandoned(task, now) if generations.get(shard, 0) < MAX_TAKEOVERS
        )
        candidates = [
            HeldShard(shard=shard, generation=generations.get(shard, 0), is_silent=True, seconds=0.0)
            for shard in itertools.islice(abandoned, 1)
        ]
        # Find the oldest attempt that is still running and whose shard has not been taken over.
        while self._attempts_by_age:
            holder, turn = self._attempts_by_age[0]
            is_still_running = holder.turn == turn
            if is_still_running and not generations.get(holder.shard, 0):
                seconds = now - holder.attempt_began
                candidates.append(
                    HeldShard(shard=holder.shard, generation=0, is_silent=False, seconds=seconds)
                )
                break
            self._attempts_by_age.popleft()
        return candidates

    def _abandoned(self, task: SimulatedTask, now: float) -> Iterator[int]:
        """Yield the shards of tasks that an idle task knows to be dead, in order of their deaths."""
        sees_deaths_at_once = self.setting.cluster.machines.sees_processes
        lease_seconds = self.job.resources.lease_seconds
        for shard, last_heartbeat in self._dead_holders.items():
            if sees_deaths_at_once or now - max(last_heartbeat, task.watches_since) > lease_seconds:
                yield shard

    def _straggler_threshold(self, task: SimulatedTask) -> float:
        """Return the seconds after which a running attempt may get a second one. Infinity means never."""
        if not self.setting.speculation or self.job.kind.is_exclusive:
            return math.inf
        if task.straggler_seconds == math.inf:
            num_done = len(self.elapsed)
            # Fewer than 1 % more shards hardly move the percentile.
            if num_done > 1.01 * self._cached_threshold[0]:
                sampled_seconds = list(self.elapsed.values())[:: max(1, num_done // SAMPLE)]
                self._cached_threshold = (num_done, straggler_seconds(sampled_seconds))
            task.straggler_seconds = self._cached_threshold[1]
        return task.straggler_seconds

    # attempts

    def _attempt(self, task: SimulatedTask, shard: int, generation: int, pause: float = 0.0) -> None:
        """Lease a shard now, and schedule the end of the attempt, which starts after ``pause`` seconds."""
        setting = self.setting
        task.turn += 1
        task.shard = shard
        task.generation = generation
        task.num_attempts += 1
        task.since = setting.events.now
        task.attempt_began = task.since + pause
        self.folder.lease(task.crew.token, shard, {}, generation)
        self._running.setdefault(shard, []).append(task)
        self._attempts_by_age.append((task, task.turn))
        task.record = self._record(task)
        self.folder.write_attempt(task.record)
        # Decide how long the attempt takes, and whether it succeeds.
        seconds = self.seconds[shard] * task.factor
        faults = setting.cluster.faults
        if shard in faults.slow_shards and len(self.folder.by_shard[shard]) == 1:
            seconds *= faults.slow_factor
        finish = self._succeed
        if self.work.error_share and setting.rng.random() < self.work.error_share:
            seconds *= setting.rng.random()  # the error comes at a random point of the attempt
            finish = self._fail
        self._schedule(task, pause + seconds + self.work.overhead_seconds, functools.partial(finish, task))
        self._count_calls("lease", 1)
        self._count_calls("attempt", 1)

    def _record(self, task: SimulatedTask) -> dict[str, Any]:
        return {
            "shard": task.shard,
            "attempt": f"{task.crew.token}-{len(self.folder.tries):06x}",
            "rank": 0,
            "launch": task.crew.token,
            "host": self.setting.cluster.host(task),
            "task": task.index,
            "scheduler_id": f"{task.crew.token}_{task.index}",
            "memory_bytes": self.job.resources.memory_bytes,
            "time_seconds": task.crew.time_seconds,
            "pid": 0,
            "started": task.attempt_began,
            "outcome": "running",
        }

    def _succeed(self, task: SimulatedTask) -> None:
        """Commit a task's shard, and let other attempts at it give up at their next heartbeat."""
        shard = task.shard
        elapsed = self.setting.events.now - task.attempt_began
        self._release(task)
        self._count_calls("commit", 1)
        if not self.folder.commit({"shard": shard, "seconds": elapsed}):
            self._finish_attempt(task, "late", elapsed)
            return
        overhead = self.work.overhead_seconds + task.attempt_began - task.since
        self.setting.usage.spend("overhead", overhead, task.width, self.job.resources.cpus)
        task.since += overhead
        self.elapsed[shard] = elapsed
        for other in self._running.get(shard, []):
            delay = self.setting.rng.uniform(0, self._heartbeat_seconds)
            self._schedule(other, delay, functools.partial(self._give_up, other))
        self._finish_attempt(task, "done", elapsed)

    def _give_up(self, task: SimulatedTask) -> None:
        """End a task's attempt because another attempt has committed its shard."""
        elapsed = self.setting.events.now - task.attempt_began
        self._release(task)
        self._finish_attempt(task, "late", elapsed)

    def _fail(self, task: SimulatedTask) -> None:
        """End a task's attempt with an error. The task retries the shard later, unless it is quarantined."""
        shard = task.shard
        elapsed = self.setting.events.now - task.attempt_began
        self._release(task)
        task.record |= {"error": "simulated", "class": "error"}
        task.record["outcome"] = "error"
        if not self.folder.quarantine_if_due(shard):
            task.repeats.append(shard)
        self._finish_attempt(task, "error", elapsed)

    def _finish_attempt(self, task: SimulatedTask, outcome: str, elapsed: float) -> None:
        """Account for a finished attempt, and let the task continue."""
        self._spend(USEFUL if outcome == "done" else outcome, task)
        task.record |= {"outcome": outcome, "seconds": elapsed, "ended": self.setting.events.now}
        task.mean_seconds += (elapsed - task.mean_seconds) / task.num_attempts
        self.setting.usage.outcomes[outcome] += 1
        self._count_calls("attempt", 1)
        self._count_calls("heartbeat", int(elapsed / self._heartbeat_seconds))
        self._next(task)

    def _release(self, task: SimulatedTask) -> None:
        """Detach a task from its shard, which also invalidates the task's scheduled events."""
        runners = self._running[task.shard]
        runners.remove(task)
        if not runners:
            del self._running[task.shard]
        task.shard = -1
        task.turn += 1

    def _schedule(self, task: SimulatedTask, seconds: float, action: Callable[[], None]) -> None:
        """Schedule an action of a task, which is dropped if the task dies or changes activity first."""
        turn = task.turn

        def act() -> None:
            if task.turn == turn and task.alive:
                action()

        if seconds > 0:
            self.setting.events.after(seconds, act)
        else:
            action()

    def _spend(self, cause: str, task: SimulatedTask) -> None:
        """Charge the time since the task's last change of activity to ``cause``."""
        now = self.setting.events.now
        self.setting.usage.spend(cause, now - task.since, task.width, self.job.resources.cpus)
        task.since = now

    def _count_calls(self, kind: str, count: int) -> None:
        if count:
            self.setting.usage.touch(self.setting.events.now, kind, count)
