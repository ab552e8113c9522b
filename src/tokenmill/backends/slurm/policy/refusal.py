"""Find jobs that do not fit the cluster's hardware, before anything is queued.

When a run starts, ``RunPolicy`` uses this module to find a task that is larger than a node, a GPU job in a
partition without GPUs, and a gang job (one whose ranks all run together) that needs more nodes than its
partition has.
"""

import re

from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.nodes import count_nodes, node_size
from tokenmill.backends.slurm.commands.headers import read_place
from tokenmill.backends.slurm.policy.checks import LimitProblem
from tokenmill.backends.slurm.policy.requests import find_smallest_request
from tokenmill.backends.slurm.policy.time_limits import has_reservation, may_be_routed
from tokenmill.backends.slurm.scripts.request import flags_of, part_flags
from tokenmill.backends.slurm.scripts.script import part_sites, parts_of
from tokenmill.executors.sites.flags import GPUS, MEMORY, canonical_name
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job

_SITE_KEYS = {"cpus": "cores_per_node", "gpus": "gpus_per_node", "memory_bytes": "memory_bytes_per_node"}


def find_size_problem(job: Job, site: Site, cluster: ClusterFacts) -> LimitProblem | None:
    """Return the problem if a task of a job needs more than any node of its partition has."""
    resources = job.resources
    if resources.parts:  # each part has nodes of its own, which sbatch checks
        return None
    site = site.for_job(resources)
    flags = flags_of(site, has_gpus=resources.gpus > 0)
    node = node_size(site, cluster, resources)
    if not (site.partition or flags.get("partition") or site.cores_per_node or node.is_whole):
        return None  # a plugin of the cluster may choose the partition by the size of the job
    sizes = {"gpus": node.gpus}
    if not flags.get("cpus-per-task"):  # a site's flag replaces the job's request
        sizes["cpus"] = node.cores
    if not any(map(flags.get, MEMORY)):
        sizes["memory_bytes"] = node.memory_bytes
    exceeded = {key: size for key, size in sizes.items() if 0 < size < getattr(resources, key)}
    if not exceeded:
        return None
    overrides = " ".join(f"--set jobs.{job.name}.resources.{key}={size}" for key, size in exceeded.items())
    asked = ", ".join(f"{key}={getattr(resources, key)}" for key in exceeded)
    offered = ", ".join(f"{key}={size}" for key, size in exceeded.items())
    if site_keys := " and ".join(_SITE_KEYS[key] for key in exceeded if getattr(site, _SITE_KEYS[key])):
        overrides += f"; or correct {site_keys} in site {site.name} (0 uses SLURM's value)"
    return LimitProblem(
        text=f"a worker of job {job.name} is larger than a node: it needs {asked}, and a node has {offered}",
        fix=f"{overrides}; or choose a section of the site with larger nodes: "
        f"--set jobs.{job.name}.resources.section=NAME",
        is_final=True,
    )


def find_gpu_problem(job: Job, site: Site, cluster: ClusterFacts) -> LimitProblem | None:
    """Return the problem if a job asks SLURM for GPUs where no node has any."""
    parts = parts_of(job.resources)
    for part, part_site in zip(parts, part_sites(parts, site, job.resources.section), strict=True):
        flags = part_flags({}, part, part_site)
        # A site may give GPUs without a flag, and then SLURM need not know of them.
        is_requested = any(map(flags.get, GPUS)) or canonical_name("gres", flags.get("gres", "")) in GPUS
        if not (part.gpus and is_requested):
            continue
        partition_names = read_place(flags)[0]
        # A plugin or a reservation may choose any partition.
        if (
            not partition_names
            and cluster.partitions
            and not (cluster.has_submit_plugin or has_reservation(job, site))
        ):
            partition_names = cluster.default_partition
        partitions = partition_names.split(",") if partition_names else list(cluster.partitions)
        nodes = [row for row in cluster.node_types if row["partition"] in partitions]
        if not nodes or any(re.search(r"(^|,)gpu\b", row["gres"]) for row in nodes):
            continue
        where = f"partition {partition_names}" if partition_names else "the cluster"
        fix = f"set a partition or a cluster with GPUs in site {site.name}"
        if site.is_default:
            fix = "pass a --partition with GPUs"
        if not job.resources.parts:
            fix += f", or run it on CPUs: --set jobs.{job.name}.resources.gpus=0"
        return LimitProblem(
            text=f"{job.name}: it asks for GPUs, but SLURM shows none in {where}",
            fix=fix,
            is_final="gpu" not in cluster.config.get("GresTypes", "gpu"),  # sinfo alone may hide nodes
        )
    return None


def find_width_problem(job: Job, site: Site, cluster: ClusterFacts) -> LimitProblem | None:
    """Return the problem if a gang job needs more whole nodes than its partition has.

    sbatch may accept such a job, which then stays pending forever.
    """
    resources = job.resources
    job_site = site.for_job(resources)
    if job.layout != "gang" or resources.parts or not node_size(job_site, cluster, resources).is_whole:
        return None
    num_nodes = count_nodes(job_site, cluster, resources).total()
    [request] = find_smallest_request(job, site, cluster)
    if (
        not 0 < num_nodes < request.tres["node"]
        or may_be_routed(job, site, cluster)
        or has_reservation(job, site)
    ):
        return None
    setting = f"jobs.{job.name}.resources.tasks"
    if "nodes" in flags_of(job_site, has_gpus=resources.gpus > 0):
        setting = "the flag nodes"
    elif resources.spare_nodes:
        setting += " or spare_nodes"
    elsewhere = "--partition" if site.is_default else f"partition in site {site.name}"
    return LimitProblem(
        text=f"{job.name}: it asks for {request.tres['node']:g} nodes, but partition "
        f"{','.join(request.places)} has {num_nodes} of that kind",
        fix=f"lower {setting}, or choose another {elsewhere}",
        is_final=False,  # sinfo may hide nodes, as those of a cloud that are powered down
    )
