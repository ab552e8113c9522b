"""Resources of a job, fitted to the limits of a site."""

import math
from dataclasses import replace

from tokenmill.executors.failures import most_memory, most_time
from tokenmill.executors.hetjob import part_flags, parts_of
from tokenmill.executors.job import Part, Resources
from tokenmill.executors.site import Site
from tokenmill.executors.site_flags import MEMORY, flags_of
from tokenmill.executors.slurm_limits import ClusterFacts, Limits, seconds_of


def _limits(part: Part, site: Site, cluster: ClusterFacts) -> Limits:
    flags = part_flags({"account": site.account, "qos": site.qos}, part, site)
    return cluster.limits(*(str(flags.get(name, "")) for name in ("partition", "account", "qos")))


def _sets_memory(part: Part, site: Site) -> bool:
    return bool(MEMORY & flags_of(site, has_gpus=part.gpus > 0).keys())


def _with_site_time(resources: Resources, site: Site) -> Resources:
    seconds = seconds_of(str(site.flags.get("time", "")))
    if seconds == math.inf:
        return resources
    return replace(resources, time_seconds=int(seconds), max_time_seconds=int(seconds))


def bounded(resources: Resources, site: Site, cluster: ClusterFacts) -> Resources:
    """The resources, with no more growth after a failure than the site grants.

    The first request stays as it is: a QOS or a reservation may allow more than the partition says.
    """
    resources = _with_site_time(resources, site)
    seconds, memory = float(most_time(resources)), float(most_memory(resources))
    for part in parts_of(resources):
        limits = _limits(part, site, cluster)
        most = 0.0 if _sets_memory(part, site) else limits.memory_bytes
        seconds = min(seconds, limits.seconds)
        memory = min(memory, most * (resources.memory_bytes / max(1, part.memory_bytes)))
    return replace(
        resources,
        max_time_seconds=max(resources.time_seconds, int(seconds)),
        max_memory_bytes=max(resources.memory_bytes, int(memory)),
    )


def fitted(resources: Resources, site: Site, cluster: ClusterFacts) -> Resources:
    """The resources as they are requested.

    Beyond MaxMemPerCPU SLURM would add CPUs to the job by itself, but not to the step of a gang, whose ranks
    would then get only a share of their memory.
    """

    def with_cpus(part: Part) -> Part:
        needed = math.ceil(part.memory_bytes / _limits(part, site, cluster).memory_per_cpu_bytes)
        return part if _sets_memory(part, site) else replace(part, cpus=max(part.cpus, needed))

    parts, resources = tuple(map(with_cpus, parts_of(resources))), _with_site_time(resources, site)
    return replace(resources, parts=parts) if resources.parts else replace(resources, cpus=parts[0].cpus)


def without_unknown_memory(site: Site, cluster: ClusterFacts) -> Site:
    """The site, asking for no memory if its nodes are configured without any."""
    if _limits(Part(ranks=1), site, cluster).has_memory:
        return site
    return replace(site, flags={"mem": "", **site.flags})
