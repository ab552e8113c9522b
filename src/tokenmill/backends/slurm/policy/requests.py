"""Express the request of a job or a controller in the units of SLURM's limits.

SLURM limits trackable resources (TRES) such as CPUs, nodes and GPUs. This module reads a batch script's flags
into ``TresRequest`` objects, which the other ``policy`` modules compare with the user's limits.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tokenmill.backends.slurm.cluster.limits import ClusterFacts, fitted
from tokenmill.backends.slurm.cluster.nodes import find_offers
from tokenmill.backends.slurm.cluster.quotes import quote_script
from tokenmill.backends.slurm.cluster.shape import with_shape
from tokenmill.backends.slurm.cluster.user_limits import (
    JOBS,
    PolicyLimit,
    UserLimits,
    seconds_of,
    with_stated_limits,
)
from tokenmill.backends.slurm.commands.headers import NEXT_COMPONENT, read_headers
from tokenmill.backends.slurm.scripts.request import request_flags
from tokenmill.backends.slurm.scripts.script import header_line, list_needs, part_sites, parts_of
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job, Resources


@dataclass(frozen=True, kw_only=True)
class TresRequest:
    """The resources requested by one SLURM job, or by one component of a heterogeneous job."""

    tres: Mapping[str, float]
    minutes: float
    num_jobs: int
    """The number of tasks in the job array, or 1 for a single job."""
    max_nodes: float
    """The largest number of nodes over which SLURM may spread the job."""
    places: Mapping[str, UserLimits]
    """The user's limits in each partition in which the job may start, by partition name."""
    is_certain: bool
    """Whether the limits certainly apply.

    This is False if a submit plugin may choose the partition or QOS, or if a reservation may lift limits.
    """

    def counts_towards(self, limit: PolicyLimit) -> bool:
        """Return whether this job counts against the QOS or association that sets ``limit``."""
        return any(limit.source in place.sources for place in self.places.values())

    def amount(self, limit: PolicyLimit) -> float:
        """Return the amount that this job counts against ``limit``, in the limit's unit."""
        amount = self.tres.get(limit.tres, 0.0)
        if not amount:
            return 0.0
        if limit.kind == "node":
            return math.ceil(amount / self.max_nodes)
        if limit.kind not in ("job_minutes", "budget"):
            return amount
        factor = 1.0 if limit.tres == JOBS else min(place.usage_factor for place in self.places.values())
        return amount * self.minutes * factor


def total_amount(parts: Sequence[TresRequest], limit: PolicyLimit) -> float:
    """Return the total amount that jobs running together count against ``limit``."""
    return sum(part.amount(limit) for part in parts if part.counts_towards(limit))


def read_requests(
    script: str, resources: Resources | None, site: Site, cluster: ClusterFacts
) -> list[TresRequest]:
    """Return the request of each component of a batch script.

    ``resources`` are the job's resources, or None for a controller job.
    """
    plugins = cluster.config.get("JobSubmitPlugins", "") if cluster.partitions else ""
    requests = []
    quotes = quote_script(script, resources, site, cluster, is_least=True)
    if resources is None:
        sites = [site.for_controller()]
    else:
        sites = part_sites(parts_of(resources), site, resources.section)[: len(quotes)]
    for flags, quote, part_site in zip(read_headers(script), quotes, sites, strict=True):
        names = (flags["partition"] or cluster.default_partition).split(",")
        plugin_may_move_job = plugins not in ("", "(null)") and not (flags["partition"] and flags["qos"])
        seconds = seconds_of(flags.get("time-min") or flags.get("time", ""))
        slurm_limits = {name: cluster.user_limits(name, flags["account"], flags["qos"]) for name in names}
        request = TresRequest(
            tres={**quote.tres, JOBS: 1},
            minutes=math.ceil(seconds / 60) if seconds < math.inf else 1,
            max_nodes=quote.tres["node"] if "nodes" in flags else int(flags.get("ntasks", 1)),
            num_jobs=quote.num_jobs,
            places={
                name: with_stated_limits(slurm_limits[name], part_site, quote.tres["node"]) for name in names
            },
            is_certain=not (plugin_may_move_job or flags["reservation"]),
        )
        requests.append(request)
    return requests


def find_smallest_request(job: Job, site: Site, cluster: ClusterFacts) -> list[TresRequest]:
    """Return the smallest request with which a job can work.

    That is all ranks plus the spare nodes for a gang job, and a single task for an array job.
    """
    resources = fitted(job.resources, site, cluster)
    if job.layout == "gang":
        resources = with_shape(resources, job.name, site, cluster)
    needs = list_needs(resources, find_offers(site, cluster, resources), is_gang=job.layout == "gang")
    headers = []
    for need, part_site in zip(needs, part_sites(parts_of(resources), site, resources.section), strict=True):
        flags = request_flags(need, part_site, {})
        headers.append("\n".join(header_line(*flag) for flag in flags.items()))
    return read_requests(NEXT_COMPONENT.join(headers), resources, site, cluster)
