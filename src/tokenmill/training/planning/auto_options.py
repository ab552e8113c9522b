"""Values for the options that a training leaves at ``auto``: dtype, sharding and recomputation."""

import contextlib
from dataclasses import replace

import torch

from tokenmill import checkpoint
from tokenmill.errors import FormatError, InputError, StorageError
from tokenmill.executors.job import Task
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World, gather_objects
from tokenmill.parallel.devices import DTYPES, choose_dtype, describe, dtype_name
from tokenmill.training.checkpointing.checkpointer import RunIdentity
from tokenmill.training.checkpointing.previous_run import dtype_of, find_previous_run
from tokenmill.training.planning.fitting import fitted
from tokenmill.training.planning.memory import TrainingLayout, memory_of, worst
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.values import build

__all__ = ["resolve_auto"]

MAX_RESERVED_BYTES, MAX_RESERVED_SHARE = 4_000_000_000, 0.15
"""Memory of a GPU that is left to CUDA's context and NCCL's buffers, as in the hardware files."""


def resolve_auto(config: TrainerConfig, task: Task, world: World, identity: RunIdentity) -> TrainerConfig:
    """The config with a dtype, and with a layout that fits the smallest GPU; the same on all ranks.

    Logs device and dtype, and on a GPU the memory that it expects.

    Raises:
        GangError: a rank is lost.
    """
    device, dtype = world.device, config.dtype
    continued = _continued_dtype(config, task, identity) if dtype == "auto" and task.rank == 0 else ""
    own = continued if continued in DTYPES else dtype_name(choose_dtype(dtype, device))
    total = torch.cuda.get_device_properties(device).total_memory if device.type == "cuda" else 0
    dtypes, totals = zip(*gather_objects((own, total), world.everyone), strict=True)
    config = replace(config, dtype=dtypes[0])
    task.log.info("%s", describe(device, DTYPES[config.dtype]))
    if not min(totals):
        return config
    limit = min(totals) - min(MAX_RESERVED_BYTES, MAX_RESERVED_SHARE * min(totals))
    asked = TrainingLayout(
        model=build(TransformerConfig, identity.model, "model"),
        parallel=config.parallel,
        world_size=world.mesh.world_size,
        seq_len=config.seq_len,
        batch_size=config.batches.stages[-1].batch_size,
        microbatch_size=config.microbatch_size,
        dtype=config.dtype,
    )
    layout = fitted(asked, limit)
    sizes = (each / 2**30 for each in (worst(memory_of(layout)).memory.total, limit))
    message = "sharding %s, recompute %s: a rank should take %.1f GiB, of %.1f available"
    task.log.info(message, layout.sharding, layout.parallel.recompute_kind, *sizes)
    return replace(config, parallel=layout.parallel)


def _continued_dtype(config: TrainerConfig, task: Task, identity: RunIdentity) -> str:
    """Dtype of the training whose optimizer state this one takes over; empty if there is none."""
    for step in reversed(checkpoint.list_steps(task.progress_url, complete=False)):
        with contextlib.suppress(FormatError, InputError, StorageError):  # the checkpointer judges it
            return dtype_of(checkpoint.open_folder(checkpoint.step_folder(task.progress_url, step)).state)
    if (previous := find_previous_run(task, identity)) is not None and not previous.obstacle:
        return previous.dtype
    if config.start == "state" and (pieces := task.inputs("checkpoint")):
        return dtype_of(checkpoint.open_pieces(pieces).state)
    return ""
