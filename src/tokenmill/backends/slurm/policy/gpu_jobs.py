"""Choose the CPU cores of GPU jobs, and check that an RL trainer and its sampler fit together.

``RunPolicy`` calls this module before jobs are submitted. A trainer and its sampler must run at the same
time, so a GPU limit that each meets alone can still block the pair.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import replace

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts
from tokenmill.backends.slurm.cluster.nodes import count_nodes, node_size, without_reserved
from tokenmill.backends.slurm.cluster.shape import ASSUMED_GPUS_PER_NODE
from tokenmill.backends.slurm.policy.checks import LimitProblem, can_ever_start, describe_limit
from tokenmill.backends.slurm.policy.requests import find_smallest_request
from tokenmill.backends.slurm.scripts.request import flags_of
from tokenmill.errors import SubmissionError
from tokenmill.executors.machine_gpus import CORES_PER_GPU
from tokenmill.executors.planning.groups import JobPair, list_pairs
from tokenmill.executors.sites.billing import GPU, parse_tres
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job


def choose_cores(job: Job, site: Site, cluster: ClusterFacts) -> int:
    """Return the number of cores for one task of a GPU job.

    Each GPU gets ``CORES_PER_GPU`` cores, or fewer if the nodes or the user's limits require that.
    """
    asked = job.resources
    cores_per_gpu = CORES_PER_GPU
    with contextlib.suppress(SubmissionError):  # if SLURM is down, the submission will wait for it later
        cores_per_gpu = min(cores_per_gpu, _count_cores_per_gpu(job, site, cluster))
        while cores_per_gpu and cluster.partitions:
            candidate = replace(job, resources=replace(asked, cpus=cores_per_gpu * asked.gpus))
            if can_ever_start(find_smallest_request(candidate, site, cluster)):
                break
            cores_per_gpu -= 1
    return max(1, cores_per_gpu * asked.gpus)


def _count_cores_per_gpu(job: Job, site: Site, cluster: ClusterFacts) -> int:
    """Return a node's cores divided by its GPUs. With more cores, fewer ranks would fit on a node."""
    asked = job.resources
    node = without_reserved(node_size(site, cluster, asked), site, cluster, asked)
    if not node.cores:
        return CORES_PER_GPU
    site = site.for_job(asked)
    cores = node.cores
    megabytes_per_cpu = parse_tres(f"mem={flags_of(site, has_gpus=True).get('mem-per-cpu', '')}").get("mem")
    if megabytes_per_cpu and node.memory_bytes:
        cores = min(cores, int(node.memory_bytes / MEGABYTE / megabytes_per_cpu))
    if 0 < _count_gpus(job, site, cluster) <= max(1, asked.tasks) * asked.gpus:
        cores -= 1  # the job takes every node, so leave a core for a controller or a sampler
    return max(0, cores) // (node.gpus or ASSUMED_GPUS_PER_NODE)


def _count_gpus(job: Job, site: Site, cluster: ClusterFacts) -> int:
    """Return the total GPUs on the nodes that a job may use, or 0 if SLURM shows none."""
    return sum(size.gpus * count for size, count in count_nodes(site, cluster, job.resources).items())


def find_partner_problems(jobs: Sequence[Job], site: Site, cluster: ClusterFacts) -> Iterator[LimitProblem]:
    """Yield a problem for each trainer and sampler pair that cannot get its GPUs at the same time."""
    if not cluster.partitions:
        return
    for pair in list_pairs(jobs):
        bounds = list(_find_gpu_bounds(pair, site, cluster)) if pair.competes_for_gpus else []
        if bounds and min(bounds)[0] < pair.num_gpus:
            max_gpus, clause, is_certain = min(bounds)
            text = f"{pair} must run at the same time and need {pair.num_gpus} GPUs, but {clause}"
            yield LimitProblem(text=text, fix=pair.describe_fix(max_gpus), is_final=is_certain)


def _find_gpu_bounds(pair: JobPair, site: Site, cluster: ClusterFacts) -> Iterator[tuple[int, str, bool]]:
    """Yield each upper bound on the pair's total GPUs as (GPUs, description, is_certain)."""
    trainer, sampler = (find_smallest_request(job, site, cluster)[0] for job in pair)
    is_certain = trainer.is_certain and sampler.is_certain
    asked = pair.trainer.resources
    num_gpus = _count_gpus(pair.trainer, site.for_job(asked), cluster)
    if num_gpus and asked.section == pair.sampler.resources.section and not asked.parts:
        yield num_gpus, f"partition {','.join(trainer.places)} has {num_gpus}", is_certain
    for partition_limits in trainer.places.values():
        for limit in partition_limits.select("running"):
            if limit.tres == GPU and sampler.counts_towards(limit):
                yield int(limit.value), describe_limit(limit), is_certain and len(trainer.places) == 1
