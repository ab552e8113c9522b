"""The history of a training: its checkpoints and the changes of its options, through all its job folders.

    jobs/train-1a…   steps 1 ──── 20 ──── 50          50 is of another branch now
                                   ╲
    jobs/train-6f…                  21 ──── 80        resume --from-step 20 --lr 1e-4

Each change of an option makes another job, with a folder of its own. The steps that one folder contributes
are a ``Segment``, and each segment names the checkpoint that it starts from: in ``starts.json`` once it has
started, and before that in its job. Every command finds a training's checkpoints through this module.

A stage is an earlier training job that this one continues. A checkpoint has a state if it holds the optimizer
and the data position as well as the weights.
"""

import itertools
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from tokenmill import storage
from tokenmill.checkpoint.index import (
    INDEX_NAME,
    State,
    has_index,
    list_steps,
    read_index,
    state_of,
    step_folder,
)
from tokenmill.config.differences import find_differences
from tokenmill.errors import FormatError
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.files.paths import has_manifest, is_job, locate_branch_point
from tokenmill.run_folder.holds import BEFORE_DECAY, read_holds
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_continued
from tokenmill.run_folder.reading import list_sibling_folders, skip_if_damaged
from tokenmill.run_folder.starts import TrainingStart, read_starts

__all__: list[str] = []

KEPT_FOLDER = "kept"
"""The folder in ``progress`` with the whole models of a fine-tuning's ``keep_checkpoints_every_steps``."""
RESULT_FOLDER = "result"
NOT_SET = "not set"
PERIODIC = "periodic"
LAST_STEP = "last step"
_FROM_SCRATCH = TrainingStart(step=0, checkpoint="", config={}, counters={}, time=0.0)


@dataclass(frozen=True, kw_only=True)
class SavedStep:
    """A checkpoint that exists."""

    step: int
    url: str
    """Its folder."""
    folder: JobFolder
    """The job that has written it."""
    has_state: bool = True
    """Whether it has the optimizer's state and the position in the data, so that a training can continue."""
    kept_as: str = ""
    """The reason to keep the checkpoint when newer ones are saved; empty if there is none."""

    @property
    def is_periodic(self) -> bool:
        """Whether ``keep_checkpoints_every_steps`` keeps it."""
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
    """A change of an option's value after a step."""

    step: int
    """The last step with the old value."""
    key: str
    """Dotted, below the job's ``config``; or ``resources.tasks``, or ``inputs.NAME``."""
    old: Any
    new: Any


@dataclass(frozen=True, kw_only=True)
class Segment:
    """The steps after a start, up to ``last_step``, that a training makes in one job folder.

    A segment is empty if the folder has only saved the step that it has started from.
    """

    folder: JobFolder
    start: TrainingStart
    last_step: float


class TrainingHistory:
    """The history of the training run that ends in a job folder. Files are read on first use."""

    def __init__(self, folder: JobFolder) -> None:
        self.folder = folder

    @cached_property
    def segments(self) -> list[Segment]:
        """The segments whose folders still exist, oldest first, including earlier stages and other runs."""
        segments: list[Segment] = []
        # Walk backwards: each segment ends at the step from which the later one has started.
        found = _find_segment(self.folder, math.inf)
        while found is not None and found not in segments:  # empty segments could lead to each other
            segments.insert(0, found)
            parents = list_continued(found.folder, found.start)
            step = found.start.step
            found = next(filter(None, (_find_segment(parent, step) for parent in parents)), None)
        return segments

    def is_own(self, folder: JobFolder) -> bool:
        """Return whether a folder is one of this job in this run, and not of a stage before it."""
        return (folder.run_url, folder.job.name) == (self.folder.run_url, self.folder.job.name)

    @cached_property
    def checkpoints(self) -> list[SavedStep]:
        """The checkpoints of all segments, by step. A fine-tuning may have a model and a state of each."""
        found: dict[tuple[int, bool], SavedStep] = {}
        for segment in self.segments:
            for saved in list_saved_steps(segment.folder):
                key = (saved.step, saved.has_state)
                # A branch may save the step that it starts from again, and does not keep that copy.
                is_copy = key in found and found[key].is_permanent and not saved.is_permanent
                if segment.start.step <= saved.step <= segment.last_step and not is_copy:
                    found[key] = saved
        return [found[key] for key in sorted(found)]

    @property
    def own_checkpoints(self) -> list[SavedStep]:
        """The checkpoints that this job has written in this run, without those of earlier stages."""
        return [saved for saved in self.checkpoints if self.is_own(saved.folder)]

    @property
    def newest(self) -> SavedStep | None:
        """The job's newest checkpoint with a state."""
        return next((saved for saved in reversed(self.own_checkpoints) if saved.has_state), None)

    @cached_property
    def other_checkpoints(self) -> list[SavedStep]:
        """The job's checkpoints outside this history: of other branches, or restarts with other options."""
        on_the_way = {saved.url for saved in self.checkpoints}
        found: list[SavedStep] = []
        for folder in (self.folder, *list_sibling_folders(self.folder.url)):
            with skip_if_damaged(folder.url):
                found += [saved for saved in list_saved_steps(folder) if saved.url not in on_the_way]
        return found

    @cached_property
    def changes(self) -> list[OptionChange]:
        """Each change of one of the job's options or inputs, oldest first."""
        own = [segment for segment in self.segments if self.is_own(segment.folder)]
        changes = []
        for earlier, later in itertools.pairwise(own):
            differences = compare_options(earlier.folder.job, later.folder.job)
            differences |= compare_inputs(earlier.folder.sources, later.folder.sources)
            for key, (old, new) in differences.items():
                changes.append(OptionChange(step=later.start.step, key=key, old=old, new=new))
        return changes


def compare_options(earlier: Job, later: Job) -> dict[str, tuple[Any, Any]]:
    """Return the two values of each option in which two jobs differ, the number of ranks included."""
    differences = find_differences(earlier.config, later.config, missing=NOT_SET)
    return differences | find_differences(earlier.resources.tasks, later.resources.tasks, "resources.tasks")


def compare_inputs(earlier: Mapping[str, Source], later: Mapping[str, Source]) -> dict[str, tuple[Any, Any]]:
    """Return the old and the new URLs of each input in which two jobs differ."""

    def describe(sources: Mapping[str, Source]) -> dict[str, str]:
        return {name: ", ".join(source.urls) for name, source in sources.items() if name != RESUME_INPUT}

    return find_differences(describe(earlier), describe(later), "inputs", missing=NOT_SET)


def list_saved_steps(folder: JobFolder) -> list[SavedStep]:
    """Return the checkpoints in one job folder, by step."""
    root = folder.at("progress")
    kind = folder.job.kind
    every = kind.select_options(folder.job.config).get("keep_checkpoints_every_steps") or 0
    steps = list_steps(root)
    holds = read_holds(root) if steps else {}
    found = []
    for step in steps:
        kept_as = holds.get(step, "")
        # A fine-tuning keeps whole models instead, which are far smaller than the state of an optimizer.
        if every and not kind.is_tuning and step % every == 0:
            kept_as = PERIODIC
        elif every and not kind.is_tuning and step == steps[-1] and has_manifest(folder.url):
            kept_as = LAST_STEP
        found.append(SavedStep(step=step, url=step_folder(root, step), folder=folder, kept_as=kept_as))
    if kind.is_tuning:
        found += _list_tuned_models(folder, every)
    return sorted(found, key=lambda saved: (saved.step, saved.has_state))


def _list_tuned_models(folder: JobFolder, every: int) -> Iterable[SavedStep]:
    """Return the models that a fine-tuning has kept, and its result. None has an optimizer state."""
    root = folder.at("progress", KEPT_FOLDER)
    models = {}
    for step in list_steps(root):
        kept_as = PERIODIC if every and step % every == 0 else LAST_STEP
        url = step_folder(root, step)
        models[step] = SavedStep(step=step, url=url, folder=folder, has_state=False, kept_as=kept_as)
    counters = (folder.manifest() or {}).get("counters", {})
    result = folder.at("progress", RESULT_FOLDER)
    step = int(counters.get("result_step", counters.get("train_steps", 0)))
    if step and step not in models and has_index(result):
        models[step] = SavedStep(step=step, url=result, folder=folder, has_state=False)
    return models.values()


def _find_segment(folder: JobFolder, last_step: float) -> Segment | None:
    """Return the segment of a job folder that leads up to a step; None if there is none."""
    start = _find_start(folder, last_step) if is_job(folder.url) else None
    if start is None or start.step > last_step:
        return None
    return Segment(folder=folder, start=start, last_step=last_step)


def _find_start(folder: JobFolder, last_step: float) -> TrainingStart | None:
    """Return the start from which a folder has come to a step; None if it has not started to train."""
    recorded = read_starts(folder.url)
    starts = [start for start in recorded if start.step < last_step]
    if not starts:
        starts = [start for start in recorded if start.step == last_step]
    for start in reversed(starts):
        if start is starts[0] or not is_undone(folder, start):
            return start
    # No recorded start fits, so derive the start from the job or from its checkpoints.
    if name := folder.job.branched_from:
        url = locate_branch_point(folder.run_url, name)
        return TrainingStart(step=int(name.rpartition("@")[2]), checkpoint=url, config={}, counters={})
    if folder.job.kind.is_tuning:  # it records a start only if that is from a checkpoint
        return _FROM_SCRATCH
    return _infer_start(folder)


def is_undone(folder: JobFolder, start: TrainingStart) -> bool:
    """Return whether a loss spike has led back to a checkpoint that the folder had before this start."""
    events = read_events(folder.run_url, on_error=lambda text: None).values()
    spikes = [event for event in events if event.kind == "loss_spike" and event.time > start.time]
    own = [event for event in spikes if event.key.partition("/")[0] == folder.folder_name]
    return any(0 < event.details["back_to"] < start.step for event in own)


def _infer_start(folder: JobFolder) -> TrainingStart | None:
    """Return the start of an earlier release's pretraining, as far as its oldest checkpoint shows it."""
    root = folder.at("progress")
    steps = list_steps(root)
    if not steps:
        return None
    extra = _read_extra(storage.join(step_folder(root, steps[0]), INDEX_NAME))
    if "mixture" not in extra.get("config", {}):  # a custom entry, which may have checkpoints of its own kind
        return _FROM_SCRATCH
    counters = extra.get("counters", {})
    planned = folder.planned_files("checkpoint") if folder.num_shards() else {}
    loaded = next((url for url in planned if url.endswith(INDEX_NAME) and storage.exists(url)), "")
    skipped_samples = 0
    if loaded and extra["config"].get("start") == "state":
        skipped_samples = _read_extra(loaded).get("counters", {}).get("skipped_samples", 0)
    return TrainingStart(
        step=counters.get("begun_after", {}).get("step", 0),
        checkpoint=loaded,
        config=extra["config"],
        counters={**counters, "skipped_samples": skipped_samples},
    )


def _read_extra(index_url: str) -> Mapping[str, Any]:
    try:
        return state_of(read_index(index_url)).extra
    except FormatError:  # whoever loads the checkpoint reports the damage
        return {}
