"""Plan the gangs that ``tokenmill doctor --recipe`` runs, one for each checked job.

A gang has the ranks, resources and options of its job, but no inputs. The model's architecture is looked up
here and put into the gang's config, so that the gang can use random weights and tokens.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from tokenmill.alignment.configs import ModelOptions
from tokenmill.alignment.planning.origins import max_tokens_at, sizes_at
from tokenmill.config.values import plain
from tokenmill.doctor.recipe.config import AlignmentJob, CheckPlan, JobCheckConfig
from tokenmill.doctor.recipe.job import run
from tokenmill.errors import ConfigError, FixScope
from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.inference.configs import EngineConfig
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.training.planning.checks import as_trainer_config
from tokenmill.training.planning.host_memory import estimate_host_bytes
from tokenmill.training.planning.refusal import layout_refusal
from tokenmill.training.planning.sizing import planned
from tokenmill.training.planning.spec import resolve_spec
from tokenmill.training.trainer_config import TrainerConfig

_Options = TrainerConfig | ModelOptions | EngineConfig


def plan_checks(
    recipe: Recipe, names: Sequence[str], build_request: Callable[[Job], EstimateRequest], doctor: Job
) -> CheckPlan:
    """Plan a gang for each chosen job, with that job's ranks and resources.

    Args:
        recipe: the user's recipe. Of its inputs, only the model configs must exist.
        names: the jobs to check. If empty, all jobs that run a model on GPUs are checked, or all jobs that
            run a model if none uses GPUs.
        build_request: returns the estimate request of a job, which says where its inputs come from.
        doctor: the job that checks the cluster. The gangs copy its limits on time and attempts.

    Raises:
        ConfigError: a named job does not exist or runs no model, or the size of a model is not known.
    """
    options_by_job = {job.name: options for job in recipe.jobs if (options := _find_options(job))}
    checkable_names = list(options_by_job)
    if not checkable_names or any(name not in options_by_job for name in names):
        raise ConfigError(
            "the recipe has no such job, or the job runs no model that doctor can check",
            where=f"recipe {recipe.name}",
            expected=", ".join(checkable_names)
            or "a pretraining job, an alignment job, or a job with an engine",
            got=", ".join(names or [job.name for job in recipe.jobs]),
            fix=f"--job {checkable_names[0]}" if checkable_names else "omit --recipe",
        )
    gpu_job_names = [job.name for job in recipe.jobs if job.resources.mean_gpus]
    checkable_gpu_names = [name for name in gpu_job_names if name in options_by_job]
    chosen_names = names or checkable_gpu_names or checkable_names

    gangs = {}
    for job in recipe.jobs:
        if job.name not in chosen_names:
            continue
        options = options_by_job[job.name]
        request = build_request(job)
        check = _build_check_config(job, options, request)
        resources = _gang_resources(job, check, doctor.resources)
        if isinstance(options, TrainerConfig) and resources.memory_bytes == Resources.memory_bytes:
            needed_bytes = estimate_host_bytes(options, request)  # as a run would request
            resources = replace(resources, memory_bytes=max(resources.memory_bytes, needed_bytes))
        gang = Job(
            name=job.name,
            entry=f"{run.__module__}.{run.__name__}",
            config=plain(replace(check, started=doctor.config["started"])),
            layout="gang",
            sharding=Sharding(mode="whole"),
            resources=resources,
            sized=("cpus",) if "cpus" in job.sized and resources.gpus else (),
            allow_modules=job.allow_modules,
        )
        on_site = (recipe.site_hardware or {}).get(job.name)
        hardware = recipe.hardware or (on_site.hardware if on_site else None)
        gangs[job.name] = Recipe(name=doctor.name, inputs={}, jobs=(gang,), hardware=hardware)
    # If the user has named the jobs, no other job is reported as left out.
    left_out = () if names else tuple(name for name in gpu_job_names if name not in options_by_job)
    return CheckPlan(name=recipe.name, gangs=gangs, left_out=left_out)


def _find_options(job: Job) -> _Options | None:
    """Return the options with which a job runs its model, or None if it has no model to check."""
    job_options = InputOrigin(job=job.name, entry=job.entry, config=job.config).build_options()
    if isinstance(job_options, ModelOptions):
        return job_options
    engine = getattr(job_options, "engine", None)
    if isinstance(engine, EngineConfig) and "checkpoint" in job.inputs:
        uses_remote_model = getattr(job_options, "endpoint", None)
        return None if uses_remote_model else engine
    return as_trainer_config(job_options)


def _build_check_config(job: Job, options: _Options, request: EstimateRequest) -> JobCheckConfig:
    """Build the config of the gang that checks ``job``."""
    if isinstance(options, EngineConfig):
        return JobCheckConfig(
            models={"checkpoint": _find_architecture(request, "checkpoint")}, engine=options
        )
    if isinstance(options, ModelOptions):
        return _build_alignment_check(job, options, request)
    return _build_pretraining_check(job, options, request)


def _build_alignment_check(job: Job, options: ModelOptions, request: EstimateRequest) -> JobCheckConfig:
    """Build the config that checks an alignment job, which may hold several models."""
    job_models = options.work(request.origins.keys()).models
    models = {model.input: _find_architecture(request, model.input) for model in job_models}
    max_tokens, _ = max_tokens_at(request.origins.get("examples"))
    if not max_tokens:
        raise _unknown_input_error("the length of the examples", request, "examples")
    alignment = AlignmentJob(entry=job.entry, config=job.config, max_tokens=max_tokens)
    return JobCheckConfig(models=models, alignment=alignment)


def _build_pretraining_check(job: Job, options: TrainerConfig, request: EstimateRequest) -> JobCheckConfig:
    """Build the config that checks a pretraining job, and refuse a layout that the job could not run."""
    plan = planned(options, request.origins, request.num_tasks, has_gpus=request.gpus > 0)
    if plan is None:
        raise _unknown_input_error("the size of the model", request, "size")
    trainer_config = plan[0]
    # `planned` assumes the preset if the checkpoint is missing. Raise an error in that case instead.
    if "checkpoint" in request.origins:
        _find_architecture(request, "checkpoint")
    spec = resolve_spec(trainer_config, request)
    if error := layout_refusal(spec, request.num_tasks, key=role_of_entry(job.entry).options_key):
        error.scope_fix(FixScope(job=job.name))
        raise error
    return JobCheckConfig(models={"checkpoint": spec.model}, pretraining=trainer_config)


def _find_architecture(request: EstimateRequest, name: str) -> TransformerConfig:
    """Return the architecture of the model at the job's input ``name``, or raise if it is not known."""
    if (sizes := sizes_at(request.origins.get(name))) is None:
        raise _unknown_input_error("the size of the model", request, name)
    return sizes


def _unknown_input_error(what: str, request: EstimateRequest, name: str) -> ConfigError:
    """Build the error for a missing fact about the input ``name``.

    The fix names the recipe input that the job's input is derived from, if there is one.
    """
    origin = request.origins.get(name)
    # Follow the input back through the jobs that produce it, until it is an input of the recipe.
    while origin is not None and origin.job:
        origin = origin.inputs.get(origin.model_from or name)
    other_job_fix = "check another job: --job NAME"
    return ConfigError(
        f"{what} is not known",
        where=f"job {request.job}, input {name}",
        fix=f"--set {origin.name}=PATH, or {other_job_fix}" if origin else other_job_fix,
    )


def _gang_resources(job: Job, check: JobCheckConfig, limits: Resources) -> Resources:
    """Return the job's resources as a gang, with the doctor's limits on time and attempts."""
    resources = job.resources
    if job.layout != "gang":
        # Check one task of the array. Its tensor-parallel ranks become tasks of the gang, and share its
        # resources.
        num_ranks = check.engine.tp if check.engine else 1
        resources = replace(
            resources,
            tasks=num_ranks,
            tasks_per_node=num_ranks,
            gpus=min(resources.gpus, 1),
            cpus=max(resources.cpus // num_ranks, 1),
            memory_bytes=resources.memory_bytes // num_ranks,
        )
    return replace(
        resources,
        tasks=max(resources.tasks, 1),
        segments=1,
        spare_nodes=0,
        max_nodes=0,
        time_seconds=limits.time_seconds,
        hang_seconds=limits.hang_seconds,
        max_attempts=limits.max_attempts,
        max_lost=limits.max_lost,
    )
