"""Find an earlier run of the same training job, so that it can continue with more steps or other ranks.

Every config and number of ranks has its own job folder, so a changed job would otherwise start from scratch:

    jobs/train-1a2b3c4d5e/progress/step-000040    num_steps: 40
    jobs/train-6f7a8b9c0d/                        num_steps: 80, otherwise equal: starts after step 40

``tokenmill run`` continues an earlier run only if it has the same inputs and options, with these exceptions:

- ``num_steps`` may change.
- An unfinished run that moves to another number of ranks may change its batch size. Its checkpoints list the
  folders that it came through, so that it can later return to one of them.
- A run that skips other steps continues from the last checkpoint before the first such step.

``tokenmill resume`` continues after any change, and names the checkpoint itself (see ``resumed``).

``TrainingState`` calls this module when a job starts. ``plan`` and ``run`` use the same rules to predict that
choice, so the module does not import torch.
"""

import errno
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from tokenmill import storage
from tokenmill.config.values import build
from tokenmill.errors import FormatError, StorageError
from tokenmill.run_folder.changes import differ_by_edit
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    NEWEST_NAME,
    State,
    known_steps,
    list_steps,
    read_index,
    state_of,
    step_folder,
)
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.jobs.job import Job, Task
from tokenmill.run_folder.jobs.plan import load_header
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_job
from tokenmill.run_folder.reading import list_sibling_folders
from tokenmill.run_folder.removals import differ_by_removals
from tokenmill.run_folder.starts import ANCESTORS
from tokenmill.training.samples.cuts import refuse_changed_data
from tokenmill.training.samples.skipping import SKIP_OPTIONS, SkippedData
from tokenmill.training.trainer_config import TrainerConfig

if TYPE_CHECKING:
    from tokenmill.training.checkpointing.checkpointer import RunIdentity


_MAX_SHOWN = 3
_Differences = dict[str, tuple[Any, Any]]
"""For each dotted key that differs, the current run's value and the other run's."""


@dataclass(frozen=True, kw_only=True)
class PreviousRun:
    """An earlier run of the same job, in another job folder of the same run folder."""

    url: str
    """Folder of the checkpoint to continue from.

    This is the newest checkpoint that has skipped the same steps as the current run, or else the newest of
    all.
    """
    step: int
    """Step of the checkpoint at ``url``."""
    obstacle: str = ""
    """Reason why the current run cannot continue from this run. Empty if it can."""
    dtype: str = ""
    """The dtype in which this run was trained."""
    lineage: tuple[str, ...] = ()
    """Names of the job folders in which this training run has been, oldest first, ending with its own."""
    changes: frozenset[str] = frozenset()
    """Dotted keys of the values in which the current run differs."""

    def advice(self, job: Job) -> str:
        """Return a message that states the obstacle, and the flags that continue from this run anyway."""
        return (
            f"an earlier run has done {self.step} steps, but {self.obstacle}. To continue from that run "
            f"anyway, add --resume-from-checkpoint {shlex.quote(self.url)} --job {job.name}"
        )


@dataclass(frozen=True, kw_only=True)
class _Current:
    """The training run that looks for an earlier run to continue from.

    It is described from its running job, or from a plan before the job has started.
    """

    url: str
    """URL of the job folder."""
    job: Job
    has_inputs_of: Callable[[JobFolder], bool]
    """Returns whether another job folder has the same inputs."""
    differences: Callable[[JobFolder, State], _Differences]
    """Compares this run's options with those of another job folder and its checkpoint."""
    skipped: SkippedData
    """The training data that this run skips."""


def find_previous_run(task: Task, identity: "RunIdentity") -> PreviousRun | None:
    """Return the earlier run with the most steps that this run can continue from.

    If all earlier runs have an obstacle, returns the one with the most steps. Returns None if there is no
    earlier run.

    Raises:
        IdentityError: documents were removed from the shards of that run, or of the run to branch from.
    """
    current = _describe_current(task, identity)
    previous = _find_longest_run(current) if current else None
    if previous is not None and not previous.obstacle:
        _refuse_removed_documents(task, previous.url)
    elif identity.config.get("start") == "state":
        pieces = task.inputs("checkpoint")
        if pieces:
            _refuse_removed_documents(task, pieces[0].url)
    return previous


def _refuse_removed_documents(task: Task, url: str) -> None:
    """Raise IdentityError if documents were removed from the data of the job that contains ``url``."""
    if folder := find_job(url, JobFolder(task.job_url)):
        refuse_changed_data(folder)


def find_successor(task: Task, identity: "RunIdentity") -> PreviousRun | None:
    """Return a run that has continued from this job's checkpoints, for example on other ranks, or None.

    The successor must be ahead of this job, and have the same ``num_steps``.

    Raises:
        IdentityError: documents were removed from the shards of the successor, or else of this job.
    """
    current = _describe_current(task, identity)

    def alert(error: FormatError) -> None:
        text = f"skipping a checkpoint in another folder of this job: {error.what}: {error.where}"
        task.alert("checkpoint_skipped", text, key=error.where)

    successor = _find_descendant_ahead(current, alert) if current else None
    _refuse_removed_documents(task, successor.url if successor else task.job_url)
    return successor


def continued_step(job: Job, url: str, sources: Mapping[str, Source]) -> int:
    """Predict the step of the checkpoint in another job folder that a job at ``url`` would continue from.

    Returns 0 if it would not continue from another folder.
    """

    def differences(other: JobFolder, state: State) -> _Differences:
        current_options = _learning_options(job)
        other_options = _learning_options(other.job) | {"dtype": dtype_of(state)}
        if current_options["dtype"] == "auto":  # matches any dtype
            current_options["dtype"] = other_options["dtype"]
        pairs = {
            f"config.{key}": (current_options.get(key), other_options.get(key))
            for key in {*current_options, *other_options}
        }
        return {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}

    current = _Current(
        url=url,
        job=job,
        has_inputs_of=lambda other: other.sources == sources,
        differences=differences,
        skipped=SkippedData.parse(job.kind.select_options(job.config)),
    )
    has_own_checkpoints = bool(known_steps(storage.join(url, "progress")))
    previous = _find_descendant_ahead(current) if has_own_checkpoints else _find_longest_run(current)
    return previous.step if previous and not previous.obstacle else 0


def dtype_of(state: State) -> str:
    """Return the dtype in which a checkpoint was trained, or "" if it does not record one."""
    return str(state.extra.get("config", {}).get("dtype", ""))


def _learning_options(job: Job) -> dict[str, Any]:
    """Return the options that determine what a training job learns, as plain values."""
    return build(TrainerConfig, job.kind.select_options(job.config), job.name).learned()


def _describe_current(task: Task, identity: "RunIdentity") -> _Current | None:
    """Describe the running job for the search, or return None if the task has no job folder."""
    job_folder = JobFolder(task.job_url)
    if not is_job(job_folder.url):
        return None

    def differences(other: JobFolder, state: State) -> _Differences:
        found = identity.differences(state)
        if identity.config.get("dtype") == "auto":
            found.pop("config.dtype", None)
        return found

    return _Current(
        url=job_folder.url,
        job=job_folder.job,
        has_inputs_of=lambda other: _has_same_inputs(job_folder, other),
        differences=differences,
        skipped=SkippedData.parse(identity.config),
    )


def _has_same_inputs(own: JobFolder, other: JobFolder) -> bool:
    """Return whether two jobs read the same files, apart from removals of documents.

    A removal updates only the plans of its own run, so the recorded files of two jobs may differ by it.
    """
    if other.sources != own.sources:
        return False
    if other.plan_inputs == own.plan_inputs:
        return not differ_by_edit(own, other)
    return differ_by_removals(*(load_header(folder.at("plan.jsonl"))["files"] for folder in (other, own)))


def _find_longest_run(current: _Current) -> PreviousRun | None:
    """Return the sibling run with the most steps, preferring runs that can be continued."""
    runs = [run for folder in _sibling_folders(current) if (run := _describe_previous(current, folder))]
    for index, run in enumerate(runs):
        # A change of batch size is allowed only for the run that is furthest along in its lineage.
        folder_name = run.lineage[-1]
        is_already_continued = any(folder_name in other.lineage and other.step > run.step for other in runs)
        if is_already_continued and "config.batch_size" in run.changes and not run.obstacle:
            runs[index] = replace(run, obstacle="a later run has already continued it")
    return max(runs, key=lambda run: (not run.obstacle, run.step), default=None)


def _find_descendant_ahead(
    current: _Current, on_damage: Callable[[FormatError], None] = lambda error: None
) -> PreviousRun | None:
    """Return the most advanced sibling run that descends from the current folder and is ahead of it."""
    steps = known_steps(storage.join(current.url, "progress"))
    if not steps:
        return None
    runs: list[PreviousRun | None] = []
    for folder in _sibling_folders(current):
        try:
            runs.append(_describe_previous(current, folder))
        except FormatError as error:  # not fatal, since this run has checkpoints of its own
            on_damage(error)
    folder_name = current.url.rpartition("/")[2]
    ahead = [run for run in runs if run and folder_name in run.lineage and run.step > steps[-1]]
    eligible = [run for run in ahead if not run.obstacle and "config.num_steps" not in run.changes]
    return max(eligible, key=lambda run: run.step, default=None)


def _sibling_folders(current: _Current) -> Iterator[JobFolder]:
    """Yield the run's other folders of the same job, which have another config or other inputs.

    A job that restarts because its code or model was edited ignores folders from before that edit.
    """
    current_folder = JobFolder(current.url)
    for folder in list_sibling_folders(current.url):
        if folder.num_shards() is None:
            continue
        if is_job(current_folder.url) and folder.record.get("edits") != current_folder.record.get("edits"):
            continue
        if folder.job.entry == current.job.entry:
            yield folder


def _reachable_steps(current: _Current, other: JobFolder) -> list[int]:
    """Return the steps of the checkpoints that exist in another job folder.

    Raises StorageError if the current run could continue that folder but its newest checkpoint is missing.
    """
    root = other.at("progress")
    recorded_steps = known_steps(root)
    steps = list_steps(root)
    is_newest_missing = bool(recorded_steps) and recorded_steps[-1] > max(steps, default=0)
    if not is_newest_missing or not current.has_inputs_of(other):
        return steps
    # Compare the options, after setting those that may differ to None on both sides.
    may_differ = dict.fromkeys(("num_steps", "batch_size", *SKIP_OPTIONS))
    if _learning_options(current.job) | may_differ != _learning_options(other.job) | may_differ:
        return steps
    url = storage.join(step_folder(root, recorded_steps[-1]), INDEX_NAME)
    raise StorageError(
        "this job could continue an earlier run, but the newest checkpoint of that run is missing",
        where=url,
        fix=f"restore it; if it is permanently lost: rm {shlex.quote(storage.join(root, NEWEST_NAME))}",
    ) from FileNotFoundError(errno.ENOENT, "no such file", url)


def _read_newest_with_same_skips(current: _Current, other: JobFolder, steps: list[int]) -> tuple[State, bool]:
    """Find the checkpoint of another job folder to continue from.

    Returns:
        The newest checkpoint that has skipped the same data as the current run, and True. If there is no
        such checkpoint, the newest one and False.
    """
    states = []
    for step in reversed(steps):
        state = state_of(read_index(storage.join(step_folder(other.at("progress"), step), INDEX_NAME)))
        if current.skipped.agrees_with(state):
            return state, True
        states.append(state)
    return states[0], False


def _describe_previous(current: _Current, other: JobFolder) -> PreviousRun | None:
    """Describe another job folder as a ``PreviousRun``, or return None if it has no checkpoints."""
    steps = _reachable_steps(current, other)
    if not steps:
        return None
    state, has_same_skips = _read_newest_with_same_skips(current, other, steps)
    url = step_folder(other.at("progress"), state.step)
    differences = current.differences(other, state)
    other_num_steps = state.extra["config"]["num_steps"]
    changes = frozenset(differences)

    # Drop the differences that do not prevent a continuation, as listed in the module docstring.
    for option in SKIP_OPTIONS:
        differences.pop(f"config.{option}", None)
    num_steps, _ = differences.pop("config.num_steps", (other_num_steps, other_num_steps))
    is_unfinished = state.step < other_num_steps
    if is_unfinished and max(1, other.job.resources.tasks) != max(1, current.job.resources.tasks):
        differences.pop("config.batch_size", None)

    obstacle = ""
    if not current.has_inputs_of(other):
        obstacle = "its inputs differ"
    elif differences:
        shown = [f"{key} is {theirs} there, {ours} here" for key, (ours, theirs) in differences.items()]
        ellipsis = ["…"] if len(shown) > _MAX_SHOWN else []
        obstacle = ", ".join(shown[:_MAX_SHOWN] + ellipsis)
    elif not has_same_skips:
        obstacle = "it has kept no checkpoint before the first step that only one of the two runs skips"
    elif state.step >= num_steps:
        obstacle = f"num_steps is only {num_steps}"

    name = other.url.rpartition("/")[2]
    recorded_ancestors = state.extra.get("counters", {}).get(ANCESTORS, ())
    ancestors = [ancestor for ancestor in recorded_ancestors if ancestor != name]
    return PreviousRun(
        url=url,
        step=state.step,
        obstacle=obstacle,
        dtype=dtype_of(state),
        lineage=(*ancestors, name),
        changes=changes,
    )
