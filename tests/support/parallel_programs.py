"""Programs that the tests of this folder run on every rank."""

from typing import Any

import torch

from tokenmill.parallel.collectives import (
    World,
    all_reduce,
    barrier,
    broadcast,
    gather_objects,
)


def reduces(world: World) -> dict[str, Any]:
    group = world.everyone
    value = torch.tensor([1.0 + group.rank, -1.0 * group.rank], dtype=torch.float64)
    barrier(group)
    return {
        "sum": all_reduce(value.clone(), group).tolist(),
        "max": all_reduce(value.clone(), group, operation="max").tolist(),
        "min": all_reduce(value.clone(), group, operation="min").tolist(),
        "from_last": broadcast(value.clone(), group, source=group.size - 1).tolist(),
        "objects": gather_objects({"rank": group.rank}, group),
    }


def axis_sums(world: World) -> dict[str, float]:
    """Sum of global ranks over every axis, which identifies the group's members."""
    result = {}
    for axes in (("tp",), ("dp",), ("dp", "cp"), ("pp",), ("dp", "tp")):
        group = world.group(axes)
        result["+".join(axes)] = all_reduce(torch.tensor([float(world.rank)]), group).item()
    result["ep"] = all_reduce(torch.tensor([float(world.rank)]), world.expert_group()).item()
    return result


def lost_peer(world: World) -> None:
    """Rank 1 leaves without a word."""
    if world.rank == 1:
        raise ValueError("gone")
    all_reduce(torch.ones(1), world.everyone)
