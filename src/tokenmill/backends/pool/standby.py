"""Find the shards that a pool's idle workers should take over from dead or slow workers.

The pool's agent polls a ``ShardWatch`` on behalf of all its workers, so the file system load grows with the
number of nodes rather than of workers.

A worker is *silent* if its heartbeats have stopped, and a *straggler* if its shard takes much longer than the
finished shards did. A lease is identified by its shard and its *generation*, which grows with each takeover.
"""

import random
import time
from collections.abc import Callable, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.leasing import MANY_TASKS, list_unfinished, measure_straggler_seconds
from tokenmill.run_folder.files.layout import PER_GROUP
from tokenmill.run_folder.leases import HeldShard, Observer, choose_takeover, is_suspect
from tokenmill.run_folder.ledger import JobFolder

_Heartbeats = dict[int, dict[str, Any]]


class ShardWatch:
    """Watches the leases and heartbeats of a launch to find the shards to take over.

    Args:
        folder: the job's folder.
        first: position of the pool's first worker.
        read_own: returns the current heartbeats of the pool's workers, by task index.

    Attributes:
        candidates: the shards to take over as of the last listing, with the most urgent shard last.
        num_awaited: number of unfinished shards that may still need a takeover. None before the first
            listing.
    """

    def __init__(self, folder: JobFolder, first: TaskPosition, read_own: Callable[[], _Heartbeats]) -> None:
        self._folder = folder
        self._first = first
        self._read_own = read_own
        self._lease_seconds = folder.job.resources.lease_seconds
        self.observer = Observer(folder, first.launch, self._lease_seconds)
        self._straggler_seconds = float("inf")
        self._listed_at = float("-inf")
        self._noticed: set[tuple[int, int, bool]] = set()
        """The (task, shard, is_silent) of each silent or straggling worker that has been seen."""
        self._expired: dict[int, int] | None = None
        """By task, the number of each heartbeat that had already expired when it was first read here."""
        self._held_since: dict[tuple[int, int], float] = {}
        """For each lease, as (shard, generation), the monotonic time of the first listing that showed it."""
        self.candidates: list[HeldShard] = []
        self.num_awaited: int | None = None

    def poll(self) -> None:
        """Update ``candidates`` and ``num_awaited``.

        Listing the shards of a large job is costly, so it happens only once per lease period or when the
        heartbeats show a change.
        """
        is_small = (self._folder.num_shards() or 0) <= PER_GROUP
        is_listing_old = time.monotonic() - self._listed_at > self._lease_seconds
        if is_small or is_listing_old or self._has_news():
            if self._straggler_seconds == float("inf"):  # no threshold is known yet
                self._straggler_seconds = measure_straggler_seconds(self._folder)
            self._list()

    def find_abandoned(self) -> None:
        """Check once for the shards of dead nodes, in a pool that does not poll regularly.

        There may be more such shards than the standby pools can take over.
        """
        has_read_heartbeats = self._expired is not None
        if not has_read_heartbeats and self._has_news():
            self._list()

    def _has_news(self) -> bool:
        """Return whether the heartbeats show a new silent worker, a new straggler, or nobody working."""
        working = [
            heartbeat for heartbeat in self._read_heartbeats().values() if heartbeat["state"] == "working"
        ]
        num_noticed = len(self._noticed)
        for heartbeat in working:
            is_silent = self._is_silent(heartbeat["task"], heartbeat)
            if is_silent or heartbeat["seconds"] > self._straggler_seconds:
                self._noticed.add((heartbeat["task"], heartbeat["shard"], is_silent))
        return len(self._noticed) > num_noticed or not working

    def _read_heartbeats(self) -> _Heartbeats:
        """Return the latest heartbeat of every task of the launch, by task index."""
        files = self._folder.heartbeat_files
        launch = self._first.launch
        # On the first read of a large launch, use the files' ages to recognise workers that are already dead.
        checks_ages = self._expired is None and self._first.num_tasks > MANY_TASKS
        self._expired = self._expired or {}
        heartbeats: _Heartbeats = {}
        for sender in files.list_senders(launch):
            sender_heartbeats = files.read(launch, [sender])
            heartbeats |= sender_heartbeats
            if checks_ages and any(
                heartbeat["state"] == "working" for heartbeat in sender_heartbeats.values()
            ):
                age = storage.age_seconds(files.locate(launch, sender), self._folder.url) or 0.0
                self._expired |= {
                    task: heartbeat["number"]
                    for task, heartbeat in sender_heartbeats.items()
                    if age + heartbeat.get("delay_seconds", 0.0) > self._lease_seconds
                }
        return heartbeats | self._read_own()

    def _is_silent(self, task: int, heartbeat: Mapping[str, Any] | None) -> bool:
        is_expired = heartbeat is not None and (self._expired or {}).get(task) == heartbeat["number"]
        return self.observer.is_silent(task, heartbeat) or is_expired

    def _list(self) -> None:
        """List the unfinished shards and their leases, and choose the candidates for a takeover."""
        self._listed_at = time.monotonic()
        unfinished = list_unfinished(self._folder)
        leases = self._folder.leased(self._first.launch)
        # Read the heartbeats after the leases. Otherwise a worker that has just taken a lease would still
        # look idle, as if it had abandoned the shard.
        heartbeats = self._read_heartbeats()
        task_by_lease = {
            (heartbeat["shard"], heartbeat.get("generation")): task for task, heartbeat in heartbeats.items()
        }
        held_shards = []
        for shard in unfinished:
            if shard not in leases:  # nobody has leased the shard, so it counts as abandoned
                held_shards.append(HeldShard(shard=shard, generation=-1, is_silent=True, seconds=0.0))
                continue
            lease = shard, leases[shard]
            try:
                task = task_by_lease[lease] if lease in task_by_lease else self.observer.find_holder(*lease)
            except InputError:  # the shard is done, and its lease was removed
                continue
            held_shards.append(self._judge(lease, task, heartbeats.get(task)))
        self.num_awaited = sum(not is_suspect(held) for held in held_shards)
        self.candidates = [held for held in held_shards if choose_takeover([held], self._straggler_seconds)]
        random.shuffle(self.candidates)  # so that pools with the same candidates try different ones first
        self.candidates.sort(key=_rank_urgency)

    def _judge(self, lease: tuple[int, int], task: int, heartbeat: Mapping[str, Any] | None) -> HeldShard:
        """Determine whether a lease's holder is silent, and for how long it has held the shard."""
        shard, generation = lease
        seconds = self._listed_at - self._held_since.setdefault(lease, self._listed_at)
        is_silent = self._is_silent(task, heartbeat)
        if heartbeat is not None:
            is_silent |= heartbeat["state"] == "idle"  # an idle holder has failed the shard and won't retry
            if heartbeat["shard"] == shard:
                seconds = max(seconds, heartbeat["seconds"])
        return HeldShard(shard=shard, generation=generation, is_silent=is_silent, seconds=seconds)


def _rank_urgency(held: HeldShard) -> tuple[bool, float]:
    """Return a sort key that grows with the urgency of taking over a shard.

    Abandoned shards are more urgent than stragglers. Among them, fewer earlier takeovers mean more urgency.
    Among stragglers, a longer run time does.
    """
    return held.is_silent, -held.generation if held.is_silent else held.seconds
