"""One rank's process groups, and the placement of its shards within the global parameters.

Models are built from a ``Layout`` and a ``Chunk``, and know nothing about global ranks or the mesh. Groups of
size one send nothing, so the same code runs in a single process.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType

import torch

from tokenmill.errors import ConfigError
from tokenmill.parallel.collectives import Group, World, alone
from tokenmill.parallel.parts import Shape


@dataclass(frozen=True, kw_only=True)
class Placement:
    """Position of a rank's shard in a parameter, and the extra reductions that its gradient needs."""

    shape: Shape
    """Shape of the whole parameter."""
    offset: Shape
    """First index of this rank's shard in every dim."""
    sums: tuple[str, ...] = ()
    """Names of the ``Layout`` groups over which this shard's gradient is partial and must be summed.

    ``tp`` is for parameters that are replicated within a sequence-parallel region, and ``kv`` for key and
    value heads that several ranks share. The names in a mixer's ``shared_heads`` may occur too.
    """
    is_owner: bool = True
    """Whether this rank counts the shard in norms and saves it.

    Of the ranks that hold the same shard, not counting data-parallel replicas, only one is the owner.
    """
    is_expert: bool = False
    """Whether the shard belongs to an expert, so that it is replicated over ``expert_data``, not ``data``."""

    @classmethod
    def whole(cls, *shape: int) -> "Placement":
        """Return the placement of an unsharded parameter, which only data parallelism replicates."""
        return cls(shape=shape, offset=(0,) * len(shape))

    def rows(self, start: int) -> "Placement":
        """Return the placement of the slice that starts at row ``start`` of this shard."""
        return replace(self, offset=(self.offset[0] + start, *self.offset[1:]))


@dataclass(frozen=True, kw_only=True)
class Layout:
    """One rank's process groups and sharding options."""

    everyone: Group
    """All ranks."""
    tp: Group
    """Tensor-parallel group: ranks with other parts of the same layers, and the same tokens."""
    cp: Group
    """Context-parallel group: ranks with the same layers, and other parts of the same sequences."""
    dp: Group
    """Data-parallel group: ranks with the same layers, and other sequences."""
    pp: Group
    """Pipeline-parallel group: ranks with other layers, and the same tokens."""
    data: Group
    """dp × cp: ranks with the same parameters, which see other tokens."""
    expert: Group
    """Ranks with other experts of the same layers, within dp × cp."""
    expert_data: Group
    """Ranks with the same experts, which see other tokens."""
    embed: Group
    """The first and last pipeline stage, which both hold a tied embedding. Other stages are alone in it."""
    model: Group
    """pp × tp: ranks that see the same data and together hold one model, apart from sharded experts."""
    sequence_parallel: bool = False
    """Whether norms and residuals hold only seq_len / tp tokens per rank (arXiv:2205.05198, section 4.2)."""
    context_order: str = "zigzag"
    """The order in which context parallelism shards a sequence: ``contiguous`` or ``zigzag``.

    With ``zigzag``, rank r holds chunks r and 2·cp - 1 - r, which balances causal attention.
    """
    uneven_heads: bool = False
    """Whether tensor-parallel ranks may have different numbers of heads. Used for inference."""
    named: Mapping[str, Group] = field(default_factory=lambda: MappingProxyType({}))
    """Further groups that ``Placement.sums`` may name."""

    @classmethod
    def of(cls, world: World, *, sequence_parallel: bool = False, context_order: str = "zigzag") -> "Layout":
        """Create this rank's layout in a world. All ranks must call this with the same arguments.

        Raises:
            ConfigError: unknown ``context_order``.
        """
        if context_order not in ("zigzag", "contiguous"):
            raise ConfigError(
                "unknown context order",
                where="context_order",
                expected="zigzag or contiguous",
                got=context_order,
            )
        return cls(
            everyone=world.everyone,
            tp=world.group(("tp",)),
            cp=world.group(("cp",)),
            dp=world.group(("dp",)),
            pp=world.group(("pp",)),
            data=world.group(("dp", "cp")),
            expert=world.expert_group(),
            expert_data=world.pick(world.mesh.expert_data_groups()),
            embed=world.pick(world.mesh.embed_groups()),
            model=world.group(("pp", "tp")),
            sequence_parallel=sequence_parallel and world.mesh.tp > 1,
            context_order=context_order,
        )

    @classmethod
    def alone(cls, device: torch.device | str = "cpu") -> "Layout":
        """Return the layout of a single process."""
        single_rank = alone(torch.device(device))
        return cls(
            everyone=single_rank,
            tp=single_rank,
            cp=single_rank,
            dp=single_rank,
            pp=single_rank,
            data=single_rank,
            expert=single_rank,
            expert_data=single_rank,
            embed=single_rank,
            model=single_rank,
        )

    def group(self, name: str) -> Group:
        """Return a group by the name that ``Placement.sums`` uses for it."""
        if name in self.named:
            return self.named[name]
        group = getattr(self, name)
        assert isinstance(group, Group), name
        return group
