"""The ``tokenmill resume`` command, which continues a run, optionally with changed options.

A run on SLURM keeps a *frozen* copy of the tokenmill code that started it, and ``resume`` may restart itself
under that code. Several checks here therefore refuse options that older frozen code would not understand.
"""

import re
import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated

import typer

from tokenmill import recipes, storage
from tokenmill.api.driving import (
    KeepOption,
    RecipeRun,
    ReleaseOption,
    RunMode,
    releasing,
    start_run,
)
from tokenmill.api.flags import print_flag_values, print_note
from tokenmill.api.hardware import list_budget_overrides
from tokenmill.api.notifications import NotifyOptions, load_notify_options
from tokenmill.api.options import (
    ControllerOption,
    DetachOption,
    DetailsOption,
    Output,
    SetOption,
    SmokeTestOption,
    print_warning,
)
from tokenmill.api.placement import PlacementOptions, load_placement, use_frozen_code
from tokenmill.api.resuming.request import Resumption
from tokenmill.api.saved_command import load_changed, read_command, read_recipe_values
from tokenmill.api.script_variables import check_resumed_variables
from tokenmill.cli.command import RunArgument
from tokenmill.cli.recipe_flags import current_line, recipe_command
from tokenmill.cli.run import serve_torchrun_rank, write_documents
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.datatrove.script_end import raise_if_script_unfinished
from tokenmill.errors import ConfigError
from tokenmill.executors.control.trust import confirm_remote_modules, confirm_run
from tokenmill.executors.frozen.snapshot import has_other_release
from tokenmill.executors.references.checkpoint_names import choose_step, open_history, parse_step_name
from tokenmill.operations.repeating import use_repeated_modules
from tokenmill.recipes.flags.allocation import FILL_FLAG, wants_filling
from tokenmill.recipes.flags.resources import COUNTS
from tokenmill.recipes.flags.standard import find_standard_name
from tokenmill.run_folder.files.paths import locate_run_file
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.output_request import read_output_request
from tokenmill.run_folder.quota.intermediates import with_release
from tokenmill.run_folder.reading import read_run
from tokenmill.storage.names import PICKLES

_LENGTH_OPTIONS = ("steps", "epochs", "train-tokens", "minutes", "hours")
"""The standard options that set the total length of a training run."""
_OTHER_LENGTH_OPTIONS = (
    "tokens",
    "max-tokens",
    "budget-tokens",
    "max-total-tokens",
    "num-passes",
    "max-epochs",
    "gpu-hours",
    "flops",
    "stop-at-step",
)
"""Other flags and config keys that set the total length of a training run."""
_MODE_OPTIONS = ("dry_run", "smoke_test", "details", "keep_old_inputs", "use_new_inputs")
"""The options of ``ResumeOptions`` that belong to ``RunMode``."""


@dataclass(frozen=True, kw_only=True)
class ResumeOptions(PlacementOptions):
    """Options of ``resume``: the executor, the code to run, and changes to the run's values."""

    update_code: Annotated[
        bool,
        typer.Option(
            "--update-code",
            help="Run new tasks with the current code, and keep the finished work. On SLURM this replaces "
            "the run's frozen copy, but queued and running tasks keep their code.",
        ),
    ] = False
    from_step: Annotated[
        int | None,
        typer.Option(
            "--from-step",
            metavar="STEP",
            min=1,
            help="Continue training from the checkpoint of this step. Later checkpoints are kept.",
        ),
    ] = None
    overrides: SetOption = None
    keep_old_inputs: KeepOption = False
    use_new_inputs: Annotated[
        bool,
        typer.Option(
            "--use-new-inputs",
            help="Restart the jobs whose input rows or model have changed, and a training job that cannot "
            "continue with the changed options.",
        ),
    ] = False
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be done, and stop.")] = False
    smoke_test: SmokeTestOption = False
    details: DetailsOption = False


@recipe_command
def resume(
    run_dir: RunArgument,
    detach: DetachOption = False,
    controller: ControllerOption = "process",
    *,
    release: ReleaseOption = False,
    placement: ResumeOptions,
    telling: NotifyOptions,
    output: Output,
) -> None:
    """Continue a run and retry its failed shards.

    The run keeps the values, executor and frozen code that it last had. The command takes the flags of `run`,
    which `tokenmill run RECIPE --help` lists. A training job continues from its newest checkpoint with the
    changed options.
    """
    _refuse_step_name(run_dir)
    confirm_run(run_dir)

    # Split the options: what is not popped here belongs to PlacementOptions.
    options = asdict(placement)
    update_code = options.pop("update_code", False)  # it is not saved for later commands
    overrides = parse_overrides(options.pop("overrides", None))
    from_step = options.pop("from_step", None)
    mode_options = {name: options.pop(name, False) for name in _MODE_OPTIONS}
    mode = RunMode(detach=detach, controller=controller, **mode_options)
    dry_run = mode.dry_run
    if not update_code and not dry_run and has_other_release(run_dir):
        _hand_over_as_typed(run_dir, PlacementOptions(**options))
    _refuse_increments(overrides)
    _drop_unusable_fill_flag(run_dir)
    resumption = _read_resumption(from_step)
    if overrides:
        # This raises if the run has no saved command.
        read_command(run_dir)
    run_placement = load_placement(run_dir, PlacementOptions(**options))

    # Turn the recipe flags into overrides, and put those of --set after them.
    flag_overrides = _resolve_flags(run_dir, run_placement, overrides, resumption, is_plan=dry_run)
    overrides = [*flag_overrides, *overrides]
    resumption = replace(resumption, given=_list_jobs_with_resume_input(overrides))

    # A run on SLURM continues under its frozen code.
    if not update_code and not dry_run:
        _pass_output_to_frozen_code()
        use_frozen_code(run_dir, run_placement, "resume")

    # Load the run with its changes, and drive it.
    if not dry_run and storage.list_names(storage.join(run_dir, PICKLES)):
        confirm_remote_modules(run_dir, ["its pickles"])
    with use_repeated_modules(run_dir):
        if not dry_run:
            serve_torchrun_rank(run_placement, run_dir)
            check_resumed_variables(run_dir, accepts_changes=mode.keep_old_inputs or mode.use_new_inputs)
        run = _load_run(run_dir, overrides, release=release, update_code=update_code)
        run = replace(run, recipe=_without_earlier_stops(run.recipe, run.overrides), resumption=resumption)
        line = current_line()
        is_detached = detach or controller != "process"
        earlier = read_output_request(run_dir)
        if earlier and earlier.belongs_to(run_dir) and not (line.output_file or is_detached):
            line.output_file = earlier.path
            line.keeps_columns = line.keeps_columns or earlier.keeps_columns
        line.check_output(run.recipe, run_dir, is_detached=is_detached)
        run = replace(run, output_request=line.build_output_request())
        if dry_run:
            print_flag_values(flag_overrides, output, run.overrides[-len(overrides) :])
        start_run(run, mode, run_placement, load_notify_options(run_dir, telling), output)
    if not dry_run:
        _write_output(run, output)
    if not (dry_run or is_detached or mode.smoke_test):
        raise_if_script_unfinished(run_dir)


def _load_run(run_dir: str, overrides: list[Override], *, release: bool, update_code: bool) -> RecipeRun:
    """Return the stored run, with the overrides applied."""
    recorded_recipe = _load_recorded_recipe(run_dir)
    if overrides:
        return _build_changed_run(
            run_dir, overrides, release or _had_release_flag(recorded_recipe), update_code
        )
    return _build_unchanged_run(
        run_dir, releasing(recorded_recipe) if release else recorded_recipe, update_code
    )


def _write_output(run: RecipeRun, output: Output) -> None:
    """Write the documents to the ``--output`` file of this command, or of an earlier one in this folder."""
    if request := run.output_request:
        write_documents(run.run_dir, request.path, output, keeps_columns=request.keeps_columns)
        return
    # A detached command cannot wait for the documents, and a copy must not replace the original's file.
    if earlier := read_output_request(run.run_dir):
        command = shlex.join(["tokenmill", "resume", run.run_dir, *earlier.words()])
        if earlier.belongs_to(run.run_dir):
            reason = "the run is detached"
        elif earlier.run_url:
            reason = f"it was requested in another run folder, {earlier.run_url}"
        else:
            reason = "the run has not recorded in which run folder it was requested"
        print_warning(
            f"warning: {earlier.path} is not written, since {reason}. "
            f"To write it, run this command: {command}"
        )


def _hand_over_as_typed(run_dir: str, placement: PlacementOptions) -> None:
    """Restart the command under the run's frozen release, which then interprets the options itself.

    This returns if the run does not continue on SLURM.
    """
    if sys.argv[1:2] == ["resume"]:
        sys.argv[1:] = current_line().typed[1:]
        use_frozen_code(run_dir, load_placement(run_dir, placement), "resume")


def _pass_output_to_frozen_code() -> None:
    """Put ``--output FILE`` back into ``sys.argv``, in case the command restarts under frozen code."""
    line = current_line()
    if line.output_file and sys.argv[1:2] == ["resume"]:
        sys.argv[2:2] = [f"--output={line.output_file}", f"--keep-columns={str(line.keeps_columns).lower()}"]


def _refuse_step_name(run_dir: str) -> None:
    """Refuse an argument that names a checkpoint of a run, and suggest ``--from-step`` instead."""
    if name := parse_step_name(run_dir):
        job_option = ["--job", name.job] if name.job else []
        step = choose_step(open_history(name, run_dir), name, run_dir)
        fix = f"replace this argument with {shlex.join([name.run, '--from-step', str(step), *job_option])}"
        raise ConfigError("resume takes a run folder, not a checkpoint", where=run_dir, fix=fix)


def _refuse_increments(overrides: Sequence[Override]) -> None:
    """Refuse a length such as ``--steps +2``, which would be read as a total of 2 steps."""
    typed_options = [(str(flag), flag.name, "".join(flag.words)) for flag in current_line().flags]
    typed_options += [(override.option, override.path[-1], override.value_text) for override in overrides]
    for option, name, value in typed_options:
        is_length = (
            find_standard_name(name) in _LENGTH_OPTIONS or name.replace("_", "-") in _OTHER_LENGTH_OPTIONS
        )
        if is_length and re.match(r"\s*\+\.?\d", value):
            raise ConfigError(
                "this option takes the new total, not an amount to add",
                where=option,
                fix="pass the new total: for example, 6 to add 2 to a total of 4",
            )


def _read_resumption(from_step: int | None) -> Resumption:
    """Build the request to continue training from ``--from-step`` and the ``--job`` flags."""
    line = current_line()
    job_flags = [flag for flag in line.flags if flag.name == "job"]
    if from_step is not None and job_flags == line.flags:
        line.flags = []  # --job selects the job for --from-step here, and the recipe would refuse it alone
    return Resumption(from_step=from_step, jobs=tuple(job for flag in job_flags for job in flag.read_items()))


def _list_jobs_with_resume_input(overrides: Sequence[str]) -> tuple[str, ...]:
    """Return the names of the jobs whose resume input is set by an override."""
    # The path of such an override is ("jobs", JOB, "inputs", RESUME_INPUT).
    paths = [override.path for override in parse_overrides(overrides)]
    return tuple(str(path[1]) for path in paths if path[2:] == ("inputs", RESUME_INPUT))


def _without_earlier_stops(recipe: Recipe, overrides: Sequence[str]) -> Recipe:
    """Return the recipe without any ``stop_at_step`` of an earlier command, so that training continues.

    Each job's ``branched_from`` is cleared too. ``lay_out`` finds it again for every job that has not
    changed.
    """
    jobs_to_stop = {
        override.path[1] for override in parse_overrides(overrides) if override.path[2:] == ("stop_at_step",)
    }
    jobs = [
        replace(job, branched_from="", stop_at_step=job.stop_at_step if job.name in jobs_to_stop else 0)
        for job in recipe.jobs
    ]
    return replace(recipe, jobs=tuple(jobs))


def _resolve_flags(
    run_dir: str,
    placement: PlacementOptions,
    set_overrides: Sequence[str],
    request: Resumption,
    *,
    is_plan: bool,
) -> list[Override]:
    """Translate the recipe flags of this command into overrides of the stored run."""
    line = current_line()
    if not line.flags:
        return []
    saved_overrides = parse_overrides(read_command(run_dir).overrides)
    sweep_overrides = [override for override in saved_overrides if override.path[0] == "sweep"]
    values = read_recipe_values(run_dir)
    overrides = line.resolve(values, placement, [*sweep_overrides, *set_overrides], is_plan=is_plan)
    all_overrides = [*saved_overrides, *overrides, *set_overrides]
    overrides += list_budget_overrides(values, all_overrides, placement, "", run_dir)
    fills_allocation = wants_filling(line.flags)
    if fills_allocation and not any(find_standard_name(flag.name) in COUNTS for flag in line.flags):
        from tokenmill.api.resuming.filling import drop_needless_sizes  # deferred: it imports the trainers

        recipe = _load_recorded_recipe(run_dir)
        overrides = drop_needless_sizes(
            overrides,
            set_overrides,
            recipe,
            storage.absolute(run_dir),
            from_step=request.from_step,
            jobs=request.jobs,
        )
    num_training_jobs = sum(kind.is_training for kind in read_kinds(read_run(run_dir)).values())
    if num_training_jobs > 1:
        from tokenmill.api.resuming.stages import spare_finished_trainings  # deferred: few runs have several

        overrides = spare_finished_trainings(overrides, storage.absolute(run_dir))
    if sys.argv[1:2] == ["resume"]:
        # The command may start again under the run's frozen code, and the flags have left sys.argv.
        sys.argv[2:2] = [word for override in overrides for word in ("--set", override)]
    return overrides


def _drop_unusable_fill_flag(run_dir: str) -> None:
    """Remove ``--fill-allocation`` from the flags if it is off, or the run cannot change its size."""
    line = current_line()
    if wants_filling(line.flags):
        from tokenmill.api.resuming.filling import explain_fixed_size  # deferred: it imports the trainers

        job_names = [job for flag in line.flags if flag.name == "job" for job in flag.read_items()]
        reason = explain_fixed_size(_load_recorded_recipe(run_dir), storage.absolute(run_dir), job_names)
        if not reason:
            return
        print_note(f"--{FILL_FLAG} does not resize the jobs of this run, since {reason}")
    line.flags = [flag for flag in line.flags if find_standard_name(flag.name) != FILL_FLAG]


def _load_recorded_recipe(run_dir: str) -> Recipe:
    return recipes.recipe_of_run(read_run(run_dir)["recipe"], locate_run_file(run_dir))


def _build_unchanged_run(run_dir: str, recipe: Recipe, update_code: bool) -> RecipeRun:
    return RecipeRun(
        recipe=recipe, run_dir=run_dir, is_recorded=True, keeps_code=not update_code, retry_failed=True
    )


def _build_changed_run(run_dir: str, overrides: Sequence[str], release: bool, update_code: bool) -> RecipeRun:
    changed, file, saved_command = load_changed(run_dir, overrides)
    return RecipeRun(
        recipe=releasing(changed) if release else changed,
        run_dir=run_dir,
        file=file,
        overrides=saved_command.overrides,
        command=saved_command,
        keeps_code=not update_code,
        retry_failed=True,
    )


def _had_release_flag(recorded: Recipe) -> bool:
    """Return whether an earlier ``run`` or ``resume`` had ``--release``."""
    released_ports = [set(job.release) for job in recorded.jobs]
    return any(released_ports) and released_ports == [set(job.release) for job in with_release(recorded).jobs]
