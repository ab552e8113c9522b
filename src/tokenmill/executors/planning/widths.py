"""Tasks, time and memory of a job's launches, and whether a launch that was queued on a guess falls short."""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace

from tokenmill.executors.graph import Node
from tokenmill.executors.job import Job
from tokenmill.executors.launch import Executor, Launch
from tokenmill.executors.planning.forecast import JobSize, granted_resources, num_tasks_of

__all__ = ["LaunchSizer"]

_MIN_GAIN_SECONDS = 120.0
"""Time that a wider launch must save: it loses the shards at work, and its place in the queue."""


class LaunchSizer:
    """Sizes the launches of a run.

    Args:
        nodes: its jobs.
        executor: starts tasks.
        size_of: job name -> its size, by what is known at the call.
    """

    def __init__(
        self, nodes: Mapping[str, Node], executor: Executor, size_of: Callable[[str], JobSize]
    ) -> None:
        self._nodes, self._executor, self._size_of = nodes, executor, size_of
        self._wide_enough: set[str] = set()

    def place(self, name: str) -> Job:
        """The job with the time and memory that its size asks for; its folder records them."""
        node = self._nodes[name]
        if not node.job.sized:
            return node.job
        job = replace(node.job, resources=granted_resources(node.job, self._size_of(name), self._executor))
        if job.resources != node.folder.job.resources:
            node.folder.write_job(job, node.identity, node.sources)
        return job

    def num_tasks(self, name: str) -> int:
        """Tasks for the shards that are left, or for the expected ones while there is no plan."""
        job, folder = self._nodes[name].job, self._nodes[name].folder
        if job.layout == "gang":
            return num_tasks_of(job, 1, self._executor)
        if (num_shards := folder.num_shards()) is not None:
            left = num_shards - len(folder.done() | folder.quarantined().keys())
        else:  # tasks without a shard end at once
            left = self._size_of(name).shards_to_queue(job)
        return num_tasks_of(job, left, self._executor)

    def falls_short(self, name: str, launch: Launch) -> str:
        """Tasks or memory that a launch lacks which was queued behind its parents; empty if it will do."""
        node = self._nodes[name]
        intent = node.folder.intent(launch.token)
        if launch.token in self._wide_enough or node.job.layout == "gang" or not intent.get("after"):
            return ""
        size = self._size_of(name)
        memory_bytes = self.place(name).resources.memory_bytes
        if node.job.sized and memory_bytes > intent["memory_bytes"]:
            return f"{memory_bytes:,} bytes of memory, not {intent['memory_bytes']:,}"
        wanted = num_tasks_of(node.job, size.num_shards, self._executor)
        if wanted <= launch.num_tasks:
            self._wide_enough.add(launch.token)
            return ""
        done = node.folder.done()
        left = size.num_shards - len(done)
        turns = math.ceil(left / launch.num_tasks) - math.ceil(left / wanted)
        seconds = float(node.folder.committed(max(done))["seconds"]) if done else 0.0
        if turns * max(seconds, size.seconds / size.num_shards) < _MIN_GAIN_SECONDS:
            return ""
        return f"{wanted:,} tasks, not {launch.num_tasks:,}"
