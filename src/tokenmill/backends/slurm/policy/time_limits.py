"""Handle jobs that ask for more time than their partition, QOS or site allows.

The SLURM executor and ``RunPolicy`` call this module. There are three cases:

- A job that has only the default time limit gets the longest allowed time (``fit_default_time``).
- A gang job that can resume from a checkpoint is split into shorter submissions (``within_time_limit``).
- Any other job is reported, with a fix, before it is submitted (``check_time_limits``).
"""

import contextlib
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import replace

from tokenmill.backends.slurm.cluster.limits import ClusterFacts, fitted
from tokenmill.backends.slurm.cluster.user_limits import JOBS, PolicyLimit, UserLimits, with_stated_limits
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.commands.headers import read_place, shell_default
from tokenmill.backends.slurm.commands.routing import (
    group_by_route,
)
from tokenmill.backends.slurm.policy.requests import find_smallest_request
from tokenmill.backends.slurm.scripts.request import part_flags
from tokenmill.backends.slurm.scripts.script import part_sites, parts_of
from tokenmill.errors import SubmissionError
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Job, Resources
from tokenmill.run_folder.jobs.ports import role_of_entry

_MAX_OVERRIDES = 3
"""Maximum number of ``--set`` options to suggest. For more jobs, editing the site file is shorter."""


def check_time_limits(jobs: Sequence[Job], site: Site) -> list[str]:
    """Return a message with a fix for each time limit that jobs exceed, on all their clusters.

    A cluster that does not answer is skipped, since the driver will wait for it.
    """
    lines = []
    for route, group in group_by_route(jobs, site).items():
        # Use fresh facts, so that the empty answers of an outage are not cached for later submissions.
        with on_cluster(route), contextlib.suppress(SubmissionError):
            lines += describe_excess_time(group, site, ClusterFacts())
    return lines


def describe_excess_time(jobs: Sequence[Job], site: Site, cluster: ClusterFacts) -> list[str]:
    """Return a message with a fix for each time limit that jobs exceed on one cluster."""
    # For each limit (its source and seconds), the requested seconds of the jobs that exceed it.
    by_limit: dict[tuple[str, int], dict[str, int]] = {}
    for job in jobs:
        asked_seconds = fitted(fit_default_time(job, site, cluster).resources, site, cluster).time_seconds
        limit = find_time_limit(job, site, cluster)
        if limit and asked_seconds > 60 * limit.value and not _can_split(job, site):
            by_limit.setdefault((limit.source, int(60 * limit.value)), {})[job.name] = asked_seconds
    lines = []
    for (source, seconds), requests in by_limit.items():
        first, *others = requests
        more = f" and {len(others)} more" if others else ""
        asked_minutes = -(-requests[first] // 60)  # rounded up
        lines.append(
            f"{first}{more}: the time limit is {asked_minutes} min, but {source} "
            f"allows {seconds // 60} min: {_describe_fix(list(requests), seconds, site)}"
        )
    return lines


def fit_default_time(job: Job, site: Site, cluster: ClusterFacts) -> Job:
    """Return the job with its default time limit lowered to the longest that the cluster allows.

    The job is returned unchanged if its recipe or the site's flags set a time limit, or if it runs in a
    reservation.
    """
    resources = job.resources
    # Compare the value too, since a program may have set the time after loading the recipe.
    is_default = "time_seconds" in job.sized and resources.time_seconds == Resources.time_seconds
    if not is_default or "time" in site.for_job(resources).flags or has_reservation(job, site):
        return job
    if may_be_routed(job, site, cluster):  # a shorter time could keep it out of the partition that it needs
        limit = _find_limit_of_any_partition(job, site, cluster)
    else:
        limit = find_time_limit(job, site, cluster)
    if limit is None or not 0 < 60 * limit.value < resources.time_seconds:
        return job
    seconds = int(60 * limit.value)
    warn_once(
        f"jobs without their own time limit ask for {seconds // 60} min, not {resources.time_seconds // 60}, "
        f"since {limit.source} allows no more"
    )
    return replace(job, resources=replace(resources, time_seconds=seconds))


def within_time_limit(job: Job, asked: Resources, site: Site, cluster: ClusterFacts) -> Resources:
    """Cap a gang job's requested time at the limit, if the job can resume after being stopped."""
    limit = find_time_limit(replace(job, resources=asked), site, cluster)
    if limit is None or asked.time_seconds <= 60 * limit.value:
        return asked
    seconds = int(60 * limit.value)
    if job.resources.time_seconds > seconds:  # otherwise the request has only grown after a timeout
        if not _can_split(job, site):
            return asked
        warn_once(
            f"job {job.name} is split into submissions of {seconds // 60} min, not "
            f"{job.resources.time_seconds // 60}, since {limit.source} allows no more; each resumes from the "
            f"previous one, and jobs.{job.name}.resources.segments of them are queued at a time"
        )
    return replace(asked, time_seconds=seconds)


def has_reservation(job: Job, site: Site) -> bool:
    """Return whether a job runs in a reservation, which may allow more time than the partition does."""
    return bool(site.for_job(job.resources).flags.get("reservation") or shell_default("reservation"))


def may_be_routed(job: Job, site: Site, cluster: ClusterFacts) -> bool:
    """Return whether a submit plugin may choose a job's partition, because the site names none."""
    parts = parts_of(job.resources)
    parts_and_sites = zip(parts, part_sites(parts, site, job.resources.section), strict=True)
    has_partitions = all(
        read_place(part_flags({}, part, part_site))[0] for part, part_site in parts_and_sites
    )
    return not has_partitions and bool(cluster.partitions) and cluster.has_submit_plugin


def _can_split(job: Job, site: Site) -> bool:
    """Return whether a job saves its state at a time limit, and tokenmill may choose that limit."""
    if job.layout != "gang" or "time" in site.for_job(job.resources).flags or has_reservation(job, site):
        return False
    return job.resources.segments > 1 or role_of_entry(job.entry).name == "pretraining"


def find_time_limit(job: Job, site: Site, cluster: ClusterFacts) -> PolicyLimit | None:
    """Return the wall time limit that applies to a job, or None if there is none.

    Each part of the job uses its most generous partition, and the lowest limit among the parts applies.
    """
    parts = find_smallest_request(job, site, cluster)
    return _select_time_limit([part.places.values() for part in parts])


def _find_limit_of_any_partition(job: Job, site: Site, cluster: ClusterFacts) -> PolicyLimit | None:
    """Return a job's wall time limit, assuming that a part without a partition may run in any."""
    parts = parts_of(job.resources)
    choices = []
    sites = part_sites(parts, site, job.resources.section)
    for part, part_site, request in zip(
        parts, sites, find_smallest_request(job, site, cluster), strict=False
    ):
        named_partitions, account, qos = read_place(part_flags({}, part, part_site))
        names = named_partitions.split(",") if named_partitions else list(cluster.partitions)
        slurm_limits = [cluster.user_limits(name, account, qos) for name in names]
        choices.append(
            [with_stated_limits(limits, part_site, request.tres["node"]) for limits in slurm_limits]
        )
    return _select_time_limit(choices)


def _select_time_limit(choices: Sequence[Iterable[UserLimits]]) -> PolicyLimit | None:
    """Return the lowest wall time limit over all parts, given each part's limits per partition."""
    most_generous = [max(options, key=lambda option: option.max_seconds) for options in choices]
    limits = [
        limit
        for part_limits in most_generous
        for limit in part_limits.select("job_minutes")
        if limit.tres == JOBS
    ]
    return min(limits, key=lambda limit: limit.value, default=None)


def _describe_fix(names: Sequence[str], seconds: int, site: Site) -> str:
    # The site's time flag replaces a job's own time. Unlike --set, it also applies to the jobs that the
    # loader adds, whose names have a hyphen, such as import-model.
    has_flag = any("time" in job_site.flags for job_site in site.job_sites())
    if site.is_default and not has_flag:
        return f"pass --time {seconds // 60} or another --partition (--job NAME chooses the jobs for --time)"
    if has_flag or len(names) > _MAX_OVERRIDES or any("-" in name for name in names):
        return f'write flags: {{time: "{seconds // 60}"}} or another partition in site {site.name}'
    return " ".join(f"--set {shlex.quote(f'jobs.{name}.resources.time_seconds={seconds}')}" for name in names)
