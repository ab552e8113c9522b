"""The trackers of a run, from its recipe and its site, and their checks before the queue."""

import sys
from collections.abc import Callable, Collection
from dataclasses import replace

from tokenmill.api.options import print_warning
from tokenmill.config.values import build
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.tracking import TrackingConfig
from tokenmill.run_folder.reading import read_run
from tokenmill.training.tracking.target import check_destination, check_package, own_trackers

__all__: list[str] = []

_TRACKED_STAGES = ("training", "alignment", "evaluation")
"""By name and not by role: no role promises that its entry writes to a tracker."""


def with_tracking(
    recipe: Recipe,
    site: Site,
    run_dir: str,
    warn: Callable[[str], None] = print_warning,
    *,
    finished: Collection[str] = (),
) -> Recipe:
    """Return the recipe with those values of the site's ``tracking`` that it does not set itself.

    The trackers of the jobs named in ``finished`` are not checked.

    Raises:
        MissingExtraError: a tracker's package is missing.
        ConfigError: a tracker has no place for the run.
    """
    given = recipe.tracking
    if given is None and run_dir and is_run(run_dir):
        given = read_run(run_dir).get("tracking")  # a repeated command must not end the curves in silence
    values = {**site.tracking, **(given or {})}
    options = build(TrackingConfig, values, "tracking")
    jobs = [job for job in recipe.jobs if job.name not in finished]
    kinds = [kind for job in jobs for kind in own_trackers(job)]
    if recipe.tracking or any(job.kind.is_built_in and job.kind.stage in _TRACKED_STAGES for job in jobs):
        kinds += options.trackers
    for kind in dict.fromkeys(kinds):
        if kind != "mlflow" or "MLFLOW_TRACKING_URI" not in (*site.variables, *site.secrets, *recipe.secrets):
            check_destination(kind, options, run_dir)
        if any(each.container or each.python not in ("", sys.executable) for each in site.job_sites()):
            warn(f"note: the tracker {kind} needs its package in the Python of the site's workers")
        else:
            check_package(kind)
    return replace(recipe, tracking=values)
