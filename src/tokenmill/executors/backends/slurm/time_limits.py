"""Finds the jobs that ask for more time than their partition or QOS allows, before they are submitted."""

import contextlib
import shlex
from collections.abc import Sequence

from tokenmill.errors import SubmissionError
from tokenmill.executors.backends.slurm.limits import ClusterFacts, fitted
from tokenmill.executors.backends.slurm.placement.clusters import on_cluster
from tokenmill.executors.backends.slurm.placement.routing import (
    group_by_route,
)
from tokenmill.executors.backends.slurm.policy.requests import find_smallest_request
from tokenmill.executors.backends.slurm.policy.user_limits import JOBS, PolicyLimit
from tokenmill.executors.job import Job
from tokenmill.executors.sites.site import Site

__all__ = ["describe_excess_time"]

_MAX_OVERRIDES = 3
"""For more jobs, one line in the site's file is the shorter fix."""


def check_time_limits(jobs: Sequence[Job], site: Site) -> list[str]:
    """As ``describe_excess_time``, on each job's cluster; the driver waits for one that does not answer."""
    lines = []
    for route, group in group_by_route(jobs, site).items():
        # The facts are its own, since the empty answers of an outage must not shape later submissions.
        with on_cluster(route), contextlib.suppress(SubmissionError):
            lines += describe_excess_time(group, site, ClusterFacts())
    return lines


def describe_excess_time(jobs: Sequence[Job], site: Site, cluster: ClusterFacts) -> list[str]:
    """Return a sentence with a fix for each limit that some of the jobs exceed."""
    by_limit: dict[tuple[str, int], dict[str, int]] = {}
    for job in jobs:
        asked = fitted(job.resources, site, cluster).time_seconds
        limit = _find_time_limit(job, site, cluster)
        if limit and asked > 60 * limit.value:
            by_limit.setdefault((limit.source, int(60 * limit.value)), {})[job.name] = asked
    lines = []
    for (source, seconds), requests in by_limit.items():
        first, *others = requests
        more = f" and {len(others)} more" if others else ""
        lines.append(
            f"{first}{more}: the time limit is {-(-requests[first] // 60)} min, but {source} "
            f"allows {seconds // 60} min: {_describe_fix(list(requests), seconds, site)}"
        )
    return lines


def _find_time_limit(job: Job, site: Site, cluster: ClusterFacts) -> PolicyLimit | None:
    """Return the lowest limit on the time of a job's parts, each in its most generous partition."""
    if not cluster.partitions:
        return None
    parts = find_smallest_request(job, site, cluster)
    places = [max(part.places.values(), key=lambda place: place.max_seconds) for part in parts]
    limits = [limit for place in places for limit in place.select("job_minutes") if limit.tres == JOBS]
    return min(limits, key=lambda limit: limit.value, default=None)


def _describe_fix(names: Sequence[str], seconds: int, site: Site) -> str:
    # The site's flag replaces a job's own time. It also reaches the jobs that the loader adds, such as
    # import-model, which --set does not know.
    has_flag = any("time" in each.flags for each in site.job_sites())
    if has_flag or len(names) > _MAX_OVERRIDES or any("-" in name for name in names):
        return f'write flags: {{time: "{seconds // 60}"}} or another partition in site {site.name}'
    return " ".join(f"--set {shlex.quote(f'jobs.{name}.resources.time_seconds={seconds}')}" for name in names)
