"""A job folder that keeps shard records in memory, for simulations of a hundred thousand shards.

The job and the records of launches are real files in a temporary folder, so the driver handles them as in a
real run.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Any

from tokenmill.operations.simulation.cluster import SimulatedTask
from tokenmill.operations.simulation.events import Events
from tokenmill.run_folder.evidence.records import (
    AttemptFailure,
)
from tokenmill.run_folder.files.commits import PER_SEGMENT
from tokenmill.run_folder.files.heartbeats import HeartbeatFiles, HeartbeatSender
from tokenmill.run_folder.files.layout import FileLayout
from tokenmill.run_folder.job_records import FORMAT
from tokenmill.run_folder.jobs.plan import Plan
from tokenmill.run_folder.ledger import JobFolder


class _SimulatedHeartbeats(HeartbeatFiles):
    """Heartbeats that are computed from the simulated tasks instead of read from files."""

    def __init__(self, folder: "SimulatedFolder") -> None:
        super().__init__(FileLayout(folder.url, lambda: False))
        self._folder = folder

    def list_senders(self, launch: str) -> list[HeartbeatSender]:
        return list(map(HeartbeatSender, self._folder.started_tasks(launch)))

    def read(self, launch: str, senders: Iterable[HeartbeatSender]) -> dict[int, dict[str, Any]]:
        found = (self._folder.heartbeat(launch, sender.first_task) for sender in senders)
        return {heartbeat["task"]: heartbeat for heartbeat in found if heartbeat}


class SimulatedFolder(JobFolder):
    """A job folder whose plan, leases, attempts and commits are kept in memory."""

    def __init__(self, url: str, num_shards: int, events: Events) -> None:
        super().__init__(url)
        self.size = num_shards
        """The number of shards."""
        self.events = events
        self.finished: set[int] = set()
        """The shards that are done."""
        self.tries: dict[str, Mapping[str, Any]] = {}
        """The record of each attempt, by the attempt's name."""
        self.by_shard: dict[int, list[Mapping[str, Any]]] = {}
        """The same records, by shard."""
        self.aside: dict[int, str] = {}
        """The failure message of each quarantined shard."""
        self.taken: dict[str, dict[int, int]] = {}
        """The newest lease generation, by launch token and shard."""
        self.stops = 0
        """The number of attempts that stopped on request."""
        self.reads = 0
        """The number of files and folders that the driver would have read."""
        self.beat_seconds = 10.0
        """The interval between a task's heartbeats."""
        self.pulses: dict[str, dict[int, SimulatedTask]] = {}
        """The tasks that have started, by launch token and task index."""
        self.seconds = 0.0
        """The total duration of the attempts that committed."""
        self.heartbeat_files = _SimulatedHeartbeats(self)
        self._planned = False
        self._published = False

    # the plan

    @cached_property
    def _plan(self) -> Plan:
        rows = [b'{"shard":%d,"pieces":{}}' % shard for shard in range(self.size)]
        return Plan({"files": {}}, rows)

    def publish_plan(self) -> None:
        """Mark the job as planned."""
        self._planned = True

    def ensure_plan(self) -> Plan:
        """Mark the job as planned, and return its plan."""
        self._planned = True
        return self._plan

    def plan(self) -> Plan:
        """Return the plan, whose shards have no input files."""
        self.reads += 1
        return self._plan

    def num_shards(self) -> int | None:
        """Return the number of shards, or None before the job is planned."""
        return self.size if self._planned else None

    # writes of tasks

    def lease(self, launch: str, shard: int, holder: Mapping[str, Any], generation: int = 0) -> bool:
        """Lease a shard within a launch. Returns False if another task has it."""
        generations = self.taken.setdefault(launch, {})
        if generation <= generations.get(shard, -1):
            return False
        generations[shard] = generation
        return True

    def leased(self, launch: str) -> dict[int, int]:
        """Return the newest lease generation of each shard that is leased within a launch."""
        self.reads += 1
        return dict(self.taken.get(launch, {}))

    def heartbeats(self, launch: str) -> dict[int, dict[str, Any]]:
        """Return the last heartbeat of each task of a launch, by task index."""
        return self.heartbeat_files.read(launch, self.heartbeat_files.list_senders(launch))

    def started_tasks(self, launch: str) -> list[int]:
        """Indices of the tasks of a launch that have written a heartbeat."""
        self.reads += 1
        return list(self.pulses.get(launch, {}))

    def heartbeat(self, launch: str, task: int) -> dict[str, Any] | None:
        """Last heartbeat of a task, if any."""
        self.reads += 1
        simulated_task = self.pulses.get(launch, {}).get(task)
        return None if simulated_task is None else self._heartbeat_of(simulated_task)

    def _heartbeat_of(self, task: SimulatedTask) -> dict[str, Any]:
        last_seen_at = self.events.now if task.alive else task.ended_at
        if task.ended_well:
            state = "ended"
        elif task.shard >= 0:
            state = "working"
        else:
            state = "idle"
        return {
            "task": task.index,
            "host": "simulated",
            "pid": 0,
            "process_started": "",
            "machine": "simulated",
            "number": 1 + int((last_seen_at - task.began_at) / self.beat_seconds),
            "state": state,
            "shard": task.shard if task.alive else task.last_shard,
            "seconds": max(0.0, last_seen_at - task.attempt_began),
            "uptime_seconds": last_seen_at - task.began_at,
            "rss_bytes": 0,
        }

    def write_attempt(self, record: Mapping[str, Any]) -> None:
        """Store or replace the record of an attempt. The driver rewrites the records of dead tasks."""
        self.tries[record["attempt"]] = record
        shard_records = self.by_shard.setdefault(record["shard"], [])
        shard_records[:] = [old for old in shard_records if old["attempt"] != record["attempt"]] + [record]

    def commit(self, record: Mapping[str, Any]) -> bool:
        """Mark a shard as done. Returns False if another attempt committed it first."""
        shard = int(record["shard"])
        if shard in self.finished:
            return False
        self.finished.add(shard)
        self.seconds += record["seconds"]
        return True

    # reads of the driver

    def attempts(self, part: str = "") -> list[dict[str, Any]]:
        """Return the attempt records, sorted by shard and start time.

        ``part`` selects one shard if it ends with a dot, as in ``00007.``, and otherwise the attempts with
        ``part`` in their name.
        """
        self.reads += 1
        if part.endswith("."):
            records = self.by_shard.get(int(part[:-1]), [])
        else:
            records = [record for record in self.tries.values() if part in str(record["attempt"])]
        self.reads += len(records)
        return sorted(map(dict, records), key=lambda record: (record["shard"], record["started"]))

    def rank_records(self, attempt: str) -> list[dict[str, Any]]:
        """Return the one record that a simulated gang has for all ranks of an attempt, in a list."""
        return [dict(self.tries[attempt])]

    def recent_attempts(self, part: str = "") -> list[dict[str, Any]]:
        """Return the same records as ``attempts``."""
        return self.attempts(part)

    def is_settled(self, shard: int) -> bool:
        """Whether a shard is done or quarantined."""
        return shard in self.finished or shard in self.aside

    def num_idle_launches(self) -> int:
        """Count the most recent consecutive launches in which no task leased a shard.

        Launches that waited for a parent launch are not counted.
        """
        num_idle = 0
        for launch in reversed(self.launch_order()):
            if self.taken.get(launch):
                break
            if not self.intent(launch)["after"]:
                num_idle += 1
        return num_idle

    def num_stopped(self) -> int:
        """Number of attempts that stopped on request."""
        return self.stops

    def done(self) -> set[int]:
        """Return a copy of the set of finished shards."""
        self.reads += 1 + self.size // PER_SEGMENT
        return set(self.finished)

    def fold_commits(self) -> int:
        """Do nothing, since records in memory need no packing into files."""
        return 0

    def tidy(self) -> None:
        """Do nothing, since a simulated job has no files to clean up."""

    def commits(self) -> Iterator[dict[str, Any]]:
        """Yield no commit records, since a simulated job writes no output."""
        return iter(())

    def quarantine(self, shard: int, reason: str | AttemptFailure) -> None:
        """Quarantine a shard."""
        self.aside.setdefault(shard, reason if isinstance(reason, str) else reason.message)

    def quarantined(self) -> dict[int, str]:
        """Return the failure message of each quarantined shard, by shard index."""
        self.reads += 1 + len(self.aside)
        return dict(self.aside)

    def manifest(self) -> dict[str, Any] | None:
        """Return the job's manifest, or None while the job is not complete."""
        if not self._published:
            return None
        return {
            "format": FORMAT,
            "name": self.record["job"]["name"],
            "num_shards": self.size,
            "outputs": [],
            "counters": {},
            "figures": [],
            "seconds": self.seconds,
        }

    def publish_manifest(self) -> bool:
        """Publish the manifest if every shard is done, and return whether it is published."""
        self._published = self._published or (self._planned and len(self.finished) == self.size)
        return self._published
