"""Choose the number of CPU threads for jobs that train or run a model on this machine.

``api.driving`` calls this module, which divides the free cores among the jobs that may run at the same time.
The number of threads is not part of a job's identity. But it changes the last bits of floating-point sums, so
a job that has started keeps its number, and a repetition takes the number from the record.
"""

import contextlib
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import recipes, storage
from tokenmill.api.saved_command import SavedCommand
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError, InputError
from tokenmill.recipes.flags.short_keys import expand_overrides, preview_overrides
from tokenmill.recipes.flags.written import find_origin, has_value, is_overridden
from tokenmill.recipes.references import resolve_job_references
from tokenmill.run_folder.changes import is_fresh
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sizes import expected_shards

MAX_THREADS = 16
"""Maximum threads per rank. A microbatch on a CPU is small, and a larger machine is likely to be shared."""
_OPTION = "num_threads"


def choose_threads(recipe: Recipe, run_dir: str, command: SavedCommand, num_cores: int) -> Recipe:
    """Return the recipe with thread counts for the cores of this machine. ``num_cores`` is 0 for a cluster.

    The recipe may be a run's record. Its thread counts are then chosen again, unless ``command`` sets them.
    """
    if not any(map(_runs_model_on_cpus, recipe.jobs)):
        return recipe
    try:
        text = command.text or storage.read_text(recipes.find_recipe(command.recipe))
        values = yaml_values.parse_yaml(text, command.recipe)
        overrides = expand_overrides(values, command.overrides)
        user_values = preview_overrides(values, overrides).mapping
    except (ConfigError, InputError):  # a run resumes from its record even if its recipe's file is gone
        return recipe
    user_jobs = user_values.get("jobs", {})
    with contextlib.suppress(ConfigError):  # a reference may name a value that only a sweep gives
        user_jobs = resolve_job_references(user_jobs, user_jobs, values.place.at("jobs"))

    def is_written(job: Job, *key: str) -> bool:
        is_in_file = has_value(user_jobs, (find_origin(recipe, job.name), *key))
        return is_in_file or is_overridden(recipe, job.name, key, overrides)

    # Clear the thread counts that the user did not write, so that they are chosen again.
    jobs = [
        _with_thread_count(job, 0)
        if _runs_model_on_cpus(job) and not is_written(job, "resources", "threads")
        else job
        for job in recipe.jobs
    ]
    fixed = {job.name for job in jobs if is_written(job, "config", *_locate_option(job))}
    # A section such as ``benchmarks`` passes the option on to the jobs that it builds. A budget sets it too.
    sections = {name: section for name, section in user_values.items() if name != "jobs"}
    if sections.get("budget") or _mentions_option(sections):
        fixed |= {job.name for job in jobs if job.kind.stage != "alignment"}
    return with_threads(replace(recipe, jobs=tuple(jobs)), run_dir, num_cores, fixed)


def sets_threads(overrides: Sequence[str]) -> bool:
    """Return whether any ``--set`` argument gives the option ``num_threads``."""
    parsed = yaml_values.parse_overrides(overrides)
    return any(_OPTION in override.path or _mentions_option(override.value) for override in parsed)


def describe_excess_threads(recipe: Recipe, run_dir: str, num_cores: int) -> list[str]:
    """Return a warning for each unfinished job that started with more threads than it now has cores."""
    if not any(job.resources.threads for job in recipe.jobs):
        return []
    lines = []
    for name, node in lay_out(recipe, storage.absolute(run_dir)).items():
        threads = node.job.resources.threads
        cores = num_cores or node.job.resources.cpus
        if threads <= cores or has_manifest(node.folder.url) or is_fresh(node.folder):
            continue
        fix = f"give it {threads} cores"
        if not num_cores:
            fix = f"tokenmill resume {shlex.quote(run_dir)} --set jobs.{name}.resources.cpus={threads}"
        lines.append(
            f"job {name} began with {threads} threads per rank and keeps them, since its results depend on "
            f"their number. It now has cores for {cores}, so the threads will stall each other; {fix}"
        )
    return lines


def with_threads(recipe: Recipe, run_dir: str, num_cores: int, fixed: Collection[str] = ()) -> Recipe:
    """Return the recipe with a share of the cores as threads for each job that runs a model on CPUs.

    A job that has already started keeps its earlier number. The jobs named in ``fixed`` get no share, since
    the user has set their ``num_threads``.
    """
    if not any(map(_takes_threads, recipe.jobs)):
        return recipe
    nodes = lay_out(recipe, storage.absolute(run_dir))
    jobs = []
    for job in recipe.jobs:
        threads = job.resources.threads
        folder = nodes[job.name].folder
        if _takes_threads(job) and is_job(folder.url) and not is_fresh(folder):
            threads = folder.job.resources.threads
        elif _takes_threads(job) and num_cores > 1 and job.name not in fixed:
            share = min(MAX_THREADS, num_cores // _count_concurrent_tasks(job.name, nodes, num_cores))
            threads = share if share > 1 else 0
        jobs.append(_with_thread_count(job, threads))
    return replace(recipe, jobs=tuple(jobs))


def _with_thread_count(job: Job, threads: int) -> Job:
    return replace(job, resources=replace(job.resources, threads=threads))


def _locate_option(job: Job) -> tuple[str, ...]:
    """Return the keys at which a job's config has ``num_threads``, if the job runs a model."""
    if job.kind.role == "pretraining" or job.kind.stage == "alignment":
        return (job.kind.config_at, _OPTION) if job.kind.config_at else (_OPTION,)
    return ("engine", _OPTION)


def _mentions_option(values: object) -> bool:
    """Return whether nested mappings have the key ``num_threads`` at any depth."""
    return isinstance(values, Mapping) and (_OPTION in values or any(map(_mentions_option, values.values())))


def _runs_model_on_cpus(job: Job) -> bool:
    """Return whether a built-in job trains or runs a model on CPUs, with a ``num_threads`` of 1."""
    if not job.kind.is_built_in or job.resources.mean_gpus:
        return False
    option: Any = job.config
    for key in _locate_option(job):
        option = option.get(key) if isinstance(option, Mapping) else None
    if option != 1:
        return False
    if job.kind.role == "pretraining":
        return "size" not in job.inputs  # that input has the number of threads that was measured to be best
    if job.kind.stage == "alignment":
        return job.layout == "gang"
    return "checkpoint" in job.inputs


def _takes_threads(job: Job) -> bool:
    """Return whether a job runs a model on CPUs and has no number of threads in its resources yet."""
    return _runs_model_on_cpus(job) and not job.resources.threads


def _count_concurrent_tasks(name: str, nodes: Mapping[str, Node], num_cores: int) -> int:
    """Return the number of a job's ranks plus the tasks of all jobs that may run at the same time."""
    ancestors: dict[str, set[str]] = {}
    for other, node in nodes.items():
        ancestors[other] = set(node.parents).union(*(ancestors[parent] for parent in node.parents))
    count = 0
    for other, node in nodes.items():
        is_ordered = other in ancestors[name] or name in ancestors[other]
        if is_ordered or has_manifest(node.folder.url):
            continue
        count += _count_processes(node.job, num_cores)
    return max(1, count)


def _count_processes(job: Job, num_cores: int) -> int:
    """Return the largest number of processes that a job runs at once on a machine."""
    sharding = job.sharding
    has_one_task_by_default = job.layout == "gang" or sharding.mode == "whole"
    num_tasks = job.resources.tasks or (1 if has_one_task_by_default else num_cores)
    if job.layout == "array" and sharding.mode == "count" and sharding.count and not sharding.each:
        num_tasks = min(num_tasks, expected_shards(job, 0))
    if job.kind.role == "batch_generation":  # a task starts a process for each tensor parallel rank
        num_tasks *= job.config.get("engine", {}).get("tp", 1)
    return num_tasks
