"""Time and disk that the rest of a run needs, from the estimates, workloads and budget of its jobs."""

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

__all__ = ["JobNeeds", "Machine", "estimate_needs", "find_machine", "wall_seconds"]

_START_SECONDS = 2.0
"""A task starts Python and imports its entry."""
_RECORD_BYTES = 100_000
"""Ledger, logs and report of a small job."""
_COPYING_ROLES = ("import", "export", "conversion", "new_tokens")
"""Jobs that write a model of about the size of the one that they read."""
_BRIEF_ROLES = ("size", "examples", "import", "export", "tokenizer_import", "leaderboard")
"""Jobs that are short beside the jobs that they serve, so only their start is counted."""


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The machine that all jobs of a run share."""

    num_cores: int
    num_gpus: int


@dataclass(frozen=True, kw_only=True)
class JobNeeds:
    """Needs of one job that is not complete."""

    job: Job
    preview: JobPreview
    duration: Duration | None
    """Time of the work that is left; None if it is unknown."""
    disk_bytes: float
    """Most bytes that it adds to the run folder, as far as they are known."""
    num_files: int = 0
    """Most files that it holds at one time, by its own estimate; 0: it has none."""

    @property
    def seconds(self) -> float:
        """Known wall time, with the start of its tasks."""
        return _START_SECONDS + (self.duration.seconds if self.duration else 0.0)

    @property
    def num_submissions(self) -> int:
        """Submissions that follow each other, since each ends at its time limit."""
        return max(1, math.ceil(self.seconds / self.preview.limit_seconds))

    @property
    def num_cores(self) -> float:
        """Cores that its tasks ask for together."""
        return self.preview.tasks * (self.preview.cpus or self.job.resources.mean_cpus)

    @property
    def num_gpus(self) -> float:
        """GPUs that its tasks ask for together."""
        return self.preview.tasks * self.job.resources.mean_gpus

    @property
    def num_threads(self) -> int:
        """Threads that its tasks keep busy together."""
        return self.preview.tasks * (self.duration.num_threads if self.duration else 1)


def find_machine(executor: Executor) -> Machine | None:
    """Return this machine, or None if the executor's tasks may run on others."""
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
    """Return the needs of each job that is not complete, by its name and in the order of the graph."""
    jobs = {job.name: job for job in recipe.jobs}
    references = {reference for job in recipe.jobs for reference in job.inputs.values()}
    needs: dict[str, JobNeeds] = {}
    model_bytes: dict[str, float] = {}
    for preview in previews:
        if preview.state == "complete":
            continue
        job = jobs[preview.name]
        estimate = estimates.get(job.name, JobEstimate(tables=(), values={}))
        model_bytes[job.name] = estimate.model_bytes
        disk_bytes = estimate.disk_bytes or _written_bytes(job, preview, references)
        if role_of_entry(job.entry).name in _COPYING_ROLES and not estimate.model_bytes:
            parent = job.inputs.get("checkpoint", "").partition(".")[0]
            disk_bytes = model_bytes[job.name] = model_bytes.get(parent, preview.size.input_bytes)
        duration = _find_duration(job, preview, estimate)
        duration = duration and _on_machine(duration, job, preview.tasks, machine)
        whole = JobNeeds(job=job, preview=preview, duration=duration, disk_bytes=disk_bytes + _RECORD_BYTES)
        needs[job.name] = replace(_without_progress(whole), num_files=estimate.num_files)
    return needs | _from_budget(recipe, needs)


def _written_bytes(job: Job, preview: JobPreview, references: set[str]) -> float:
    """Return output and scratch files by the job's workload; an unlisted port is as large as the input."""
    if job.workload is None or not job.workload.seconds_per_gb:
        return 0.0
    size = preview.size
    read = {each.partition(".")[2] for each in references if each.startswith(f"{job.name}.")}
    has_unlisted = not size.outputs or read - size.outputs.keys()
    scratch_bytes = estimate_folder_scratch(job, size.input_bytes)
    return scratch_bytes + sum(size.outputs.values()) + (size.input_bytes if has_unlisted else 0.0)


def _find_duration(job: Job, preview: JobPreview, estimate: JobEstimate) -> Duration | None:
    """Return the time by the job's estimate, or else by its workload, for the tasks that it gets."""
    if own := estimate.duration:  # it is for the tasks that the recipe names
        return replace(own, seconds=own.seconds * max(1, job.resources.tasks) / preview.tasks)
    if job.workload is None or not job.workload.seconds_per_gb:
        return Duration(seconds=0.0) if role_of_entry(job.entry).name in _BRIEF_ROLES else None
    num_shards = max(1, preview.size.num_shards)
    turns = math.ceil(num_shards / preview.tasks)
    return Duration(seconds=preview.size.seconds / num_shards * turns, basis="workload")


def _on_machine(duration: Duration, job: Job, num_tasks: int, machine: Machine | None) -> Duration:
    """Slow a job down if it has more threads than the machine has cores."""
    if machine is None or job.resources.mean_gpus or duration.basis in ("budget", "measured"):
        return duration
    factor = max(1.0, num_tasks * duration.num_threads / machine.num_cores)
    return replace(duration, seconds=factor * duration.seconds)


def estimate_seconds(
    recipe: Recipe, estimates: Mapping[str, JobEstimate], executor: Executor
) -> dict[str, float]:
    """Return by name the time of each job that has an estimate of its own; no input is listed."""
    machine = find_machine(executor)
    seconds = {}
    for job in recipe.jobs:
        estimate = estimates.get(job.name)
        if estimate and estimate.duration:
            duration = _on_machine(estimate.duration, job, max(1, job.resources.tasks), machine)
            seconds[job.name] = _START_SECONDS + duration.seconds
    return seconds


def _without_progress(needs: JobNeeds) -> JobNeeds:
    """Take off the shards that are done, or the steps up to a training's last checkpoint."""
    folder = JobFolder(needs.preview.folder)
    needs = _without_inherited_steps(needs)
    if not is_job(folder.url) or folder.manifest() is not None:
        return needs  # one with a manifest is due again, for outputs that were released
    attempts = AttemptHistory(folder).poll()
    statuses = [each.status for each in attempts if each.status]
    if step_seconds := next((each.step_seconds for each in reversed(attempts) if each.step_seconds), 0.0):
        last = statuses[-1]
        seconds = step_seconds * max(0, last.num_steps - last.checkpoint_step)
        duration = replace(needs.duration or Duration(seconds=0.0), seconds=seconds, basis="measured")
        written = sum(file.num_bytes for file in _list_checkpoints(folder))
        return replace(
            needs, duration=duration, disk_bytes=max(last.checkpoint_bytes, needs.disk_bytes - written)
        )
    left = max(0.0, 1 - len(folder.done()) / max(1, needs.preview.size.num_shards))
    rest = needs.duration and replace(needs.duration, seconds=left * needs.duration.seconds)
    return replace(needs, duration=rest, disk_bytes=left * needs.disk_bytes)


def _without_inherited_steps(needs: JobNeeds) -> JobNeeds:
    """Take off the steps up to the checkpoint that a training with changed options continues."""
    duration = needs.duration
    if not (needs.job.branched_from and duration and duration.num_steps):
        return needs
    left = max(0.0, 1 - int(needs.job.branched_from.rpartition("@")[2]) / duration.num_steps)
    return replace(needs, duration=replace(duration, seconds=left * duration.seconds))


def _list_checkpoints(folder: JobFolder) -> list[storage.FileInfo]:
    try:
        return storage.list_files(folder.at("progress"))
    except InputError:  # none is written yet
        return []


def _from_budget(recipe: Recipe, needs: Mapping[str, JobNeeds]) -> dict[str, JobNeeds]:
    """Return the jobs without an estimate of their own, each with an even part of its stage's time."""
    stages = recipe.budget.stages if recipe.budget else ()
    parts = {name: stage.seconds / len(stage.jobs) for stage in stages for name in stage.jobs}
    return {
        name: replace(each, duration=Duration(seconds=parts[name], basis="budget"))
        for name, each in needs.items()
        if each.duration is None and name in parts
    }


def wall_seconds(needs: Mapping[str, JobNeeds], machine: Machine | None, num_slots: float) -> float:
    """Return the time of the longest chain of jobs, or more if they have to take turns in ``num_slots``."""
    busy_seconds = 0.0
    for each in needs.values():
        share = each.preview.tasks / num_slots
        if machine is not None:
            share = max(share, each.num_threads / machine.num_cores, each.num_gpus / max(1, machine.num_gpus))
        busy_seconds += min(1.0, share) * each.seconds
    jobs = [(name, each.preview.parents, each.seconds) for name, each in needs.items()]
    return max(busy_seconds, longest_chain_seconds(jobs))
