"""The sizes of jobs and of their groups, which the driver and an executor exchange."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol

from tokenmill.executors.launch import Launch
from tokenmill.run_folder.jobs.job import Job

if TYPE_CHECKING:
    from tokenmill.run_folder.graph import Node

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class JobSize:
    """Input, shards, work and output of one job, as far as they are known."""

    input_bytes: float = 0.0
    """Stored bytes of the input that determines the job's work; see ``sizes.measured_input``."""
    num_shards: int = 1
    is_exact: bool = False
    """Whether the number of shards is certain; else it follows from the workloads of the parents."""
    seconds: float = 0.0
    """CPU seconds of all shards, according to the job's workload; 0: unknown."""
    outputs: Mapping[str, float] = field(default_factory=dict)
    """Port -> bytes, for the output ports that the workload lists."""
    is_final: bool = False
    """Whether that input exists already, so that ``input_bytes`` will not change."""
    bytes_by_input: Mapping[str, float] = field(default_factory=dict)
    """Stored bytes of that input, and of the ``other_inputs`` of the job's workload."""

    @property
    def shard_bytes(self) -> float:
        """The mean share of a shard in ``input_bytes``."""
        return self.input_bytes / max(1, self.num_shards)

    def shards_to_queue(self, job: Job) -> int:
        """Return the number of shards for which to request tasks.

        While the number is only a forecast, the recipe's own number of tasks takes precedence.
        """
        return self.num_shards if self.is_exact else job.resources.tasks or self.num_shards


@dataclass(frozen=True, kw_only=True)
class JobGroup:
    """Jobs that share one allocation, which is requested in the section of the first."""

    jobs: tuple[str, ...]
    num_tasks: tuple[int, ...]
    """The tasks of each job for which the nodes have room."""
    num_nodes: int
    seconds: float
    """Expected time of the jobs whose work is known; of a trainer, its time limit."""
    time_seconds: int
    """Time limit."""
    shard_seconds: float = 0.0
    """Time to allow for the longest shard, and so for an allocation that is shortened."""
    is_concurrent: bool = False
    """Whether the jobs must all run at once."""


class OpenJob(NamedTuple):
    """A job that is not complete."""

    node: "Node"
    launch: Launch | None = None
    """The launch that it would get by itself; None if it gets none now."""
    size: JobSize = JobSize()


class GroupSubmitter(Protocol):
    """Requests one allocation for several jobs."""

    def applies(self, launch: Launch) -> bool:
        """Return whether the site lets the job of a launch share an allocation."""

    def group(self, jobs: Mapping[str, OpenJob]) -> list[JobGroup]:
        """Choose the jobs that share; ``jobs`` are in order of the graph."""

    def preview(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> tuple[str, float, float]:
        """Return the script that would be submitted, and the core-hours and GPU-hours that it asks for."""

    def submit(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> list[Launch]:
        """Queue a group and return a launch for each job; none if the first is to be submitted alone."""
