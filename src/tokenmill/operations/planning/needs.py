"""Estimate the time and disk space that the incomplete jobs of a run need.

The plan of a run and its expected bill are built on these needs. A job's duration comes from the speed that
its training has shown so far, or else from its entry's own estimate, its declared workload or the run's time
budget, in that order. Work that is already done is subtracted.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.base import system
from tokenmill.errors import InputError
from tokenmill.executors.control.preview import JobPreview
from tokenmill.executors.launch import Executor
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.executors.planning.estimate import Duration, JobEstimate
from tokenmill.operations.goodput import AttemptHistory
from tokenmill.operations.planning.critical_path import longest_chain_seconds
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.jobs.sizes import estimate_folder_scratch
from tokenmill.run_folder.ledger import JobFolder

_START_SECONDS = 2.0
"""Time for a task to start Python and import its entry."""
_RECORD_BYTES = 100_000
"""Disk space for the records, logs and report of a small job."""
_COPYING_ROLES = ("import", "export", "conversion", "new_tokens")
"""Roles of the jobs that write a model of about the same size as the model that they read."""
_BRIEF_ROLES = ("size", "examples", "import", "export", "tokenizer_import", "leaderboard")
"""Roles of the jobs that are short compared with the jobs they serve. Only their start-up is counted."""


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The cores and GPUs of the one machine on which all jobs of a local run execute."""

    num_cores: int
    num_gpus: int


@dataclass(frozen=True, kw_only=True)
class JobNeeds:
    """The estimated time, disk space and resources of one incomplete job."""

    job: Job
    preview: JobPreview
    duration: Duration | None
    """Duration of the job's remaining work. None if it is unknown."""
    disk_bytes: float
    """Peak number of bytes that the job adds to the run folder, as far as they are known."""
    num_files: int = 0
    """Peak number of files, according to the job's own estimate. 0 if it has no estimate."""

    @property
    def seconds(self) -> float:
        """The job's wall-clock time including start-up. An unknown duration counts as 0."""
        return _START_SECONDS + (self.duration.seconds if self.duration else 0.0)

    @property
    def num_submissions(self) -> int:
        """Number of consecutive submissions that the job needs, given the time limit of each."""
        return max(1, math.ceil(self.seconds / self.preview.limit_seconds))

    @property
    def num_cores(self) -> float:
        """Total cores that the job's tasks request."""
        return self.preview.tasks * (self.preview.cpus or self.job.resources.mean_cpus)

    @property
    def num_gpus(self) -> float:
        """Total GPUs that the job's tasks request."""
        return self.preview.tasks * self.job.resources.mean_gpus

    @property
    def num_threads(self) -> int:
        """Total threads that the job's tasks keep busy."""
        return self.preview.tasks * (self.duration.num_threads if self.duration else 1)


def find_machine(executor: Executor) -> Machine | None:
    """Return this machine's cores and GPUs, or None if the executor's tasks may run elsewhere."""
    if executor.name not in ("local", "processes"):
        return None
    num_cores = system.count_cores()
    return Machine(num_cores=num_cores, num_gpus=len(visible_gpus()))


def estimate_needs(
    recipe: Recipe,
    previews: Sequence[JobPreview],
    estimates: Mapping[str, JobEstimate],
    machine: Machine | None,
) -> dict[str, JobNeeds]:
    """Return the needs of each incomplete job by name, in the order of the graph."""
    jobs = {job.name: job for job in recipe.jobs}
    input_references = {reference for job in recipe.jobs for reference in job.inputs.values()}
    needs: dict[str, JobNeeds] = {}
    model_bytes: dict[str, float] = {}
    for preview in previews:
        if preview.state == "complete":
            continue
        job = jobs[preview.name]
        estimate = estimates.get(job.name, JobEstimate(tables=(), values={}))

        # Estimate the disk space. A job that copies a model writes as much as the model that it reads.
        model_bytes[job.name] = estimate.model_bytes
        disk_bytes = estimate.disk_bytes or _written_bytes(job, preview, input_references)
        if role_of_entry(job.entry).name in _COPYING_ROLES and not estimate.model_bytes:
            parent = job.inputs.get("checkpoint", "").partition(".")[0]
            disk_bytes = model_bytes.get(parent, preview.size.input_bytes)
            model_bytes[job.name] = disk_bytes

        # Estimate the time, and then subtract the work that is already done.
        duration = _find_duration(job, preview, estimate)
        if duration:
            duration = _on_machine(duration, job, preview.tasks, machine)
        total_needs = JobNeeds(
            job=job, preview=preview, duration=duration, disk_bytes=disk_bytes + _RECORD_BYTES
        )
        needs[job.name] = replace(_without_progress(total_needs), num_files=estimate.num_files)
    return needs | _from_budget(recipe, needs)


def _written_bytes(job: Job, preview: JobPreview, references: set[str]) -> float:
    """Estimate the bytes of a job's outputs and scratch files from its declared workload.

    If the workload lists no outputs, or omits one that another job reads, the size of the input is added.
    """
    if job.workload is None or not job.workload.seconds_per_gb:
        return 0.0
    size = preview.size
    ports_read_by_others = {
        reference.partition(".")[2] for reference in references if reference.startswith(f"{job.name}.")
    }
    has_unlisted_output = not size.outputs or ports_read_by_others - size.outputs.keys()
    scratch_bytes = estimate_folder_scratch(job, size.input_bytes)
    return scratch_bytes + sum(size.outputs.values()) + (size.input_bytes if has_unlisted_output else 0.0)


def _find_duration(job: Job, preview: JobPreview, estimate: JobEstimate) -> Duration | None:
    """Return a job's duration with its planned tasks, from its own estimate or else its workload."""
    if estimated := estimate.duration:  # the estimate assumes the number of tasks that the recipe names
        return replace(estimated, seconds=estimated.seconds * max(1, job.resources.tasks) / preview.tasks)
    if job.workload is None or not job.workload.seconds_per_gb:
        return Duration(seconds=0.0) if role_of_entry(job.entry).name in _BRIEF_ROLES else None
    num_shards = max(1, preview.size.num_shards)
    shards_per_task = math.ceil(num_shards / preview.tasks)
    return Duration(seconds=preview.size.seconds / num_shards * shards_per_task, basis="workload")


def _on_machine(duration: Duration, job: Job, num_tasks: int, machine: Machine | None) -> Duration:
    """Lengthen the duration of a CPU job that has more threads than the machine has cores."""
    if machine is None or job.resources.mean_gpus or duration.basis in ("budget", "measured"):
        return duration
    factor = max(1.0, num_tasks * duration.num_threads / machine.num_cores)
    return replace(duration, seconds=factor * duration.seconds)


def estimate_seconds(
    recipe: Recipe, estimates: Mapping[str, JobEstimate], executor: Executor
) -> dict[str, float]:
    """Return the seconds of each job that has its own estimate, by name, without listing any input."""
    machine = find_machine(executor)
    seconds = {}
    for job in recipe.jobs:
        estimate = estimates.get(job.name)
        if estimate and estimate.duration:
            duration = _on_machine(estimate.duration, job, max(1, job.resources.tasks), machine)
            seconds[job.name] = _START_SECONDS + duration.seconds
    return seconds


def _without_progress(needs: JobNeeds) -> JobNeeds:
    """Subtract the work that is done from a job's needs: done shards, or steps up to a checkpoint."""
    folder = JobFolder(needs.preview.folder)
    needs = _without_inherited_steps(needs)
    if not is_job(folder.url) or folder.manifest() is not None:
        return needs  # a job with a manifest is here because it must recompute outputs that were deleted

    # A training job that has made steps needs its latest measured step time for each unsaved step.
    attempts = AttemptHistory(folder).poll()
    statuses = [attempt.status for attempt in attempts if attempt.status]
    step_seconds = next((attempt.step_seconds for attempt in reversed(attempts) if attempt.step_seconds), 0.0)
    if step_seconds:
        last_status = statuses[-1]
        seconds = step_seconds * max(0, last_status.num_steps - last_status.checkpoint_step)
        duration = replace(needs.duration or Duration(seconds=0.0), seconds=seconds, basis="measured")
        written_bytes = sum(file.num_bytes for file in _list_checkpoints(folder))
        disk_bytes = max(last_status.checkpoint_bytes, needs.disk_bytes - written_bytes)
        return replace(needs, duration=duration, disk_bytes=disk_bytes)

    # Any other job needs the share of its time and disk space that its remaining shards make up.
    share_left = max(0.0, 1 - len(folder.done()) / max(1, needs.preview.size.num_shards))
    duration_left = needs.duration and replace(needs.duration, seconds=share_left * needs.duration.seconds)
    return replace(needs, duration=duration_left, disk_bytes=share_left * needs.disk_bytes)


def _without_inherited_steps(needs: JobNeeds) -> JobNeeds:
    """Subtract the steps that a training job inherits from a checkpoint made with earlier options."""
    duration = needs.duration
    if not (needs.job.branched_from and duration and duration.num_steps):
        return needs
    num_inherited_steps = int(needs.job.branched_from.rpartition("@")[2])
    share_left = max(0.0, 1 - num_inherited_steps / duration.num_steps)
    return replace(needs, duration=replace(duration, seconds=share_left * duration.seconds))


def _list_checkpoints(folder: JobFolder) -> list[storage.FileInfo]:
    try:
        return storage.list_files(folder.at("progress"))
    except InputError:  # none is written yet
        return []


def _from_budget(recipe: Recipe, needs: Mapping[str, JobNeeds]) -> dict[str, JobNeeds]:
    """Return the needs of the jobs without a duration, each with an equal share of its stage's budget."""
    stages = recipe.budget.stages if recipe.budget else ()
    seconds_by_job = {name: stage.seconds / len(stage.jobs) for stage in stages for name in stage.jobs}
    return {
        name: replace(job_needs, duration=Duration(seconds=seconds_by_job[name], basis="budget"))
        for name, job_needs in needs.items()
        if job_needs.duration is None and name in seconds_by_job
    }


def wall_seconds(needs: Mapping[str, JobNeeds], machine: Machine | None, num_slots: float) -> float:
    """Estimate the wall-clock time of a run.

    This is the duration of the longest chain of jobs. It is longer if the jobs must take turns in
    ``num_slots`` task slots, or on the machine's cores and GPUs.
    """
    # Add up the jobs' times, each weighted by the share of the slots, cores or GPUs that it occupies.
    busy_seconds = 0.0
    for job_needs in needs.values():
        share = job_needs.preview.tasks / num_slots
        if machine is not None:
            share = max(
                share,
                job_needs.num_threads / machine.num_cores,
                job_needs.num_gpus / max(1, machine.num_gpus),
            )
        busy_seconds += min(1.0, share) * job_needs.seconds
    jobs = [(name, job_needs.preview.parents, job_needs.seconds) for name, job_needs in needs.items()]
    return max(busy_seconds, longest_chain_seconds(jobs))
