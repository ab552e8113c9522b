"""Parameter shapes of real modules, and layouts without processes to build them on the meta device."""

from collections.abc import Iterable, Sequence

import torch
from torch import nn

from tokenmill.models.layers.sizes import ParameterShard
from tokenmill.models.parameters import exact_names, placements
from tokenmill.parallel.collectives import Group
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.mesh import Mesh


def meta_layout(mesh: Mesh, rank: int = 0, *, sequence_parallel: bool = False) -> Layout:
    """Build a rank's layout without process groups; only the sizes and ranks of its groups are usable."""

    def group(members: Sequence[int]) -> Group:
        return Group(rank=members.index(rank), ranks=tuple(members), device=torch.device("meta"))

    def among(groups: Iterable[tuple[int, ...]]) -> Group:
        return group(next(members for members in groups if rank in members))

    def along(*axes: str) -> Group:
        return group(mesh.peers(rank, axes))

    return Layout(
        everyone=group(range(mesh.world_size)),
        tp=along("tp"),
        cp=along("cp"),
        dp=along("dp"),
        pp=along("pp"),
        data=along("dp", "cp"),
        expert=among(mesh.expert_groups()),
        expert_data=among(mesh.expert_data_groups()),
        embed=among(mesh.embed_groups()),
        model=along("pp", "tp"),
        sequence_parallel=sequence_parallel and mesh.tp > 1,
    )


def pieces(module: nn.Module) -> tuple[ParameterShard, ...]:
    """Return the parameters of a module, with the shapes in which one rank holds them."""
    exact_parameter_names = exact_names(module)
    parameter_placements = placements(module)
    tied = getattr(module, "tied", {})
    return tuple(
        ParameterShard(
            name=name,
            shape=tuple(value.shape),
            is_exact=name in exact_parameter_names,
            is_expert=parameter_placements[name].is_expert,
            is_tied=name in tied,
        )
        for name, value in module.named_parameters()
    )
