"""One rank's process groups, and the placement of its shards within the global parameters.

Models get a ``Layout`` and a ``Chunk``; they know no ranks and no mesh. Groups of size one send nothing, so
the same code runs on one process.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType

import torch

from tokenmill.errors import ConfigError
from tokenmill.parallel.collectives import Group, World, alone
from tokenmill.parallel.parts import Shape

__all__ = ["Layout", "Placement"]


@dataclass(frozen=True, kw_only=True)
class Placement:
    """Position of a rank's shard in a parameter, and the extra reductions that its gradient needs."""

    shape: Shape
    """Shape of the whole parameter."""
    offset: Shape
    """First index of this rank's shard in every dim."""
    sums: tuple[str, ...] = ()
    """Groups of ``Layout`` over which the gradient of this shard is partial: ``tp`` for what is replicated
    within a region that sequence parallelism divides, ``kv`` for key and value heads that ranks share,
    and the names in a mixer's ``shared_heads``."""
    is_owner: bool = True
    """Whether this rank counts and saves the shard, among its holders other than data parallel replicas."""
    is_expert: bool = False
    """Data parallel over ``expert_data``, not over ``data``: other ranks hold other experts."""

    @classmethod
    def whole(cls, *shape: int) -> "Placement":
        """An unsharded parameter that only data parallel ranks replicate."""
        return cls(shape=shape, offset=(0,) * len(shape))

    def rows(self, start: int) -> "Placement":
        """Placement of the slice that starts at row ``start`` of this shard."""
        return replace(self, offset=(self.offset[0] + start, *self.offset[1:]))


@dataclass(frozen=True, kw_only=True)
class Layout:
    """One rank's process groups and sharding options."""

    everyone: Group
    """All ranks."""
    tp: Group
    """Tensor parallel: other parts of the same layers, same tokens."""
    cp: Group
    """Context parallel: same layers, other parts of the same sequences."""
    dp: Group
    """Data parallel: same layers, other sequences."""
    pp: Group
    """Pipeline parallel: other layers, same tokens."""
    data: Group
    """dp × cp: ranks with the same parameters, which see other tokens."""
    expert: Group
    """Ranks with other experts of the same layers, within dp × cp."""
    expert_data: Group
    """Ranks with the same experts, which see other tokens."""
    embed: Group
    """First and last stage, which both hold a tied embedding; of size one for the stages between."""
    model: Group
    """pp × tp: ranks that together hold one whole model and see the same data, expert parallelism aside."""
    sequence_parallel: bool = False
    """Norms and residuals hold seq_len / tp tokens per rank (arXiv:2205.05198, section 4.2)."""
    context_order: str = "zigzag"
    """``contiguous``, or ``zigzag`` (chunks r and 2·cp - 1 - r) to balance causal attention."""
    uneven_heads: bool = False
    """Tensor parallel ranks may have different numbers of heads; for inference."""
    named: Mapping[str, Group] = field(default_factory=lambda: MappingProxyType({}))
    """Further groups that ``Placement.sums`` may name."""

    @classmethod
    def of(cls, world: World, *, sequence_parallel: bool = False, context_order: str = "zigzag") -> "Layout":
        """This rank's layout; all ranks must call it with the same arguments.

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
        """The layout of a single process."""
        one = alone(torch.device(device))
        return cls(
            everyone=one,
            tp=one,
            cp=one,
            dp=one,
            pp=one,
            data=one,
            expert=one,
            expert_data=one,
            embed=one,
            model=one,
        )

    def group(self, name: str) -> Group:
        """A group by the name that ``Placement.sums`` uses."""
        if name in self.named:
            return self.named[name]
        group = getattr(self, name)
        assert isinstance(group, Group), name
        return group
