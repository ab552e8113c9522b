"""Forecast the input size, shards and output size of every job, even before its parents have run.

The driver and ``tokenmill plan`` need these sizes to request tasks, time and memory for jobs that are queued
in advance. An input that exists is measured. A missing input is predicted from its parent's workload, which
gives a job's CPU time and output bytes as a function of its input bytes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.demands import JobSize
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.scratch import is_scratch_in_memory
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Job, Resources
from tokenmill.run_folder.jobs.plan import count_shards, load_header
from tokenmill.run_folder.jobs.sizes import (
    estimate_scratch,
    expected_shards,
    list_other_inputs,
    measured_input,
    sized_resources,
    with_other_inputs,
)
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder, input_files

_MAX_SURPRISE = 100
"""Safety factor on a forecast input size.

A job with the sharding mode "whole" certainly has one shard if this multiple of its input still fits in one.
"""


class Forecast:
    """Forecasts the sizes of a run's jobs, and caches final sizes so that inputs are listed only once.

    Args:
        nodes: jobs in order of the graph.
    """

    def __init__(self, nodes: Mapping[str, Node]) -> None:
        self._nodes = nodes
        self._name_by_folder = {node.folder.url: name for name, node in nodes.items()}
        self._final: dict[str, JobSize] = {}

    def size(self, name: str) -> JobSize:
        """Return the size of a job: measured if its input exists, else predicted from its parents.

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
        job = node.job
        # The names of the inputs whose size determines the job's work.
        sizing_inputs = {measured_input(job), *list_other_inputs(job)} & node.sources.keys()
        num_planned_shards = node.folder.num_shards()
        if num_planned_shards is None:
            return self._predict_size(node, sizing_inputs)
        # The job's plan lists the input files. The third value of each row is a file's size.
        planned_files = load_header(node.folder.at("plan.jsonl"))["files"]
        input_bytes = {
            key: sum(row[2] for row in planned_files.get(key, ())) for key in sorted(sizing_inputs)
        }
        return _job_size(job, input_bytes, num_planned_shards, is_final=True)

    def _predict_size(self, node: Node, sizing_inputs: set[str]) -> JobSize:
        """Return the size of a job that has not planned its shards yet."""
        job = node.job
        # The number of shards may depend on one more input, which ``sharding.each`` names.
        sharded_input = job.sharding.each if job.layout == "array" else ""
        relevant_inputs = {*sizing_inputs, sharded_input} & node.sources.keys()

        # 1. Measure the inputs that exist, and predict the others from their parent jobs.
        files = {
            key: input_files(node.sources[key], key, node.folder.run_url)
            for key in relevant_inputs
            if _exists(node.sources[key])
        }
        predicted_bytes = {
            key: self._expected_bytes(node.sources[key]) for key in sorted(sizing_inputs - files.keys())
        }
        measured_bytes = {
            key: sum(file.num_bytes for file in files[key]) for key in sorted(sizing_inputs & files.keys())
        }
        input_bytes: dict[str, float] = {**predicted_bytes, **measured_bytes}

        # 2. The number of shards is certain if all inputs exist, or if the missing ones cannot change it.
        has_given_count = job.sharding.mode == "count" and job.sharding.count > 0
        max_input_bytes = _MAX_SURPRISE * input_bytes.get(measured_input(job), 0)
        has_single_shard = job.sharding.mode == "whole" and expected_shards(job, max_input_bytes) == 1
        has_fixed_count = has_given_count or job.layout == "gang" or has_single_shard
        missing_inputs = relevant_inputs - files.keys()
        is_exact = not missing_inputs or (has_fixed_count and missing_inputs <= sizing_inputs)
        exact_shards = count_shards(job, files) if is_exact else None
        return _job_size(job, input_bytes, exact_shards, is_final=not predicted_bytes)

    def _expected_bytes(self, source: Source) -> float:
        """Predict the size of a parent job's output, which by default is that of the parent's input."""
        parent = self.size(self._name_by_folder[source.folder])
        if source.port:
            return parent.outputs.get(source.port, parent.input_bytes)
        return sum(parent.outputs.values()) or parent.input_bytes


def _exists(source: Source) -> bool:
    """Return whether an input is available now: it is an input of the recipe, or a complete job's output."""
    return not source.folder or JobFolder(source.folder).manifest() is not None


def _job_size(job: Job, sizes: Mapping[str, float], exact_shards: int | None, *, is_final: bool) -> JobSize:
    job = with_other_inputs(job, sizes)
    num_bytes = sizes.get(measured_input(job), 0)
    num_shards = exact_shards or expected_shards(job, num_bytes)
    workload = job.workload
    return JobSize(
        input_bytes=num_bytes,
        num_shards=num_shards,
        is_exact=exact_shards is not None,
        seconds=num_shards * workload.seconds(num_bytes / num_shards) if workload else 0.0,
        outputs={port: share * num_bytes for port, share in workload.outputs.items()} if workload else {},
        is_final=is_final,
        bytes_by_input=sizes,
    )


def with_full_workload(job: Job, size: JobSize, executor: Executor) -> Job:
    """Return the job with a workload that includes its other inputs and any RAM-backed scratch space."""
    job = with_other_inputs(job, size.bytes_by_input)
    scratch_bytes = estimate_scratch(job, size.shard_bytes)
    if job.workload and scratch_bytes and is_scratch_in_memory(job, executor):
        return replace(
            job, workload=replace(job.workload, memory_bytes=job.workload.memory_bytes + scratch_bytes)
        )
    return job


def num_tasks_of(job: Job, num_shards: int, executor: Executor) -> int:
    """Return the number of tasks to launch for ``num_shards``; for a gang, its number of ranks."""
    if job.layout == "gang":
        return max(1, job.resources.tasks)
    return max(1, ExecutorAdapter(executor).count_tasks(job.resources, num_shards))


def granted_resources(job: Job, size: JobSize, executor: Executor, partners: Sequence[Job] = ()) -> Resources:
    """Return a job's resources with the cores, time and memory that it needs, within the cluster's limits.

    Its ``partners`` are the trainer or the samplers that must run at the same time.
    """
    adapter = ExecutorAdapter(executor)
    job = with_full_workload(job, size, executor)
    if "cpus" in job.sized:  # the recipe leaves the number of cores open
        job = replace(job, resources=replace(job.resources, cpus=adapter.choose_cores(job, partners)))
    if adapter.limit_policy:
        job = adapter.limit_policy.fit_default_time(job)
    requested = job.resources
    wanted = sized_resources(
        job, size.input_bytes, size.num_shards, num_tasks_of(job, size.num_shards, executor)
    )
    if wanted == requested or adapter.scheduler is None:
        return wanted
    # ``bound_resources`` caps the maximum time and memory at the cluster's limits, so pass the wanted values
    # as those maxima.
    caps = replace(requested, max_time_seconds=wanted.time_seconds, max_memory_bytes=wanted.memory_bytes)
    granted = adapter.bound_resources(replace(job, resources=caps))
    return replace(requested, time_seconds=granted.max_time_seconds, memory_bytes=granted.max_memory_bytes)
