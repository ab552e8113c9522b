"""Compute the host memory that a rank of a pretraining job requests, unless the user has chosen it.

A rank with a GPU holds its process, a few whole tensors while it initializes or loads the model, and one of
two larger things: the results of the first-step check, or the copy of its shard that a checkpoint is written
from. A rank on the CPU also holds all that ``memory`` counts.
"""

from dataclasses import replace

from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.models.origins import model_at
from tokenmill.models.parameter_shapes import block_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.planning.checkpoint_disk import COPY_SHARE
from tokenmill.training.planning.layout_search import layout_error
from tokenmill.training.planning.memory import TrainingLayout, memory_of, worst
from tokenmill.training.planning.spec import resolve_spec
from tokenmill.training.trainer_config import SIZE_INPUT, TrainerConfig

GPU_PROCESS_BYTES = 6_000_000_000
"""Host memory of Python, CUDA's libraries and NCCL; an allowance, not a measurement."""
_CPU_PROCESS_BYTES = 500_000_000
"""Host memory of Python and torch, in a process without a GPU."""
_LOADER_BYTES = 2_000_000_000
"""Host memory for the batches that are read ahead, and for the indices of large token shards."""
_MAX_WANTED_BYTES = 48_000_000_000
"""The most that a rank requests for the check or the copy, so that it leaves no GPU of a usual node idle.

With less memory than they want, the check uses shorter sequences, and the training waits for each save.
"""
_UNKNOWN_MODEL_BYTES = 32_000_000_000
"""The request for a checkpoint whose model is not known yet. It holds the tensors of the largest preset."""


def estimate_host_bytes(config: TrainerConfig, request: EstimateRequest) -> int:
    """Return the host memory of a rank, or 0 if another job sizes the model or the layout is invalid."""
    is_gpu = request.gpus > 0 and config.device != "cpu"
    if SIZE_INPUT in request.origins:
        return 0
    if "checkpoint" in request.origins and config.model is None:
        start = model_at(request.origins["checkpoint"])
        if start is None or start.config is None:
            return _UNKNOWN_MODEL_BYTES if is_gpu else 0
    layout = resolve_spec(config, request).layout(request.num_tasks, is_gpu=is_gpu)
    if layout_error(layout):
        return 0
    copy_bytes = _count_shard_bytes(layout) if config.save_in_background else 0
    # Each rank builds a custom module or a transformers model once on the CPU, in float32.
    module_bytes = 4 * layout.model.num_parameters if layout.model.is_whole else 0
    if not is_gpu:
        return _CPU_PROCESS_BYTES + worst(memory_of(layout)).memory.total + max(copy_bytes, module_bytes)

    needed = GPU_PROCESS_BYTES + _LOADER_BYTES + max(module_bytes, 2 * count_largest_bytes(layout.model))
    check_bytes = max(map(layout.check_bytes, range(layout.parallel.pp)))
    wanted = max(needed + max(check_bytes, copy_bytes), round(copy_bytes / COPY_SHARE))
    return max(needed, min(wanted, _MAX_WANTED_BYTES))


def count_largest_bytes(model: TransformerConfig) -> int:
    """Return the bytes of the model's largest tensor in float32."""
    pieces = block_pieces(model, model.num_layers - 1, tp=1, ep=1)
    return 4 * max(
        model.vocab_size * max(model.hidden_size, model.num_layers * model.per_layer_size),
        *(piece.size for piece in pieces),
    )


def _count_shard_bytes(layout: TrainingLayout) -> int:
    """Return the bytes that the fullest rank writes into a checkpoint.

    The replicas of a tensor share the writing, so with any sharding a rank writes what it holds under FSDP.
    """
    sharded = replace(layout, parallel=replace(layout.parallel, shard_group_size=0))
    by_stage = [sharded.count_states(layout.chunks(rank), "parameters") for rank in range(layout.parallel.pp)]
    return max(states.parameters + states.optimizer for states in by_stage)
