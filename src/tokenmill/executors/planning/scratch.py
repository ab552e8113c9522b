"""Find out how much space a job's tasks have for temporary files, and whether that space is in RAM.

On a cluster the site file states this. If the executor has no job queue, the tasks run on this machine, and
its temporary folder is measured.

``forecast`` and ``shortages`` use the answers to size a job's memory and to warn of a lack of space.
"""

import shutil
import tempfile

from tokenmill.base import system
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor
from tokenmill.run_folder.jobs.job import Job


def is_scratch_in_memory(job: Job, executor: Executor) -> bool:
    """Return whether a job's temporary files are in RAM, and so count towards its tasks' memory."""
    site = ExecutorAdapter(executor).site
    if site and site.for_job(job.resources).scratch_in_memory:
        return True
    return not executor.queues and system.is_in_memory(tempfile.gettempdir())


def find_scratch_bytes(job: Job, executor: Executor) -> int | None:
    """Return the bytes available in ``TMPDIR`` on one of a job's nodes, or None if unknown."""
    site = ExecutorAdapter(executor).site
    stated = site.for_job(job.resources).scratch_bytes_per_node if site else None
    if stated:
        return stated
    return None if executor.queues else shutil.disk_usage(tempfile.gettempdir()).free
