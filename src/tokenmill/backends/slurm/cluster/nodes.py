"""Determine the size of the nodes that a job will run on, and whether it gets whole nodes.

Batch scripts, worker packing and cost estimates all depend on this. Sizes that the site states, such as
``cores_per_node``, take precedence over those that ``sinfo`` reports.
"""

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


def node_size(site: Site, cluster: ClusterFacts, resources: Resources) -> NodeSize:
    """Return the size of a job's nodes, from the site's settings or else from SLURM.

    If there are several node types, the type that holds the most tasks in total is chosen. If no type can
    hold a task, the largest is chosen.
    """
    site = site.for_job(resources)
    counts = count_nodes(site, cluster, resources)

    def preference(size: NodeSize) -> tuple[int, ...]:
        return counts[size] * size.count_workers(resources), size.gpus, size.cores, size.memory_bytes

    site_size = NodeSize(site.cores_per_node, site.memory_bytes_per_node, site.gpus_per_node)
    size = max(counts, key=preference, default=site_size)
    return replace(size, is_whole=gives_whole_nodes(parts_of(resources)[0], site, cluster))


def count_nodes(site: Site, cluster: ClusterFacts, resources: Resources) -> Counter[NodeSize]:
    """Count the nodes on which a job may run, by size. The result is empty if SLURM shows none."""
    partitions = find_partitions(resources, site, cluster).split(",")
    node_types = [row for row in cluster.node_types if row["partition"] in partitions]
    # Narrow the types down by feature and by GPU type, but skip a filter that would leave none.
    constraint = part_flags({}, parts_of(resources)[0], site).get("constraint", "")
    wanted_features = set(re.findall(r"[\w.-]+", str(constraint)))
    node_types = [
        row for row in node_types if wanted_features & set(row["features"].split(","))
    ] or node_types
    if resources.gpus:
        node_types = [row for row in node_types if count_gpus(row["gres"], site.gpu_type)] or node_types
    counts: Counter[NodeSize] = Counter()
    for row in node_types:
        counts[_read_size(row, site)] += int(row["count"])
    return counts


def without_reserved(size: NodeSize, site: Site, cluster: ClusterFacts, resources: Resources) -> NodeSize:
    """Return a node's size without the cores and memory that are reserved for the system.

    ``sinfo`` includes these, but a job cannot request them.
    """
    site = site.for_job(resources)
    if not cluster.partitions or (site.cores_per_node and site.memory_bytes_per_node):
        return size
    flags = part_flags({}, parts_of(resources)[0], site)
    has_one_thread = flags.get("hint") == "nomultithread" or flags.get("threads-per-core") == "1"
    partitions = set(find_partitions(resources, site, cluster).split(","))
    max_cpu_settings = [cluster.partitions.get(name, {}).get("MaxCPUsPerNode", "") for name in partitions]
    cores = min([size.cores, *(int(limit) for limit in max_cpu_settings if limit.isdigit())])
    reserved_bytes = 0
    # Take the largest reservation among the nodes of this size in the job's partitions.
    for node in cluster.node_settings:
        is_same_size = site.cores_per_node or node.get("CPUTot") == str(size.cores)
        if is_same_size and partitions.intersection(node.get("Partitions", "").split(",")):
            threads = int(node.get("ThreadsPerCore", 1)) if has_one_thread else 1
            cores = min(cores, int(node.get("CPUEfctv", size.cores)) // threads)
            reserved_bytes = max(reserved_bytes, int(node.get("MemSpecLimit", 0)) * MEGABYTE)
    memory_bytes = site.memory_bytes_per_node or max(0, size.memory_bytes - reserved_bytes)
    return replace(size, cores=site.cores_per_node or cores, memory_bytes=memory_bytes)


def _read_size(node: Fields, site: Site) -> NodeSize:
    """Return the size of a node type from its ``sinfo`` row. Sizes that the site states take precedence."""
    megabytes = int(node["memory"].rstrip("+"))
    memory_bytes = megabytes * MEGABYTE if megabytes > 1 else 0  # nodes without configured memory report 1
    return NodeSize(
        cores=site.cores_per_node or int(node["cpus"].rstrip("+")),
        memory_bytes=site.memory_bytes_per_node or memory_bytes,
        gpus=site.gpus_per_node or count_gpus(node["gres"], site.gpu_type),
    )


def find_offers(site: Site, cluster: ClusterFacts, resources: Resources) -> tuple[NodeOffer, ...]:
    """Return the node size, and the memory to request per node, for each group of ranks of a job."""
    parts = parts_of(resources)
    offers = []
    for part, part_site in zip(parts, part_sites(parts, site, resources.section), strict=True):
        task = Resources(cpus=part.cpus, gpus=part.gpus, memory_bytes=part.memory_bytes)
        offers.append(
            _find_offer(replace(part_site, constraint=part.constraint or part_site.constraint), cluster, task)
        )
    return tuple(offers)


def _find_offer(site: Site, cluster: ClusterFacts, task: Resources) -> NodeOffer:
    """Return a task's node size and, where that is harmless, a request for all of a node's memory."""
    size = node_size(site, cluster, task)
    if not size.is_whole:
        return NodeOffer(size)
    partition_account_qos = read_place(part_flags({}, parts_of(task)[0], site))
    limits = cluster.limits(*partition_account_qos)
    # The chosen node type comes first, followed by all types on which the task may run.
    usable_sizes = [
        without_reserved(node_type, site, cluster, task)
        for node_type in (size, *count_nodes(site, cluster, task))
    ]
    size = replace(usable_sizes[0], memory_bytes=int(min(usable_sizes[0].memory_bytes, limits.memory_bytes)))
    # If a limit counts memory, a request for more of it could keep the job from starting.
    user_limits = cluster.user_limits(*partition_account_qos).limits
    is_memory_counted = any(limit.tres in ("mem", "billing") for limit in user_limits)
    if is_memory_counted or limits.memory_per_cpu_bytes < math.inf:
        return NodeOffer(size)
    # In a partition with shared nodes, asking for all memory would block the node for other jobs.
    if not gives_whole_nodes(parts_of(task)[0], site, cluster, always=True):
        return NodeOffer(size)
    # Ask for the memory of the smallest node type, so that the job can still run on any node.
    return NodeOffer(size, min(node_type.memory_bytes for node_type in (size, *usable_sizes)))
