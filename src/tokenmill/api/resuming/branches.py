"""Choose the checkpoint that a training job continues after ``resume`` changes it or takes it back.

A training job with changed options, or with ``--from-step``, gets a new job folder. If it continues from a
checkpoint of the old folder, it is a *branch*. That checkpoint becomes the job's ``branched_from``, and so
part of its identity. Repeating the command then finds the same job and continues it, instead of going back a
second time.

``resuming.request`` calls this module. Throughout, ``current`` is the job folder that the run has so far, and
``node`` is the job as the command wants it.
"""

import shlex
import sys
from collections.abc import Sequence
from dataclasses import replace

from tokenmill.api.changes import find_continued_step, shorten
from tokenmill.api.resuming.branch_options import BranchOptions
from tokenmill.api.resuming.extension import (
    build_config,
    describe_jump,
    is_extended,
    select_loop_options,
    spell_changes,
)
from tokenmill.api.resuming.obstacles import find_obstacle
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, FormatError, StorageError
from tokenmill.executors.control.trust import is_at_terminal
from tokenmill.executors.references.checkpoint_names import find_step
from tokenmill.run_folder.files.checkpoint_index import NEWEST_NAME, known_steps, step_folder
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.history import (
    SavedStep,
    TrainingHistory,
    compare_inputs,
    compare_options,
    compare_used_options,
)
from tokenmill.run_folder.holds import hold_for_command
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.jobs.sweep import recorded_sweep
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.training.option_effects import find_effect
from tokenmill.training.samples.skipping import SkippedData


def branch_trainings(
    recipe: Recipe,
    run_url: str,
    *,
    from_step: int | None,
    jobs: Sequence[str],
    given: Sequence[str],
    options: BranchOptions,
) -> Recipe:
    """Return the recipe with a checkpoint to continue for each changed training job, and print the changes.

    Args:
        recipe: the run's recipe with its new values.
        run_url: the run folder.
        from_step: the step that one training job goes back to. If None, each job continues from its newest
            checkpoint.
        jobs: the training jobs that ``from_step`` may refer to. If empty, it may refer to any.
        given: the training jobs that this command gives a checkpoint, with ``--resume-from-checkpoint``.
        options: the flags of the command.

    Raises:
        ConfigError: the job cannot continue from that step, or the user has not agreed to start it over.
    """
    folders = folders_of(run_url)
    trainings = list_continuable(recipe, run_url)
    job_going_back = "" if from_step is None else _choose_training(run_url, trainings, jobs, from_step)
    for name in trainings:
        brancher = _Brancher(recipe, lay_out(recipe, run_url)[name], folders[name], options)
        if from_step is not None and name == job_going_back:
            recipe = brancher.go_back(from_step)
        elif name in given:
            brancher.report_own_checkpoint()
        else:
            recipe = brancher.go_on()
    return recipe


def list_continuable(recipe: Recipe, run_url: str) -> list[str]:
    """Return the names of a run's training jobs that can continue a checkpoint with changed options.

    Members of a sweep and jobs with a custom training loop cannot.
    """
    sweep = recorded_sweep(read_run(run_url))
    names = folders_of(run_url).keys() - (sweep.jobs.keys() if sweep else set())
    return [
        job.name
        for job in recipe.in_order()
        if job.name in names and job.kind.is_training and select_loop_options(job)
    ]


def find_training_to_take_back(recipe: Recipe, run_url: str, step: int | None, jobs: Sequence[str]) -> str:
    """Return the name of the training job that ``--from-step`` refers to.

    Returns an empty string if no step is given, or if this SLURM job already took it back before being
    requeued.
    """
    if step is None:
        return ""
    name = _choose_training(run_url, list_continuable(recipe, run_url), jobs, step)
    return "" if _went_back_before_requeue(folders_of(run_url)[name], step) else name


def is_repeated_by_slurm(run_url: str) -> bool:
    """Return whether this command's SLURM job has been requeued, and was the last to start the run."""
    if variable("SLURM_RESTART_COUNT") in ("", "0"):
        return False
    last_start: str = read_run(run_url).get("slurm_job", "")  # the job's id, and then its restart count
    return last_start.partition(" ")[0] == variable("SLURM_JOB_ID")


def _went_back_before_requeue(current: JobFolder, step: int) -> bool:
    """Return whether this SLURM job already branched a training job at ``step`` before it was requeued.

    This also holds if the training job has since run on a different number of ranks.
    """
    if not is_repeated_by_slurm(current.run_url):
        return False
    folders = [current, *(segment.folder for segment in TrainingHistory(current).segments)]
    return any(_has_branched_at(folder, step) for folder in folders)


def extend_resumed(recipe: Recipe, run_url: str, *, resized: Sequence[str], options: BranchOptions) -> Recipe:
    """For ``run``, let a previously resumed training job continue when it gets more steps or other ranks.

    Returns the updated recipe. A pretraining job can find its earlier checkpoints by itself, but only while
    its inputs are the same, and the checkpoint that it was given may be gone. It would also pick the longest
    branch, which may be one that the user has gone back from.

    The jobs in ``resized``, whose ranks ``--fill-allocation`` has changed, continue too.
    """
    recorded_checkpoint = read_run(run_url)["recipe"]["inputs"].get(RESUME_INPUT, [])
    if list(recipe.inputs.get(RESUME_INPUT, ())) != recorded_checkpoint:
        return recipe
    nodes = lay_out(recipe, run_url)
    for name, current in folders_of(run_url).items():
        node = nodes.get(name)
        if node is None or not node.job.kind.is_training or not is_job(current.url):
            continue
        if name in resized or _is_same_training(node, current):
            recipe = _Brancher(recipe, node, current, options).go_on()
            nodes = lay_out(recipe, run_url)
    return recipe


def _is_same_training(node: Node, current: JobFolder) -> bool:
    """Return whether a job of ``run`` is the training job that was resumed, and not a second experiment."""
    is_branch = bool(current.job.branched_from) and not compare_inputs(current.sources, node.sources)
    if not is_branch and RESUME_INPUT not in node.job.inputs:
        return False
    if current.record.get("edits", {}) != node.edits:
        return False
    history = TrainingHistory(current)
    if any(segment.folder.url == node.folder.url for segment in history.segments):
        # This is the command that first started the training job, as a requeued batch script repeats it.
        return has_same_learning(current.job, node.job)
    changed_options = {key.rpartition(".")[2] for key in compare_options(current.job, node.job)}
    is_longer = is_extended(node.job, history)
    return changed_options == {"tasks"} or (
        is_longer and changed_options <= {"num_steps", "explicit_defaults", "tasks"}
    )


def has_same_learning(earlier: Job, later: Job) -> bool:
    """Return whether two training jobs differ only in ranks, or in options that do not affect learning."""
    return all(_is_harmless(later, key) for key in compare_options(earlier, later))


def _is_harmless(job: Job, key: str) -> bool:
    """Return whether a change of the option ``key`` has no effect on what the job learns."""
    return key == "resources.tasks" or find_effect(build_config(job), key) in ("execution", "measurement")


def _choose_training(run_url: str, trainings: Sequence[str], jobs: Sequence[str], step: int) -> str:
    """Return the name of the training job that ``--from-step`` refers to.

    This is the job that has a checkpoint of that step, or else the last job with any checkpoint.
    """
    folders = folders_of(run_url)
    candidates = [name for name in trainings if name in jobs or not jobs]
    if not candidates:
        expected = (
            f"--job with one of {', '.join(trainings)}" if trainings else "a training job outside a sweep"
        )
        raise ConfigError(
            "there is no training job that can go back to an earlier step",
            where=f"--from-step {step}",
            expected=expected,
            got=", ".join(jobs),
            fix=f"to start a new run from a checkpoint: --resume-from-checkpoint RUN:JOB@{step}",
        )
    steps = {
        name: [saved.step for saved in TrainingHistory(folders[name]).own_checkpoints] for name in candidates
    }
    with_step = [name for name in candidates if step in steps[name] or _has_branched_at(folders[name], step)]
    if len(with_step) > 1:
        raise ConfigError(
            f"several training jobs have a checkpoint of step {step}",
            where=f"--from-step {step}",
            got=", ".join(with_step),
            fix=f"choose with --job {with_step[-1]}",
        )
    with_checkpoints = [name for name in candidates if steps[name]]
    return (with_step or with_checkpoints or candidates)[-1]


def _has_branched_at(folder: JobFolder, step: int) -> bool:
    return is_job(folder.url) and folder.job.branched_from.endswith(f"@{step}")


class _Brancher:
    """Decides where one changed training job continues.

    ``node`` is the job as the command wants it, and ``current`` is its folder in the run so far.
    """

    def __init__(self, recipe: Recipe, node: Node, current: JobFolder, options: BranchOptions) -> None:
        self._recipe = recipe
        self._node = node
        self._current = current
        self._history = TrainingHistory(current)
        self._options = options
        self._name = node.job.name
        self._run = shlex.quote(current.run_url)

    def go_back(self, step: int) -> Recipe:
        """Return the recipe with the job branched from ``step``.

        Raises ConfigError if that is not possible.
        """
        if self._node.folder.url == self._current.url and _has_branched_at(self._current, step):
            _print(f"job {self._name} has gone back to step {step:,} already, and stays on that branch")
            return self._recipe
        is_same_training = has_same_learning(self._current.job, self._node.job)  # perhaps on other GPUs
        if is_same_training and _went_back_before_requeue(self._current, step):
            _print(f"job {self._name} has gone back to step {step:,} before this SLURM job was requeued")
            return self.go_on()
        saved = find_step(self._history, step, f"--from-step {step}", needs_state=True)
        if not self._history.is_own(saved.folder):
            raise ConfigError(
                f"the checkpoint of step {step} is from before the job {self._name} started",
                where=f"--from-step {step}",
                got=saved.url,
                fix=self._advise_resuming_from(saved),
            )
        if obstacle := self._find_obstacle(saved):
            raise ConfigError(
                f"the training cannot continue from step {step}: {obstacle}",
                where=f"job {self._name}",
                fix="undo that change; or omit --from-step, to start again from step 1",
            )
        later_steps = [
            checkpoint.step for checkpoint in self._history.own_checkpoints if checkpoint.step > step
        ]
        recipe = self._branch(saved, is_going_back=True)
        if later_steps:
            _print(
                f"  The checkpoints up to step {later_steps[-1]:,} stay: "
                f"tokenmill status {self._run} --checkpoints"
            )
        return recipe

    def _find_obstacle(self, saved: SavedStep) -> str:
        return find_obstacle(self._recipe, self._node, saved, keeps_old=self._options.keeps_old)

    def _advise_resuming_from(self, saved: SavedStep) -> str:
        """Return advice on how to resume from ``saved`` with ``--resume-from-checkpoint`` instead."""
        option = ["--job", self._name, "--resume-from-checkpoint", saved.url]
        if changes := spell_changes(self._current.job, self._node.job):
            return f"tokenmill resume {self._run} {shlex.join([*option, *changes])}"
        return f"start another run with the same command, a new --run-dir and {shlex.join(option)}"

    def go_on(self) -> Recipe:
        """Return the recipe with the changed job continuing from its newest checkpoint, if it can."""
        node = self._node
        if node.folder.url == self._current.url or not is_job(self._current.url):
            return self._recipe
        if has_manifest(self._current.url) and not is_extended(node.job, self._history):
            return self._recipe  # changing a finished training job starts a second experiment
        saved, obstacle = self._find_start()
        if self._returns_to_earlier_job(saved, obstacle):
            return self._recipe
        if saved and not obstacle:
            self._warn_of_repeated_steps(saved)
            return self._branch(saved, is_going_back=False)
        if obstacle:
            self._confirm_new_start(obstacle)
        return self._recipe

    def _warn_of_repeated_steps(self, saved: SavedStep) -> None:
        own_checkpoints = self._history.own_checkpoints
        if not own_checkpoints:
            return
        last = own_checkpoints[-1]
        if last.step > saved.step and not last.has_state:
            _print(
                f"warning: job {self._name}: step {last.step:,} has no optimizer state, which `gc` may "
                f"have removed, so the steps after {saved.step:,} are trained again"
            )

    def report_own_checkpoint(self) -> None:
        """Print a note if the job, with these options, has already resumed from the given checkpoint.

        That checkpoint is the one of ``--resume-from-checkpoint``.
        """
        folder = self._node.folder
        newest = TrainingHistory(folder).newest if is_job(folder.url) else None
        if newest:
            _print(
                f"job {self._name} has resumed from the given checkpoint already, "
                f"and stays at its step {newest.step:,}"
            )

    def _find_start(self) -> tuple[SavedStep | None, str]:
        """Return the checkpoint to continue from, and the reason if the job cannot continue.

        Returns ``(None, "")`` if an unfinished job has saved nothing yet.
        """
        candidates = self._list_candidates()
        if not candidates and has_manifest(self._current.url):
            return None, "it has no checkpoint with an optimizer state"
        if not candidates:
            return None, ""
        # Take the newest intact checkpoint that is consistent with the data that the new options skip.
        skipped = SkippedData.parse(self._node.job.kind.select_options(self._node.job.config))
        for saved in reversed(candidates):
            try:
                state = saved.read_state()
            except FormatError as error:
                _print(f"warning: the checkpoint of step {saved.step:,} is damaged: {error.where}")
                continue
            if skipped.agrees_with(state):
                return saved, self._find_obstacle(saved)
        return None, "it has no intact checkpoint from before the first step that is to be skipped or redone"

    def _list_candidates(self) -> list[SavedStep]:
        """Return the checkpoints with an optimizer state that the job could continue, oldest first."""
        root = self._current.at("progress")
        candidates = [saved for saved in self._history.own_checkpoints if saved.has_state]
        newest_step = candidates[-1].step if candidates else 0
        if missing := [step for step in known_steps(root)[-1:] if step > newest_step]:
            raise StorageError(
                "the newest checkpoint of the training job is missing",
                where=step_folder(root, missing[0]),
                fix=f"restore it; if it is lost for good: rm {shlex.quote(f'{root}/{NEWEST_NAME}')}",
            )
        # If ``run`` gave the current job more steps or other ranks and it has not started yet, it has not
        # recorded the checkpoint that it will continue. Add that checkpoint.
        awaited_step = find_continued_step(self._current.job, self._current.url, self._current.sources)
        if awaited_step > newest_step:
            others = self._history.other_checkpoints
            candidates += [saved for saved in others if saved.step == awaited_step and saved.has_state][:1]
        return candidates

    def _returns_to_earlier_job(self, saved: SavedStep | None, obstacle: str) -> bool:
        """Return whether the run already has a job with exactly these options that should simply continue."""
        folder = self._node.folder
        newest = TrainingHistory(folder).newest if is_job(folder.url) else None
        if newest is None:
            return has_manifest(folder.url)
        are_both_finished = has_manifest(folder.url) and has_manifest(self._current.url)
        is_ancestor_of_current = any(segment.folder.url == folder.url for segment in self._history.segments)
        if are_both_finished and not is_ancestor_of_current:
            return True
        # Continue that job unless the current one offers a different checkpoint that can be continued.
        return saved is None or bool(obstacle) or newest.url == saved.url

    def _branch(self, saved: SavedStep, *, is_going_back: bool) -> Recipe:
        """Return the recipe with the job set to continue from ``saved``, and print what changes."""
        # Protect the checkpoint from deletion until the new job is recorded and holds it itself.
        if not self._options.is_dry_run:
            hold_for_command(saved.folder.at("progress"), saved.step)
        self._print_changes(saved)
        if jump := describe_jump(self._node.job, self._history, saved):
            _print(f"warning: job {self._name}: {jump}")
        checkpoint_name = f"{saved.folder.folder_name}@{saved.step}"

        def with_branch(job: Job) -> Job:
            if job.name == self._name:
                return replace(self._node.job, branched_from=checkpoint_name)
            # Partner jobs get a new identity too. A sampler has ended with its trainer, and a job that
            # follows the training has already scored the steps that are now repeated.
            if job.partner == self._name and (is_going_back or job.kind.role == "sampler"):
                return replace(job, branched_from=checkpoint_name)
            return job

        return replace(self._recipe, jobs=tuple(map(with_branch, self._recipe.jobs)))

    def _print_changes(self, saved: SavedStep) -> None:
        changes = compare_used_options(saved.folder, self._node.job)
        inputs = compare_inputs(saved.folder.sources, self._node.sources)
        end = f". From step {saved.step + 1:,} on:" if changes or inputs else ", with the same options"
        _print(f"job {self._name}: it continues from the checkpoint of step {saved.step:,}{end}")
        for key, (old, new) in changes.items():
            remark = " (no effect on learning)" if _is_harmless(self._node.job, key) else ""
            _print(f"  {key} was {shorten(old)}, is {shorten(new)}{remark}")
        for key, (old, new) in inputs.items():
            _print(f"  {key} was {shorten(old)}, is {shorten(new)}")

    def _confirm_new_start(self, obstacle: str) -> None:
        """Raise ConfigError unless a flag or the user at a terminal allows the job to start over."""
        text = f"job {self._name} cannot continue: {obstacle}"
        start = "the checkpoint that it was given" if RESUME_INPUT in self._node.job.inputs else "step 1"
        if self._options.may_restart:
            _print(f"{text}. It starts again from {start}, and the earlier checkpoints stay")
            return
        if self._options.is_dry_run:
            _print(f"warning: {text}. With --use-new-inputs it starts again from {start}")
            return
        if not is_at_terminal():
            raise ConfigError(
                text,
                where=self._current.run_url,
                fix=f"to start again from {start}, add --use-new-inputs; "
                f"to continue the job as it was: tokenmill resume {self._run}",
            )
        print(f"{text}.\nStart again from {start}? Earlier checkpoints stay. [y/N] ", end="", file=sys.stderr)
        sys.stderr.flush()
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise ConfigError(
                "the training job was not restarted, and nothing has changed",
                where=f"job {self._name}",
                fix=f"to continue it as it was: tokenmill resume {self._run}",
            )


def _print(line: str) -> None:
    print(line, file=sys.stderr)
