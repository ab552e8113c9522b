"""The size of the nodes on which a job runs, and whether they are given whole."""

import math
import re
from collections import Counter
from dataclasses import replace

from tokenmill.backends.slurm.cluster.limits import (
    MEGABYTE,
    ClusterFacts,
    Fields,
    count_gpus,
    gives_whole_nodes,
)
from tokenmill.backends.slurm.cluster.shape import find_partitions
from tokenmill.backends.slurm.commands.headers import read_place
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.backends.slurm.scripts.request import NodeOffer, part_flags
from tokenmill.backends.slurm.scripts.script import part_sites, parts_of
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Resources

__all__: list[str] = []


def node_size(site: Site, cluster: ClusterFacts, resources: Resources) -> NodeSize:
    """Return the size of a job's nodes, by the site's keys or else by SLURM.

    Of several types of nodes it is the one with the most room in all, or the largest if none holds a task.
    """
    site = site.for_job(resources)
    counts = count_nodes(site, cluster, resources)

    def preference(size: NodeSize) -> tuple[int, ...]:
        return counts[size] * size.count_workers(resources), size.gpus, size.cores, size.memory_bytes

    stated = NodeSize(site.cores_per_node, site.memory_bytes_per_node, site.gpus_per_node)
    size = max(counts, key=preference, default=stated)
    return replace(size, is_whole=gives_whole_nodes(parts_of(resources)[0], site, cluster))


def count_nodes(site: Site, cluster: ClusterFacts, resources: Resources) -> Counter[NodeSize]:
    """Return the number of nodes of each size on which a job may run; empty if SLURM shows none."""
    partitions = find_partitions(resources, site, cluster).split(",")
    types = [each for each in cluster.node_types if each["partition"] in partitions]
    constraint = part_flags({}, parts_of(resources)[0], site).get("constraint", "")
    wanted = set(re.findall(r"[\w.-]+", str(constraint)))
    types = [each for each in types if wanted & set(each["features"].split(","))] or types
    if resources.gpus:
        types = [each for each in types if count_gpus(each["gres"], site.gpu_type)] or types
    counts: Counter[NodeSize] = Counter()
    for each in types:
        counts[_read_size(each, site)] += int(each["count"])
    return counts


def without_reserved(size: NodeSize, site: Site, cluster: ClusterFacts, resources: Resources) -> NodeSize:
    """Return the part of a node that a job can ask for; sinfo also counts what is kept for the system."""
    site = site.for_job(resources)
    if not cluster.partitions or (site.cores_per_node and site.memory_bytes_per_node):
        return size
    flags = part_flags({}, parts_of(resources)[0], site)
    has_one_thread = flags.get("hint") == "nomultithread" or flags.get("threads-per-core") == "1"
    partitions = set(find_partitions(resources, site, cluster).split(","))
    limits = [cluster.partitions.get(name, {}).get("MaxCPUsPerNode", "") for name in partitions]
    cores = min([size.cores, *(int(limit) for limit in limits if limit.isdigit())])
    reserved_bytes = 0
    for node in cluster.node_settings:
        is_alike = site.cores_per_node or node.get("CPUTot") == str(size.cores)
        if is_alike and partitions.intersection(node.get("Partitions", "").split(",")):
            threads = int(node.get("ThreadsPerCore", 1)) if has_one_thread else 1
            cores = min(cores, int(node.get("CPUEfctv", size.cores)) // threads)
            reserved_bytes = max(reserved_bytes, int(node.get("MemSpecLimit", 0)) * MEGABYTE)
    memory_bytes = site.memory_bytes_per_node or max(0, size.memory_bytes - reserved_bytes)
    return replace(size, cores=site.cores_per_node or cores, memory_bytes=memory_bytes)


def _read_size(node: Fields, site: Site) -> NodeSize:
    megabytes = int(node["memory"].rstrip("+"))
    memory_bytes = megabytes * MEGABYTE if megabytes > 1 else 0  # nodes without configured memory report 1
    return NodeSize(
        cores=site.cores_per_node or int(node["cpus"].rstrip("+")),
        memory_bytes=site.memory_bytes_per_node or memory_bytes,
        gpus=site.gpus_per_node or count_gpus(node["gres"], site.gpu_type),
    )


def find_offers(site: Site, cluster: ClusterFacts, resources: Resources) -> tuple[NodeOffer, ...]:
    """Return the nodes of each part of a job."""
    parts = parts_of(resources)
    offers = []
    for part, place in zip(parts, part_sites(parts, site, resources.section), strict=True):
        task = Resources(cpus=part.cpus, gpus=part.gpus, memory_bytes=part.memory_bytes)
        offers.append(
            _find_offer(replace(place, constraint=part.constraint or place.constraint), cluster, task)
        )
    return tuple(offers)


def _find_offer(site: Site, cluster: ClusterFacts, task: Resources) -> NodeOffer:
    size = node_size(site, cluster, task)
    if not size.is_whole:
        return NodeOffer(size)
    place = read_place(part_flags({}, parts_of(task)[0], site))
    limits = cluster.limits(*place)
    usable = [
        without_reserved(each, site, cluster, task) for each in (size, *count_nodes(site, cluster, task))
    ]
    size = replace(usable[0], memory_bytes=int(min(usable[0].memory_bytes, limits.memory_bytes)))
    is_counted = any(each.tres in ("mem", "billing") for each in cluster.user_limits(*place).limits)
    if is_counted or limits.memory_per_cpu_bytes < math.inf:  # more memory could keep the job from starting
        return NodeOffer(size)
    if not gives_whole_nodes(parts_of(task)[0], site, cluster, always=True):  # it would block a shared node
        return NodeOffer(size)
    # With that of the smallest type, the job can still have any node.
    return NodeOffer(size, min(each.memory_bytes for each in (size, *usable)))
