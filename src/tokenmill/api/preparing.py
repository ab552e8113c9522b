"""Checks and downloads that happen before a run starts or resumes.

``api.driving`` calls this module before the first task starts, so that no task fails over a missing tracker
or model.
"""

from dataclasses import replace

from tokenmill.api.placement import site_of
from tokenmill.api.planned_files import check_columns
from tokenmill.api.tracking import with_tracking
from tokenmill.api.tuning.row_checks import check_rows
from tokenmill.base.jit.ahead import compile_ahead
from tokenmill.executors.kernel_needs import list_kernel_needs
from tokenmill.executors.launch import Executor
from tokenmill.executors.references.downloads import download_models
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import excused_jobs, folders_of


def prepare_run(recipe: Recipe, run_dir: str, executor: Executor, *, is_recorded: bool) -> Recipe:
    """Check trackers and input rows, download models, and compile kernels.

    Returns the recipe with its trackers configured. A recipe from the run's record keeps the recorded
    trackers, and its finished jobs are not checked.

    Raises:
        MissingExtraError: the package of a tracker is missing.
        ConfigError: a tracker has no destination for the run's data.
    """
    site = site_of(executor)
    finished: set[str] = set()
    if is_recorded:
        site = replace(site, tracking={})
        finished = {name for name, folder in folders_of(run_dir).items() if has_manifest(folder.url)}
        finished |= excused_jobs(run_dir)
    recipe = with_tracking(recipe, site, run_dir, finished=finished)
    runs_on_this_machine = not executor.queues
    check_rows(recipe, run_dir)
    check_columns(recipe, run_dir)
    download_models(recipe, run_dir)
    kernel_needs = list_kernel_needs(job for job in recipe.in_order() if job.name not in finished)
    compile_ahead(kernel_needs, is_here=runs_on_this_machine)
    return recipe
