"""The size of the nodes on which a job runs, and whether they are given whole."""

import re
from collections import Counter
from dataclasses import replace

from tokenmill.executors.backends.slurm.limits import MEGABYTE, ClusterFacts, Fields, count_gpus
from tokenmill.executors.backends.slurm.packing.arithmetic import NodeSize
from tokenmill.executors.backends.slurm.script import part_flags, parts_of
from tokenmill.executors.backends.slurm.shape import find_partitions
from tokenmill.executors.job import Resources
from tokenmill.executors.sites.site import Site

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
    return replace(size, is_whole=_gives_whole_nodes(site, cluster, resources))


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


def _gives_whole_nodes(site: Site, cluster: ClusterFacts, resources: Resources) -> bool:
    if site.whole_nodes is not None:
        return site.whole_nodes
    # With the values user and mcs, a job still gets only the cores that it asks for.
    if part_flags({}, parts_of(resources)[0], site).get("exclusive") in (True, "topo"):
        return True
    if not cluster.partitions:  # a dry run away from the cluster
        return False
    for name in find_partitions(resources, site, cluster).split(","):
        partition = cluster.partitions.get(name, {})
        # SLURM 22.05 shows the first, and 26.05 the second.
        if partition.get("OverSubscribe") == "EXCLUSIVE" or partition.get("Exclusive") in ("NODE", "TOPO"):
            return True
    return cluster.config.get("SelectType") == "select/linear"
