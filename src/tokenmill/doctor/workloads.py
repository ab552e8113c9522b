"""The small models and the parallel layouts that ``tokenmill doctor`` trains.

``doctor.model_checks`` runs them, and ``doctor.hardware`` predicts their speed. This module does not import
torch.
"""

from dataclasses import replace

from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.schedules.lr import ScheduleConfig
from tokenmill.training.trainer_config import TrainerConfig

_LARGE_GPU_BYTES = 30e9
"""Free GPU memory above which the speed check trains a larger model."""
_MAX_DIRECT_RANKS = 16
"""Maximum size of the shard group on which the doctor tests direct buckets.

A direct bucket is a gradient bucket that holds a single large matrix. The matrix must grow with the group,
and one GPU must still hold all of it.
"""


def small_model(*, is_gpu: bool, has_experts: bool = False) -> TransformerConfig:
    """Return the config of a small model whose dimensions can be sharded over two or three ranks."""
    head_dim = 64 if is_gpu else 8
    hidden_size = 12 * head_dim
    return TransformerConfig(
        vocab_size=384,
        hidden_size=hidden_size,
        num_layers=3,
        num_heads=12,
        num_kv_heads=6,
        head_dim=head_dim,
        intermediate_size=2 * hidden_size,
        experts=ExpertsConfig(num_experts=6, num_active=2, intermediate_size=hidden_size, balance_loss=0.0)
        if has_experts
        else None,
    )


def layouts(world_size: int) -> dict[str, ParallelConfig]:
    """Return the parallel layouts to test on ``world_size`` ranks, by name.

    In each layout, data parallelism takes the ranks that the other axes leave.

    >>> list(layouts(1)), list(layouts(5))[:4]
    ([], ['dp', 'dp, sharded optimizer', 'dp, sharded gradients', 'dp, sharded parameters'])
    """
    if world_size == 1:
        return {}
    configs = {"dp": ParallelConfig(sharding="none")}
    for kind in ("optimizer", "gradients", "parameters"):
        configs[f"dp, sharded {kind}"] = ParallelConfig(sharding=kind)
    configs["dp, sharded parameters, recomputed"] = ParallelConfig(sharding="parameters", recompute="full")
    # A model-parallel axis has 2 ranks, or else 3. It is 0 if the world size is divisible by neither.
    axis_size = next((size for size in (2, 3) if world_size % size == 0), 0)
    for group_size in (axis_size, _count_direct_ranks(world_size)):
        if 1 < group_size < world_size:
            configs[f"dp, parameters sharded over {group_size}"] = ParallelConfig(
                sharding="parameters", shard_group_size=group_size
            )
    if not axis_size:
        return configs
    configs[f"tp {axis_size}"] = ParallelConfig(tp=axis_size, sequence_parallel=True)
    configs[f"pp {axis_size}"] = ParallelConfig(pp=axis_size)
    configs[f"cp {axis_size}"] = ParallelConfig(cp=axis_size)
    configs[f"ep {axis_size}"] = ParallelConfig(ep=axis_size)
    if world_size % 4 == 0:
        configs["tp 2, pp 2"] = ParallelConfig(tp=2, pp=2)
    return configs


def _count_direct_ranks(world_size: int) -> int:
    """Return the largest divisor of ``world_size`` that does not exceed ``_MAX_DIRECT_RANKS``."""
    return max(size for size in range(1, _MAX_DIRECT_RANKS + 1) if world_size % size == 0)


def _parity_model(world_size: int, *, is_gpu: bool, has_experts: bool) -> TransformerConfig:
    """Return the small model that the layouts are compared on.

    On GPUs, the dense model is enlarged so that it has the head size and the direct buckets of real models.
    """
    model = small_model(is_gpu=is_gpu, has_experts=has_experts)
    if has_experts or not is_gpu:
        return model
    # Round the MLP width up, so that each rank holds at least half of a square matrix of the hidden size.
    # That is just above ``parallel.parts.MIN_OWN_BUCKET_VALUES``.
    multiple = _count_direct_ranks(world_size) * model.hidden_size // 2
    intermediate_size = -(-model.intermediate_size // multiple) * multiple
    return replace(model, head_dim=128, intermediate_size=intermediate_size)


def parity_training(world_size: int, *, is_gpu: bool, has_experts: bool) -> TrainerConfig:
    """Return the config of a two-step training run, which must give the same results in every layout."""
    return TrainerConfig(
        model=_parity_model(world_size, is_gpu=is_gpu, has_experts=has_experts),
        seq_len=384 if is_gpu else 24,
        batch_size=2 * world_size,
        microbatch_size=1,
        num_steps=2,  # step 2 shows the effect of the update; later, bfloat16 rounding errors grow quickly
        schedule=ScheduleConfig(peak_learning_rate=2e-4 if is_gpu else 2e-3, warmup_steps=0),
    )


def speed_training(world_size: int, gpu_bytes: float) -> TrainerConfig:
    """Return the config of a data-parallel training run that keeps each rank's device busy.

    Args:
        world_size: number of ranks.
        gpu_bytes: memory of one GPU, which determines the model's size; 0 if the ranks run on CPU cores.
    """
    if not gpu_bytes:
        model = preset("pico", 512)
        seq_len = 64
        microbatch_size = 2
        microbatches_per_rank = 2
    else:
        is_large_gpu = gpu_bytes > _LARGE_GPU_BYTES
        model = replace(preset("llama-1b", 32_000), num_layers=8 if is_large_gpu else 2)
        seq_len = 2048
        microbatch_size = 4 if is_large_gpu else 1
        microbatches_per_rank = 8
    return TrainerConfig(
        model=model,
        seq_len=seq_len,
        batch_size=microbatches_per_rank * microbatch_size * world_size,
        microbatch_size=microbatch_size,
        num_steps=5,
        schedule=ScheduleConfig(peak_learning_rate=1e-4, warmup_steps=0),
    )
