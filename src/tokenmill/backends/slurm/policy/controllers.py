"""Check that a run's controller jobs do not use up limits that the run's work needs.

A controller is a run's driver that runs as a SLURM job, so it counts against the user's limits like any other
job. With MaxJobs=1, for example, it would block its own jobs forever. ``RunPolicy`` uses these checks to
replace a long-running controller with a *gate*, a short job that runs only between the other jobs, and to
decide whether the queue has room for a *standby* (a spare controller).
"""

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence

from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.user_limits import JOBS, STATED_QUEUE, PolicyLimit
from tokenmill.backends.slurm.commands.client import OWN_JOBS, run_client
from tokenmill.backends.slurm.policy.checks import describe_limit
from tokenmill.backends.slurm.policy.requests import (
    TresRequest,
    find_smallest_request,
    total_amount,
)
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.reasons import find_wait_cause
from tokenmill.run_folder.jobs.job import Job

_SHARED_LIMIT = re.compile(r"Max\w+Per(User|Account)|AssocMaxJobs|(QOS|Assoc)Grp")
"""Matches the pending reasons in ``squeue`` that name a limit shared with the user's other jobs."""


def find_conflict(controller: TresRequest, jobs: Sequence[Job], site: Site, cluster: ClusterFacts) -> str:
    """Return why one of the jobs cannot run at the same time as the controller, or "" if all can."""
    # With "safe", SLURM sets aside the hours of a running job's whole time limit.
    with_hours = bool(cluster.partitions) and "safe" in cluster.config.get("AccountingStorageEnforce", "")
    for job in jobs:
        parts = find_smallest_request(job, site, cluster)
        reasons = [
            *_compare_limits(controller, parts, with_hours=with_hours),
            *_compare_partition(controller, parts, site.for_job(job.resources), cluster),
        ]
        if reasons:
            return f"job {job.name} cannot run at the same time as a controller, since {reasons[0]}"
    return ""


def _select_limits(requests: Sequence[TresRequest], *kinds: str) -> list[PolicyLimit]:
    """Return the limits of these kinds in all partitions in which the requests may start."""
    partition_limits = [limits for request in requests for limits in request.places.values()]
    return [limit for limits in partition_limits for limit in limits.select(*kinds)]


def _compare_limits(
    controller: TresRequest, parts: Sequence[TresRequest], *, with_hours: bool
) -> Iterator[str]:
    """Describe each limit that the controller and a job would exceed by running together."""
    kinds = ("running", "budget") if with_hours else ("running",)
    for limit in _select_limits(parts, *kinds):
        controller_amount = total_amount([controller], limit)
        available = limit.left if limit.kind == "budget" else limit.value
        # A node that both use would count only once, but SLURM need not put them on the same node.
        if controller_amount and controller_amount + total_amount(parts, limit) > available:
            yield describe_limit(limit)


def _compare_partition(
    controller: TresRequest, parts: Sequence[TresRequest], site: Site, cluster: ClusterFacts
) -> Iterator[str]:
    """Describe each reason why the controller's partition is too small for both it and a job."""
    partition = next(iter(controller.places))
    parts_in_partition = [part for part in parts if list(part.places) == [partition]]
    if parts_in_partition and 0 < site.max_jobs <= len(parts_in_partition):
        yield f"site {site.name} has max_jobs: {site.max_jobs}"
    num_cpus = int(cluster.partitions.get(partition, {}).get("TotalCPUs", 0))
    if parts_in_partition and 0 < num_cpus < sum(
        request.tres["cpu"] for request in [controller, *parts_in_partition]
    ):
        yield f"partition {partition} has only {num_cpus} CPUs"


def is_shared_limit(reason: str) -> bool:
    """Return whether a pending reason names a limit that a controller may count against too."""
    return bool(_SHARED_LIMIT.search(reason))


def explain_wait(reason: str, controller: TresRequest, parts: Sequence[TresRequest]) -> str:
    """Return why the running controller must exit so that a pending job can start.

    ``reason`` is the job's pending reason in ``squeue``. Returns an empty string if the controller is not the
    cause. If SLURM shows no limit of the relevant kind, the controller is assumed to be the cause, unless the
    reason is about GPUs and the controller has none.
    """
    cause = find_wait_cause(reason)
    lacks_hours = cause is not None and cause.name == "hours"
    if _select_limits(parts, "budget" if lacks_hours else "running"):
        return next(_compare_limits(controller, parts, with_hours=lacks_hours), "")
    if "GRES" in reason and not controller.tres["gres/gpu"]:
        return ""
    return "SLURM does not show that limit, which may count the controller too"


def find_faults(controller: TresRequest, site: Site) -> list[str]:
    """Describe the limits that keep any controller from starting or from submitting jobs."""
    if not controller.is_certain or len(controller.places) > 1:
        return []
    # Look for maximums that the controller exceeds. MaxJobs=0 is not one, since it holds jobs only for a
    # while.
    faults = [
        limit
        for limit in _select_limits([controller], "job", "node", "running", "submitted")
        if controller.amount(limit) > limit.value and (limit.kind, limit.tres) != ("running", JOBS)
    ]
    # Check only node and GPU minimums. SLURM may allocate more CPUs or memory than requested, and so meet a
    # minimum on those.
    minima = [
        limit for limit in _select_limits([controller], "minimum") if limit.tres in ("node", "gres/gpu")
    ]
    faults += [limit for limit in minima if controller.amount(limit) < limit.value]
    sites = [site.for_controller(), *site.job_sites()]
    destinations = {(flat_site.partition, flat_site.account, flat_site.qos) for flat_site in sites}
    if len(destinations) == 1:  # with a limit of one job, the controller itself fills the only queue slot
        faults += [limit for limit in _select_limits([controller], "submitted") if limit.value == 1]
    return [describe_limit(limit) for limit in faults]


def find_queue_limit(controller: TresRequest) -> PolicyLimit | None:
    """Return the lowest limit on queued jobs that the controller counts against, or None."""
    return min(_select_limits([controller], "submitted"), key=lambda limit: limit.value, default=None)


def count_free_slots(limit: PolicyLimit | None, cluster: ClusterFacts) -> float:
    """Return how many more jobs this user may queue under a limit.

    Raises:
        SubmissionError: SLURM does not answer.
    """
    if limit is None:
        return math.inf
    # The number of the user's jobs for each "partition|account|qos".
    job_counts = Counter(run_client([*OWN_JOBS, "--array", "--format=%P|%a|%q"]).split())
    if limit.setting == STATED_QUEUE:  # the site's own limit counts all of the user's jobs
        return limit.value - job_counts.total()
    return limit.value - sum(
        count
        for key, count in job_counts.items()
        if key.count("|") == 2 and limit.source in cluster.user_limits(*key.split("|")).sources
    )
