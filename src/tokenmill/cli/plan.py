"""``tokenmill plan``."""

import sys
from dataclasses import dataclass

from tokenmill import recipes
from tokenmill.api.changes import changed_jobs
from tokenmill.api.estimates import (
    EstimateOptions,
    check_estimates,
    estimate_jobs,
    fit_recipe,
    plain_estimates,
    print_estimates,
    quiet_estimates,
)
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.api.plan_view import show_plan
from tokenmill.api.used_weights import print_commits
from tokenmill.cli.command import Output, RecipeArgument, RunOption, SetOption, SweepOption, command
from tokenmill.cli.simulation import SimulationOptions, show_simulation
from tokenmill.errors import ConfigError
from tokenmill.executors.inputs.downloads import download_models
from tokenmill.recipes.begun import keep_begun_trainings

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class PlanOptions(EstimateOptions):
    """Options of ``plan`` for what it predicts."""

    sweep: SweepOption = None


@command
def plan(
    recipe: RecipeArgument,
    run_dir: RunOption,
    overrides: SetOption = None,
    *,
    rehearsal: SimulationOptions,
    foresight: PlanOptions,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Show jobs, shards, scripts, core-hours and training estimates; only --pilot runs anything."""
    overrides = [*(overrides or ()), *recipes.overrides_of_options(foresight.sweep or ())]
    has_pilot = rehearsal.pilot or rehearsal.pilot_share > 0
    if has_pilot and foresight.only_layouts:
        raise ConfigError("--only-layouts has no pilot", where="--pilot", fix="leave one of the two out")
    if rehearsal.simulate and not has_pilot:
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
    loaded = keep_begun_trainings(loaded, run_dir)
    for sentence in changed_jobs(loaded, run_dir):
        print(sentence, file=sys.stderr)
    loaded, _ = fit_recipe(loaded, recipe, run_dir, foresight.hardware, overrides or ())
    print_commits(loaded, run_dir, output)
    if not has_pilot:
        show_plan(output, loaded, run_dir, make_executor(placement, only_look=True), foresight.hardware)
        return
    download_models(loaded, run_dir)
    from tokenmill.cli.pilot import run_pilot, show_prediction  # deferred: it imports the whole driver

    found = run_pilot(loaded, run_dir, rehearsal.pilot_share, placement, output)
    if rehearsal.simulate:
        sizes = {name: job.size for name, job in found.jobs.items()}
        show_simulation(output, recipe, overrides or (), run_dir, rehearsal, sizes)
    else:
        show_prediction(output, found, run_dir, placement)
