"""Set up the first-step check for a pretraining job.

The training loop calls ``check_learner`` before its first step, and so does ``tokenmill doctor``. It compares
the job's first microbatch as configured with plain mode, which uses only stock torch operators.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import replace

import torch

from tokenmill.config.values import plain
from tokenmill.kernels.checking.verdicts import is_check_due
from tokenmill.parallel.collectives import World
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.first_step.job import FitsPlain, JobCheck
from tokenmill.training.first_step.passes import CheckWorkload, batch_workload
from tokenmill.training.learner import Learner
from tokenmill.training.loader import Batch
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.planning.fitting import MAX_SHARE
from tokenmill.training.planning.job_start import gather_gpu_limits
from tokenmill.training.planning.memory import memory_of, worst
from tokenmill.training.planning.spec import build_spec
from tokenmill.training.trainer_config import TrainerConfig


def check_learner(config: TrainerConfig, task: Task, world: World, learner: Learner, step: int) -> None:
    """Run the first-step check on the first microbatch of ``step``, if the check is due.

    All ranks must call it.
    """
    model = learner.model
    is_enabled = config.check_first_step and is_check_due(model.device)
    if not is_enabled or step > config.num_steps:
        return
    largest_batch_size = max(stage.batch_size for stage in config.batches.stages)
    accumulates = largest_batch_size > config.microbatch_size * model.layout.dp.size

    @contextlib.contextmanager
    def open_workload(divisor: int) -> Iterator[CheckWorkload]:
        seq_len = config.seq_len // divisor
        batch = model.local(_shorten(learner.read_first_microbatch(step), seq_len))
        model.set_seq_len(seq_len)
        yield batch_workload(model, batch, z_loss=config.optimizer.z_loss, accumulates=accumulates)
        model.set_seq_len(config.seq_len)
        if divisor > 1 and config.parallel.compile:
            # With a second sequence length, torch would compile the whole job for dynamic shapes.
            torch.compiler.reset()

    # A stored verdict is reused only while these options, which select the kernels, stay the same.
    setup = [plain(config.parallel), config.microbatch_size, config.dtype, config.products, config.fp8]
    checks = JobCheck(task, model.layout.everyone, setup, _predict_fit(config, task, world, model))
    checks.check("training", model, open_workload)


def _shorten(batch: Batch, seq_len: int) -> Batch:
    return Batch(
        inputs=batch.inputs[:, :seq_len].contiguous(),
        labels=batch.labels[:, :seq_len].contiguous(),
        documents=None if batch.documents is None else batch.documents[:, :seq_len],
    )


def _predict_fit(config: TrainerConfig, task: Task, world: World, model: ParallelModel) -> FitsPlain:
    """Return a function that predicts whether plain mode fits into GPU memory."""
    gpus = gather_gpu_limits(task, world, wants_triton=config.triton)
    if gpus is None:
        return lambda divisor, recomputes: True
    everyone = model.layout.everyone
    limit_bytes = gpus.budget.limit_bytes
    # A shortened sequence must be a multiple of this unit, to divide evenly under the parallel layout.
    unit = 2 * config.parallel.cp * config.parallel.tp
    if model.config.recurrent is not None:
        unit *= model.config.recurrent.min_chunk_len

    def predict_bytes(options: TrainerConfig, divisor: int) -> int:
        layout = build_spec(options, model.config, is_gpu=True).layout(everyone.size, is_gpu=True)
        return worst(memory_of(replace(layout, seq_len=config.seq_len // divisor))).memory.total

    def fits(divisor: int, recomputes: bool) -> bool:
        if divisor > 1 and config.seq_len % (divisor * unit):
            return False
        parallel = config.parallel.fully_recomputed() if recomputes else config.parallel
        plain_bytes = predict_bytes(replace(config, plain=True, parallel=parallel), divisor)
        # Plain mode also counts as fitting if it needs no more memory than the job itself.
        return plain_bytes <= max(MAX_SHARE * limit_bytes, predict_bytes(config, 1))

    return fits
