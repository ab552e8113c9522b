"""``tokenmill plan``."""

import sys

from tokenmill import recipes
from tokenmill.cli.changes import changed_jobs
from tokenmill.cli.command import Output, RecipeArgument, RunOption, SetOption, command
from tokenmill.cli.estimates import (
    EstimateOptions,
    check_estimates,
    estimate_jobs,
    fit_recipe,
    plain_estimates,
    print_estimates,
    quiet_estimates,
)
from tokenmill.cli.placement import PlacementOptions, make_executor
from tokenmill.cli.plan_view import show_plan
from tokenmill.cli.simulation import SimulationOptions, show_simulation


@command
def plan(
    recipe: RecipeArgument,
    run_dir: RunOption,
    overrides: SetOption = None,
    *,
    rehearsal: SimulationOptions,
    foresight: EstimateOptions,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Show jobs, shards, scripts, core-hours and training estimates; write and submit nothing."""
    if rehearsal.simulate:
        show_simulation(output, recipe, overrides or (), run_dir, rehearsal)
        return
    loaded = recipes.load_recipe(recipe, overrides or (), need_inputs=not foresight.only_layouts)
    if foresight.only_layouts:
        predicted = estimate_jobs(loaded, foresight.hardware)
        output.show(
            plain_estimates(predicted), lambda: print_estimates(predicted), quiet_estimates(predicted)
        )
        check_estimates(predicted)
        return
    for sentence in changed_jobs(loaded, run_dir):
        print(sentence, file=sys.stderr)
    loaded, _ = fit_recipe(loaded, recipe, run_dir, foresight.hardware)
    show_plan(output, loaded, run_dir, make_executor(placement, only_look=True), foresight.hardware)
