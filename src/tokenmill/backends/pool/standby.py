"""A pool's watch over the unfinished shards of its launch, at a cost by the node and not by the worker."""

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

__all__: list[str] = []

_Heartbeats = dict[int, dict[str, Any]]


class ShardWatch:
    """Finds the shards to take over.

    Args:
        folder: the job's folder.
        first: position of the pool's first worker.
        read_own: returns the present heartbeats of the pool's workers, by task.

    Attributes:
        candidates: the shards to take over as of the last listing, the most urgent one last.
        num_awaited: the unfinished shards that may yet become candidates; None before the first listing.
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
        self._expired: dict[int, int] | None = None
        """Task -> the number of its heartbeat, if that was too old when this watch began."""
        self._held_since: dict[tuple[int, int], float] = {}
        self.candidates: list[HeldShard] = []
        self.num_awaited: int | None = None

    def poll(self) -> None:
        """Update the attributes. The shards of a large job are listed once a lease, or for a reason."""
        is_small = (self._folder.num_shards() or 0) <= PER_GROUP
        if is_small or time.monotonic() - self._listed_at > self._lease_seconds or self._has_news():
            if self._straggler_seconds == float("inf"):
                self._straggler_seconds = measure_straggler_seconds(self._folder)
            self._list()

    def find_abandoned(self) -> None:
        """Look once for the shards of dead nodes, which may be too many for the pools that stand by."""
        if self._expired is None and self._has_news():
            self._list()

    def _has_news(self) -> bool:
        """Return whether the heartbeats show a further silent worker or straggler, or no work at all."""
        working = [each for each in self._read_heartbeats().values() if each["state"] == "working"]
        num_noticed = len(self._noticed)
        for each in working:
            is_silent = self._is_silent(each["task"], each)
            if is_silent or each["seconds"] > self._straggler_seconds:
                self._noticed.add((each["task"], each["shard"], is_silent))
        return len(self._noticed) > num_noticed or not working

    def _read_heartbeats(self) -> _Heartbeats:
        files = self._folder.heartbeat_files
        launch = self._first.launch
        checks_ages = self._expired is None and self._first.num_tasks > MANY_TASKS
        self._expired = self._expired or {}
        found: _Heartbeats = {}
        for sender in files.list_senders(launch):
            sent = files.read(launch, [sender])
            found |= sent
            if checks_ages and any(each["state"] == "working" for each in sent.values()):
                age = storage.age_seconds(files.locate(launch, sender), self._folder.url) or 0.0
                self._expired |= {
                    task: each["number"]
                    for task, each in sent.items()
                    if age + each.get("delay_seconds", 0.0) > self._lease_seconds
                }
        return found | self._read_own()

    def _is_silent(self, task: int, heartbeat: Mapping[str, Any] | None) -> bool:
        is_expired = heartbeat is not None and (self._expired or {}).get(task) == heartbeat["number"]
        return self.observer.is_silent(task, heartbeat) or is_expired

    def _list(self) -> None:
        self._listed_at = time.monotonic()
        unfinished = list_unfinished(self._folder)
        leases = self._folder.leased(self._first.launch)
        # Read last, or a worker that has just taken a lease would still seem idle, as if it had given up.
        heartbeats = self._read_heartbeats()
        holders = {(each["shard"], each.get("generation")): task for task, each in heartbeats.items()}
        held = []
        for shard in unfinished:
            lease = shard, leases.get(shard, -1)
            if shard not in leases:
                held.append(HeldShard(shard=shard, generation=-1, is_silent=True, seconds=0.0))
                continue
            try:
                task = holders[lease] if lease in holders else self.observer.find_holder(*lease)
            except InputError:  # the shard is done, and its lease was removed
                continue
            held.append(self._judge(lease, task, heartbeats.get(task)))
        self.num_awaited = sum(not is_suspect(each) for each in held)
        self.candidates = [each for each in held if choose_takeover([each], self._straggler_seconds)]
        random.shuffle(self.candidates)  # many pools may find the same ones
        self.candidates.sort(
            key=lambda each: (each.is_silent, -each.generation if each.is_silent else each.seconds)
        )

    def _judge(self, lease: tuple[int, int], task: int, heartbeat: Mapping[str, Any] | None) -> HeldShard:
        shard, generation = lease
        seconds = self._listed_at - self._held_since.setdefault(lease, self._listed_at)
        is_silent = self._is_silent(task, heartbeat)
        if heartbeat is not None:
            is_silent |= heartbeat["state"] == "idle"  # it does not return to a shard that it has failed
            if heartbeat["shard"] == shard:
                seconds = max(seconds, heartbeat["seconds"])
        return HeldShard(shard=shard, generation=generation, is_silent=is_silent, seconds=seconds)
