"""Configure a run's experiment trackers, such as MLflow, from its recipe and its site.

``plan`` and ``run`` call this module, so that a missing package or destination is found before any job is
queued.
"""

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

_TRACKED_STAGES = ("training", "alignment", "evaluation")
"""The stages whose built-in jobs write to trackers.

They are listed by stage and not by role, since no role guarantees that its entry writes to a tracker.
"""


def with_tracking(
    recipe: Recipe,
    site: Site,
    run_dir: str,
    warn: Callable[[str], None] = print_warning,
    *,
    finished: Collection[str] = (),
) -> Recipe:
    """Check the run's trackers, and return the recipe with the site's ``tracking`` values as defaults.

    The trackers of the jobs named in ``finished`` are not checked.

    Raises:
        MissingExtraError: a tracker's package is missing.
        ConfigError: a tracker has no destination for the run's data.
    """
    given = recipe.tracking
    if given is None and run_dir and is_run(run_dir):
        # Keep the recorded trackers, or repeating the command without them would silently end their curves.
        given = read_run(run_dir).get("tracking")
    values = {**site.tracking, **(given or {})}
    options = build(TrackingConfig, values, "tracking")
    jobs = [job for job in recipe.jobs if job.name not in finished]
    kinds = [kind for job in jobs for kind in own_trackers(job)]
    if recipe.tracking or any(job.kind.is_built_in and job.kind.stage in _TRACKED_STAGES for job in jobs):
        kinds += options.trackers
    for kind in dict.fromkeys(kinds):
        # If the site or the recipe sets MLflow's variable for the jobs, that is its destination.
        if kind != "mlflow" or "MLFLOW_TRACKING_URI" not in (*site.variables, *site.secrets, *recipe.secrets):
            check_destination(kind, options, run_dir)
        uses_other_python = any(
            job_site.container or job_site.python not in ("", sys.executable) for job_site in site.job_sites()
        )
        if uses_other_python:
            warn(f"note: the package of the tracker {kind} must be installed in the workers' Python")
        else:
            check_package(kind)
    return replace(recipe, tracking=values)
