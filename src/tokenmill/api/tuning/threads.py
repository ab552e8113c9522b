"""The CPU threads of fine-tunings that run on this machine.

Their number is part of a job's placement, so it changes no identity. It changes the last bits of sums, so a
job that has begun keeps it, and a repetition takes it from the record.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill import recipes, storage, system
from tokenmill.environment import variable
from tokenmill.executors.changes import is_fresh
from tokenmill.executors.graph import Node, lay_out
from tokenmill.executors.job import Job, Recipe
from tokenmill.executors.record.files import has_manifest, is_job

__all__: list[str] = []

MAX_THREADS = 16
"""A microbatch on a CPU is small, and a machine with more cores is likely to be shared."""
_OPTION = "num_threads"


def count_free_cores(file: str, overrides: Sequence[str], workers: int) -> int:
    """Return the cores that the trainings of a recipe may share; 0 if the user has written their threads."""
    text = storage.read_bytes(recipes.find_recipe(file)).decode(errors="replace")
    if _OPTION in text or any(_OPTION in override for override in overrides):
        return 0
    limit = variable("OMP_NUM_THREADS").partition(",")[0].strip()
    limits = [system.count_cores(), system.read_core_quota(), workers, int(limit) if limit.isdigit() else 0]
    return min(filter(None, limits))


def with_threads(recipe: Recipe, run_dir: str, num_cores: int) -> Recipe:
    """Return the recipe in which each fine-tuning on CPUs has its share of the cores, or its earlier one."""
    if not any(map(_takes_threads, recipe.jobs)):
        return recipe
    nodes = lay_out(recipe, storage.absolute(run_dir))
    jobs = []
    for job in recipe.jobs:
        threads = job.resources.threads
        folder = nodes[job.name].folder
        if _takes_threads(job) and is_job(folder.url) and not is_fresh(folder):
            threads = folder.job.resources.threads
        elif _takes_threads(job) and num_cores > 1:
            share = min(MAX_THREADS, num_cores // _count_tasks_beside(job.name, nodes, num_cores))
            threads = share if share > 1 else 0
        jobs.append(replace(job, resources=replace(job.resources, threads=threads)))
    return replace(recipe, jobs=tuple(jobs))


def _takes_threads(job: Job) -> bool:
    is_tuning = job.entry.startswith("tokenmill.alignment.") and job.layout == "gang"
    is_open = job.config.get(_OPTION) == 1 and not job.resources.threads
    return is_tuning and is_open and not job.resources.mean_gpus


def _count_tasks_beside(name: str, nodes: Mapping[str, Node], num_cores: int) -> int:
    """Return the number of a job's ranks, and of the tasks of all jobs that may run at the same time."""
    ancestors: dict[str, set[str]] = {}
    for each, node in nodes.items():
        ancestors[each] = set(node.parents).union(*(ancestors[parent] for parent in node.parents))
    count = 0
    for each, node in nodes.items():
        is_ordered = each in ancestors[name] or name in ancestors[each]
        if is_ordered or has_manifest(node.folder.url):
            continue
        is_single = node.job.layout == "gang" or node.job.sharding.mode == "whole"
        count += node.job.resources.tasks or (1 if is_single else num_cores)
    return max(1, count)
