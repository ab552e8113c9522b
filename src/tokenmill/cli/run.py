"""The ``tokenmill run`` command, which starts a recipe or continues its run."""

import sys
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Annotated

import typer

from tokenmill import recipes, storage
from tokenmill.api.changes import refuse_other_inputs
from tokenmill.api.driving import RecipeRun, RunMode, load_run, start_run
from tokenmill.api.flags import print_flag_values, print_note
from tokenmill.api.launcher_commands import identify_command
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output, SetOption
from tokenmill.api.output_keyword import write_documents
from tokenmill.api.placement import PlacementOptions
from tokenmill.backends.processes import ProcessesExecutor, importing_torch_ahead
from tokenmill.backends.torchrun import serve_if_rank
from tokenmill.cli.command import RecipeArgument, RunOption, SweepOption
from tokenmill.cli.recipe_flags import current_line, read_flag_overrides, recipe_command
from tokenmill.cli.requeued import load_saved_run
from tokenmill.config.yaml_values import load_yaml, parse_overrides
from tokenmill.errors import ConfigError, InputError
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.flags.allocation import has_filled_ranks
from tokenmill.run_folder.files.paths import is_run


@dataclass(frozen=True, kw_only=True)
class RunOptions(RunMode):
    """Options of ``run``: the shared ones of ``RunMode``, plus ``--sweep`` and ``--after``."""

    sweep: SweepOption = None
    after: Annotated[
        list[str] | None,
        typer.Option(
            "--after",
            metavar="RUN",
            help="With --detach, let SLURM run this command after another run or job has succeeded, so that "
            "the command can read its results. Can be repeated.",
        ),
    ] = None


@recipe_command
def run(
    recipe: RecipeArgument,
    run_dir: RunOption = None,
    overrides: SetOption = None,
    *,
    mode: RunOptions,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Run a recipe, or continue its run. Jobs that are already complete are skipped.

    `tokenmill run RECIPE --help` lists the flags of a recipe, and those of sbatch, such as --nodes and
    --time.
    """
    if mode.after and _postpone(recipe, run_dir, overrides, mode, placement, output):
        return
    line = current_line()
    folder = line.choose_run_dir(recipe, run_dir)
    start = identify_command(folder, line.typed, recipe)
    runs_here = placement.executor_name == ProcessesExecutor.name and not mode.dry_run
    # Importing torch is slow, so it starts in the background while the run is planned.
    imports_torch_early = runs_here and _reads_input_checkpoint(start.recipe)
    with importing_torch_ahead() if imports_torch_early else nullcontext():
        if not mode.dry_run:
            serve_torchrun_rank(placement, folder)
        recipe_run: RecipeRun | None
        if start.continues_saved_run:
            recipe_run = load_saved_run(folder, placement)
        else:
            recipe_run = _load_typed_run(start.recipe, folder, overrides, mode, placement, output)
        if recipe_run is None:
            return
        # Without --run-dir the folder is chosen automatically, and may hold an earlier run.
        if run_dir is None:
            already_exists = is_run(folder)
            refuse_other_inputs(recipe_run.recipe, folder)
            if not (output.quiet or output.json):
                suffix = " (continuing the existing run)" if already_exists else ""
                print(f"run folder: {folder}{suffix}", file=sys.stderr)
        line.check_output(recipe_run.recipe, folder, is_detached=mode.detach or mode.controller != "process")
        recipe_run = replace(recipe_run, output_request=line.build_output_request(), start=start)
        start_run(recipe_run, mode, placement, notify_options, output)
    if line.output_file and not mode.dry_run:
        write_documents(folder, line.output_file, output, keeps_columns=line.keeps_columns)


def _load_typed_run(
    recipe: str,
    folder: str,
    overrides: list[str] | None,
    mode: RunOptions,
    placement: PlacementOptions,
    output: Output,
) -> RecipeRun | None:
    """Load a recipe with the command's flags.

    Returns None after showing the dry run of a command whose input an earlier job has yet to make.
    """
    set_overrides = [*parse_overrides(overrides), *recipes.overrides_of_options(mode.sweep or ())]
    flag_overrides = read_flag_overrides(recipe, placement, set_overrides, is_plan=mode.dry_run)
    all_overrides = [*flag_overrides, *set_overrides]
    later = None
    if mode.dry_run and not mode.smoke_test and (placement.batch_script or mode.after):
        from tokenmill.cli.later_inputs import LaterInputs  # deferred: it imports the benchmarks

        later = LaterInputs(recipe, all_overrides, folder, mode.after or ())
    if later and later.missing:
        later.show_dry_run(placement, mode.hardware, output)
        return None
    is_filled = has_filled_ranks(current_line().flags)
    try:
        loaded = load_run(
            recipe, folder, all_overrides, mode, output, is_filled=is_filled, placement=placement
        )
    except InputError:
        if not (later and later.unfinished):
            raise
        later.show_dry_run(placement, mode.hardware, output)
        return None
    if mode.dry_run:
        print_flag_values(flag_overrides, output, loaded.overrides)
    return loaded


def _postpone(
    recipe: str,
    run_dir: str | None,
    overrides: list[str] | None,
    mode: RunOptions,
    placement: PlacementOptions,
    output: Output,
) -> bool:
    """Submit the command as a SLURM job for ``--after``. Return False if it must run now instead."""
    from tokenmill.cli.after import postpone_command  # deferred: it imports the SLURM back end

    if mode.dry_run:
        print_note("a dry run does not wait for --after, and reads the inputs as they are now")
        return False
    line = current_line()
    if line.output_file or not (mode.detach or mode.controller != "process"):
        raise ConfigError(
            "with --after, SLURM runs the command later, so this command cannot wait for its run",
            where="--after",
            fix="remove --output FILE" if line.output_file else "add --detach",
        )
    # Find a mistake in the recipe's name or flags now, as far as that needs no input.
    recipes.find_recipe(recipe)
    with suppress(InputError):
        read_flag_overrides(recipe, placement, parse_overrides(overrides), is_plan=False)
    folder = line.choose_run_dir(recipe, run_dir)
    return postpone_command(mode.after or (), line.typed[1:], placement, folder, output)


def _reads_input_checkpoint(recipe: str) -> bool:
    """Return whether a job's checkpoint is an input of the recipe, without importing any job's code."""
    values = load_yaml(recipes.find_recipe(recipe)).mapping
    jobs = read_mapping(values, "jobs")
    checkpoint_sources = (read_mapping(read_mapping(jobs, name), "inputs").get("checkpoint") for name in jobs)
    return any(str(source) in read_mapping(values, "inputs") for source in checkpoint_sources)


def serve_torchrun_rank(placement: PlacementOptions, run_dir: str) -> None:
    """Under torchrun, turn every rank but 0 into a worker that exits when the run ends.

    Rank 0 returns from this function, and drives the run.
    """
    if placement.executor == "torchrun":
        code = serve_if_rank(storage.absolute(run_dir))
        if code is not None:
            raise typer.Exit(code)
