"""The ``tokenmill plan`` command, which predicts what a run would do without starting it.

Its options select other modes: a pilot run, a simulation, the parallel layouts, or the resolved recipe.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import typer

from tokenmill import recipes
from tokenmill.api.admission import check_batch_script
from tokenmill.api.changes import refuse_other_inputs
from tokenmill.api.estimates import (
    EstimateOptions,
    check_estimates,
    estimate_jobs,
    list_hardware_warnings,
    plain_estimates,
    print_estimates,
    quiet_estimates,
)
from tokenmill.api.flags import print_flag_values
from tokenmill.api.hardware import with_budget_hardware, with_placed_hardware
from tokenmill.api.options import Output, SetOption, print_warning, stdout_to_stderr
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.api.plan_view import PlanView, load_for_plan, show_plan
from tokenmill.cli.command import RecipeArgument, RunOption, SweepOption
from tokenmill.cli.recipe_flags import current_line, read_flag_overrides, recipe_command
from tokenmill.cli.simulation import SimulationOptions, show_simulation
from tokenmill.config.yaml_values import parse_overrides
from tokenmill.errors import ConfigError
from tokenmill.executors.references.downloads import download_models
from tokenmill.recipes.loading import load_for_estimate
from tokenmill.recipes.stage_trace import trace_stages
from tokenmill.run_folder.jobs.job import Recipe


@dataclass(frozen=True, kw_only=True)
class PlanOptions(EstimateOptions):
    """Options of ``plan`` that choose what it checks and shows."""

    sweep: SweepOption = None
    details: Annotated[
        bool,
        typer.Option(
            "--details",
            help="Show all scripts and tables. Output to a pipe or file always has the tables, and one "
            "script per job.",
        ),
    ] = False
    check: Annotated[
        bool,
        typer.Option("--check", help="Exit with code 1 if the plan finds something that would stop the run."),
    ] = False
    show_recipe: Annotated[
        bool,
        typer.Option(
            "--show-recipe",
            help="Print the recipe as it will run, and the loading stage that set each value.",
        ),
    ] = False


@recipe_command
def plan(
    recipe: RecipeArgument,
    run_dir: RunOption = None,
    overrides: SetOption = None,
    *,
    rehearsal: SimulationOptions,
    foresight: PlanOptions,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Predict a run's time, disk use and cost, and show problems that would stop it.

    Nothing is run unless you add --pilot. The command takes the flags of `run`, which
    `tokenmill plan RECIPE --help` lists.
    """
    is_default_folder = run_dir is None
    run_dir = current_line().choose_run_dir(recipe, run_dir)
    # The recipe's flags become overrides too. --set and --sweep come last, so that they win.
    set_overrides = [*parse_overrides(overrides), *recipes.overrides_of_options(foresight.sweep or ())]
    flag_overrides = read_flag_overrides(recipe, placement, set_overrides, is_plan=True)
    overrides = [*flag_overrides, *set_overrides]
    has_pilot = rehearsal.pilot or rehearsal.pilot_share > 0
    _refuse_conflicts(foresight, rehearsal, has_pilot=has_pilot)

    # These modes replace the ordinary plan.
    if foresight.show_recipe:
        _show_recipe(output, recipe, overrides, run_dir, foresight, placement)
        return
    if rehearsal.simulate and not has_pilot:
        sized_overrides = with_budget_hardware(recipe, overrides, placement, foresight.hardware, run_dir)
        show_simulation(output, recipe, sized_overrides, run_dir, rehearsal)
        return
    if foresight.only_layouts:
        sized_overrides = with_budget_hardware(recipe, overrides, placement, foresight.hardware)
        loaded = with_placed_hardware(load_for_estimate(recipe, sized_overrides), placement)
        # The header's findings come first, since they may explain why a layout does not fit.
        check = check_batch_script(loaded, run_dir, placement)
        _show_layouts(output, loaded, foresight)
        check.raise_refusals()
        return

    # Load the recipe with its inputs. Without --pilot, show the ordinary plan and stop.
    is_brief = output.is_brief(details=foresight.details or has_pilot)
    view = PlanView(has_details=not is_brief, has_all_scripts=foresight.details)
    with view.keeping_log():
        loaded = load_for_plan(recipe, run_dir, overrides, foresight.hardware, output, view, placement)
        effective_overrides = (
            recipes.full_overrides(recipe, overrides) if flag_overrides and set_overrides else ()
        )
        print_flag_values(flag_overrides, output, effective_overrides)
        current_line().check_output(loaded, run_dir)
        if is_default_folder:
            _warn_of_other_inputs(loaded, run_dir, view)
        if not has_pilot:
            executor = make_executor(placement, only_look=True)
            shown_plan = show_plan(output, loaded, run_dir, executor, foresight.hardware, view)
            if foresight.check and shown_plan.summary["stops"]:
                raise typer.Exit(1)
            return

    # Run the pilot, and show its prediction or a simulation that is based on it.
    download_models(loaded, run_dir)
    from tokenmill.cli.pilot import run_pilot, show_prediction  # deferred: it imports the whole driver

    prediction = run_pilot(loaded, run_dir, rehearsal.pilot_share, placement, output)
    if rehearsal.simulate:
        sizes = {name: job.size for name, job in prediction.jobs.items()}
        sized_overrides = with_budget_hardware(recipe, overrides, placement, foresight.hardware, run_dir)
        show_simulation(output, recipe, sized_overrides, run_dir, rehearsal, sizes)
    else:
        show_prediction(output, prediction, run_dir, placement)


def _show_recipe(
    output: Output,
    recipe: str,
    overrides: Sequence[str],
    run_dir: str,
    options: PlanOptions,
    placement: PlacementOptions,
) -> None:
    """Load a recipe as ``run`` would, and print it with the stage that set each value."""
    from tokenmill.recipes.annotating import annotate_recipe  # deferred: other plans do not need it

    # Standard output has only the recipe, so that it can be saved or compared.
    with trace_stages() as traces, stdout_to_stderr():
        loaded = load_for_plan(recipe, run_dir, overrides, options.hardware, output, placement=placement)
    annotated = annotate_recipe(loaded, traces, with_defaults=options.details)
    text = annotated.to_yaml()
    output.show(annotated.to_json(), lambda: print(text), text)


def _show_layouts(output: Output, recipe: Recipe, options: PlanOptions) -> None:
    predicted = estimate_jobs(recipe, options.hardware)
    if not (output.json or output.quiet):  # the JSON has the warning in each job's estimate
        for warning in list_hardware_warnings(predicted):
            print_warning(f"warning: {warning}")
    output.show(plain_estimates(predicted), lambda: print_estimates(predicted), quiet_estimates(predicted))
    check_estimates(predicted)


def _refuse_conflicts(options: PlanOptions, simulation: SimulationOptions, *, has_pilot: bool) -> None:
    if has_pilot and options.only_layouts:
        raise ConfigError(
            "--pilot cannot be combined with --only-layouts", where="--pilot", fix="omit one of the two"
        )
    has_other_mode = has_pilot or simulation.simulate or options.only_layouts or options.check
    if options.show_recipe and has_other_mode:
        fix = "omit --pilot, --simulate, --only-layouts and --check"
        raise ConfigError("--show-recipe prints only the recipe", where="--show-recipe", fix=fix)
    if options.check and (has_pilot or simulation.simulate or options.only_layouts):
        raise ConfigError(
            "--check cannot be combined with --pilot, --simulate or --only-layouts",
            where="--check",
            fix="omit --pilot, --simulate and --only-layouts",
        )


def _warn_of_other_inputs(recipe: Recipe, run_dir: str, view: PlanView) -> None:
    try:
        refuse_other_inputs(recipe, run_dir)
    except ConfigError as error:
        view.warn(f"`run` would refuse this, since {error.what}: {error.fix}")
