"""Choose the number of tasks, the time limit and the memory of each launch of a job.

The driver uses ``LaunchSizer``. A job that is queued behind its parents is sized from a forecast of their
outputs. Once the parents are complete, ``falls_short`` checks whether that launch has turned out too small.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from tokenmill.executors.demands import JobSize
from tokenmill.executors.launch import Executor, Launch
from tokenmill.executors.planning.forecast import granted_resources, num_tasks_of
from tokenmill.executors.planning.groups import find_partners
from tokenmill.executors.planning.shortages import describe_shortages
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Job

_MIN_GAIN_SECONDS = 120.0
"""Time that more tasks must save to justify a relaunch, which loses running shards and a queue position."""


class LaunchSizer:
    """Chooses the tasks, time and memory for the launches of a run.

    Args:
        nodes: the run's jobs, by name.
        executor: starts tasks.
        size_of: returns the current forecast for a job's name.
    """

    def __init__(
        self, nodes: Mapping[str, Node], executor: Executor, size_of: Callable[[str], JobSize]
    ) -> None:
        self._nodes = nodes
        self._executor = executor
        self._size_of = size_of
        self._wide_enough: set[str] = set()  # tokens of the launches that are known to have enough tasks

    def place(self, name: str) -> Job:
        """Return the job with the time and memory that its size needs, and record them in its folder."""
        node = self._nodes[name]
        if not node.job.sized:
            return node.job
        partners = []
        if "cpus" in node.job.sized:
            names = find_partners([other.job for other in self._nodes.values()], {name})
            partners = [other.job for other_name, other in self._nodes.items() if other_name in names]
        size = self._size_of(name) if node.job.workload else JobSize()  # avoids listing the inputs needlessly
        resources = granted_resources(node.job, size, self._executor, partners)
        if self._executor.queues and size.is_final:  # the input may be larger than the plan expected
            for line in describe_shortages(node.job, size, self._executor):
                warn_once(line)
        job = replace(node.job, resources=resources)
        if job.resources != node.folder.job.resources:
            node.folder.write_job(job, node.identity, node.sources, node.edits)
        return job

    def num_tasks(self, name: str) -> int:
        """Return the number of tasks for the remaining shards, or for the expected ones before planning."""
        job = self._nodes[name].job
        folder = self._nodes[name].folder
        if job.layout == "gang":
            return num_tasks_of(job, 1, self._executor)
        num_shards = folder.num_shards()
        if num_shards is not None:
            num_left = num_shards - len(folder.done() | folder.quarantined().keys())
        else:  # too many tasks do little harm: those without a shard end at once
            num_left = self._size_of(name).shards_to_queue(job)
        return num_tasks_of(job, num_left, self._executor)

    def partner_slots(self, launches: Iterable[Launch], live: set[str], next_job: str = "") -> dict[str, int]:
        """Return the queue slots to keep free for partner jobs that are not launched yet, by job name.

        A partner is the trainer or sampler that a live launch, or ``next_job``, needs in order to work.
        """
        launched = {launch.folder.job.name for launch in launches if launch.token in live}
        partners = find_partners([node.job for node in self._nodes.values()], launched | {next_job})
        return {
            name: 1 if node.job.layout == "gang" else self.num_tasks(name)
            for name, node in self._nodes.items()
            if name in partners - launched and node.folder.manifest() is None
        }

    def falls_short(self, name: str, launch: Launch) -> str:
        """Describe the memory or the tasks that a launch lacks, or return "" if it is large enough.

        Only a launch that was queued behind its parents is checked, since it was sized from a forecast.
        """
        node = self._nodes[name]
        intent = node.folder.intent(launch.token)
        if launch.token in self._wide_enough or node.job.layout == "gang" or not intent.get("after"):
            return ""
        size = self._size_of(name)
        memory_bytes = self.place(name).resources.memory_bytes
        if node.job.workload and node.job.sized and memory_bytes > intent["memory_bytes"]:
            return f"{memory_bytes:,} bytes of memory, not {intent['memory_bytes']:,}"
        wanted = num_tasks_of(node.job, size.num_shards, self._executor)
        if wanted <= launch.num_tasks:
            self._wide_enough.add(launch.token)
            return ""

        # More tasks justify a new launch only if they save enough time. In a round, each task does one shard.
        done = node.folder.done()
        num_left = size.num_shards - len(done)
        saved_rounds = math.ceil(num_left / launch.num_tasks) - math.ceil(num_left / wanted)
        measured_seconds = float(node.folder.committed(max(done))["seconds"]) if done else 0.0
        shard_seconds = max(measured_seconds, size.seconds / size.num_shards)
        if saved_rounds * shard_seconds < _MIN_GAIN_SECONDS:
            return ""
        return f"{wanted:,} tasks, not {launch.num_tasks:,}"
