"""``tokenmill run``."""

import itertools
import shlex
import sys
from dataclasses import dataclass

import typer

from tokenmill import recipes, storage
from tokenmill.api.driving import RunMode, load_run, start_run
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import (
    Output,
    RecipeArgument,
    RunOption,
    SetOption,
    SweepOption,
    choose_run_dir,
    command,
)
from tokenmill.errors import ConfigError
from tokenmill.executors.backends.torchrun import serve_if_rank
from tokenmill.executors.job import Recipe
from tokenmill.executors.run_state import read_run

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class RunOptions(RunMode):
    """Options of ``run``, with those that the other commands which start a run lack."""

    sweep: SweepOption = None


@command
def run(
    recipe: RecipeArgument,
    run_dir: RunOption = None,
    overrides: SetOption = None,
    *,
    manner: RunOptions,
    placement: PlacementOptions,
    telling: NotifyOptions,
    output: Output,
) -> None:
    """Run a recipe, or continue a run; complete jobs are left as they are."""
    overrides = [*(overrides or ()), *recipes.overrides_of_options(manner.sweep or ())]
    folder = choose_run_dir(recipe, run_dir)
    if not manner.dry_run:
        serve_torchrun_rank(placement, folder)
    loaded = load_run(recipe, folder, overrides, manner, output)
    if run_dir is None:
        is_begun = storage.exists(storage.join(folder, "run.json"))
        if is_begun:
            _refuse_other_inputs(loaded.recipe, folder)
        if not (output.quiet or output.json):
            print(f"run folder: {folder}{', which is continued' if is_begun else ''}", file=sys.stderr)
    start_run(loaded, manner, placement, telling, output)


def _refuse_other_inputs(recipe: Recipe, folder: str) -> None:
    """Keep a second experiment from becoming the result of the first, in a folder that nobody has named."""
    for name, before in read_run(folder)["recipe"]["inputs"].items():
        now = list(recipe.inputs.get(name, ()))
        if before and now and before != now:
            others = (f"{folder}-{number}" for number in itertools.count(2))
            free = next(itertools.filterfalse(storage.exists, others))
            raise ConfigError(
                f"the default run folder holds a run with another inputs.{name}",
                where=folder,
                expected=f"{', '.join(before):.300}",
                got=f"{', '.join(now):.300}",
                fix=f"--run-dir {shlex.quote(free)} for a new run; "
                f"--run-dir {shlex.quote(folder)} changes that one",
            )


def serve_torchrun_rank(placement: PlacementOptions, run_dir: str) -> None:
    """On torchrun ranks other than 0, which drives the run, work until the run ends and then exit."""
    if placement.executor == "torchrun":
        code = serve_if_rank(storage.absolute(run_dir))
        if code is not None:
            raise typer.Exit(code)
