"""Resolve names such as ``RUN@STEP`` to checkpoints, for both commands and recipes.

    RUN@20          the checkpoint of step 20 of the run's last training job that has a checkpoint
    RUN:JOB@20      the checkpoint of step 20 of the job JOB
    RUN@best        the checkpoint of the step with the best validation result
    RUN@all         every checkpoint that the job still has (only where several models are accepted)
    RUN             the newest checkpoint, while training is unfinished

JOB may be the name of a job's folder, as in ``RUN:sft-0123456789@20``. Such an *exact* name keeps referring
to the same weights when the run is trained again.

A name that is an existing path always means that path, and ``OWNER/NAME@REVISION`` goes to the Hub unless it
names a run. To *hold* a checkpoint is to keep a running training job from deleting it while it is being read.
"""

import re
import shlex
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.executors.references.run_results import find_model_jobs, is_run_folder
from tokenmill.run_folder.files.checkpoint_index import BASE_KEY, INDEX_NAME, has_index, read_index
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.files.paths import has_manifest, is_job, parse_job_path
from tokenmill.run_folder.history import SavedStep, TrainingHistory, locate_output, parse_saved_step
from tokenmill.run_folder.holds import hold_for_command
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.reading import refuse_swept, select_folders

_STEP_NAME = re.compile(r"(.+?)/*(?::([\w-]+))?@(\d{1,18}|best|all)")
BEST: Final = "best"
ALL: Final = "all"
_MAX_SHOWN = 12
"""Maximum number of steps that an error lists."""
_MAX_TRIES = 5
"""Maximum number of times to list the checkpoints, if a running job deletes one in the meantime."""


class StepName(NamedTuple):
    """The parts of ``RUN[:JOB]@STEP``."""

    run: str
    job: str
    step: int | Literal["best", "all"]

    def __str__(self) -> str:
        return f"{self.run}:{self.job}@{self.step}" if self.job else f"{self.run}@{self.step}"


def parse_step_name(text: str) -> StepName | None:
    """Parse ``RUN[:JOB]@STEP``. Return None unless the run exists and the text is not itself a path."""
    match = _STEP_NAME.fullmatch(text)
    if match is None:
        return None
    run, job, step = match.groups(default="")
    if not is_run_folder(storage.absolute(run)) or storage.exists(storage.absolute(text)):
        return None
    if step.isdecimal():
        return StepName(run=run, job=job, step=int(step))
    return StepName(run=run, job=job, step=BEST if step == BEST else ALL)


def find_named_step(name: StepName, where: str, *, needs_state: bool = False) -> SavedStep:
    """Return the checkpoint that ``RUN[:JOB]@STEP`` names, and protect it from deletion.

    With ``needs_state``, only a checkpoint that includes the optimizer state is accepted.
    """
    history = open_history(name, where)
    saved = find_step(history, choose_step(history, name, where), where, needs_state=needs_state)
    _hold([saved])
    return saved


def find_named_adapter(name: StepName, where: str) -> str:
    """Return the folder with the adapters of ``RUN[:JOB]@STEP``.

    This is the step's training checkpoint. If there is none, and the step is the job's result, it is the
    job's ``adapter`` output. Otherwise, it is the step's kept model.
    """
    history = open_history(name, where)
    step = choose_step(history, name, where)
    has_state = any(saved.step == step and saved.has_state for saved in history.checkpoints)
    adapter = locate_output(history.folder, "adapter")
    if adapter and not has_state and history.result and history.result.step == step:
        return adapter
    kept = [saved.url for saved in history.models if saved.step == step]
    if not has_state and kept and BASE_KEY in read_index(storage.join(kept[0], INDEX_NAME)):
        return kept[0]
    return find_named_step(name._replace(step=step), where, needs_state=True).url


def expand_all(text: str, where: str = "") -> list[str]:
    """Expand ``RUN[:JOB]@all`` to one ``RUN[:JOB]@STEP`` per checkpoint.

    Any other name is returned as a list of one.

    Raises:
        InputError: the run has no checkpoint.
    """
    name = parse_step_name(text)
    if name is None or name.step != ALL:
        return [text]
    return [str(name._replace(step=saved.step)) for saved in find_all(name, where or text)]


def find_all(name: StepName, where: str) -> list[SavedStep]:
    """Return the checkpoints of ``RUN[:JOB]@all`` in step order, and protect them from deletion.

    The job's final model is among them.
    """
    # A running job may delete a checkpoint between the listing and the hold. In that case, list them again.
    for _ in range(_MAX_TRIES):
        history = open_history(name, where)
        _hold(history.models)
        if all(saved == history.result or has_index(saved.url) for saved in history.models):
            break
    usable = [saved for saved in history.models if can_be_model(saved)]
    if not usable:
        raise InputError(
            f"the training job {history.folder.job.name} has no checkpoint that is a whole model",
            where=where,
            fix=f"tokenmill status {shlex.quote(name.run)} --checkpoints; with --keep-steps N, a fine-tuning "
            "job keeps whole models",
        )
    if left_out := [str(saved.step) for saved in history.models if not can_be_model(saved)]:
        warn_once(
            f"{name} skips the steps {', '.join(left_out)}, whose checkpoints have only adapters that "
            "cannot be merged; with --keep-steps N, a fine-tuning job keeps whole models"
        )
    return usable


def open_history(name: StepName, where: str) -> TrainingHistory:
    """Return the history of the training job that a name refers to.

    Raises:
        InputError: no such job has a checkpoint.
    """
    run_url = storage.absolute(name.run)
    trainings = [folder for folder in select_folders(run_url, name.job).values() if is_training(folder)]
    histories = [TrainingHistory(folder) for folder in trainings]
    with_checkpoints = [history for history in histories if history.models or history.other_checkpoints]
    if not with_checkpoints:
        raise InputError(
            "no training job of this run has a checkpoint" if not name.job else "this job has no checkpoint",
            where=where,
            fix=f"tokenmill status {shlex.quote(name.run)}",
        )
    if not name.job:
        refuse_swept(run_url, with_checkpoints[-1].folder.job.name, "checkpoint")
    return with_checkpoints[-1]


def choose_step(history: TrainingHistory, name: StepName, where: str) -> int:
    """Return the number of the single step that a name refers to.

    Raises:
        InputError: the name means several steps, or a best step that is unknown or was not kept.
    """
    if isinstance(name.step, int):
        return name.step
    if name.step == ALL:
        raise InputError(
            "@all names several models, but one model is needed here",
            where=where,
            expected=_describe_steps(history.models),
            got=str(name),
            fix=f"name one, such as {shlex.quote(str(name._replace(step=BEST)))}; "
            f"to compare them: tokenmill evaluate {shlex.quote(str(name))} --tasks FILE",
        )
    job = history.folder.job
    step = history.best_step
    if step is None:
        raise InputError(
            f"the training job {job.name} has no recorded validation, so its best step is unknown",
            where=where,
            expected=_describe_steps(history.models),
            fix="name a step as RUN@STEP, or train with held-out data and --eval-steps N",
        )
    if any(saved.step == step for saved in (*history.checkpoints, *history.models)):
        return step
    if job.kind.select_options(job.config).get("keep_best") and not has_manifest(history.folder.url):
        fix = f"finish training, whose result will be the best step: tokenmill resume {shlex.quote(name.run)}"
    elif job.kind.is_tuning:
        fix = "name one of these steps as RUN@STEP, or train with --keep-best true"
    else:
        fix = "name one of these steps as RUN@STEP, or train with --keep-steps equal to --eval-steps"
    raise InputError(
        f"the training job {job.name} has no checkpoint of its best step",
        where=where,
        expected=_describe_steps(history.models),
        got=f"the best validation at step {step}",
        fix=fix,
    )


def find_step(history: TrainingHistory, step: int, where: str, *, needs_state: bool) -> SavedStep:
    """Return the checkpoint of a step, preferring a full model.

    With ``needs_state``, only a checkpoint that includes the optimizer state is accepted.

    Raises:
        InputError: the step has no such checkpoint.
    """
    known = [*history.models, *history.checkpoints]
    usable = [saved for saved in known if saved.has_state or not needs_state]
    for saved in usable:
        if saved.step == step:
            return saved
    run = shlex.quote(history.folder.run_url)
    fix = f"tokenmill status {run} --checkpoints lists the checkpoints; for another job, use RUN:JOB@STEP"
    got = ""
    if any(saved.step == step for saved in known):
        got = "only the model of that step, without the optimizer's state"
        fix = "choose one of these steps; with --save-total-limit N, training keeps its N newest states"
    elif other_branches := [saved for saved in history.other_checkpoints if saved.step == step]:
        got = "that step exists only on another branch"
        option = "--resume-from-checkpoint " if needs_state else ""
        fix = f"pass its folder: {option}{shlex.quote(other_branches[-1].url)}"
    raise InputError(
        f"the training job {history.folder.job.name} has no checkpoint of step {step}",
        where=where,
        expected=_describe_steps(usable),
        got=got,
        fix=fix,
    )


def _describe_steps(checkpoints: Iterable[SavedStep]) -> str:
    steps = [str(step) for step in sorted({saved.step for saved in checkpoints})]
    shown = steps if len(steps) <= _MAX_SHOWN else ["…", *steps[-_MAX_SHOWN:]]
    return f"one of the steps {', '.join(shown)}" if steps else "a training job that has saved a step"


def name_exactly(url: str) -> str:
    """Return a name for the weights at a path that stays valid when their run is trained again.

    For a path outside a run, the name is the path itself.
    """
    path = parse_job_path(url)
    if path is None or not is_job(path.job_url) or not is_run_folder(path.run_url):
        return url
    job_reference = f"{path.run_url}:{path.folder_name}"
    folder = JobFolder(path.job_url)
    for port in ("checkpoint", "adapter", "reward_model"):
        if locate_output(folder, port) == url:
            return job_reference if port == "checkpoint" else f"{job_reference}.{port}"
    step = parse_saved_step(url)
    return url if step is None else f"{job_reference}@{step}"


def list_unfinished(run: str, job: str = "") -> list[JobFolder]:
    """Return a run's unfinished training jobs that come after its last finished model, last job first."""
    folders = select_folders(storage.absolute(run), job)
    model_jobs = find_model_jobs(folders, ("checkpoint", "adapter", "reward_model"))
    unfinished: list[JobFolder] = []
    for name, folder in folders.items():
        if not is_job(folder.url):
            continue
        if not has_manifest(folder.url):
            if is_training(folder):
                unfinished.append(folder)
        elif model_jobs.get(name) == "checkpoint":  # a finished model supersedes the jobs before it
            unfinished = []
    return unfinished[::-1]


def find_kept(folder: JobFolder, *, only_newest: bool = False) -> list[SavedStep]:
    """Return a training job's periodic, final and newest checkpoints, and protect them from deletion.

    They are in step order. If a step has both a full model and a training state, the full model is taken.
    """
    for _ in range(_MAX_TRIES):
        history = TrainingHistory(folder)
        last_steps = {saved.step for saved in history.models[-1:]}
        if history.result and has_index(history.result.url):
            last_steps.add(history.result.step)
        kept = [saved for saved in history.models if saved.step in last_steps or saved.is_periodic]
        kept = kept[-1:] if only_newest else kept
        _hold(kept)
        # Retry if the running job has deleted a checkpoint before the hold took effect.
        if all(has_index(saved.url) for saved in kept):
            break
    return kept


def _hold(checkpoints: Iterable[SavedStep]) -> None:
    """Protect the checkpoints that could otherwise be deleted while this command reads them."""
    for saved in checkpoints:
        may_be_pruned = not saved.is_permanent and not has_manifest(saved.folder.url)
        # For a checkpoint with only adapters, the hold also protects its merged copy.
        if not is_whole_model(saved) or (saved.has_state and may_be_pruned):
            hold_for_command(saved.folder.at("progress"), saved.step)


def can_be_model(saved: SavedStep) -> bool:
    """Return whether a checkpoint is a full model, or has adapters that can be merged into one."""
    job = saved.folder.job
    is_quantized = job.kind.select_options(job.config).get("nf4")
    return is_whole_model(saved) or not is_quantized


def is_whole_model(saved: SavedStep) -> bool:
    """Return whether a checkpoint has all weights of its model, and not only adapters."""
    job = saved.folder.job
    return not saved.has_state or not job.kind.select_options(job.config).get("lora")
