"""Expected input, shards and output of every job, also of those whose parents have not run yet."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from tokenmill.executors.graph import Node
from tokenmill.executors.job import Job, Resources
from tokenmill.executors.launch import Executor, Scheduler
from tokenmill.executors.ledger import JobFolder, input_files
from tokenmill.executors.plan import count_shards, load_header
from tokenmill.executors.planning.sizes import expected_shards, measured_input, sized_resources
from tokenmill.executors.sources import Source

__all__ = ["Forecast", "JobSize", "granted_resources", "num_tasks_of"]


@dataclass(frozen=True, kw_only=True)
class JobSize:
    """Size of one job."""

    input_bytes: float = 0.0
    """Stored bytes of its measured input."""
    num_shards: int = 1
    is_exact: bool = False
    """Whether the number of shards is certain; else it follows from the workloads of the parents."""
    seconds: float = 0.0
    """CPU seconds of all shards, by its workload; 0: unknown."""
    outputs: Mapping[str, float] = field(default_factory=dict)
    """Port -> bytes, for the ports that its workload lists."""
    is_final: bool = False
    """Whether its measured input exists, so that these figures stay."""

    def shards_to_queue(self, job: Job) -> int:
        """Shards to ask tasks for; while they are uncertain, tasks that the recipe names come first."""
        return self.num_shards if self.is_exact else job.resources.tasks or self.num_shards


class Forecast:
    """Sizes of the jobs of a run; each input is listed once.

    Args:
        nodes: jobs in order of the graph.
    """

    def __init__(self, nodes: Mapping[str, Node]) -> None:
        self._nodes = nodes
        self._names = {node.folder.url: name for name, node in nodes.items()}
        self._final: dict[str, JobSize] = {}

    def size(self, name: str) -> JobSize:
        """Size of a job, by what is known now.

        Raises:
            InputError: an input of the recipe is missing.
        """
        if name in self._final:
            return self._final[name]
        size = self._size(self._nodes[name])
        if size.is_final and size.is_exact:
            self._final[name] = size
        return size

    def _size(self, node: Node) -> JobSize:
        job, over = node.job, measured_input(node.job)
        if (num_shards := node.folder.num_shards()) is not None:
            listed = load_header(node.folder.at("plan.jsonl"))["files"].get(over, ())
            return _job_size(job, sum(row[2] for row in listed), num_shards, is_final=True)
        needed = {over, job.sharding.each if job.layout == "array" else ""} & node.sources.keys()
        files = {
            key: input_files(node.sources[key], key, node.folder.run_url)
            for key in needed
            if _exists(node.sources[key])
        }
        if over in needed - files.keys():
            num_bytes = self._expected_bytes(node.sources[over])
        else:
            num_bytes = sum(file.num_bytes for file in files.get(over, ()))
        is_final = over not in needed - files.keys()
        is_counted = job.sharding.mode == "count" and job.sharding.count > 0
        is_fixed = is_counted or job.layout == "gang" or job.sharding.mode == "whole"
        is_exact = needed - files.keys() <= ({over} if is_fixed else set())
        return _job_size(job, num_bytes, count_shards(job, files) if is_exact else None, is_final=is_final)

    def _expected_bytes(self, source: Source) -> float:
        parent = self.size(self._names[source.folder])
        if source.port:
            return parent.outputs.get(source.port, parent.input_bytes)
        return sum(parent.outputs.values()) or parent.input_bytes


def _exists(source: Source) -> bool:
    return not source.folder or JobFolder(source.folder).manifest() is not None


def _job_size(job: Job, num_bytes: float, exact_shards: int | None, *, is_final: bool) -> JobSize:
    num_shards, workload = exact_shards or expected_shards(job, num_bytes), job.workload
    return JobSize(
        input_bytes=num_bytes,
        num_shards=num_shards,
        is_exact=exact_shards is not None,
        seconds=num_shards * workload.seconds(num_bytes / num_shards) if workload else 0.0,
        outputs={port: share * num_bytes for port, share in workload.outputs.items()} if workload else {},
        is_final=is_final,
    )


def num_tasks_of(job: Job, num_shards: int, executor: Executor) -> int:
    """Tasks of a launch for so many shards, or the ranks of a gang."""
    if job.layout == "gang":
        return max(1, job.resources.tasks)
    return max(1, executor.num_tasks(job.resources.tasks_for(num_shards)))


def granted_resources(job: Job, size: JobSize, executor: Executor) -> Resources:
    """A job's resources, with the time and memory that its size asks for, as far as the cluster has them."""
    own = job.resources
    wanted = sized_resources(
        job, size.input_bytes, size.num_shards, num_tasks_of(job, size.num_shards, executor)
    )
    if wanted == own or not isinstance(executor, Scheduler):
        return wanted
    caps = replace(own, max_time_seconds=wanted.time_seconds, max_memory_bytes=wanted.memory_bytes)
    granted = executor.bounded(caps)
    return replace(own, time_seconds=granted.max_time_seconds, memory_bytes=granted.max_memory_bytes)
