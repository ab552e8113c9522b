"""The checkpoints that a name stands for, in commands and in recipes alike.

    RUN@20          the checkpoint of step 20 in the history of the run's last training that has started
    RUN:JOB@20      the same, of that job
    RUN             while its training is unfinished: the newest checkpoint

A path that exists is always that path, and ``OWNER/NAME@REVISION`` goes to the Hub unless it names a run.
"""

import re
import shlex
from collections.abc import Iterable
from typing import NamedTuple

from tokenmill import storage
from tokenmill.checkpoint.index import has_index
from tokenmill.errors import InputError
from tokenmill.inputs.run_results import find_model_jobs, is_run_folder
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.history import SavedStep, TrainingHistory
from tokenmill.run_folder.holds import hold_for_command
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.reading import folders_of, refuse_swept

__all__: list[str] = []

_STEP_NAME = re.compile(r"(.+?)/*(?::([\w-]+))?@(\d{1,18})")
_MAX_SHOWN = 12
_MAX_TRIES = 5


class StepName(NamedTuple):
    """The parts of ``RUN[:JOB]@STEP``."""

    run: str
    job: str
    step: int


def parse_step_name(text: str) -> StepName | None:
    """Return the parts of a name whose run exists; None for any other text."""
    match = _STEP_NAME.fullmatch(text)
    if (
        match is None
        or not is_run_folder(storage.absolute(match[1]))
        or storage.exists(storage.absolute(text))
    ):
        return None
    return StepName(run=match[1], job=match[2] or "", step=int(match[3]))


def find_named_step(name: StepName, where: str, *, needs_state: bool = False) -> SavedStep:
    """Return the checkpoint of ``RUN[:JOB]@STEP``, and hold it; the arguments are as for ``find_step``."""
    run_url = storage.absolute(name.run)
    trainings = [folder for folder in folders_of(run_url, name.job).values() if is_training(folder)]
    histories = [TrainingHistory(folder) for folder in trainings]
    started = [history for history in histories if history.own_checkpoints or history.other_checkpoints]
    if not started:
        raise InputError(
            "no training of this run has a checkpoint" if not name.job else "this job has no checkpoint",
            where=where,
            fix=f"tokenmill status {shlex.quote(name.run)}",
        )
    if not name.job:
        refuse_swept(run_url, started[-1].folder.job.name, "checkpoint")
    saved = find_step(started[-1], name.step, where, needs_state=needs_state)
    _hold([saved])
    return saved


def find_step(history: TrainingHistory, step: int, where: str, *, needs_state: bool) -> SavedStep:
    """Return the checkpoint of a step; a whole model if there is one, unless ``needs_state``.

    Raises:
        InputError: there is none.
    """
    usable = [saved for saved in history.checkpoints if saved.has_state or not needs_state]
    for saved in usable:
        if saved.step == step:
            return saved
    run = shlex.quote(history.folder.run_url)
    steps = [str(each) for each in sorted({saved.step for saved in usable})]
    shown = steps if len(steps) <= _MAX_SHOWN else ["…", *steps[-_MAX_SHOWN:]]
    fix = f"tokenmill status {run} --checkpoints lists them; those of another job are RUN:JOB@STEP"
    got = ""
    if any(saved.step == step for saved in history.checkpoints):
        got = "only the model of that step, without the optimizer's state"
        fix = "choose one of these; with --save-total-limit N, a training keeps its N newest states"
    elif others := [saved for saved in history.other_checkpoints if saved.step == step]:
        got = "that step only on another branch"
        option = "--resume-from-checkpoint " if needs_state else ""
        fix = f"name its folder: {option}{shlex.quote(others[-1].url)}"
    raise InputError(
        f"the training {history.folder.job.name} has no checkpoint of step {step}",
        where=where,
        expected=f"one of the steps {', '.join(shown)}" if steps else "a training that has saved a step",
        got=got,
        fix=fix,
    )


def list_unfinished(run: str, job: str = "") -> list[JobFolder]:
    """Return the unfinished trainings of a run that come after its last finished model, the last first."""
    folders = folders_of(storage.absolute(run), job)
    model_jobs = find_model_jobs(folders, ("checkpoint", "adapter", "reward_model"))
    unfinished: list[JobFolder] = []
    for name, folder in folders.items():
        if not is_job(folder.url):
            continue
        if not has_manifest(folder.url):
            unfinished += [folder] if is_training(folder) else []
        elif model_jobs.get(name) == "checkpoint":
            unfinished = []
    return unfinished[::-1]


def find_kept(folder: JobFolder, *, only_newest: bool = False) -> list[SavedStep]:
    """Return the permanent checkpoints of a training and its newest one, by step, and hold them.

    Of a step that has both, the whole model is taken and not the state.
    """
    for _ in range(_MAX_TRIES):
        checkpoints = TrainingHistory(folder).own_checkpoints
        by_step = {saved.step: saved for saved in reversed(checkpoints)}
        newest = max(by_step, default=0)
        kept = [by_step[step] for step in sorted(by_step) if step == newest or by_step[step].is_periodic]
        kept = kept[-1:] if only_newest else kept
        _hold(kept)
        if all(has_index(saved.url) for saved in kept):  # or a fast training was ahead of the hold
            break
    return kept


def _hold(checkpoints: Iterable[SavedStep]) -> None:
    for saved in checkpoints:
        may_be_pruned = not saved.is_permanent and not has_manifest(saved.folder.url)
        if not is_whole_model(saved) or (saved.has_state and may_be_pruned):  # the hold covers a merged copy
            hold_for_command(saved.folder.at("progress"), saved.step)


def is_whole_model(saved: SavedStep) -> bool:
    """Return whether a checkpoint has all weights of its model, and not only adapters."""
    job = saved.folder.job
    return not saved.has_state or not job.kind.select_options(job.config).get("lora")
