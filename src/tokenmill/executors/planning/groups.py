"""Choose the jobs that share one allocation, so that a run waits in the queue less often.

The SLURM back end calls ``group_jobs``, which does not query the cluster. There are two kinds of groups:
small jobs that run one after another on the same nodes, and a trainer with its samplers, which must run at
once.

A job joins a group only if the group's first job waits for everything else that the job needs. So a group
starts no later than its first job would, and groups never wait for each other in a cycle.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tokenmill.executors.demands import JobGroup
from tokenmill.run_folder.jobs.job import Job

MAX_NODES = 32
"""The most nodes for a group of small jobs. Larger allocations wait longer than one-node array tasks."""
MAX_JOB_SECONDS = 3600
"""A job gets as many nodes as it needs to finish in this time, which is a typical wait in the queue."""
MAX_GROUP_SECONDS = 6 * 3600
MAX_IDLE_SHARE = 0.2
"""Share of a group's node-seconds in which nodes may have no work."""
_TIME_MARGIN = 3
"""Ratio of a time limit to the expected time."""
_START_SECONDS = 20
"""Time that is added to a job's estimate for starting its tasks."""


@dataclass(frozen=True, kw_only=True)
class JobDemand:
    """The resources and work of a job, as far as they decide whether it shares an allocation."""

    name: str
    parents: tuple[str, ...] = ()
    """Incomplete jobs that this job waits for."""
    section: str = ""
    """The section of the site file that applies to the job. Empty if the job may not share an allocation."""
    is_gang: bool = False
    trainer: str = ""
    """For a sampler, the name of the trainer job that must run at the same time."""
    num_beside: int = 0
    """For a sampler, the number of its tasks that fit on the trainer's nodes."""
    num_tasks: int = 1
    tasks_per_node: int = 1
    """Number of tasks that fit on one node."""
    num_shards: int = 1
    work_seconds: float = 0.0
    """Total time of all shards, or 0 if unknown."""
    time_seconds: int = 3600
    """The job's own time limit."""
    max_nodes: float = math.inf
    """The most nodes that the site gives one allocation."""

    @property
    def width(self) -> int:
        """Number of nodes that the job can keep busy."""
        return math.ceil(self.num_tasks / self.tasks_per_node)

    def estimate_seconds(self, num_nodes: int) -> float:
        """Return the job's expected run time on ``num_nodes`` nodes."""
        if not self.work_seconds:
            return self.time_seconds / _TIME_MARGIN
        num_rounds = math.ceil(self.num_shards / min(self.num_tasks, num_nodes * self.tasks_per_node))
        return _START_SECONDS + num_rounds * self.work_seconds / self.num_shards

    def count_nodes(self) -> int:
        """Return the fewest nodes on which the job finishes within ``MAX_JOB_SECONDS``.

        Returns 0 if the job cannot join a group of small jobs.
        """
        if not self.section or self.is_gang or self.trainer:
            return 0
        if not self.work_seconds:  # the work is unknown, so go by the job's request
            is_small = self.width == 1 and self.time_seconds <= MAX_JOB_SECONDS
            return 1 if is_small else 0
        counts = range(1, int(min(MAX_NODES, self.max_nodes)) + 1)
        return next((count for count in counts if self.estimate_seconds(count) <= MAX_JOB_SECONDS), 0)


def find_trainer(job: Job) -> str:
    """Return the name of the trainer that a sampler job generates for, or "" for any other job."""
    definition = job.config.get("definition")
    if job.kind.role != "sampler" or not isinstance(definition, Mapping):
        return ""
    rollouts = (definition.get("config") or {}).get("rollouts") or {}
    # Without these options the trainer samples by itself, and the sampler job ends at once.
    return job.partner if rollouts.get("num_parts") or rollouts.get("sampler") == "vllm" else ""


class JobPair(NamedTuple):
    """A trainer and its sampler, two jobs that must run at the same time."""

    trainer: Job
    sampler: Job

    def __str__(self) -> str:
        return f"{self.trainer.name} and {self.sampler.name}"

    @property
    def competes_for_gpus(self) -> bool:
        """Whether both jobs request GPUs."""
        return all(job.resources.mean_gpus for job in self)

    @property
    def num_gpus(self) -> int:
        """GPUs that the pair needs: the trainer's, plus one sampler task's, since one task is sufficient."""
        asked = self.trainer.resources
        return round(max(1, asked.tasks) * asked.mean_gpus) + self.sampler.resources.gpus

    def describe_fix(self, max_gpus: int) -> str:
        """Return ``--set`` overrides that let the training run on at most ``max_gpus`` GPUs."""
        name = self.trainer.name
        asked = self.trainer.resources
        without_sampler = (
            f"let the trainer do the sampling: --set 'jobs.{name}.config.rollouts+="
            "{sampler: engine, num_parts: 0}'"
        )
        if "vllm" in self.sampler.config:
            without_sampler += f" in place of the options of jobs.{self.sampler.name}"

        # Find the most ranks that fit next to one sampler task, and that suit the parallel layout and nodes.
        parallel = self.trainer.config.get("parallel", {})
        tp, pp, cp, ep = (parallel.get(axis, 1) for axis in ("tp", "pp", "cp", "ep"))
        num_ranks = (max_gpus - self.sampler.resources.gpus) // max(1, asked.gpus)
        rank_multiple = math.lcm(tp * pp * math.lcm(cp, ep), asked.tasks_per_node or 1)
        num_ranks -= num_ranks % rank_multiple
        if num_ranks < 1 or asked.parts:
            return without_sampler
        return f"--set jobs.{name}.resources.tasks={num_ranks}, or {without_sampler}"


def list_pairs(jobs: Iterable[Job]) -> list[JobPair]:
    """Return each sampler with its trainer, if both are among the jobs."""
    by_name = {job.name: job for job in jobs}
    return [
        JobPair(by_name[find_trainer(job)], job) for job in by_name.values() if find_trainer(job) in by_name
    ]


def find_gpu_partners(jobs: Iterable[Job]) -> set[str]:
    """Return the trainers with GPUs and their samplers, which share an allocation even on shared nodes."""
    return {job.name for pair in list_pairs(jobs) if pair.trainer.resources.mean_gpus for job in pair}


def find_partners(jobs: Iterable[Job], names: Collection[str]) -> set[str]:
    """Return the samplers and trainers without which the named jobs cannot work."""
    trainer_by_sampler = {job.name: trainer for job in jobs if (trainer := find_trainer(job))}
    samplers = {sampler for sampler, trainer in trainer_by_sampler.items() if trainer in names}
    return samplers | {trainer for sampler, trainer in trainer_by_sampler.items() if sampler in names}


def group_jobs(demands: Sequence[JobDemand]) -> list[JobGroup]:
    """Return the groups of two or more jobs; ``demands`` are in order of the graph.

    >>> first = JobDemand(name="a", section="cpu")
    >>> [group.jobs for group in group_jobs([first, JobDemand(name="b", parents=("a",), section="cpu")])]
    [('a', 'b')]
    """
    groups: list[JobGroup] = []
    done_after: dict[str, set[str]] = {}  # for each job, all jobs that are done when its allocation ends
    for first in demands:
        if first.name in done_after:
            continue
        awaited = {name for parent in first.parents for name in done_after[parent]}
        if first.is_gang:
            group = _add_samplers(first, demands, awaited)
        else:
            others = [other for other in demands if other.name not in done_after and other is not first]
            group = _add_followers(first, others, awaited)
        done_after |= dict.fromkeys(group.jobs, awaited | set(group.jobs))
        if len(group.jobs) > 1:
            groups.append(group)
    return groups


def _add_followers(first: JobDemand, others: Sequence[JobDemand], awaited: set[str]) -> JobGroup:
    """Return the group of ``first`` and the small jobs that can follow it in the same allocation."""
    members = [first]
    candidates = others if first.count_nodes() else ()
    for other in candidates:
        is_ready = set(other.parents) <= awaited | {job.name for job in members}
        if is_ready and other.section == first.section and _is_worthwhile([*members, other]):
            members.append(other)

    num_nodes = max(1, *(job.count_nodes() for job in members))
    seconds_with_margin = _TIME_MARGIN * sum(job.estimate_seconds(num_nodes) for job in members)
    time_limit = max(round(seconds_with_margin), *(job.time_seconds for job in members))
    num_tasks = tuple(min(job.num_tasks, num_nodes * job.tasks_per_node) for job in members)
    seconds = sum(job.estimate_seconds(num_nodes) for job in members if job.work_seconds)
    # If a job's work is unknown, one shard may take as long as the whole job.
    shard_seconds = max(
        _TIME_MARGIN * job.work_seconds / job.num_shards or job.estimate_seconds(1) for job in members
    )
    names = tuple(job.name for job in members)
    return JobGroup(
        jobs=names,
        num_tasks=num_tasks,
        num_nodes=num_nodes,
        seconds=seconds,
        time_seconds=time_limit,
        shard_seconds=shard_seconds,
    )


def _is_worthwhile(members: Sequence[JobDemand]) -> bool:
    """Whether all jobs are small and, one after the other, keep their nodes busy."""
    node_counts = [job.count_nodes() for job in members]
    if not all(node_counts):
        return False
    num_nodes = max(node_counts)
    seconds = sum(job.estimate_seconds(num_nodes) for job in members)
    idle_node_seconds = sum(
        max(0, num_nodes - job.width) * job.estimate_seconds(num_nodes) for job in members
    )
    return seconds <= MAX_GROUP_SECONDS and idle_node_seconds <= MAX_IDLE_SHARE * num_nodes * seconds


def _add_samplers(trainer: JobDemand, demands: Sequence[JobDemand], awaited: set[str]) -> JobGroup:
    """Return the group of a trainer and the samplers that can share its allocation."""
    members = [trainer]
    num_nodes = trainer.width
    candidates = demands if trainer.section else ()
    for sampler in candidates:
        if sampler.trainer != trainer.name or not sampler.section or not set(sampler.parents) <= awaited:
            continue
        # Only the first sampler gets the room that is left on the trainer's nodes.
        num_beside = sampler.num_beside if len(members) == 1 else 0
        num_extra_nodes = math.ceil((sampler.num_tasks - num_beside) / sampler.tasks_per_node)
        # Samplers without GPUs may use the spare cores of GPU nodes, but get no such nodes of their own.
        may_add_nodes = (
            sampler.section == trainer.section and num_nodes + num_extra_nodes <= trainer.max_nodes
        )
        if not num_extra_nodes or may_add_nodes:
            members.append(sampler)
            num_nodes += num_extra_nodes
    return JobGroup(
        jobs=tuple(job.name for job in members),
        num_tasks=tuple(job.num_tasks for job in members),
        num_nodes=num_nodes,
        seconds=trainer.time_seconds,
        time_seconds=trainer.time_seconds,
        is_concurrent=True,
    )


def count_waits(
    parents: Mapping[str, Sequence[str]],
    groups: Iterable[JobGroup],
    submissions: Mapping[str, int] | None = None,
) -> int:
    """Return the largest number of consecutive waits in the queue along any chain of jobs.

    ``parents`` maps each incomplete job, in graph order, to its parents. ``submissions`` gives the number of
    submissions for jobs that need several, one after another.

    >>> count_waits({"a": [], "b": ["a"], "c": ["a"]}, [])
    2
    """
    members_by_first = {group.jobs[0]: group.jobs for group in groups}
    num_waits: dict[str, int] = {}  # for each job, the waits up to and including its own
    for name, parent_names in parents.items():
        if name in num_waits:  # it shares the allocation of an earlier job
            continue
        num_earlier_waits = max((num_waits.get(parent, 0) for parent in parent_names), default=0)
        num_own_waits = (submissions or {}).get(name, 1)
        num_waits |= dict.fromkeys(members_by_first.get(name, (name,)), num_earlier_waits + num_own_waits)
    return max(num_waits.values(), default=0)
