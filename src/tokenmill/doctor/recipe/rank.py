"""Run a recipe's job on one rank, on random inputs, until its first-step check is done.

``doctor.recipe.job`` calls this module. Each function sets up the models as the real pretraining, alignment
or inference job would. The first-step check then compares them with plain mode, and stores its verdicts in
the job folder.
"""

import contextlib
import gc
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch

from tokenmill.alignment.configs import ModelOptions, TuningConfig
from tokenmill.alignment.first_step import open_checks
from tokenmill.alignment.lora import with_default_layers
from tokenmill.alignment.model import ExampleModel, MeanLikelihood
from tokenmill.alignment.planning.fit import CPU_MICROBATCH_TOKENS
from tokenmill.alignment.planning.work import HeldModel, Work
from tokenmill.alignment.reinforcement.sampling import build_policy_engine
from tokenmill.alignment.session import fit_job
from tokenmill.alignment.weights import Role
from tokenmill.config.values import plain
from tokenmill.doctor.recipe.config import AlignmentJob, JobCheckConfig
from tokenmill.doctor.recipe.random_inputs import RandomStream, UntrainedCheckpoint, random_examples
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine, task_engine
from tokenmill.kernels.checking.fast_paths import job_scope
from tokenmill.kernels.checking.verdicts import forcing_checks
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.devices import choose_dtype, dtype_name, log_device, threads
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.checkpointer import RunIdentity
from tokenmill.training.compute_settings import compute_settings
from tokenmill.training.first_step.pretraining import check_learner
from tokenmill.training.gang import connect
from tokenmill.training.learner import build_learner
from tokenmill.training.loader import Loader
from tokenmill.training.planning.auto_options import resolve_auto
from tokenmill.training.planning.job_start import gather_gpu_limits
from tokenmill.training.torch_setup import allow_varying_sizes
from tokenmill.training.trainer_config import TrainerConfig


def check_job(config: JobCheckConfig, task: Task) -> None:
    """Run the first-step check of the job that ``config`` describes.

    The check runs on any device, and even if the job has turned it off. Raises the same errors as
    ``doctor.recipe.job.run``.
    """
    with forcing_checks():
        if config.pretraining is not None:
            options = replace(config.pretraining, check_first_step=True)
            _check_pretraining(options, config.models["checkpoint"], task)
        if config.alignment is not None:
            _check_alignment(config.alignment, config.models, task)
        if config.engine is not None:
            _check_engine(replace(config.engine, check_first_step=True), config.models["checkpoint"], task)


def _check_pretraining(config: TrainerConfig, sizes: TransformerConfig, task: Task) -> None:
    device = choose_task_device(config.device, task)
    mesh = config.parallel.mesh(task.world_size)
    streams = {"tokens": RandomStream(config.seq_len, sizes.vocab_size)}
    loader = Loader(streams, weights={"tokens": 1.0}, seed=0, mask_documents=config.mask_documents)
    with (
        compute_settings(device, num_threads=config.num_threads, products=config.products),
        job_scope(plain=config.plain, triton=config.triton),
        connect(task, mesh, device, timeout_seconds=config.gang_timeout_seconds) as world,
        contextlib.closing(loader),
    ):
        identity = RunIdentity(model=plain(sizes), config=plain(config), tokenizer_sha256="")
        config = resolve_auto(config, task, world, identity)
        check_learner(config, task, world, build_learner(config, sizes, world, loader), 1)


def _check_engine(config: EngineConfig, sizes: TransformerConfig, task: Task) -> None:
    mesh = Mesh.of_world(task.world_size, pp=config.pp, tp=config.tp)
    timeout_seconds = task.world.timeout_seconds + task.job.resources.hang_seconds
    with job_scope(), threads(config.num_threads):
        config = task_engine(replace(config, device=config.device.partition(":")[0]), task)
        with connect(task, mesh, torch.device(config.device), timeout_seconds=timeout_seconds) as world:
            engine = Engine.from_checkpoint(UntrainedCheckpoint(sizes, world.device), config, world)
            engine.first_step.task = task
            engine.check_first_step(world.everyone)


def _check_alignment(job: AlignmentJob, models: Mapping[str, TransformerConfig], task: Task) -> None:
    options = InputOrigin(job=task.job.name, entry=job.entry, config=job.config).build_options()
    assert isinstance(options, ModelOptions)
    device = choose_task_device(options.device, task)
    dtype = choose_dtype(options.dtype, device)
    log_device(task.log, device, dtype, plain=options.plain)
    overrides: dict[str, Any] = {"dtype": dtype_name(dtype), "check_first_step": True}
    options = replace(options, **overrides)
    mesh = options.parallel.mesh(task.world_size)
    with (
        compute_settings(device, num_threads=options.num_threads, products="exact"),
        job_scope(plain=options.plain, triton=options.triton),
        connect(task, mesh, device, timeout_seconds=options.gang_timeout_seconds) as world,
    ):
        allow_varying_sizes(device)
        # On GPUs, choose the microbatch size and the parallel layout that fit into memory, as the job would.
        fit = None
        if gpus := gather_gpu_limits(task, world, wants_triton=options.triton and not options.plain):
            fit, _ = fit_job(options, task, gpus, models, job.max_tokens, device)
            setup = fit.setup
            options = replace(options, microbatch_tokens=setup.microbatch_tokens, parallel=setup.parallel)
        checks = open_checks(options, task, world, fit)
        work = options.work(models.keys())
        # Build and check the job's models one at a time. They have only the MTP layers that the job trains.
        for model_spec in work.models:
            sizes = replace(models[model_spec.input], num_mtp_layers=work.mtp_depth)
            model = _build_model(model_spec, sizes, options, world)
            model.checks = checks
            # A job that samples from its first model also checks that model's inference engine.
            if work.sampled and model_spec is work.models[0]:
                model.sampler_check.task = task
                model.sampler_check.run(build_policy_engine(model), world.everyone)
            _run_batch(model, work, job.max_tokens, options.microbatch_tokens or CPU_MICROBATCH_TOKENS)
            del model
            gc.collect()  # hooks keep the model in reference cycles


def _build_model(
    model_spec: HeldModel, sizes: TransformerConfig, options: ModelOptions, world: World
) -> ExampleModel:
    """Build one of the job's models with random weights, with LoRA adapters if the job trains them."""
    lora = None
    if model_spec.learns and isinstance(options, TuningConfig) and options.lora:
        lora = with_default_layers(options.lora, sizes)
    is_frozen_reward_model = model_spec.has_score and not model_spec.learns
    if is_frozen_reward_model:  # jobs do not quantize such a model
        options = replace(options, nf4=False)
    role = Role(head="reward" if model_spec.has_score else "tokens", learns=model_spec.learns, lora=lora)
    return ExampleModel(UntrainedCheckpoint(sizes, world.device), world, options, role)


def _run_batch(model: ExampleModel, work: Work, max_tokens: int, microbatch_tokens: int) -> None:
    """Run a batch of random examples through the model, which triggers its first-step check.

    The batch is no larger than needed for two microbatches on each rank.
    """
    example_tokens = max_tokens + work.max_new_tokens
    examples_per_microbatch = -(-microbatch_tokens // example_tokens)  # rounded up
    max_examples = 2 * model.layout.dp.size * examples_per_microbatch
    num_examples = min(work.num_learnt or work.num_scored, max_examples)
    if not num_examples:  # the job only samples
        return
    examples = random_examples(num_examples, example_tokens, work.num_answers, model.config.vocab_size)
    loss = MeanLikelihood(num_examples * example_tokens)
    # The model uses its fused loss for a ``MeanLikelihood`` object, but not for a plain callable.
    model.run(examples, loss if work.has_fused_loss else loss.__call__, learn=model.role.learns)
