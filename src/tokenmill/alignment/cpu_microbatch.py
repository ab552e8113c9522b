"""Choose the microbatch size of an alignment job on CPUs, and keep that size for all of the job's attempts.

The size changes results by rounding, and a resumed job must end with exactly the weights of an undisturbed
job. So only the first attempt chooses, and ``open_session`` takes the first of these that exists::

    the job's record ──► the record of the job that it continues ──► a choice for this attempt's memory

The choice depends on the memory that the job has requested and that its machines have, but not on the memory
that happens to be free. The same command on the same machine therefore gives the same weights.
"""

import os
import socket
from collections.abc import Callable

from tokenmill import storage
from tokenmill.alignment.planning.fit import CPU_RESERVED_BYTES, choose
from tokenmill.alignment.planning.memory import Setup
from tokenmill.base import system
from tokenmill.executors.launch import is_queued
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import open_job_folder
from tokenmill.run_folder.lineage import find_job
from tokenmill.training.checkpointing.resumed import open_resumed

_RECORD_NAME = "cpu_microbatch.json"
"""The record is not in the folder ``progress``, since any file there means that the job has saved work."""
_MAX_MACHINE_SHARE = 0.75
"""Share of a machine's memory that a job counts on. The rest is for the system and for other programs."""


def choose_cpu_microbatch(task: Task, everyone: Group, build_setup: Callable[[], Setup]) -> int:
    """Return the maximum tokens of a microbatch for a job that leaves ``microbatch_tokens`` open.

    All ranks must call this function, and get the same result.

    Args:
        task: this rank's task.
        everyone: the group of all ranks.
        build_setup: returns the job's setup with its options still open. All ranks call it together.

    Raises:
        ConfigError: a model cannot be sharded as the setup asks.
        GangError: a rank is lost.
    """
    limit_bytes = gather_limit_bytes(task, everyone)
    fitting_tokens = choose(build_setup(), limit_bytes).setup.microbatch_tokens
    tokens = _keep_first_choice(task, fitting_tokens) if everyone.rank == 0 else None
    return int(gather_objects(tokens, everyone)[0])


def gather_limit_bytes(task: Task, everyone: Group) -> int:
    """Return the memory that every rank has for tensors. All ranks must call this function."""
    return _gather_memory_bytes(task, everyone) - CPU_RESERVED_BYTES


def _gather_memory_bytes(task: Task, everyone: Group) -> int:
    """Return the memory that every rank can count on: its request, or its share of a smaller machine."""
    resources = task.job.resources
    requested_bytes = min((part.memory_bytes for part in resources.parts), default=resources.memory_bytes)
    host = socket.gethostname()
    num_local_tasks = gather_objects(host, everyone).count(host)
    cgroup = system.find_memory_cgroup()
    if task.job.layout != "gang":
        # The job's other tasks may run on this machine too, one on each core. They take nothing from a task
        # that a scheduler has started: its cgroup is its own, or holds the requests of all packed tasks.
        num_tasks = min(resources.tasks or task.num_shards, task.num_shards, os.cpu_count() or 1)
        num_local_tasks = 1 if cgroup and _is_scheduled(task) else num_tasks
    machine_bytes = int(_MAX_MACHINE_SHARE * system.read_physical_bytes())
    if cgroup:
        machine_bytes = min(machine_bytes, cgroup[0])
    share_bytes = machine_bytes // max(1, num_local_tasks)
    # A request of 0 stands for all of a node's memory.
    return int(min(gather_objects(min(requested_bytes or share_bytes, share_bytes), everyone)))


def _is_scheduled(task: Task) -> bool:
    """Return whether the job's latest launch was given to a scheduler."""
    folder = open_job_folder(task)
    return any(is_queued(folder, launch) for launch in folder.launch_order()[-1:])


def _keep_first_choice(task: Task, fitting_tokens: int) -> int:
    """Return the size with which the work began. If the work begins now, record ``fitting_tokens``."""
    url = storage.join(task.job_url, _RECORD_NAME)
    tokens = _read_record(url)
    if tokens is None:
        inherited_tokens = _read_inherited(task)
        tokens = fitting_tokens if inherited_tokens is None else inherited_tokens
        storage.write_atomic(url, storage.dump_json({"microbatch_tokens": tokens}))
    if tokens > fitting_tokens:
        task.log.warning(
            "the job keeps its microbatches of %d tokens, so that its results stay the same, but it now has "
            "less memory. If it runs out of memory: --set jobs.%s.config.microbatch_tokens=%d",
            tokens,
            task.job.name,
            fitting_tokens,
        )
    elif tokens:
        task.log.info("microbatches of up to %d tokens", tokens)
    return tokens


def _read_inherited(task: Task) -> int | None:
    """Return the size of the job whose checkpoint this job continues, or None if there is none to keep."""
    resumed = open_resumed(task)
    writer_job = find_job(resumed.url, open_job_folder(task)) if resumed else None
    if writer_job is None:
        return None
    return _read_record(writer_job.at(_RECORD_NAME))


def _read_record(url: str) -> int | None:
    return int(storage.read_json(url)["microbatch_tokens"]) if storage.exists(url) else None
