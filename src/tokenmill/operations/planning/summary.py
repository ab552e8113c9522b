"""Summarize the plan of a run: its time, hardware, disk space and cost, and what would stop it.

`tokenmill plan` shows this summary first. It adds up the needs of the incomplete jobs, and compares them with
the machine or the cluster. ``summary_text`` formats the result.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill.base.jit.ahead import needs_compiling
from tokenmill.errors import FixScope
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.preview import JobPreview
from tokenmill.executors.demands import JobGroup
from tokenmill.executors.frozen.snapshot import estimate_snapshot_bytes
from tokenmill.executors.kernel_needs import list_kernel_needs
from tokenmill.executors.launch import Executor
from tokenmill.executors.machine_gpus import read_device
from tokenmill.executors.planning.estimate import JobEstimate
from tokenmill.executors.planning.groups import count_waits
from tokenmill.executors.planning.node_range import find_longest_range
from tokenmill.executors.sites.billing import GPU, BilledHours
from tokenmill.operations.billing.planned import (
    check_hours,
    check_idle_cores,
    count_allocated,
    estimate_chain_seconds,
    estimate_charges,
)
from tokenmill.operations.planning.file_load import FileLoad, check_file_load, estimate_file_load
from tokenmill.operations.planning.needs import JobNeeds, Machine, estimate_needs, find_machine, wall_seconds
from tokenmill.operations.planning.prediction import stat_file_system
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.reporting import units

# A long training job needs many submissions on any cluster, so warn only if the time limit is unusually
# short.
_MANY_SUBMISSIONS = 20
_MAX_NAMED_JOBS = 3
_SHORT_LIMIT_SECONDS = 4 * 3600


@dataclass(frozen=True, kw_only=True)
class PlanSummary:
    """Totals over the incomplete jobs of a run. This is the key ``summary`` of ``plan --json``."""

    num_jobs: int
    num_complete: int
    seconds: float | None
    """Wall time in seconds, excluding waits in a queue. None if the run's main work has no estimate."""
    known_seconds: float
    """Wall time of the jobs that have an estimate."""
    longest_job: str
    longest_seconds: float
    basis: str
    """Source of the longest job's time estimate, as in ``Duration.basis``."""
    not_estimated: tuple[str, ...]
    """Names of the jobs whose time is unknown, with those that may dominate the run first."""
    is_queued: bool
    needs_compiling: bool
    """Whether kernels must be compiled first, once for the machine. That time is not counted."""
    runs_on: str
    """A description of the machine or cluster, and of the largest job's resources."""
    disk_bytes: int
    """Peak number of bytes that are added to the run folder, if no output is deleted during the run."""
    free_bytes: int | None
    """Free bytes on the run folder's file system. None for an object store."""
    core_hours: float
    gpu_hours: float
    cost: float | None
    """Price of the core-hours and GPU-hours. None unless the site has prices."""
    is_refused: bool
    """Whether planning ends with an error. The reason is the first of ``stops``."""
    stops: tuple[str, ...]
    """Reasons why the run would be refused or is expected to fail."""
    warnings: tuple[str, ...]
    machine_stops: tuple[str, ...] = ()
    """The ``stops`` that concern only the disk of the machine that makes the plan."""
    unchecked: tuple[str, ...] = ()
    """The checks that could not be made here, such as those that need the cluster."""
    num_waits: int = 0
    """Number of consecutive waits in the queue, including those of jobs that outlast their time limit."""
    groups: tuple[JobGroup, ...] = ()
    """The jobs that share allocations."""
    task_core_hours: float = 0.0
    """The part of ``core_hours`` that tasks request. The other cores are idle on whole or spare nodes."""
    billing_hours: Mapping[str, float] = field(default_factory=dict)
    """Hours billed to each account, by the site's billing weights. The default account has an empty name."""
    file_load: FileLoad = field(default_factory=FileLoad)
    """The estimated number of files, and of calls to a cluster's file system."""
    repeats: str = ""
    """A description of the most repeated data source in pretraining and in fine-tuning, or empty."""
    node_range: Mapping[str, Any] = field(default_factory=dict)
    """The longest ``job`` with a range of nodes, and the nodes, ranks and seconds at its two ``ends``."""


def summarize_plan(
    recipe: Recipe,
    previews: Sequence[JobPreview],
    estimates: Mapping[str, JobEstimate],
    executor: Executor,
    run_url: str,
) -> PlanSummary:
    """Add up the previews and estimates of a recipe's jobs, and compare them with what is available."""
    machine = find_machine(executor)
    needs = estimate_needs(recipe, previews, estimates, machine)
    num_slots = math.inf if executor.queues else max(1, executor.free_slots())
    allocation = ExecutorAdapter(executor).sum_allocation()
    shared = machine
    if allocation and allocation.num_cores:  # its jobs take turns on its nodes, as they would on one machine
        shared = Machine(num_cores=allocation.num_cores, num_gpus=allocation.num_gpus)
    seconds = max(wall_seconds(needs, shared, num_slots), estimate_chain_seconds(needs))
    unknown_main_jobs = _find_unknown_main_work(needs, estimates)
    unknown_minor_jobs = [
        name for name, job_needs in needs.items() if not job_needs.duration and name not in unknown_main_jobs
    ]
    longest = max(needs.values(), key=lambda job_needs: job_needs.seconds, default=None)

    # Compare the disk space of the jobs, and of a snapshot of the code, with the free space.
    disk_bytes = round(sum(job_needs.disk_bytes for job_needs in needs.values()))
    if needs and ExecutorAdapter(executor).freezer:
        disk_bytes += estimate_snapshot_bytes(run_url)
    disk = stat_file_system(run_url)
    free_bytes = disk.f_bavail * disk.f_frsize if disk else None

    # Collect what would stop the run, and the warnings. Several jobs may give the same warning.
    stops, warnings = _find_obstacles(needs, estimates, machine)
    machine_stops = tuple(_check_disk(disk_bytes, free_bytes))
    warnings += check_hours(needs, executor) + check_idle_cores(needs)
    warnings += dict.fromkeys(text for estimate in estimates.values() for text in estimate.warnings)
    file_load = estimate_file_load(needs)
    if executor.queues:
        warnings += check_file_load(file_load) + _check_time_limits(needs)
    elif allocation and 0 < allocation.seconds < _SHORT_LIMIT_SECONDS:
        warnings += _check_allocation_limit(seconds, allocation.seconds)

    groups = tuple(dict.fromkeys(preview.group for preview in previews if preview.group))
    return PlanSummary(
        num_jobs=len(previews),
        num_complete=len(previews) - len(needs),
        seconds=None if unknown_main_jobs else seconds,
        known_seconds=seconds,
        longest_job=longest.job.name if longest else "",
        longest_seconds=longest.seconds if longest else 0.0,
        basis=longest.duration.basis if longest and longest.duration else "",
        not_estimated=(*unknown_main_jobs, *unknown_minor_jobs),
        is_queued=executor.queues,
        num_waits=_count_waits(needs, groups) if executor.queues else 0,
        groups=groups,
        file_load=file_load,
        repeats=_describe_repeats(recipe, estimates),
        node_range=find_longest_range(estimates),
        needs_compiling=needs_compiling(list_kernel_needs(job_needs.job for job_needs in needs.values())),
        runs_on=_describe_machine_or_site(executor, machine) + _describe_request(needs, estimates, machine),
        disk_bytes=disk_bytes,
        free_bytes=free_bytes,
        **_estimate_costs(needs, machine, executor, seconds),
        stops=(*stops, *machine_stops),
        machine_stops=machine_stops,
        is_refused=any(
            estimate.error or (estimate.problem and estimate.is_certain) for estimate in estimates.values()
        ),
        warnings=(*warnings, *(recipe.budget.warnings if recipe.budget else ())),
    )


def _describe_repeats(recipe: Recipe, estimates: Mapping[str, JobEstimate]) -> str:
    """Describe the most repeated data source, separately for pretraining and for fine-tuning.

    Otherwise the intended epochs of fine-tuning would hide that pretraining has exhausted a source.
    """
    pretraining: dict[str, JobEstimate] = {}
    fine_tuning: dict[str, JobEstimate] = {}
    for job in recipe.jobs:
        if job.name not in estimates or not estimates[job.name].epochs:
            continue
        if role_of_entry(job.entry).name == "pretraining":
            pretraining[job.name] = estimates[job.name]
        else:
            fine_tuning[job.name] = estimates[job.name]
    return "; ".join(filter(None, [_describe_most_read(pretraining), _describe_most_read(fine_tuning)]))


def _describe_most_read(estimates: Mapping[str, JobEstimate]) -> str:
    """Describe the data source with the most epochs, or return an empty string if none is repeated."""
    candidates = [
        (epochs, source, job)
        for job, estimate in estimates.items()
        for source, epochs in estimate.epochs.items()
    ]
    epochs, source, job = max(candidates, key=lambda candidate: candidate[0], default=(0.0, "", ""))
    return f"about {epochs:,.1f} epochs of {source} by the end of {job}" if round(epochs, 1) > 1 else ""


def _check_time_limits(needs: Mapping[str, JobNeeds]) -> list[str]:
    """Return a warning for the job that a short time limit sends back to the queue most often."""
    short = [
        job_needs for job_needs in needs.values() if job_needs.preview.limit_seconds < _SHORT_LIMIT_SECONDS
    ]
    worst = max(short, key=lambda job_needs: job_needs.num_submissions, default=None)
    if worst is None or worst.num_submissions < _MANY_SUBMISSIONS:
        return []
    return [
        f"{worst.job.name} waits in the queue {worst.num_submissions:,} times, since its time limit is "
        f"{worst.preview.limit_seconds / 60:.0f} min; if the partition allows more: --time 24:00:00"
    ]


def _check_allocation_limit(run_seconds: float, limit_seconds: float) -> list[str]:
    """Return a warning if the short time limit of an allocation divides the run into many."""
    num_allocations = math.ceil(run_seconds / limit_seconds)
    if num_allocations < _MANY_SUBMISSIONS:
        return []
    return [
        f"the run needs {num_allocations:,} allocations, since their time limit is "
        f"{limit_seconds / 60:.0f} min; if the partition allows more, ask SLURM for --time=24:00:00"
    ]


def _count_waits(needs: Mapping[str, JobNeeds], groups: Sequence[JobGroup]) -> int:
    parents = {name: job_needs.preview.parents for name, job_needs in needs.items()}
    return count_waits(
        parents, groups, {name: job_needs.num_submissions for name, job_needs in needs.items()}
    )


def _estimate_costs(
    needs: Mapping[str, JobNeeds], machine: Machine | None, executor: Executor, seconds: float
) -> dict[str, Any]:
    """Return the summary's fields for the hours and the cost of a run that takes ``seconds``."""
    core_seconds = sum(job_needs.seconds * _count_cores(job_needs, machine) for job_needs in needs.values())
    gpu_seconds = sum(job_needs.seconds * job_needs.num_gpus for job_needs in needs.values())
    requested = BilledHours(core_hours=core_seconds / 3600, gpu_hours=gpu_seconds / 3600)
    # A cluster may allocate more than the tasks request, such as whole nodes.
    charges = estimate_charges(needs)
    allocated = sum(charges.values(), BilledHours()) if charges else requested
    if allocation := ExecutorAdapter(executor).sum_allocation():  # it is held as a whole until the run ends
        allocated = BilledHours(
            core_hours=allocation.num_cores * seconds / 3600 or requested.core_hours,
            gpu_hours=allocation.num_gpus * seconds / 3600 or requested.gpu_hours,
        )
    site = ExecutorAdapter(executor).site
    cost = (
        allocated.core_hours * site.core_hour_cost + allocated.gpu_hours * site.gpu_hour_cost if site else 0.0
    )
    return {
        "core_hours": allocated.core_hours,
        "gpu_hours": allocated.gpu_hours,
        "cost": cost or None,
        "task_core_hours": requested.core_hours,
        "billing_hours": {account: charge.billing_hours for account, charge in charges.items()},
    }


def _find_obstacles(
    needs: Mapping[str, JobNeeds], estimates: Mapping[str, JobEstimate], machine: Machine | None
) -> tuple[list[str], list[str]]:
    """Find problems with parallel layouts and memory.

    Returns:
        The problems that would stop the run, and those that only deserve a warning.
    """
    # On this machine nothing limits a job to the memory that it has requested, so an uncertain problem of a
    # CPU job is only a warning.
    only_warned = {
        name: estimate
        for name, estimate in estimates.items()
        if machine and not (estimate.is_certain or needs[name].num_gpus)
    }
    problems = _list_problems(
        {name: estimate for name, estimate in estimates.items() if name not in only_warned}
    )
    warnings = _list_problems(only_warned) + _warn_of_other_device(needs, machine)
    return problems, warnings


def _count_cores(needs: JobNeeds, machine: Machine | None) -> float:
    """Return the cores that a CPU job keeps busy on this machine, and otherwise the cores it requests."""
    return min(needs.num_threads, machine.num_cores) if machine and not needs.num_gpus else needs.num_cores


def _find_unknown_main_work(needs: Mapping[str, JobNeeds], estimates: Mapping[str, JobEstimate]) -> list[str]:
    """Return the jobs without a time estimate that may take longer than all jobs with one.

    If a training job has an estimate, only another training job can take longer. If only data jobs have
    estimates, it can be any job that has GPUs or is split into shards.
    """
    jobs_without_estimate = [job_needs.job for job_needs in needs.values() if job_needs.duration is None]
    known_durations = [
        job_needs.duration
        for job_needs in needs.values()
        if job_needs.duration and job_needs.duration.seconds
    ]
    if any(duration.basis != "workload" for duration in known_durations):
        return [job.name for job in jobs_without_estimate if job.layout == "gang" and job.name in estimates]
    large_jobs = [
        job for job in jobs_without_estimate if job.resources.mean_gpus or job.sharding.mode != "whole"
    ]
    # If nothing has an estimate and no job is large, every job without an estimate may be the longest.
    main_jobs = large_jobs if known_durations or large_jobs else jobs_without_estimate
    return [job.name for job in main_jobs]


def _describe_machine_or_site(executor: Executor, machine: Machine | None) -> str:
    if machine is None:
        site = ExecutorAdapter(executor).site
        return f"{executor.name}, site {site.name}" if site else executor.name
    gpus = units.counted(machine.num_gpus, "GPU") if machine.num_gpus else "no GPU"
    tasks = units.counted(executor.free_slots(), "task")
    return f"this machine: {units.counted(machine.num_cores, 'core')}, {gpus}, {tasks} at a time"


def _describe_request(
    needs: Mapping[str, JobNeeds], estimates: Mapping[str, JobEstimate], machine: Machine | None
) -> str:
    """Describe the resources of the largest job, as a suffix for the description of the machine."""
    largest = max(
        needs.values(), key=lambda job_needs: (job_needs.num_gpus, job_needs.num_cores), default=None
    )
    if largest is None or (machine and not largest.num_gpus):
        return ""
    request = units.counted(round(largest.num_cores), "core")
    if largest.num_gpus:
        kind = _describe_hardware([name for name in needs if needs[name].num_gpus], estimates)
        request = f"{units.counted(round(largest.num_gpus), 'GPU')}{kind} and {request}"

    # Mention the largest allocation only if it exceeds that request, as with whole nodes.
    allocations = [
        (count_allocated(job_needs, GPU), count_allocated(job_needs, "cpu")) for job_needs in needs.values()
    ]
    allocated_gpus, allocated_cores = max(allocations)
    if (allocated_gpus, allocated_cores) <= (largest.num_gpus, largest.num_cores):
        return f"; the largest job asks for {request}"
    allocation = units.counted(round(allocated_cores), "core")
    if allocated_gpus:
        allocation = f"{units.counted(round(allocated_gpus), 'GPU')} and {allocation}"
    return f"; the largest allocation has {allocation}; the largest job uses {request}"


def _describe_hardware(gpu_jobs: list[str], estimates: Mapping[str, JobEstimate]) -> str:
    """Name the hardware of the GPU jobs in parentheses. If it differs, name each kind with its jobs."""
    jobs_by_hardware: dict[str, list[str]] = {}
    for name in gpu_jobs:
        if name in estimates and estimates[name].hardware:
            jobs_by_hardware.setdefault(estimates[name].hardware, []).append(name)
    kinds = list(jobs_by_hardware)
    if len(kinds) > 1:
        kinds = [f"{kind} for {_name_first_jobs(jobs)}" for kind, jobs in jobs_by_hardware.items()]
    return f" (planned as {'; '.join(kinds)})" if kinds else ""


def _name_first_jobs(names: list[str]) -> str:
    """Name a few jobs and count the others, since a sweep may have hundreds."""
    named = ", ".join(names[:_MAX_NAMED_JOBS])
    return f"{named} and {len(names) - _MAX_NAMED_JOBS} more" if len(names) > _MAX_NAMED_JOBS else named


def _list_problems(estimates: Mapping[str, JobEstimate]) -> list[str]:
    """Return a line for each distinct problem, the certain ones first.

    Jobs with the same problem, such as the members of a sweep, share a line.
    """
    jobs_by_problem: dict[str, list[str]] = {}
    for name, estimate in sorted(estimates.items(), key=lambda pair: not pair[1].is_certain):
        if estimate.problem and not estimate.is_unknown:
            problem = estimate.error.what if estimate.error else estimate.problem
            jobs_by_problem.setdefault(problem, []).append(name)
    lines = []
    for problem, (first_job, *other_jobs) in jobs_by_problem.items():
        more = f" and {len(other_jobs)} more" if other_jobs else ""
        text = FixScope(job=first_job).render(problem).replace("layouts above", "layouts in --details")
        lines.append(f"{first_job}{more}: {text}")
    return lines


def _check_disk(disk_bytes: int, free_bytes: int | None) -> list[str]:
    if free_bytes is None or disk_bytes <= free_bytes:
        return []
    return ["the disk may fill up: choose another --run-dir, keep fewer checkpoints, or run with --release"]


def _warn_of_other_device(needs: Mapping[str, JobNeeds], machine: Machine | None) -> list[str]:
    """Return a warning if a job would not run on the kind of device that its time is estimated for."""
    for name, job_needs in needs.items():
        if machine and job_needs.num_gpus and not machine.num_gpus:
            return [
                f"{name} is planned for GPUs, and would run far slower on this machine's CPU: --site NAME"
            ]
        is_auto_gang = (
            job_needs.job.layout == "gang" and not job_needs.num_gpus and read_device(job_needs.job) == "auto"
        )
        if machine and is_auto_gang and 0 < machine.num_gpus < job_needs.preview.tasks:
            return [
                f"{name} runs on the CPU, since it has more ranks than this machine has GPUs; "
                f"to use the GPUs: --set jobs.{name}.resources.tasks={machine.num_gpus}"
            ]
        assumes_typical_speed = (
            job_needs.duration and job_needs.duration.basis == "typical" and job_needs.duration.seconds
        )
        if machine and machine.num_gpus and assumes_typical_speed and not job_needs.num_gpus:
            return [f"the time of {name} assumes a CPU; for a GPU: --set jobs.{name}.resources.gpus=1"]
    return []
