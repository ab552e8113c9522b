"""Resolve the options that a pretraining job leaves at ``auto``: dtype, sharding and recomputation.

The training loop calls ``choose_options`` once the ranks are connected, when the GPUs' memory is known. A run
that continues an earlier one keeps that run's dtype.
"""

from dataclasses import replace

from tokenmill.config.values import build
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.rounded_buffers import TRAINING_REMEDY, check_rounded_buffers
from tokenmill.parallel.collectives import World, gather_objects
from tokenmill.parallel.devices import DTYPES, choose_dtype, dtype_name, log_device
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.checkpointer import RunIdentity
from tokenmill.training.checkpointing.previous_run import dtype_of, find_previous_run
from tokenmill.training.checkpointing.resumed import open_resumed, read_own_state
from tokenmill.training.planning.fitting import fitted
from tokenmill.training.planning.job_start import gather_gpu_limits, record_options
from tokenmill.training.planning.layout_search import layout_error, remedies
from tokenmill.training.planning.memory import TrainingLayout, memory_of, worst
from tokenmill.training.planning.out_of_memory import MemoryChoice
from tokenmill.training.planning.spec import build_spec
from tokenmill.training.trainer_config import TrainerConfig

_MAX_FIXES = 2
_DEFAULT_HARDWARE = Hardware(
    name="h100",
    peak_flops={"bfloat16": 989e12, "float16": 989e12, "float32": 67e12, "float64": 34e12},
    efficiency=0.53,
    attention_efficiency=0.32,
    memory_bandwidth=3.35e12,
    devices_per_node=8,
    node_bandwidth=360e9,
    network_bandwidth=40e9,
    latency_seconds=2e-5,
    launch_seconds=6e-6,
)
"""The speeds of the hardware description ``h100``, used to rank fixes if a run recorded no hardware.

They are repeated here because a rank may have no YAML parser, and nothing may fail before an out-of-memory
error is written to disk.
"""


def resolve_auto(config: TrainerConfig, task: Task, world: World, identity: RunIdentity) -> TrainerConfig:
    """Return the config with ``auto`` resolved: a dtype, and a layout that fits the smallest GPU.

    The result is the same on all ranks. Logs the device and the dtype, and on a GPU the expected memory.

    Raises:
        GangError: a rank is lost.
    """
    return choose_options(config, task, world, identity)[0]


def choose_options(
    config: TrainerConfig, task: Task, world: World, identity: RunIdentity
) -> tuple[TrainerConfig, MemoryChoice | None]:
    """Like ``resolve_auto``, but on GPUs also return the ``MemoryChoice`` for ``guarding_memory``."""
    # Rank 0 chooses the dtype for all ranks.
    looks_for_earlier_run = config.dtype == "auto" and task.rank == 0
    earlier_dtype = _continued_dtype(config, task, identity) if looks_for_earlier_run else ""
    if earlier_dtype in DTYPES:
        local_choice = earlier_dtype
    else:
        local_choice = dtype_name(choose_dtype(config.dtype, world.device))
    dtype, is_new_choice = gather_objects((local_choice, not earlier_dtype), world.everyone)[0]
    if config.dtype == "auto" and dtype == "bfloat16" and is_new_choice:
        check_rounded_buffers(build(TransformerConfig, identity.model, "model"), TRAINING_REMEDY)
    config = replace(config, dtype=dtype)
    log_device(task.log, world.device, DTYPES[config.dtype], plain=config.plain)

    # On GPUs, choose the sharding and recomputation that fit into memory.
    gpus = gather_gpu_limits(task, world, wants_triton=config.triton and not config.plain)
    if gpus is None:
        return config, None
    model = build(TransformerConfig, identity.model, "model")
    spec = build_spec(replace(config, triton=gpus.has_triton), model, is_gpu=True)
    requested = spec.layout(world.mesh.world_size, is_gpu=True)
    layout = fitted(requested, gpus.budget.limit_bytes)
    task.log.info(
        "sharding %s, recompute %s: each rank is estimated to use %.1f GiB, of %.1f available",
        layout.sharding,
        layout.parallel.recompute_label,
        worst(memory_of(layout)).memory.total / 2**30,
        gpus.usable_bytes / 2**30,
    )
    record_options(task, _chosen_options(layout))
    memory_choice = MemoryChoice(
        gpus=gpus,
        plan_peak=lambda limit_bytes: worst(memory_of(fitted(requested, limit_bytes))).memory.total,
        find_fix=lambda max_bytes: _find_fix(layout, task, max_bytes),
    )
    return replace(config, parallel=layout.parallel), memory_choice


def _find_fix(layout: TrainingLayout, task: Task, max_bytes: float) -> str:
    """Return ``--set`` options for the fastest changes that make a layout fit into ``max_bytes``."""
    changes = remedies(layout, task.hardware or _DEFAULT_HARDWARE, max_bytes)[:_MAX_FIXES]
    fixes = [
        " ".join(f"--set jobs.JOB.config.{override}" for override in change.text.split(", "))
        for change in changes
    ]
    with_double_ranks = replace(layout, world_size=2 * layout.world_size)
    if (
        layout_error(with_double_ranks) is None
        and worst(memory_of(with_double_ranks)).memory.total <= max_bytes
    ):
        fixes.append(f"--set jobs.JOB.resources.tasks={with_double_ranks.world_size}")
    return ", or ".join(fixes) or f"--set jobs.JOB.config.seq_len={layout.seq_len // 2}, or a smaller model"


def _chosen_options(layout: TrainingLayout) -> dict[str, int | str]:
    """Return a layout's values of the options that ``auto`` chooses, by their keys in the config."""
    return {"parallel.sharding": layout.sharding, "parallel.recompute": layout.parallel.recompute_kind}


def _continued_dtype(config: TrainerConfig, task: Task, identity: RunIdentity) -> str:
    """Return the dtype of the run whose optimizer state this job takes over, or "" if there is none."""
    if own_state := read_own_state(task):
        return dtype_of(own_state)
    if resumed := open_resumed(task):
        return dtype_of(resumed.state)
    previous = find_previous_run(task, identity)
    if previous is not None and not previous.obstacle:
        return previous.dtype
    pieces = task.inputs("checkpoint") if config.start == "state" else ()
    if pieces:
        return dtype_of(tensor_files.open_pieces(pieces).state)
    return ""
