"""Turn a recipe into the tiny recipe of its smoke test.

The tiny recipe has the same jobs, with shrunk configs, tiny models, samples of the inputs and resources that
one machine has. It lacks the jobs that would write or send something outside the scratch folder, and
those whose fewest ranks are too many for this machine.
"""

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.config.values import build, load_entry, plain
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import SkipSmokeTest, find_parts, shrink_config
from tokenmill.inference.configs import EngineConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.smoke.capacity import fits_here
from tokenmill.smoke.recipe.sampling import InputSample, apply_samples, choose_samples
from tokenmill.smoke.recipe.tiny_models import replace_large_models
from tokenmill.training.parallel_config import ParallelConfig

_MAX_SHARDS = 2
"""Shards of a job whose number of shards is given."""
_MAX_RANKS = 2
"""Ranks of a gang that has no parallel layout."""


@dataclass(frozen=True, kw_only=True)
class TinyRecipe:
    """The recipe of a smoke test, and its differences from the real one."""

    recipe: Recipe
    samples: Mapping[str, InputSample]
    """The sample of each input that determines a job's work, by the input's name."""
    replaced_models: Mapping[str, str]
    """The size in words of each model that a tiny one replaces, by the name of its input."""
    meshes: Mapping[str, Mesh]
    """The ranks of each gang that has a parallel layout, by the job's name."""
    without_replicas: Collection[str]
    """Names of the jobs that have lost their data parallelism, so that their ranks fit on this machine."""
    skipped: Mapping[str, str]
    """The reason why each left-out job does not run, by the job's name."""


@dataclass(frozen=True, kw_only=True)
class _Ranks:
    """The tasks of one job in a smoke test."""

    count: int
    mesh: Mesh | None = None
    """The parallel layout, if the job is a gang that has one."""
    has_lost_replicas: bool = False


def shrink_recipe(real: Recipe, requests: Mapping[str, EstimateRequest], num_records: int) -> TinyRecipe:
    """Build the tiny form of a recipe.

    Args:
        real: the recipe, which has passed the checks of a dry run.
        requests: the resources and the origins of the inputs of each real job, by the job's name.
        num_records: the approximate number of records to read of each large input.
    """
    # 1. Shrink the configs and the ranks. Some jobs must not run, or remain too large.
    models = replace_large_models(real, requests)
    skipped = dict(models.skipped)
    configs = {}
    ranks = {}
    for job in real.jobs:
        real_config = _build_config(job)
        try:
            _refuse_outside_writes(job)
            configs[job.name] = shrink_config(real_config, requests[job.name])
            ranks[job.name] = _choose_ranks(job, real_config, configs[job.name])
        except SkipSmokeTest as reason:
            skipped[job.name] = str(reason)

    # 2. Leave out those jobs, and the jobs that need their results.
    recipe = Recipe(
        name=real.name,
        inputs=real.inputs,
        jobs=tuple(models.jobs.values()),
        results=real.results,
        choices=real.choices,
        secrets={name: path for name, path in real.secrets.items() if os.path.exists(path)},
        tracking={},
    )
    for job in recipe.in_order():
        skipped_parents = [parent for parent in recipe.parents(job) if parent in skipped]
        if skipped_parents and job.name not in skipped:
            skipped[job.name] = f"it needs the job {skipped_parents[0]}"
    recipe = replace(recipe, jobs=tuple(job for job in recipe.jobs if job.name not in skipped))

    # 3. Give the other jobs their samples, and the ranks of their shrunk layouts.
    samples = choose_samples(recipe, {job.name: configs.get(job.name) for job in recipe.jobs}, num_records)
    jobs = []
    meshes = {}
    without_replicas = []
    for job in recipe.jobs:
        if job.name not in configs:  # the job was added to write a tiny model
            jobs.append(job)
            continue
        sampled_job, config = apply_samples(job, configs[job.name], samples)
        job_ranks = ranks[job.name]
        if job_ranks.mesh:
            meshes[job.name] = job_ranks.mesh
        if job_ranks.has_lost_replicas:
            without_replicas.append(job.name)
        jobs.append(_place_here(replace(sampled_job, config=plain(config)), job_ranks.count))
    return TinyRecipe(
        recipe=replace(recipe, jobs=tuple(jobs)),
        samples=samples,
        replaced_models=models.replaced,
        meshes=meshes,
        without_replicas=without_replicas,
        skipped=skipped,
    )


def _build_config(job: Job) -> Any:
    _, config_type = load_entry(job.entry)
    return build(config_type, job.config, job.name)


def _refuse_outside_writes(job: Job) -> None:
    if job.kind.role == "script":
        raise SkipSmokeTest("it runs a script, which `tokenmill submit --smoke-test` tests")
    if job.kind.writes_outside or job.kind.role == "publication":
        raise SkipSmokeTest("it writes or uploads outside the run folder")


def _choose_ranks(job: Job, real_config: object, config: object) -> _Ranks:
    """Return the ranks of a shrunk job. If they are too many for this machine, data parallelism goes first.

    Raises:
        SkipSmokeTest: the ranks are too many even then.
    """
    mesh = _choose_mesh(job, real_config, config)
    count = mesh.world_size if mesh else _count_tasks(job, config)
    if fits_here(count):
        return _Ranks(count=count, mesh=mesh)
    # Experts are divided among the ranks of dp and cp, so they may need the replicas.
    if mesh and mesh.cp % mesh.ep == 0 and fits_here(count // mesh.dp):
        parallel = next(find_parts(config, ParallelConfig))
        count //= mesh.dp
        return _Ranks(count=count, mesh=parallel.mesh(count), has_lost_replicas=True)
    raise SkipSmokeTest(
        f"its parallel layout needs {count} ranks, which is too much for this machine. "
        "Test it with fewer kinds of parallelism at a time"
    )


def _choose_mesh(job: Job, real_config: object, config: object) -> Mesh | None:
    """Return the ranks of a gang with a parallel layout. Data parallelism stays if the real job has it."""
    real_parallel = next(find_parts(real_config, ParallelConfig), None)
    parallel = next(find_parts(config, ParallelConfig), None)
    if job.layout != "gang" or real_parallel is None or parallel is None:
        return None
    has_replicas = real_parallel.mesh(max(1, job.resources.tasks)).dp > 1
    dp = parallel.count_smoke_replicas() if has_replicas else 1
    return parallel.mesh(dp * parallel.tp * parallel.pp * parallel.cp)


def _count_tasks(job: Job, config: object) -> int:
    """Return the number of tasks of a job without a training layout."""
    if job.layout == "array":
        return 1  # the time-limit signal then finds a shard that has not started
    engine = next(find_parts(config, EngineConfig), None)
    if engine is not None and engine.tp * engine.pp > 1:
        return engine.tp * engine.pp
    return min(max(1, job.resources.tasks), _MAX_RANKS)


def _place_here(job: Job, num_tasks: int) -> Job:
    """Return the job with resources that this machine has, and without its history in the real run."""
    sharding = job.sharding
    if sharding.mode == "count":
        sharding = replace(sharding, count=min(sharding.count, _MAX_SHARDS))
    return replace(
        job,
        inputs={port: source for port, source in job.inputs.items() if port != RESUME_INPUT},
        sharding=sharding,
        # An error is reported at once, since a second attempt would only repeat it.
        resources=Resources(tasks=num_tasks, threads=1, max_attempts=1, max_lost=2),
        sized=(),
        release=(),
        stop_at_step=0,
        branched_from="",
    )
