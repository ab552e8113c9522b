"""The files that a run will make, and the calls by which its arrays load a shared file system.

The figures are those that ``tools.bench.file_system`` counts, rounded. Calls on input and output are not
among them, nor those of the libraries that an entry imports while it runs.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from tokenmill.operations.planning.needs import JobNeeds

__all__: list[str] = []

_CALLS_TO_START = 9000
"""Of a pool or of a task alone, most of them for imports."""
_CALLS_TO_START_WORKER = 15
_CALLS_PER_LEASE = {"pool": 50, "task": 80}
_CALLS_PER_SHARD = 30
_RECORDS_PER_WORKER = 3
"""The lease, the record and the log of its running attempt."""
_RECORDS_PER_JOB = 15
_HIGH_CALLS_PER_SECOND = 2000
"""Centres state no permitted rate. This is twice that of 20,000 packed workers with long shards."""


@dataclass(frozen=True, kw_only=True)
class FileLoad:
    """The key ``file_load`` of a plan's summary."""

    num_files: int = 0
    """The most files at one time, with checkpoints, if a shard writes one a port and none is released."""
    busiest_job: str = ""
    calls_per_second: float = 0.0
    """Calls of the busiest job beside its input and output, once it has started."""
    calls_to_start: int = 0
    is_packed: bool = False
    """Whether pools serve the workers of that job."""


def estimate_file_load(needs: Mapping[str, JobNeeds]) -> FileLoad:
    """Return the files of all jobs, and the calls of the array that makes the most in a second."""
    arrays = [each for each in needs.values() if each.job.layout == "array"]
    # The records of a job are folded when it ends, so only those of one job count.
    num_records = max(
        (each.preview.size.num_shards + _RECORDS_PER_WORKER * each.preview.tasks for each in arrays),
        default=0,
    )
    num_files = num_records + sum(_RECORDS_PER_JOB + _count_outputs(each) for each in needs.values())
    busiest = max(arrays, key=_estimate_rate, default=None)
    if busiest is None:
        return FileLoad(num_files=num_files)
    num_clients = _count_clients(busiest)
    return FileLoad(
        num_files=num_files,
        busiest_job=busiest.job.name,
        calls_per_second=_estimate_rate(busiest),
        calls_to_start=num_clients * _CALLS_TO_START + busiest.preview.tasks * _CALLS_TO_START_WORKER,
        is_packed=num_clients < busiest.preview.tasks,
    )


def check_file_load(load: FileLoad) -> list[str]:
    """Return a warning if the calls are so many that a centre may object."""
    if load.calls_per_second < _HIGH_CALLS_PER_SECOND:
        return []
    fix = f"--set jobs.{load.busiest_job}.resources.tasks=FEWER"
    if not load.is_packed:
        fix += ", or write packing: always in the site"
    return [f"{load.busiest_job} may overload a shared file system: {fix}"]


def _count_outputs(needs: JobNeeds) -> int:
    if needs.num_files:
        return needs.num_files
    num_writers = needs.preview.tasks if needs.job.layout == "gang" else needs.preview.size.num_shards
    return num_writers * max(1, len(needs.job.kind.contents))


def _count_clients(needs: JobNeeds) -> int:
    """Return the pools of an array, or its tasks if it has none."""
    preview = needs.preview
    if preview.group:
        return min(preview.tasks, preview.group.num_nodes)
    num_nodes = round(sum(quote.num_jobs * quote.tres.get("node", 1) for quote in preview.quotes))
    return min(preview.tasks, num_nodes or preview.tasks)


def _estimate_rate(needs: JobNeeds) -> float:
    num_clients = _count_clients(needs)
    per_lease = _CALLS_PER_LEASE["pool" if num_clients < needs.preview.tasks else "task"]
    lease_seconds = needs.job.resources.lease_seconds
    rate = num_clients * per_lease / lease_seconds
    if needs.duration:  # a short job is a burst, which counts as spread over a minute
        rate += needs.preview.size.num_shards * _CALLS_PER_SHARD / max(60.0, needs.seconds)
    return rate
