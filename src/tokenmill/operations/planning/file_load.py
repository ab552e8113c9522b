"""Estimate how many files a run creates, and how many calls it makes to a shared file system.

The summary of a plan shows these numbers, and warns if they are high. The constants are rounded counts from
``tools.bench.file_system``. They cover tokenmill's own bookkeeping in array jobs. They exclude calls for
input and output, and those of libraries that an entry imports while it runs. A *pool* runs several workers on
one node and does their bookkeeping together.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from tokenmill.operations.planning.needs import JobNeeds

_CALLS_TO_START = 9000
"""File system calls to start a pool or a single task. Most of them are for imports."""
_CALLS_TO_START_WORKER = 15
_CALLS_PER_LEASE = {"pool": 50, "task": 80}
"""File system calls of one pool, or of one task without a pool, in each period of ``lease_seconds``."""
_CALLS_PER_SHARD = 30
_RECORDS_PER_WORKER = 3
"""Files of a worker's running attempt: its lease, its record and its log."""
_RECORDS_PER_JOB = 15
_HIGH_CALLS_PER_SECOND = 2000
"""Rate of calls from which a plan warns.

Computing centres state no permitted rate. This is twice the rate of 20,000 packed workers with long shards.
"""


@dataclass(frozen=True, kw_only=True)
class FileLoad:
    """A run's estimated load on the file system, which is ``file_load`` in a plan's summary."""

    num_files: int = 0
    """Peak number of files, including checkpoints.

    Unless a job has its own estimate, it assumes that a shard writes one file for each output. It also
    assumes that no output is deleted during the run.
    """
    busiest_job: str = ""
    calls_per_second: float = 0.0
    """File system calls per second of the busiest job after its start, excluding input and output."""
    calls_to_start: int = 0
    is_packed: bool = False
    """Whether the workers of the busiest job run in pools."""


def estimate_file_load(needs: Mapping[str, JobNeeds]) -> FileLoad:
    """Estimate the files of all jobs, and the file system calls of the busiest array job."""
    arrays = [job_needs for job_needs in needs.values() if job_needs.job.layout == "array"]
    # A job's records are packed into archives when it ends, so only those of the largest job count.
    num_records = max(
        (array.preview.size.num_shards + _RECORDS_PER_WORKER * array.preview.tasks for array in arrays),
        default=0,
    )
    num_files = num_records + sum(
        _RECORDS_PER_JOB + _count_outputs(job_needs) for job_needs in needs.values()
    )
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
    """Return a warning if the rate of file system calls is so high that a computing centre may object."""
    if load.calls_per_second < _HIGH_CALLS_PER_SECOND:
        return []
    fix = f"--set jobs.{load.busiest_job}.resources.tasks=FEWER"
    if not load.is_packed:
        fix += ", or set packing: always in the site's file"
    return [f"{load.busiest_job} may overload a shared file system: {fix}"]


def _count_outputs(needs: JobNeeds) -> int:
    """Estimate a job's output files: its own estimate, or one per output and per shard or rank."""
    if needs.num_files:
        return needs.num_files
    num_writers = needs.preview.tasks if needs.job.layout == "gang" else needs.preview.size.num_shards
    return num_writers * max(1, len(needs.job.kind.contents))


def _count_clients(needs: JobNeeds) -> int:
    """Return the number of an array job's file system clients: its pools, or else its tasks."""
    preview = needs.preview
    if preview.group:
        return min(preview.tasks, preview.group.num_nodes)
    num_nodes = round(sum(quote.num_jobs * quote.tres.get("node", 1) for quote in preview.quotes))
    return min(preview.tasks, num_nodes or preview.tasks)


def _estimate_rate(needs: JobNeeds) -> float:
    """Estimate the file system calls per second of an array job."""
    num_clients = _count_clients(needs)
    per_lease = _CALLS_PER_LEASE["pool" if num_clients < needs.preview.tasks else "task"]
    lease_seconds = needs.job.resources.lease_seconds
    rate = num_clients * per_lease / lease_seconds
    if needs.duration:  # the calls of a short job are a burst, and are averaged over a minute
        rate += needs.preview.size.num_shards * _CALLS_PER_SHARD / max(60.0, needs.seconds)
    return rate
