"""Turn a job's resources into sbatch flags for partition, nodes, tasks, cores, GPUs, memory and time.

Array jobs, pools, shared allocations, gang jobs and controllers all go through ``request_flags``, and so do
the checks before submission. Nothing here queries a cluster. See sbatch(1).

A *part* is a group of ranks with the same resources. A *site* is the user's settings for a cluster, and its
flags override tokenmill's. A site is *flat* once it has been resolved for one kind of job.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.executors.sites.flags import MEMORY, Flags, override_flags, with_dashes
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import GangPart, Resources

_JOINED_FLAGS = ("exclude", "dependency")
"""Flags whose values from tokenmill and from the site are joined rather than overridden."""


@dataclass(frozen=True)
class NodeOffer:
    """The size of the nodes on which a SLURM job will run."""

    size: NodeSize
    included_bytes: int = 0
    """Memory that comes with a whole node anyway, so that asking for less would gain nothing."""


@dataclass(frozen=True, kw_only=True)
class Need:
    """The resources to request for one SLURM job, or for one component of a heterogeneous job."""

    kind: Literal["tasks", "pools", "controller"] = "tasks"
    """The kind of process to run.

    ``tasks`` is one task of an array job or the ranks of a gang job, ``pools`` is one pool of workers on each
    node, and ``controller`` is a run's driver.
    """
    part: GangPart
    """The number of tasks or pools, and the size of each."""
    seconds: float
    tasks_per_node: int = 0
    """Number of tasks on each node. With 0, SLURM spreads the tasks."""
    spare_nodes: int = 0
    max_nodes: int = 0
    """Upper end of a range of nodes, without the spare nodes. The part's ranks fill the lower end."""
    offer: NodeOffer | None = None
    """The nodes as SLURM reports them. With None, the sizes in the site's settings are used."""


def request_flags(need: Need, site: Site, common: Mapping[str, str | bool]) -> Flags:
    """Return all sbatch flags of a job.

    ``site`` must already be resolved for one kind of job. ``common`` holds the flags that do not depend on
    the job's size. The site's flags replace tokenmill's, and a flag that the site removes is left out.
    """
    part = need.part
    is_whole = bool(site.whole_nodes)
    site_size = NodeSize(site.cores_per_node, site.memory_bytes_per_node, site.gpus_per_node, is_whole)
    offer = need.offer or NodeOffer(site_size)
    minutes = max(1, math.ceil(need.seconds / 60))
    flags = part_flags({**common, "time": str(minutes)}, part, site)
    flags |= _shape_flags(need, offer.size, site, flags)

    if need.kind == "pools":
        # The site's flags give the cores and memory of one worker. The pool's size already includes them, so
        # it replaces them.
        if "cpus-per-task" in flags:
            flags["cpus-per-task"] = str(part.cpus)
        if part.ranks > 1:
            flags["no-kill"] = True

    if _requests_memory_per_node(need, offer, site, flags):
        flags.pop("mem-per-cpu", None)
        flags["mem"] = _memory_per_node(part, offer, flags)
    return _with_node_range(need, flags) if need.max_nodes else flags


def _with_node_range(need: Need, flags: Flags) -> Flags:
    """Return the flags with a range of nodes, and with amounts for each node in place of counts of tasks.

    From ``--ntasks-per-node``, sbatch 22.05 derives a total for the lower end, and then grants no more nodes.
    So the job asks for one large task on each node, which its srun step divides among the ranks.
    """
    counts_of_tasks = ("ntasks", "ntasks-per-node", "gpus-per-task", "gpus")
    ranged = {name: value for name, value in flags.items() if name not in counts_of_tasks}
    if cpus := _read_count(flags, "cpus-per-task"):
        ranged["cpus-per-task"] = str(need.tasks_per_node * cpus)
    ranged["nodes"] = f"{flags['nodes']}-{need.max_nodes + need.spare_nodes}"
    if flags.keys() & {"gpus-per-task", "gpus"}:  # sbatch(1): --gpus-per-task needs an explicit task count
        gpu_type = str(flags.get("gpus-per-task") or flags.get("gpus")).rpartition(":")[0]
        num_gpus = need.tasks_per_node * need.part.gpus
        ranged["gpus-per-node"] = f"{gpu_type}:{num_gpus}".lstrip(":")
    return ranged


def _requests_memory_per_node(need: Need, offer: NodeOffer, site: Site, flags: Flags) -> bool:
    """Return whether tokenmill should compute ``--mem``, in place of the memory flag in ``flags``."""
    if need.kind == "pools":  # unless the site asks for all memory (--mem=0), or has removed the flag
        return "mem-per-cpu" in flags or flags.get("mem", "0") != "0"
    if MEMORY & flags_of(site, has_gpus=need.part.gpus > 0).keys():  # the site's own memory flag stays
        return False
    # On a whole node SLURM multiplies --mem-per-cpu by all its CPUs, also those that were not asked for.
    return offer.size.is_whole or need.kind == "controller"


def _shape_flags(need: Need, node: NodeSize, site: Site, flags: Flags) -> Flags:
    """Return the flags that fix the nodes and tasks per node, or none if SLURM or the site chooses."""
    part = need.part
    tasks_per_node = 1 if need.kind == "pools" else need.tasks_per_node
    if tasks_per_node:
        num_nodes = part.ranks // tasks_per_node + need.spare_nodes
        return {
            "nodes": str(num_nodes),
            "ntasks": str(num_nodes * tasks_per_node),
            "ntasks-per-node": str(tasks_per_node),
        }
    if not node.is_whole or flags.get("ntasks-per-node"):
        return {}
    # Clusters that allocate whole nodes require --nodes, and SLURM cannot infer from --mem how many tasks fit
    # on a node.
    num_nodes = _count_whole_nodes(part, node, site, flags)
    # If the site gives a range of nodes, raise its lower end to what the tasks need.
    if node_range := re.fullmatch(r"(\d+)-(\d+)", str(flags.get("nodes", ""))):
        min_nodes = min(max(num_nodes, int(node_range[1])), int(node_range[2]))
        return {"nodes": f"{min_nodes}-{node_range[2]}"}
    if flags.get("nodes") or not num_nodes:
        return {}
    if part.ranks == 1 and _read_count(flags, "ntasks") > 1:  # the site's tasks may not fit on that one node
        return {"nodes": "1", "ntasks": "1"}
    return {"nodes": str(num_nodes)}


def _count_tasks(part: GangPart, flags: Flags) -> int:
    """Return the job's number of tasks. A site's ``ntasks`` applies only to jobs with several ranks."""
    if part.ranks == 1:
        return 1
    return _read_count(flags, "ntasks") or part.ranks


def _count_whole_nodes(part: GangPart, node: NodeSize, site: Site, flags: Flags) -> int:
    """Return the fewest whole nodes that hold the tasks, or 0 if the node size is unknown."""
    num_tasks = _count_tasks(part, flags)
    if num_tasks == 1:
        return 1
    if not node.cores or (part.gpus and not node.gpus):
        return 0
    cpus = _read_count(flags, "cpus-per-task") or part.cpus
    memory_bytes = 0 if fixes_memory(site, has_gpus=part.gpus > 0) else part.memory_bytes
    capacity = node.count_workers(Resources(cpus=cpus, gpus=part.gpus, memory_bytes=memory_bytes))
    return math.ceil(num_tasks / max(1, capacity))


def _memory_per_node(part: GangPart, offer: NodeOffer, flags: Flags) -> str:
    """Return the value of ``--mem``. It is "0", all of a node's memory, if the amount is unknown."""
    tasks_per_node = _read_count(flags, "ntasks-per-node")
    num_nodes = _read_count(flags, "nodes")
    if part.ranks == 1:
        tasks_per_node = 1
    elif num_nodes and not tasks_per_node:
        tasks_per_node = math.ceil(_count_tasks(part, flags) / num_nodes)
    num_bytes = max(min(tasks_per_node, part.ranks) * part.memory_bytes, offer.included_bytes)
    return f"{max(1, num_bytes // 2**20)}M" if num_bytes else "0"


def _read_count(flags: Flags, name: str) -> int:
    """Return a flag's number, or the lower end of a range such as ``4-8``, or 0 if it is unset."""
    match = re.match(r"\d+", str(flags.get(name, "")))
    return int(match[0]) if match else 0


def fixes_memory(site: Site, *, has_gpus: bool) -> bool:
    """Return whether the site's flags give every task a fixed amount of memory."""
    flags = flags_of(site, has_gpus=has_gpus)
    return any(flags.get(name) not in (None, False, "", "0") for name in MEMORY)


def part_flags(common: Mapping[str, str | bool], part: GangPart, site: Site) -> Flags:
    """Return the flags for the partition, account and QOS of a group of ranks, and for a task's size.

    ``request_flags`` then adapts these flags to the nodes.
    """
    site = site.for_kind(has_gpus=part.gpus > 0)
    site_cpus = str(flags_of(site, has_gpus=part.gpus > 0).get("cpus-per-task", ""))
    task_flags = {
        "account": site.account,
        "qos": site.qos,
        "cpus-per-task": str(part.cpus),
        "mem-per-cpu": memory_per_cpu(replace(part, cpus=int(site_cpus)) if site_cpus.isdigit() else part),
        "gpus-per-task": f"{site.gpu_type}:{part.gpus}".lstrip(":") if part.gpus else "",
    }
    return with_site({**common, **size_flags(part, site), **task_flags}, site, has_gpus=part.gpus > 0)


def size_flags(part: GangPart, site: Site) -> dict[str, str]:
    """Return the flags for the task count, partition and constraint of a group of ranks."""
    site = site.for_kind(has_gpus=part.gpus > 0)
    return {
        "ntasks": str(part.ranks),
        "partition": site.partition,
        "constraint": part.constraint or site.constraint,
    }


def memory_per_cpu(part: GangPart) -> str:
    """Return the value of ``--mem-per-cpu`` for a group of ranks, such as "2000M"."""
    return f"{max(1, part.memory_bytes // max(1, part.cpus) // 2**20)}M"


def sets_shape(site: Site, *, has_gpus: bool) -> bool:
    """Return whether the site's flags fix a gang job's number of nodes, tasks or tasks per node."""
    flags = flags_of(site, has_gpus=has_gpus)
    return any(flags.get(name) for name in ("nodes", "ntasks-per-node", "ntasks"))


def flags_of(site: Site, *, has_gpus: bool) -> Flags:
    """Return the site's sbatch flags for a job with or without GPUs.

    Flags about GPUs are left out for a CPU partition.
    """
    return with_dashes(site.for_kind(has_gpus=has_gpus).flags)


def with_site(ours: Mapping[str, str | bool], site: Site, *, has_gpus: bool) -> Flags:
    """Merge tokenmill's flags with the site's, which override equivalent flags.

    A flag with an empty value is removed.
    """
    site_flags = flags_of(site, has_gpus=has_gpus)
    flags = override_flags({**ours, "clusters": site.for_kind(has_gpus=has_gpus).cluster}, site_flags)
    flags |= {
        name: f"{ours[name]},{site_flags[name]}"
        for name in _JOINED_FLAGS
        if ours.get(name) and site_flags.get(name)
    }
    return {name: value for name, value in flags.items() if value}
