"""Data types for the size of a job, and for groups of jobs that share one allocation.

The driver and the executor exchange these types. The driver describes the unfinished jobs, and the executor's
``GroupSubmitter`` chooses which of them to submit together. A job's workload is its estimate of CPU time and
output size for a given input. A port is a named output of a job.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol

from tokenmill.executors.launch import Launch
from tokenmill.run_folder.jobs.job import Job

if TYPE_CHECKING:
    from tokenmill.run_folder.graph import Node


@dataclass(frozen=True, kw_only=True)
class JobSize:
    """Input, shards, work and output of one job, as far as they are known."""

    input_bytes: float = 0.0
    """Stored bytes of the input that determines the job's work; see ``sizes.measured_input``."""
    num_shards: int = 1
    is_exact: bool = False
    """Whether ``num_shards`` is certain, rather than forecast from the workloads of the parent jobs."""
    seconds: float = 0.0
    """CPU seconds for all shards according to the job's workload, or 0 if unknown."""
    outputs: Mapping[str, float] = field(default_factory=dict)
    """Expected size in bytes of each output port that the workload lists, by port name."""
    is_final: bool = False
    """Whether the job's input exists already, so that ``input_bytes`` will not change."""
    bytes_by_input: Mapping[str, float] = field(default_factory=dict)
    """Stored bytes by input name, for the main input and the ``other_inputs`` of the job's workload."""

    @property
    def shard_bytes(self) -> float:
        """The mean number of input bytes per shard."""
        return self.input_bytes / max(1, self.num_shards)

    def shards_to_queue(self, job: Job) -> int:
        """Return the number of shards for which to request tasks.

        While the number of shards is only a forecast, the job's ``resources.tasks`` takes precedence if it is
        set.
        """
        if self.is_exact:
            return self.num_shards
        return job.resources.tasks or self.num_shards


@dataclass(frozen=True, kw_only=True)
class JobGroup:
    """Jobs that share one allocation, which is requested with the site settings for the first job."""

    jobs: tuple[str, ...]
    num_tasks: tuple[int, ...]
    """For each job, the number of its tasks that fit on the nodes."""
    num_nodes: int
    seconds: float
    """Expected run time of the jobs whose work is known. A training job counts with its time limit."""
    time_seconds: int
    """Time limit of the allocation."""
    shard_seconds: float = 0.0
    """Time to allow for the longest shard, which is also the minimum for a shortened allocation."""
    is_concurrent: bool = False
    """Whether the jobs must all run at once."""


class OpenJob(NamedTuple):
    """An unfinished job, as the driver offers it to the ``GroupSubmitter`` for a shared allocation."""

    node: "Node"
    launch: Launch | None = None
    """The launch that the job would get if submitted alone, or None if it would get none now."""
    size: JobSize = JobSize()


class GroupSubmitter(Protocol):
    """Requests one allocation for several jobs."""

    def applies(self, launch: Launch) -> bool:
        """Return whether the site lets the job of a launch share an allocation."""

    def group(self, jobs: Mapping[str, OpenJob]) -> list[JobGroup]:
        """Choose the groups of jobs that share an allocation. ``jobs`` must be in graph order."""

    def preview(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> tuple[str, float, float]:
        """Return the script that would be submitted, and the core-hours and GPU-hours that it asks for."""

    def submit(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> list[Launch]:
        """Submit a group, and return a launch for each of its jobs.

        An empty list means that the first job should be submitted alone.
        """
