"""Choose the shape of a gang job: its number of nodes, and the number of ranks on each.

A gang job is one whose ranks all run together, such as training. Without an explicit shape, SLURM scatters
the ranks over whatever GPUs are free. Tensor parallel groups then cross the network, which is about ten times
slower than the links within a node. So the SLURM executor calls ``with_shape`` before it writes the batch
script.
"""

import math
import re
import shutil
from collections.abc import Sequence
from dataclasses import replace

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts, Fields, count_gpus
from tokenmill.backends.slurm.commands.headers import shell_default
from tokenmill.backends.slurm.scripts.request import fixes_memory, part_flags, sets_shape
from tokenmill.backends.slurm.scripts.script import part_sites, parts_of
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.hostlist import expand_hostlist
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.reporting.units import counted
from tokenmill.run_folder.reporting.units import size as size_text

ASSUMED_GPUS_PER_NODE = 8
"""GPUs per node if neither SLURM nor the site says. NVIDIA HGX and AMD Instinct boards have 8."""


def choose_tasks_per_node(num_ranks: int, capacity: int, groups: Sequence[int]) -> int:
    """Return the largest number of ranks per node that divides the ranks evenly and splits no group.

    ``capacity`` is the number of ranks that fit on a node. ``groups`` are the sizes of the process groups
    that should stay within a node. If not all can, the largest that fits is kept whole.

    >>> choose_tasks_per_node(512, 8, [8]), choose_tasks_per_node(24, 6, [4])
    (8, 4)
    """
    divisors = [size for size in range(1, min(num_ranks, capacity) + 1) if num_ranks % size == 0] or [1]
    for group in sorted(groups, reverse=True):
        if multiples_of_group := [size for size in divisors if size % group == 0]:
            return multiples_of_group[-1]
    # No group fits on a node. Aligning the nodes with the groups still keeps most traffic off the network.
    return [size for size in divisors if min(groups, default=size) % size == 0][-1]


def with_shape(resources: Resources, job: str, site: Site, cluster: ClusterFacts) -> Resources:
    """Return a gang job's resources with ``tasks_per_node`` set, if tokenmill should choose it.

    The resources are unchanged if the job has several parts, if the site's flags fix the number of nodes or
    tasks, or if SLURM may as well choose the layout.

    Raises:
        ConfigError: spare nodes or ``tasks_per_node`` are asked for, but the site's flags fix the number of
            nodes or tasks.
    """
    if resources.parts:
        return resources
    site = site.for_job(resources)
    if sets_shape(site, has_gpus=resources.gpus > 0):
        _check_site_shape(resources, job, site)
        return resources
    num_ranks = max(1, resources.tasks)
    groups = resources.node_groups
    ranks_per_node = resources.tasks_per_node
    if not ranks_per_node:
        capacity = _count_ranks_per_node(resources, site, cluster)
        ranks_per_node = choose_tasks_per_node(num_ranks, capacity, groups)
        if resources.gpus and capacity < num_ranks:
            _warn_of_idle_gpus(resources, job, site, cluster)
        # Fix the shape if the job has process groups or spare nodes, or if it uses its nodes well: a GPU job
        # must fill at least half of each node. For example, 11 independent ranks are better off on two
        # unequal nodes than on eleven.
        fills_half_of_gpus = (
            resources.gpus > 0 and num_ranks > 1 and 2 * ranks_per_node >= min(num_ranks, capacity)
        )
        fills_whole_nodes = site.whole_nodes and 1 < ranks_per_node == min(num_ranks, capacity)
        if not (groups or resources.spare_nodes or fills_half_of_gpus or fills_whole_nodes):
            return resources
    _warn_of_split_groups(resources, job, ranks_per_node)
    num_nodes = num_ranks // ranks_per_node + resources.spare_nodes
    partitions = find_partitions(resources, site, cluster)
    num_partition_nodes = sum(
        int(row["count"]) for row in cluster.node_types if row["partition"] in partitions.split(",")
    )
    if 0 < num_partition_nodes < num_nodes:
        warn_once(
            f"job {job} asks for {num_nodes} nodes, {resources.spare_nodes} of them spare, and can never "
            f"start: partition {partitions} has only {num_partition_nodes}"
        )
    return replace(resources, tasks_per_node=ranks_per_node)


def count_needed_nodes(resources: Resources, site: Site, cluster: ClusterFacts) -> int:
    """Return the minimum number of nodes that a gang job occupies, including its spare nodes."""
    site = site.for_job(resources)
    flags = part_flags({}, parts_of(resources)[0], site)
    if match := re.match(r"\d+", str(flags.get("nodes", ""))):
        return int(match[0])
    per_node = resources.tasks_per_node or _count_ranks_per_node(resources, site, cluster)
    return math.ceil(max(1, resources.tasks) / per_node) + resources.spare_nodes


def find_partitions(resources: Resources, site: Site, cluster: ClusterFacts) -> str:
    """Return the partitions, separated by commas, in which the tasks with these resources may run."""
    sites = part_sites(parts_of(resources), site, resources.section)
    site_partitions = (
        str(part_site.flags.get("partition", part_site.partition) or "") for part_site in sites
    )
    return ",".join(
        name or shell_default("partition") or cluster.default_partition for name in site_partitions
    )


def find_listed_nodes(resources: Resources, site: Site, flag: str) -> set[str]:
    """Return the nodes in the site's ``exclude`` or ``nodelist`` flag that applies to a job."""
    sites = part_sites(parts_of(resources), site, resources.section)
    return {node for part_site in sites for node in expand_hostlist(str(part_site.flags.get(flag) or ""))}


def _count_ranks_per_node(resources: Resources, site: Site, cluster: ClusterFacts) -> int:
    """Return the number of ranks that fit on one node.

    If there are several node types, the type that holds the most ranks in total is used.
    """
    partitions = find_partitions(resources, site, cluster).split(",")
    node_types = [row for row in cluster.node_types if row["partition"] in partitions]
    wanted_features = set(re.findall(r"[\w.-]+", site.constraint))
    matching_types = [row for row in node_types if wanted_features & set(row["features"].split(","))]
    node_types = matching_types or node_types
    if not node_types and (site.gpus_per_node if resources.gpus else site.cores_per_node):
        # A dummy row: _capacity replaces its zeros with the sizes that the site states.
        node_types = [{"cpus": "0", "memory": "0", "gres": "", "count": "1"}]
    total_ranks: dict[int, int] = {}  # ranks per node -> total ranks on all nodes with that capacity
    for row in node_types:
        capacity = _capacity(row, resources, site)
        total_ranks[capacity] = total_ranks.get(capacity, 0) + capacity * int(row["count"])
    if any(capacity > 0 for capacity in total_ranks):
        return max(total_ranks, key=lambda capacity: (total_ranks[capacity], capacity))
    # No known node type can hold a rank, so fall back on assumptions.
    if resources.gpus:
        sinfo_shows_gpus = any(count_gpus(row["gres"], site.gpu_type) for row in node_types)
        if resources.tasks > 1 and not (site.gpus_per_node or sinfo_shows_gpus) and shutil.which("sinfo"):
            warn_once(
                f"sinfo shows no GPUs in partition {','.join(partitions) or 'of GPU jobs'}, so a node is "
                f"assumed to have {ASSUMED_GPUS_PER_NODE}: write gpus_per_node: N in site {site.name}"
            )
        return max(1, (site.gpus_per_node or ASSUMED_GPUS_PER_NODE) // resources.gpus)
    return max(resources.node_groups, default=1)


def _capacity(node: Fields, resources: Resources, site: Site) -> int:
    """Return the number of ranks that fit on a node of one type, by its cores, memory and GPUs."""
    flags = part_flags({}, parts_of(resources)[0], site)
    cpus = str(flags.get("cpus-per-task", ""))
    cores = site.cores_per_node or int(node["cpus"].rstrip("+"))
    cpus_per_rank = int(cpus) if cpus.isdigit() else resources.cpus
    limits = [cores // max(1, cpus_per_rank)] if cores else []
    memory_bytes = site.memory_bytes_per_node or int(node["memory"].rstrip("+")) * MEGABYTE
    requests_memory = not fixes_memory(site, has_gpus=resources.gpus > 0)
    if requests_memory and memory_bytes > MEGABYTE:  # nodes without configured memory report 1 MiB
        limits.append(memory_bytes // max(1, resources.memory_bytes))
    if resources.gpus:
        limits.append((site.gpus_per_node or count_gpus(node["gres"], site.gpu_type)) // resources.gpus)
    return min(limits)


def _check_site_shape(resources: Resources, job: str, site: Site) -> None:
    """Check a job's shape options against a site whose flags fix the shape."""
    for key in ("max_nodes", "spare_nodes", "tasks_per_node"):
        if getattr(resources, key):
            raise ConfigError(
                f"{key} cannot apply, since the site's flags fix the nodes of all jobs",
                where=f"job {job}, site {site.name}",
                fix="remove nodes and ntasks-per-node from the site's flags, "
                f"or --set jobs.{job}.resources.{key}=0",
            )
    per_node = str(part_flags({}, parts_of(resources)[0], site).get("ntasks-per-node", ""))
    if per_node.isdigit():
        _warn_of_split_groups(resources, job, int(per_node))


def _warn_of_idle_gpus(resources: Resources, job: str, site: Site, cluster: ClusterFacts) -> None:
    """Warn if a rank's memory or cores keep a job from using all GPUs of a node."""

    def count_ranks(cpus: int, memory_bytes: int) -> int:
        return _count_ranks_per_node(replace(resources, cpus=cpus, memory_bytes=memory_bytes), site, cluster)

    num_fitting = count_ranks(resources.cpus, resources.memory_bytes)
    num_possible = count_ranks(1, 1)
    if num_fitting >= num_possible:
        return
    causes = {}  # a request that is too large -> the flag that changes it
    if count_ranks(1, resources.memory_bytes) < num_possible:
        causes[f"{size_text(resources.memory_bytes)} of host memory"] = "--mem-per-gpu"
    if count_ranks(resources.cpus, 1) < num_possible:
        causes[counted(resources.cpus, "core")] = "--cpus-per-task"
    warn_once(
        f"job {job} leaves GPUs idle: a node has GPUs for {num_possible} ranks, but holds only {num_fitting} "
        f"with {' and '.join(causes)} each. Ask for less with {' and '.join(causes.values())}"
    )


def _warn_of_split_groups(resources: Resources, job: str, per_node: int) -> None:
    if split_groups := [group for group in resources.node_groups if per_node % group]:
        warn_once(
            f"job {job}: with {counted(per_node, 'rank')} on a node, its tensor or expert parallel "
            f"groups of {split_groups[0]} "
            "ranks span several nodes, and their messages cross the network"
        )
