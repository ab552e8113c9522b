"""The room that a job's tasks have for temporary files: as the site states it, or as this machine has it."""

import shutil
import tempfile

from tokenmill.base import system
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor
from tokenmill.run_folder.jobs.job import Job

__all__: list[str] = []


def is_scratch_in_memory(job: Job, executor: Executor) -> bool:
    """Return whether the temporary files of a job's tasks count as their memory."""
    site = ExecutorAdapter(executor).site
    if site and site.for_job(job.resources).scratch_in_memory:
        return True
    return not executor.queues and system.is_in_memory(tempfile.gettempdir())


def find_scratch_bytes(job: Job, executor: Executor) -> int | None:
    """Return the room in ``TMPDIR`` of one of a job's nodes; None if it is not known."""
    site = ExecutorAdapter(executor).site
    if site and (stated := site.for_job(job.resources).scratch_bytes_per_node):
        return stated
    return None if executor.queues else shutil.disk_usage(tempfile.gettempdir()).free
