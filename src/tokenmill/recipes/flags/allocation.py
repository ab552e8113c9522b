"""Expand ``--fill-allocation`` into the resource flags that match the current SLURM allocation.

On 4 nodes with 8 GPUs and 400G each, it means ``--nodes 4 --gpus-per-node 8 --mem 400G``.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill.executors.capabilities import AllocatedNode
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.flags.standard import find_standard_name
from tokenmill.recipes.flags.typed import TypedFlag

FILL_FLAG = "fill-allocation"
_MEGABYTE = 2**20


def wants_filling(flags: Sequence[TypedFlag]) -> bool:
    """Return whether the last ``--fill-allocation`` among the flags is on."""
    switches = [flag.read_switch() for flag in flags if find_standard_name(flag.name) == FILL_FLAG]
    return bool(switches) and switches[-1]


def has_filled_ranks(flags: Sequence[TypedFlag]) -> bool:
    """Return whether ``--fill-allocation`` chooses the number of ranks, because no other flag sets it."""
    last_flags = {find_standard_name(flag.name): flag for flag in flags}
    has_gpu_count = "gpus" in last_flags and last_flags["gpus"].words != ("0",)
    return wants_filling(flags) and not has_gpu_count and "ntasks" not in last_flags


def choose_filling_flags(
    nodes: Sequence[AllocatedNode],
    jobs: Sequence[Mapping[str, Any]],
    counts: Mapping[str, int],
    note: Callable[[str], object],
) -> dict[str, TypedFlag]:
    """Return the flags that give the whole allocation to ``jobs``, by the flags' standard names.

    Args:
        nodes: the nodes of the allocation. If they differ, the smallest counts.
        jobs: the jobs to resize, as written in the recipe.
        counts: the numbers of nodes, GPUs and tasks that the user has typed, by the names of their flags.
        note: is called with a message if a part of the allocation is not filled.
    """
    gpu_nodes = [node for node in nodes if node.gpus]
    gpu_counts = [count for name, count in counts.items() if name.startswith("gpus")]
    if gpu_counts:
        uses_gpus = all(gpu_counts)
    else:  # `sbatch --exclusive` gives a job the GPUs of its nodes, even if it was started for their CPUs
        is_for_cpus = all(read_mapping(job, "resources").get("gpus") == 0 for job in jobs)
        uses_gpus = bool(gpu_nodes) and not is_for_cpus
        if not gpu_nodes and not is_for_cpus:
            note(f"--{FILL_FLAG} found no GPUs in this allocation; request them with sbatch --gpus-per-node")
    usable_nodes = gpu_nodes if uses_gpus and gpu_nodes else nodes
    gpus_per_node = min(node.gpus for node in usable_nodes)
    # The memory is 0 if SLURM does not manage it.
    megabytes = min(node.memory_bytes for node in usable_nodes) // _MEGABYTE

    values = {"nodes": len(usable_nodes), "mem": megabytes}
    if counts.get("gpus") or "ntasks" in counts:  # --gpus 0 chooses the CPUs, and no number of tasks
        note(f"--{FILL_FLAG} does not set the number of tasks, since --gpus or --ntasks does")
        has_memory_per_gpu = "gpus" in counts and uses_gpus and gpus_per_node
        values = {"mem-per-gpu": megabytes // gpus_per_node} if has_memory_per_gpu else {}
    elif uses_gpus:
        values["gpus-per-node"] = gpus_per_node
    elif "ntasks-per-node" not in counts:
        gangs = [read_mapping(job, "resources") for job in jobs if job.get("layout") == "gang"]
        if not gangs:  # the workers of an array spread over the free cores by themselves
            return {}
        num_nodes = counts.get("nodes", len(usable_nodes))
        values["ntasks-per-node"] = max(_count_ranks_per_node(resources, num_nodes) for resources in gangs)
    return {name: TypedFlag(name, (str(value),)) for name, value in values.items() if value}


def _count_ranks_per_node(resources: Mapping[str, Any], num_nodes: int) -> int:
    """Return a CPU gang's ranks per node: its ``tasks_per_node``, or its tasks spread over the nodes."""
    numbers = {key: value for key, value in resources.items() if isinstance(value, int)}
    return numbers.get("tasks_per_node") or math.ceil((numbers.get("tasks") or 1) / num_nodes)
