"""The options and the output of ``tokenmill plan --simulate``, which simulates a run on a cluster.

``tokenmill.operations.simulation`` does the work. A *scenario* is a YAML file that describes the simulated
cluster.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated

import typer

from tokenmill import recipes, storage
from tokenmill.api.options import Output
from tokenmill.config import yaml_values
from tokenmill.config.values import build, plain, unknown
from tokenmill.executors.demands import JobSize
from tokenmill.operations.simulation.scenario import Scenario
from tokenmill.recipes.loading import load_for_estimate


@dataclass(frozen=True, kw_only=True)
class SimulationOptions:
    """Options of ``plan --simulate`` and ``plan --pilot``."""

    simulate: Annotated[
        str,
        typer.Option(
            "--simulate",
            metavar="SCENARIO",
            help="Run on a simulated cluster. SCENARIO is a file, or a name in configs/simulation.",
        ),
    ] = ""
    assume: Annotated[
        list[str] | None,
        typer.Option("--sim-set", metavar="KEY=VALUE", help="Override a value of the scenario."),
    ] = None
    from_run: Annotated[
        str, typer.Option("--from-run", metavar="RUN", help="Take the durations of shards from this run.")
    ] = ""
    page: Annotated[
        str,
        typer.Option("--page", metavar="FILE", help="Write the simulation as an HTML page with plots."),
    ] = ""
    pilot: Annotated[
        bool,
        typer.Option(
            "--pilot",
            help="Run a sample of the input in RUN_DIR-pilot, and predict the whole run from it.",
        ),
    ] = False
    pilot_share: Annotated[
        float,
        typer.Option(
            "--pilot-share",
            metavar="SHARE",
            min=0.0,
            max=1.0,
            help="Run the pilot on this share of the input. The default is 0.05, or less if that would "
            "take over 15 core-minutes.",
        ),
    ] = 0.0


def load_scenario(name: str, overrides: Sequence[str]) -> Scenario:
    """Load a scenario from a YAML file, and apply the overrides.

    Raises:
        ConfigError: there is no such scenario, or it has a wrong key or value.
    """
    values = yaml_values.load_yaml(recipes.find("scenario", name, "configs/simulation"))
    values = yaml_values.override(values, overrides)
    return build(Scenario, values.mapping, values.place)


def show_simulation(
    output: Output,
    recipe: str,
    overrides: Sequence[str],
    run_dir: str,
    rehearsal: SimulationOptions,
    measured: Mapping[str, JobSize] | None = None,
) -> None:
    """Simulate the run and its variants, and show the results.

    ``measured`` holds the job sizes that a pilot run has measured.
    """
    # deferred: every plan imports this module for its options, and these import the whole driver
    from tokenmill.operations.simulation.compare import simulate_variants
    from tokenmill.operations.simulation.expected import expected_sizes, with_sizes
    from tokenmill.operations.simulation.measured import with_measured
    from tokenmill.operations.simulation.page import simulation_page
    from tokenmill.operations.simulation.simulate import plan_bytes, select_jobs
    from tokenmill.operations.simulation.tables import print_simulation

    loaded_recipe = load_for_estimate(recipe, overrides)
    scenario = load_scenario(rehearsal.simulate, rehearsal.assume or ())
    for name in scenario.jobs:
        job_names = [job.name for job in loaded_recipe.jobs]
        if name not in job_names:
            raise unknown("job", name, job_names, f"scenario {rehearsal.simulate}: jobs")

    # Size the jobs. Sizes that a pilot run has measured replace the expected ones.
    sizes = expected_sizes(loaded_recipe, storage.absolute(run_dir)) | dict(measured or {})
    if scenario.only_named:
        loaded_recipe = select_jobs(loaded_recipe, scenario.jobs)
    scenario = replace(scenario, from_workloads=scenario.from_workloads or bool(measured))
    loaded_recipe, scenario = with_sizes(loaded_recipe, scenario, sizes)
    if rehearsal.from_run:
        scenario = with_measured(scenario, rehearsal.from_run)

    def on_progress(line: str) -> None:
        if not (output.quiet or output.json):
            print(f"simulating: {line}", file=sys.stderr, flush=True)

    variants = simulate_variants(
        loaded_recipe, scenario, plan_bytes(loaded_recipe, storage.absolute(run_dir)), on_progress
    )
    if rehearsal.page:
        page = simulation_page(loaded_recipe.name, scenario, variants)
        storage.write_atomic(storage.absolute(rehearsal.page), page.encode())
    value = {
        "recipe": loaded_recipe.name,
        "scenario": plain(scenario),
        "variants": [asdict(variant) for variant in variants],
        "page": rehearsal.page,
    }
    makespan_seconds = variants[0].outcome.makespan_seconds
    output.show(
        value, lambda: print_simulation(scenario, variants, rehearsal.page), quiet=f"{makespan_seconds:.0f}"
    )
