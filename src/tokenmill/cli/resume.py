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

from tokenmill import storage
from tokenmill.api.driving import (
    KeepOption,
    RecipeRun,
    ReleaseOption,
    RunMode,
    start_run,
)
from tokenmill.api.flags import print_flag_values
from tokenmill.api.launcher_commands import identify_command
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
from tokenmill.api.output_keyword import write_documents
from tokenmill.api.placement import PlacementOptions, load_placement, use_frozen_code
from tokenmill.api.resuming.edited_recipe import read_edited_recipe
from tokenmill.api.resuming.loading import (
    ResumeRequest,
    load_resumed_run,
    refuse_older_code,
    select_flags,
    translate_resume_flags,
)
from tokenmill.api.saved_command import read_command
from tokenmill.api.script_variables import check_resumed_variables
from tokenmill.cli.command import RunArgument
from tokenmill.cli.recipe_flags import current_line, recipe_command
from tokenmill.cli.requeued import load_saved_run
from tokenmill.cli.run import serve_torchrun_rank
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.datatrove.script_end import raise_if_script_unfinished
from tokenmill.errors import ConfigError
from tokenmill.executors.control.trust import confirm_remote_modules, confirm_run
from tokenmill.executors.frozen.snapshot import has_other_release
from tokenmill.executors.references.checkpoint_names import choose_step, open_history, parse_step_name
from tokenmill.operations.repeating import use_repeated_modules
from tokenmill.recipes.flags.standard import find_standard_name
from tokenmill.run_folder.output_request import OutputRequest, read_output_request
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
    recipe: Annotated[
        str | None,
        typer.Option(
            "--recipe",
            metavar="FILE",
            help="Apply the edits in this recipe file, such as a new source of the mixture. The run keeps "
            "its earlier flags, except for the values that you have edited.",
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
    notify_options: NotifyOptions,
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
    recipe_file = options.pop("recipe", None)
    mode_options = {name: options.pop(name, False) for name in _MODE_OPTIONS}
    mode = RunMode(detach=detach, controller=controller, **mode_options)
    dry_run = mode.dry_run
    if not update_code and not dry_run and has_other_release(run_dir):
        if recipe_file is not None:
            saved_placement = load_placement(run_dir, PlacementOptions(**options))
            refuse_older_code(run_dir, saved_placement, "--recipe", "add --update-code")
        _hand_over_as_typed(run_dir, PlacementOptions(**options))
    _refuse_increments(overrides)
    line = current_line()
    line.flags, resumption = select_flags(run_dir, line.flags, from_step)
    start = identify_command(run_dir, line.typed)
    is_repeated = start.continues_saved_run  # its changes have taken effect before a requeue
    if overrides:
        # This raises if the run has no saved command.
        read_command(run_dir)
    run_placement = load_placement(run_dir, PlacementOptions(**options))
    request = ResumeRequest(
        run_dir=run_dir,
        overrides=overrides,
        edited=None if recipe_file is None or is_repeated else read_edited_recipe(run_dir, recipe_file),
        resumption=resumption,
        release=release,
        update_code=update_code,
    )

    # Turn the recipe flags into overrides, and put those of --set after them.
    flag_overrides = [] if is_repeated else _resolve_flags(request, run_placement, is_plan=dry_run)
    overrides = [*flag_overrides, *overrides]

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
        if is_repeated:
            run = replace(
                load_saved_run(run_dir, run_placement), keeps_code=not update_code, retry_failed=True
            )
        else:
            run = load_resumed_run(replace(request, overrides=overrides))
        is_detached = detach or controller != "process"
        run = replace(run, output_request=_choose_output(run, is_detached=is_detached), start=start)
        if dry_run:
            print_flag_values(flag_overrides, output, run.overrides[-len(overrides) :])
        start_run(run, mode, run_placement, load_notify_options(run_dir, notify_options), output)
    if not dry_run:
        _write_output(run, output)
    if not (dry_run or is_detached or mode.smoke_test):
        raise_if_script_unfinished(run_dir)


def _resolve_flags(request: ResumeRequest, placement: PlacementOptions, *, is_plan: bool) -> list[Override]:
    """Translate the recipe flags of this command into overrides of the stored run."""
    line = current_line()
    overrides = translate_resume_flags(
        request,
        line.flags,
        placement,
        lambda values, later: line.resolve(values, placement, later, is_plan=is_plan),
    )
    if sys.argv[1:2] == ["resume"]:
        # The command may start again under the run's frozen code, and the flags have left sys.argv.
        sys.argv[2:2] = [word for override in overrides for word in ("--set", override)]
    return overrides


def _choose_output(run: RecipeRun, *, is_detached: bool) -> OutputRequest | None:
    """Check and return the ``--output FILE`` of this command, or else that of the run's earlier command."""
    line = current_line()
    earlier = read_output_request(run.run_dir)
    if earlier and earlier.belongs_to(run.run_dir) and not (line.output_file or is_detached):
        line.output_file = earlier.path
        line.keeps_columns = line.keeps_columns or earlier.keeps_columns
    line.check_output(run.recipe, run.run_dir, is_detached=is_detached)
    return line.build_output_request()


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
        # An older release would restart itself without end for a run folder with "..".
        sys.argv[1:] = [
            run_dir if storage.resolve_parents(word) == run_dir else word for word in current_line().typed[1:]
        ]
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
