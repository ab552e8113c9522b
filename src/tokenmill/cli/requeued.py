"""Load the saved run for a ``run`` or ``resume`` that SLURM repeats after a requeue.

The command's flags took effect at its first start, so they are not applied again, and no recipe file is read.
Only ``--fill-allocation`` still counts, since the new allocation may have another size.
"""

from dataclasses import replace

from tokenmill import recipes, storage
from tokenmill.api.driving import RecipeRun
from tokenmill.api.placement import PlacementOptions
from tokenmill.api.resuming.request import Resumption
from tokenmill.api.saved_command import load_changed, read_recipe_values
from tokenmill.cli.recipe_flags import current_line
from tokenmill.config.yaml_values import Override
from tokenmill.recipes.flags.allocation import wants_filling
from tokenmill.recipes.flags.standard import RESOURCE_OPTIONS, find_standard_name
from tokenmill.run_folder.files.paths import locate_run_file
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import read_run


def load_saved_run(run_dir: str, placement: PlacementOptions) -> RecipeRun:
    """Return a run as it was last started, resized if the command fills an allocation of another size."""
    recorded = recipes.recipe_of_run(read_run(run_dir)["recipe"], locate_run_file(run_dir))
    sizes = _choose_sizes(recorded, run_dir, placement)
    if not sizes:
        return RecipeRun(recipe=recorded, run_dir=run_dir, is_recorded=True, keeps_code=True)

    # ``load_changed`` applies neither --stop-at-step nor --release of an earlier command.
    stops = [
        Override.from_value(f"jobs.{job.name}.stop_at_step", job.stop_at_step)
        for job in recorded.jobs
        if job.stop_at_step
    ]
    resized, file, command = load_changed(run_dir, [*sizes, *stops])
    releases = {job.name: job.release for job in recorded.jobs}
    jobs = tuple(replace(job, release=releases.get(job.name, job.release)) for job in resized.jobs)
    return RecipeRun(
        recipe=replace(resized, jobs=jobs),
        run_dir=run_dir,
        file=file,
        overrides=command.overrides,
        command=command,
        keeps_code=True,
        resumption=Resumption(),
    )


def _choose_sizes(recorded: Recipe, run_dir: str, placement: PlacementOptions) -> list[Override]:
    """Return the overrides with which ``--fill-allocation`` changes the resources of unfinished jobs."""
    line = current_line()
    if not wants_filling(line.flags):
        return []
    from tokenmill.api.resuming import filling  # deferred: it imports the trainers

    run_url = storage.absolute(run_dir)
    job_names = [job for flag in line.flags if flag.name == "job" for job in flag.read_items()]
    if filling.explain_fixed_size(recorded, run_url, job_names):
        return []
    flags = [flag for flag in line.flags if find_standard_name(flag.name) in RESOURCE_OPTIONS]
    overrides = replace(line, flags=flags).resolve(read_recipe_values(run_dir), placement, (), is_plan=False)
    return filling.drop_needless_sizes(overrides, (), recorded, run_url, from_step=None, jobs=())
