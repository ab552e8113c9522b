"""Decide how an array job's workers are packed into SLURM jobs on a given cluster.

Without packing, each worker is its own SLURM job. With packing, a SLURM job runs one *pool* of workers on
each of its nodes, which suits sites that allocate whole nodes or limit the number of jobs.

The SLURM executor calls this module. It collects the node size and the user's limits into ``PackingRules``,
which do the arithmetic, and determines the resources that each pool requests.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts, bounded, count_gpus, fitted
from tokenmill.backends.slurm.cluster.nodes import count_nodes, node_size, without_reserved
from tokenmill.backends.slurm.cluster.quotes import with_billing
from tokenmill.backends.slurm.cluster.user_limits import with_stated_limits
from tokenmill.backends.slurm.commands.headers import read_place
from tokenmill.backends.slurm.scripts.arithmetic import (
    NodeSize,
    Packing,
    PackingRules,
    read_packing,
)
from tokenmill.backends.slurm.scripts.request import fixes_memory, flags_of, part_flags
from tokenmill.backends.slurm.scripts.script import LaunchChunk, parts_of
from tokenmill.errors import SubmissionError
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.billing import GPU, parse_tres
from tokenmill.executors.sites.flags import Flags
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.evidence.failures import memory_cap
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import GangPart, Resources

_ANY_BYTES = 2**62
"""A memory size in bytes that is large enough to act as no limit."""


def count_tasks(site: Site, cluster: ClusterFacts, resources: Resources, num_shards: int) -> int:
    """Return the number of workers to launch for an array job with ``num_shards`` shards."""
    wanted = resources.tasks_for(num_shards)
    if wanted <= 1 or site.for_job(resources).packing == "never":
        return min(wanted, site.max_tasks)
    cluster = _if_answering(cluster)
    return find_rules(site, cluster, resources).count_tasks(
        _size_worker(site, cluster, resources), num_shards
    )


def bound_workers(site: Site, cluster: ClusterFacts, resources: Resources) -> Resources:
    """Return an array job's resources, with growth after failures capped at what a worker can get.

    On whole nodes, a worker can get more memory by packing fewer workers, even if the site allows no memory
    flag.
    """
    capped = bounded(resources, site, cluster)
    job_site = site.for_job(resources)
    if job_site.packing == "never" or fixes_memory(job_site, has_gpus=resources.gpus > 0):
        return capped
    node = find_rules(site, cluster, resources).node
    if not (node.is_whole and node.memory_bytes):
        return capped
    max_bytes = min(memory_cap(resources), node.memory_bytes)
    return replace(capped, max_memory_bytes=max(resources.memory_bytes, max_bytes))


def choose_packing(launch: Launch, site: Site, cluster: ClusterFacts) -> Packing | None:
    """Return a launch's recorded packing, or choose one if the launch is new.

    Returns None if each task is its own SLURM job.
    """
    job = launch.folder.job
    if intent := launch.folder.intent(launch.token):
        return read_packing(intent)
    if job.layout == "gang" or site.for_job(launch.asked).packing == "never":
        return None
    rules = find_rules(site, cluster, launch.asked)
    worker = _size_worker(site, cluster, launch.asked)
    wants_packing = rules.is_forced or rules.node.is_whole or rules.max_running < launch.num_tasks
    if launch.num_tasks > 1 and wants_packing:
        _warn_of_single_workers(launch, worker, rules.node, site)
    return rules.pack(worker, launch.num_tasks)


def with_pool(chunk: LaunchChunk, resources: Resources, site: Site, cluster: ClusterFacts) -> LaunchChunk:
    """Return one ``sbatch`` call of a launch with the resources that each of its worker pools requests.

    A ``chunk`` whose workers are not packed into pools is returned unchanged.
    """
    if chunk.packing is None:
        return chunk
    worker = _size_worker(site, cluster, resources)
    num_workers = chunk.packing.workers_per_node
    pool = GangPart(
        ranks=chunk.packing.nodes_per_job,
        cpus=num_workers * max(1, worker.cpus),
        gpus=num_workers * worker.gpus,
        memory_bytes=num_workers * worker.memory_bytes,
    )
    node = find_rules(site, cluster, resources).node
    if node.is_whole:  # all of it is billed, so the workers may as well use it
        pool = replace(pool, cpus=node.cores, memory_bytes=node.memory_bytes or pool.memory_bytes)
    return replace(chunk, pool=pool)


def find_rules(site: Site, cluster: ClusterFacts, resources: Resources) -> PackingRules:
    """Collect the node size and the limits that govern how a job's workers are packed."""
    site = site.for_job(resources)
    partition_account_qos = read_place(part_flags({}, parts_of(resources)[0], site))
    user_limits = with_stated_limits(cluster.user_limits(*partition_account_qos), site)
    rules = PackingRules(
        node=node_size(site, cluster, resources),
        is_forced=site.packing == "always",
        max_launch_jobs=site.max_tasks,
        max_tasks=site.worker_limit,
        max_running=min(site.max_jobs or math.inf, user_limits.max_jobs),
        max_queued=user_limits.max_submit,
    )
    may_pack = rules.is_forced or rules.node.is_whole or min(rules.max_running, rules.max_queued) < math.inf
    if not may_pack:
        return rules
    # Shrink the node to the part that one job of this user may request.
    node = without_reserved(rules.node, site, cluster, resources)
    site_flags = flags_of(site, has_gpus=resources.gpus > 0)
    per_node_limits = [{limit.tres: limit.value} for limit in user_limits.select("node")]
    flagged_gpus = {GPU: _count_flagged_gpus(site_flags) or math.inf}
    for tres_limits in (*per_node_limits, user_limits.tres_per_job, flagged_gpus):
        node = _shrink(node, tres_limits)
    partition_limits = cluster.limits(*partition_account_qos)
    max_bytes = min(partition_limits.memory_bytes, partition_limits.memory_per_cpu_bytes * max(1, node.cores))
    if partition_limits.has_memory:
        node = _shrink(node, {"mem": max_bytes / MEGABYTE})
    # Fit a pool within the per-job limits, and derive from its size how many nodes one job may take.
    num_nodes = count_nodes(site, cluster, resources).total() or math.inf
    worker = _size_worker(site, cluster, resources)
    job_tres_limits = user_limits.tres_for(worker.time_seconds)
    partition = (partition_account_qos[0] or cluster.default_partition).partition(",")[0]
    node, pool_tres = _fit_pool(
        node, worker, job_tres_limits, lambda tres: with_billing(tres, partition, site, cluster)
    )
    # A job that needs most of a partition would wait for every node that is down or has a long job.
    nodes_per_job = min(_count_allowed_nodes(pool_tres, job_tres_limits), num_nodes / 2)
    # Some sites allow less time to jobs with many nodes.
    for tier in site.max_time_by_nodes:
        if tier.seconds < site.find_max_seconds():  # stay below it: a worker's time may grow to the maximum
            nodes_per_job = min(nodes_per_job, tier.min_nodes - 1)
    return replace(
        rules,
        node=node,
        max_nodes=_round_down(min(num_nodes, _count_allowed_nodes(pool_tres, user_limits.tres_per_user))),
        # --gpus is a job's total.
        max_nodes_per_job=1 if site_flags.get("gpus") else _round_down(nodes_per_job),
    )


def find_max_memory(site: Site, cluster: ClusterFacts, resources: Resources) -> float:
    """Return the most memory in bytes that an array job's worker can get, or infinity if unknown."""
    if fixes_memory(site.for_job(resources), has_gpus=resources.gpus > 0):
        return _size_worker(site, cluster, resources).memory_bytes
    max_bytes = bound_workers(site, cluster, replace(resources, max_memory_bytes=_ANY_BYTES)).max_memory_bytes
    return max_bytes if max_bytes < _ANY_BYTES else math.inf


def _size_worker(site: Site, cluster: ClusterFacts, resources: Resources) -> Resources:
    """Return the cores and memory that a worker would get as a separate SLURM job."""
    worker = fitted(resources, site, cluster)
    flags = flags_of(site.for_job(resources), has_gpus=resources.gpus > 0)
    if str(flags.get("cpus-per-task")).isdigit():
        worker = replace(worker, cpus=int(flags["cpus-per-task"]))
    for name, multiplier in (("mem", 1), ("mem-per-cpu", worker.cpus), ("mem-per-gpu", worker.gpus)):
        if megabytes := multiplier * parse_tres(f"mem={flags.get(name, '')}").get("mem", 0):
            worker = replace(worker, memory_bytes=int(megabytes * MEGABYTE))
    return worker


def _count_flagged_gpus(flags: Flags) -> int:
    """Return the number of GPUs per node that a site's own flags request, or 0 if they name none."""
    named = [f"gpu:{flags.get(name)}" for name in ("gpus", "gpus-per-node", "gpus-per-task")]
    return max(map(count_gpus, [*named, str(flags.get("gres", ""))]))


def _shrink(node: NodeSize, tres: Mapping[str, float]) -> NodeSize:
    """Return a node size whose cores, memory and GPUs are capped at the given TRES limits."""
    return replace(
        node,
        cores=int(min(node.cores, tres.get("cpu", math.inf))),
        memory_bytes=int(min(node.memory_bytes, MEGABYTE * tres.get("mem", math.inf))),
        gpus=int(min(node.gpus, tres.get(GPU, math.inf))),
    )


def _fit_pool(
    node: NodeSize,
    worker: Resources,
    allowed: Mapping[str, float],
    add_billing: Callable[[dict[str, float]], dict[str, float]],
) -> tuple[NodeSize, dict[str, float]]:
    """Shrink a node until a pool on it fits a job's TRES limits, and return it with the pool's TRES."""

    def count_tres(cores: int, memory_bytes: int, gpus: int) -> dict[str, float]:
        return add_billing({"node": 1, "cpu": cores, "mem": memory_bytes / MEGABYTE, GPU: gpus})

    if node.is_whole:  # a whole node counts in full, however few workers run on it
        return node, count_tres(node.cores, node.memory_bytes, node.gpus)
    cores = max(1, worker.cpus)
    while True:
        num_workers = node.count_workers(worker)
        used = count_tres(num_workers * cores, num_workers * worker.memory_bytes, num_workers * worker.gpus)
        if num_workers <= 1 or _count_allowed_nodes(used, allowed) >= 1:
            return node, used
        node = replace(node, cores=(num_workers - 1) * cores)


def _count_allowed_nodes(used: Mapping[str, float], allowed: Mapping[str, float]) -> float:
    """Return the number of nodes that fit within the ``allowed`` TRES if each takes ``used``."""
    return min(allowed.get(name, math.inf) / amount for name, amount in used.items() if amount)


def _round_down(num_nodes: float) -> float:
    """Round a number of nodes down to an integer of at least 1. Infinity is kept."""
    return num_nodes if num_nodes == math.inf else max(1, int(num_nodes))


def _if_answering(cluster: ClusterFacts) -> ClusterFacts:
    """Return ``cluster``, or empty facts if SLURM does not answer, since sizing must not fail."""
    try:
        _ = cluster.config
    except SubmissionError:
        cluster = ClusterFacts()
        cluster.partitions = {}
        cluster.node_types = []
    return cluster


def _warn_of_single_workers(launch: Launch, worker: Resources, node: NodeSize, site: Site) -> None:
    what = f"job {launch.folder.job.name} runs only one worker per node"
    if not node.cores or (worker.gpus and not node.gpus):
        key = "gpus_per_node" if node.cores else "cores_per_node"
        warn_once(f"{what}, since the size of the nodes is not known: write {key}: N in site {site.name}")
    elif node.count_workers(worker) <= 1 < node.count_workers(launch.asked):
        warn_once(
            f"{what}: the flags mem and cpus-per-task of site {site.name} apply to each worker; remove them"
        )
