"""The history of a training run: its checkpoints and the changes of its options, across its job folders.

A job's folder depends on its options, so a run that resumes with a changed option gets a new folder. Here a
user has trained for 50 steps, and then typed ``tokenmill resume --from-step 20 --lr 1e-4``:

    jobs/train-1a…   steps 1 ──── 20 ──── 50
                                   ╲
    jobs/train-6f…                  21 ──── 80

The history of train-6f has two segments: steps 1 to 20 in the first folder, and 21 to 80 in the second. Steps
21 to 50 of the first folder are an abandoned branch. A job records its start, which is the step and the
checkpoint that it has taken over, in ``starts.json``. Following the starts backwards gives the history.

A history can also reach into a different job, as when a job ``anneal`` continues a job ``train``. The
history's own folders are those with the same job name and run folder as its last one.

Commands and jobs find the checkpoints of a training run through ``TrainingHistory``.
"""

import contextlib
import itertools
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from tokenmill import storage
from tokenmill.config.differences import find_differences
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    State,
    has_index,
    list_steps,
    read_index,
    read_metrics,
    state_of,
    step_folder,
)
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.files.paths import has_manifest, is_job, is_run, parse_job_path
from tokenmill.run_folder.holds import BEFORE_DECAY, read_holds
from tokenmill.run_folder.inferred_starts import infer_start
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import RESUME_INPUT, TASKS_OPTION
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_continued
from tokenmill.run_folder.reading import folders_of, list_sibling_folders, skip_if_damaged
from tokenmill.run_folder.starts import TrainingStart, read_starts

# A job saves its checkpoints in its folder `progress`. A fine-tuning also saves models without an optimizer
# state, in these subfolders: one model every `keep_checkpoints_every_steps`, and the final model.
KEPT_FOLDER = "kept"
RESULT_FOLDER = "result"
_SAVED_STEP = re.compile(r"/progress/(?:step|merged|kept/step)-(\d+)/?$")

# Reasons to keep a checkpoint forever. BEFORE_DECAY marks the last one before the learning rate decays.
PERIODIC = "periodic"
LAST_STEP = "last step"

NOT_SET = "not set"
"""Shown as the value of an option that only the other of two compared jobs has."""


@dataclass(frozen=True, kw_only=True)
class SavedStep:
    """A saved checkpoint of a training job."""

    step: int
    url: str
    """The URL of the checkpoint's folder."""
    folder: JobFolder
    """The folder of the job that wrote the checkpoint."""
    has_state: bool = True
    """Whether the checkpoint has the optimizer state and data position that are needed to resume."""
    kept_as: str = ""
    """The reason to keep the checkpoint when newer ones are saved; empty if there is none."""

    @property
    def is_periodic(self) -> bool:
        """Whether the checkpoint is kept because of ``keep_checkpoints_every_steps``."""
        return self.kept_as == PERIODIC

    @property
    def is_permanent(self) -> bool:
        """Whether the checkpoint is kept for as long as its training run exists."""
        return self.kept_as in (PERIODIC, LAST_STEP, BEFORE_DECAY)

    def read_state(self) -> State:
        """Return the metadata from the checkpoint's index."""
        return state_of(read_index(storage.join(self.url, INDEX_NAME)))


@dataclass(frozen=True, kw_only=True)
class OptionChange:
    """A change of a training option's value, made when the run was resumed."""

    step: int
    """The last step with the old value."""
    key: str
    """A path in the job's config, such as ``schedule.shape``; or ``resources.tasks``, or ``inputs.NAME``."""
    old: Any
    new: Any


@dataclass(frozen=True, kw_only=True)
class Segment:
    """The consecutive steps that one job folder contributes to the history of a training run.

    A segment is empty if it ends where it starts, for example if the folder resumed from step 20, and the
    next folder resumed from step 20 too.
    """

    folder: JobFolder
    start: TrainingStart
    last_step: float
    """The step from which the next segment starts; infinity in the newest segment."""

    def includes(self, folder_name: str, step: int) -> bool:
        """Return whether a step that a job folder has trained is part of this segment."""
        return folder_name == self.folder.folder_name and self.start.step <= step <= self.last_step


class TrainingHistory:
    """The history of the training run that ends in a job folder. Files are read on first use."""

    def __init__(self, folder: JobFolder) -> None:
        self.folder = folder

    @cached_property
    def segments(self) -> list[Segment]:
        """The history's segments (steps in one job folder) whose folders still exist, oldest first.

        They include the segments of other jobs that this job continues.
        """
        segments: list[Segment] = []
        segment = _find_segment(self.folder, last_step=math.inf)
        while segment is not None:
            # Going back through an empty segment does not lower the step. So two folders that have taken
            # the same step over from each other would be followed for ever.
            if segment in segments:
                break
            segments.insert(0, segment)
            segment = _find_previous_segment(segment)
        return segments

    def is_own(self, folder: JobFolder) -> bool:
        """Return whether a folder has the same job name and run folder as the history's last one."""
        return (folder.run_url, folder.job.name) == (self.folder.run_url, self.folder.job.name)

    @cached_property
    def checkpoints(self) -> list[SavedStep]:
        """The checkpoints of all segments, sorted by step.

        A step can appear twice: once with an optimizer state and once without.
        """
        found: dict[tuple[int, bool], SavedStep] = {}
        for segment in self.segments:
            for saved in list_saved_steps(segment.folder):
                if not segment.start.step <= saved.step <= segment.last_step:
                    continue
                # Two segments may both have saved the step at which they meet. The later copy wins, unless
                # only the earlier one is permanent.
                key = (saved.step, saved.has_state)
                if key in found and found[key].is_permanent and not saved.is_permanent:
                    continue
                found[key] = saved
        return [found[key] for key in sorted(found)]

    @property
    def own_checkpoints(self) -> list[SavedStep]:
        """The checkpoints of this job in this run, without those of other jobs that it continues."""
        return [saved for saved in self.checkpoints if self.is_own(saved.folder)]

    @property
    def newest(self) -> SavedStep | None:
        """The newest of ``own_checkpoints`` that training can resume from, or None."""
        return next((saved for saved in reversed(self.own_checkpoints) if saved.has_state), None)

    @cached_property
    def result(self) -> SavedStep | None:
        """The final model of the training run.

        None if the run is unfinished or the model was deleted. The result is a PEFT adapter if the run wrote
        no full model.
        """
        if not has_manifest(self.folder.url):
            return None
        if not self.folder.job.kind.is_tuning:
            return self.newest
        step = _read_result_step(self.folder)
        url = self.folder.at("progress", RESULT_FOLDER)
        if not has_index(url):
            url = locate_output(self.folder, "adapter")
        if step is None or not url:
            return None
        return SavedStep(step=step, url=url, folder=self.folder, has_state=False)

    @cached_property
    def models(self) -> list[SavedStep]:
        """One checkpoint for each saved step, sorted by step.

        If a step has both a resumable checkpoint and a model without an optimizer state, the model is chosen.
        """
        by_step = {saved.step: saved for saved in reversed(self.own_checkpoints)}
        # With `keep_best`, the result may be of a step before this folder's segment.
        if result := self.result:
            same_step = by_step.get(result.step)
            is_earlier_result = same_step is not None and not same_step.has_state and not same_step.kept_as
            if same_step is None or is_earlier_result:  # the result of an earlier job folder is replaced
                by_step[result.step] = result
        return [by_step[step] for step in sorted(by_step)]

    @cached_property
    def best_step(self) -> int | None:
        """The step with the best validation so far, saved or not; None if no validation is recorded."""
        counters = (self.folder.manifest() or {}).get("counters", {})
        if "result_step" in counters:  # `keep_best` chose this step, and also considered step 0
            return int(counters["result_step"])
        if "best_step" in counters:  # the counter is still there after `gc` has removed the checkpoints
            return int(counters["best_step"])
        # The manifest has no best step, so use the newest checkpoint's metadata, or the logged losses.
        if self.newest is None:
            return None
        if self.folder.job.kind.is_tuning:
            verdict = self.newest.read_state().extra.get("counters", {}).get("verdict", {})
            return verdict.get("best_step") or None
        losses = {}
        for record in read_metrics(self.newest.folder.at("progress"), last_step=self.newest.step):
            # The last step may also be measured on a larger sample, which the other steps lack.
            loss = record.get("usual_heldout_loss", record.get("heldout_loss"))
            if loss is not None:
                losses[record["step"]] = loss
        return min(losses, key=losses.__getitem__, default=None)

    @cached_property
    def other_checkpoints(self) -> list[SavedStep]:
        """The job's checkpoints outside this history, from other branches or restarts with other options."""
        in_history = {saved.url for saved in self.checkpoints}
        found: list[SavedStep] = []
        for folder in (self.folder, *list_sibling_folders(self.folder.url)):
            with skip_if_damaged(folder.url):
                found += [saved for saved in list_saved_steps(folder) if saved.url not in in_history]
        return found

    @cached_property
    def changes(self) -> list[OptionChange]:
        """Each change of one of the job's options or inputs, oldest first."""
        own_segments = [segment for segment in self.segments if self.is_own(segment.folder)]
        changes = []
        for earlier, later in itertools.pairwise(own_segments):
            differences = compare_used_options(earlier.folder, later.folder.job)
            differences |= compare_inputs(earlier.folder.sources, later.folder.sources)
            for key, (old, new) in differences.items():
                changes.append(OptionChange(step=later.start.step, key=key, old=old, new=new))
        return changes


def _find_previous_segment(segment: Segment) -> Segment | None:
    """Return the segment that ends where ``segment`` starts, or None at the start of the history."""
    for earlier_folder in list_continued(segment.folder, segment.start):
        previous = _find_segment(earlier_folder, last_step=segment.start.step)
        if previous is not None:
            return previous
    return None


def _find_segment(folder: JobFolder, last_step: float) -> Segment | None:
    """Return the segment of a job folder that leads up to a step; None if there is none."""
    if not is_job(folder.url):
        return None
    start = _find_recorded_start(folder, last_step)
    if start is None:  # for example, the job is still queued, or has not recorded its start
        start = infer_start(folder)
    if start is None or start.step > last_step:
        return None
    return Segment(folder=folder, start=start, last_step=last_step)


def _find_recorded_start(folder: JobFolder, last_step: float) -> TrainingStart | None:
    """Return the start from which a folder has trained up to ``last_step``; None if none is recorded.

    Most folders have one start. This one has two, at steps 0 and 40, since the run left it and came back:

        this folder, 8 ranks       1 ──── 20                41 ──── 60
                                            ╲              ╱
        another folder, 4 ranks              21 ──────── 40

    Step 20 comes from the start at 0, and step 60 from the start at 40. If a loss spike now rolls the job
    back to step 20, this folder trains on from there. The start at 40 is then undone, and that at 0 counts.
    """
    recorded = read_starts(folder.url)
    starts = [start for start in recorded if start.step < last_step]
    if not starts:  # a start at that very step gives an empty segment
        starts = [start for start in recorded if start.step == last_step]
    if not starts:
        return None
    first_start, *later_starts = starts
    for start in reversed(later_starts):
        if not is_undone(folder, start):
            return start
    return first_start


def is_undone(folder: JobFolder, start: TrainingStart) -> bool:
    """Return whether a loss spike later rolled a training job back to a step before ``start``."""
    events = read_events(folder.run_url, on_error=lambda text: None)  # skips damaged events
    for event in events.values():
        if event.kind == "loss_spike" and event.time > start.time:
            folder_name = event.key.partition("/")[0]  # the key is FOLDER/SAMPLE
            # `back_to` is the restored step, or 0 if there was no checkpoint to return to.
            if folder_name == folder.folder_name and 0 < event.details["back_to"] < start.step:
                return True
    return False


def list_saved_steps(folder: JobFolder) -> list[SavedStep]:
    """Return the checkpoints in one job folder, by step."""
    kind = folder.job.kind
    training_options = kind.select_options(folder.job.config)
    keep_every = training_options.get("keep_checkpoints_every_steps") or 0
    if kind.is_tuning:  # a fine-tuning's periodic checkpoints are models alone, which are far smaller
        found = [*_list_resumable(folder, keep_every=0), *_list_tuned_models(folder, keep_every)]
    else:
        found = _list_resumable(folder, keep_every)
    return sorted(found, key=lambda saved: (saved.step, saved.has_state))


def _list_resumable(folder: JobFolder, keep_every: int) -> list[SavedStep]:
    """Return the checkpoints that have an optimizer state."""
    root = folder.at("progress")
    steps = list_steps(root)
    recorded_reasons = read_holds(root) if steps else {}  # for example, another job is reading the checkpoint
    found = []
    for step in steps:
        if keep_every and step % keep_every == 0:
            kept_as = PERIODIC
        elif keep_every and step == steps[-1] and has_manifest(folder.url):  # the job is complete
            kept_as = LAST_STEP
        else:
            kept_as = recorded_reasons.get(step, "")
        found.append(SavedStep(step=step, url=step_folder(root, step), folder=folder, kept_as=kept_as))
    return found


def _list_tuned_models(folder: JobFolder, keep_every: int) -> Iterable[SavedStep]:
    """Return the models that a fine-tuning has kept, and its result. They have no optimizer state."""
    root = folder.at("progress", KEPT_FOLDER)
    models = {}
    for step in list_steps(root):
        kept_as = PERIODIC if keep_every and step % keep_every == 0 else LAST_STEP
        url = step_folder(root, step)
        models[step] = SavedStep(step=step, url=url, folder=folder, has_state=False, kept_as=kept_as)

    result_step = _read_result_step(folder)
    result_url = folder.at("progress", RESULT_FOLDER)
    if result_step and result_step not in models and has_index(result_url):
        models[result_step] = SavedStep(step=result_step, url=result_url, folder=folder, has_state=False)
    return models.values()


def _read_result_step(folder: JobFolder) -> int | None:
    """Return the step of a fine-tuning's final model, or None if the job's manifest records none.

    This is the last step, unless the job has chosen another one.
    """
    counters = (folder.manifest() or {}).get("counters", {})
    step = counters.get("result_step", counters.get("train_steps"))
    return None if step is None else int(step)


def locate_output(folder: JobFolder, port: str) -> str:
    """Return the folder of the model in a complete job's output ``port``.

    Returns an empty string if the job has no such output, or if the output was removed.
    """
    outputs = (folder.manifest() or {}).get("outputs", ())
    paths = [output["path"] for output in outputs if output["name"].startswith(f"{port}/")]
    if not paths or not storage.exists(folder.at(paths[0])):
        return ""
    return folder.at(paths[0].rpartition("/")[0])


def is_superseded(url: str) -> bool:
    """Return whether a job folder, or a model in it, was replaced by training the run again.

    A checkpoint that the current training run continued from is not superseded. Nor is a path outside a run.
    """
    path = parse_job_path(url)
    if path is None or not is_run(path.run_url):
        return False
    current = folders_of(path.run_url).get(path.job)
    if current is None:
        return True
    if current.folder_name == path.folder_name:
        return False
    saved_step = parse_saved_step(url)
    if saved_step is None or not is_job(current.url):
        return True
    for segment in TrainingHistory(current).segments:
        if segment.folder.url == path.job_url and segment.start.step <= saved_step <= segment.last_step:
            return False
    return True


def parse_saved_step(url: str) -> int | None:
    """Return the step of a checkpoint in a job's folder; None for any other path, such as that of a result.

    >>> parse_saved_step("/runs/a/jobs/sft-0123456789/progress/kept/step-000020")
    20
    """
    match = _SAVED_STEP.search(url)
    return int(match[1]) if match else None


def compare_options(earlier: Job, later: Job) -> dict[str, tuple[Any, Any]]:
    """Return the old and new value of each option that differs between two jobs.

    The number of ranks counts as an option, under the key ``resources.tasks``.
    """
    differences = find_differences(earlier.config, later.config, missing=NOT_SET)
    differences.pop(TASKS_OPTION, None)  # it is derived from the inputs, and is no part of the identity
    return differences | find_differences(earlier.resources.tasks, later.resources.tasks, "resources.tasks")


def compare_used_options(earlier: JobFolder, later: Job) -> dict[str, tuple[Any, Any]]:
    """Compare two jobs' options for display, using the values that the earlier job trained with.

    A pretraining job may choose an option that the user has not set, such as its learning rate. Its config
    then still has the default, and only its checkpoints have the chosen value.
    """
    differences = compare_options(earlier.job, later)
    kind = earlier.job.kind
    if not differences or kind.role != "pretraining":
        return differences
    prefix = f"{kind.config_at}." if kind.config_at else ""
    used_options = _read_used_options(earlier)
    for key, (old, new) in differences.items():
        # Follow the dotted key into the config that the checkpoint recorded.
        value: Any = used_options if key.startswith(prefix) else None
        for name in key.removeprefix(prefix).split("."):
            value = value.get(name) if isinstance(value, Mapping) else None
        if isinstance(old, int | float) and isinstance(value, int | float):
            differences[key] = (value, new)
    return differences


def _read_used_options(folder: JobFolder) -> Mapping[str, Any]:
    """Return the options stored in a job's newest readable checkpoint, or an empty mapping."""
    for saved in reversed(_list_resumable(folder, keep_every=0)):
        with contextlib.suppress(TokenmillError):  # `verify` reports a damaged checkpoint
            return dict(saved.read_state().extra.get("config", {}))
    return {}


def compare_inputs(earlier: Mapping[str, Source], later: Mapping[str, Source]) -> dict[str, tuple[Any, Any]]:
    """Return the old and the new URLs of each input in which two jobs differ."""

    # RESUME_INPUT is the checkpoint that `resume` passes on, so it is not a change made by the user.
    def describe(sources: Mapping[str, Source]) -> dict[str, str]:
        return {name: ", ".join(source.urls) for name, source in sources.items() if name != RESUME_INPUT}

    return find_differences(describe(earlier), describe(later), "inputs", missing=NOT_SET)
