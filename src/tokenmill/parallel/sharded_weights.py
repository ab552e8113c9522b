"""Shard parameters over data-parallel ranks, and gather them unit by unit (FSDP, arXiv:2304.11277).

    own rows ──all-gather──► buffer [part][parameter][rows] ──copy──► whole parameters ──► used, freed

A *unit* is a transformer block, the embedding, or everything after the last block. ``unit_passes`` decides
when each unit is gathered and freed. Ranks divide the rows of each parameter as ``data_parallel`` does, so a
shard is a *box*, a rectangular slice that a checkpoint can store directly. A parameter that is not gathered
keeps its shape, takes no memory and reads as NaN.

With ZeRO-1 and ZeRO-2 the parameters are *resident*: they stay whole, and each unit is gathered only once
after each update.
"""

import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.parallel.collectives import Group, PendingCollective, World, alone, start_all_gather
from tokenmill.parallel.data_parallel import bucket_slots, fills_bucket
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import Shape

# Names of the units before and after the blocks. A block's unit has the name of its module.
EMBEDDING = "embed"
HEAD = "head"
BoxReader = Callable[[str, Shape, Shape], Tensor]
"""Reads a rectangular slice of a parameter, given the parameter's name and the slice's offset and shape."""


@dataclass(frozen=True, kw_only=True)
class ShardGroups:
    """This rank's groups for sharding parameters and gradients.

    Each field is a pair that is indexed by ``is_expert``: the group for ordinary parameters, and the group
    for experts.
    """

    shards: tuple[Group, Group]
    """The ranks that hold the other rows of the same parameters."""
    replicas: tuple[Group, Group]
    """Ranks that hold the same rows (HSDP)."""

    @classmethod
    def of(cls, world: World, layout: Layout, size: int) -> "ShardGroups":
        """Create groups that shard over ``size`` neighbouring ranks within dp × cp.

        All ranks must call this with the same arguments.
        """
        if size == layout.data.size:
            no_replicas = alone(world.device)
            return cls(shards=(layout.data, layout.expert_data), replicas=(no_replicas, no_replicas))
        mesh = world.mesh
        shards, replicas = _split(world, mesh.groups(("dp", "cp")), size)
        if mesh.ep == 1:
            return cls(shards=(shards, shards), replicas=(replicas, replicas))
        # Expert parallelism already divides the experts, so each is sharded over fewer ranks.
        num_expert_shards = size // math.gcd(size, mesh.ep)
        expert_shards, expert_replicas = _split(world, mesh.expert_data_groups(), num_expert_shards)
        return cls(shards=(shards, expert_shards), replicas=(replicas, expert_replicas))


def _split(world: World, groups: list[tuple[int, ...]], size: int) -> tuple[Group, Group]:
    """Cut each group into subgroups of ``size`` consecutive ranks.

    Returns this rank's subgroup, and the group of the ranks at the same position in all subgroups.
    """
    shard_groups = [ranks[start : start + size] for ranks in groups for start in range(0, len(ranks), size)]
    replica_groups = [ranks[start::size] for ranks in groups for start in range(size)]
    return world.pick(shard_groups), world.pick(replica_groups)


def units_of(names: Iterable[str]) -> dict[str, list[str]]:
    """Group parameter names by unit: the embedding, each transformer block, and the head.

    >>> units_of(["layers.3.mlp.up.weight", "norm.weight", "head.weight"])
    {'layers.3': ['layers.3.mlp.up.weight'], 'head': ['norm.weight', 'head.weight']}
    """
    units: dict[str, list[str]] = defaultdict(list)
    for name in names:
        module, layer_index, *_ = name.split(".")
        if module == "layers":
            units[f"layers.{layer_index}"].append(name)
        elif module == EMBEDDING:
            units[EMBEDDING].append(name)
        else:
            units[HEAD].append(name)
    return dict(units)


def buckets_by_unit(
    parameters: Mapping[str, nn.Parameter],
    placements: Mapping[str, Placement],
    dtype_of: Callable[[Tensor], torch.dtype],
    groups: ShardGroups | None = None,
) -> Iterator[tuple[str, bool, dict[str, nn.Parameter]]]:
    """Yield (unit, is_expert, parameters) for each bucket, the parameters that share one collective.

    If the sharding ``groups`` are given, each large matrix on a GPU gets its own bucket.
    """
    for unit, names in units_of(parameters).items():
        # Parameters share a bucket if they have the same key. A name as the key keeps a parameter alone.
        buckets: dict[tuple[bool, torch.dtype | str], dict[str, nn.Parameter]] = defaultdict(dict)
        for name in names:
            is_expert = placements[name].is_expert
            is_alone = groups is not None and fills_bucket(parameters[name], groups.shards[is_expert])
            key = (is_expert, name if is_alone else dtype_of(parameters[name]))
            buckets[key][name] = parameters[name]
        for (is_expert, _), members in buckets.items():
            yield unit, is_expert, members


class _ResidentBucket:
    """Whole parameters of one dtype, of which each rank of a group updates some rows."""

    def __init__(self, parameters: Mapping[str, nn.Parameter], group: Group) -> None:
        self.slots, self._size = bucket_slots(parameters, group)
        self._group = group
        self._dtype = next(iter(parameters.values())).dtype
        self._arriving: tuple[Tensor, PendingCollective] | None = None
        """The output and the handle of the all-gather in flight."""
        self._is_whole = True
        """Whether the parameters hold the current rows of all ranks."""
        # A matrix that fills the bucket alone can be gathered directly into the parameter, without a copy.
        self._is_one_matrix = all(fills_bucket(parameter, group) for parameter in parameters.values())
        self._is_direct = False
        """Whether the latest all-gather writes directly into the parameter."""

    def rows(self, name: str) -> Tensor:
        slot = self.slots[name]
        return slot.rows()[slot.start : slot.end]

    def start(self) -> None:
        """Start the all-gather, unless the parameters are up to date or it has started already."""
        if self._is_whole or self._arriving is not None:
            return
        self._is_direct = self._is_one_matrix and is_on("direct_gather")
        if self._is_direct:
            [matrix_name] = self.slots
            buffer = self._target(matrix_name)
        else:
            buffer = torch.empty(self._group.size, self._size, dtype=self._dtype, device=self._group.device)
        self._arriving = buffer, start_all_gather(self._own(), buffer.view(-1), self._group)

    def finish(self) -> None:
        """Complete the all-gather, so that the parameters hold the rows of all ranks."""
        self.start()
        buffer = self._wait_for_gather()
        if buffer is not None and not self._is_direct:
            for name, slot in self.slots.items():
                for region, rows in slot.pairs(buffer, self._target(name)):
                    rows.copy_(region)
            self._is_whole = True

    def free(self, *, is_shared: bool) -> None:
        """Do nothing, since resident parameters are never freed."""

    def invalidate(self) -> None:
        self._wait_for_gather()
        self._is_whole = False

    def _wait_for_gather(self) -> Tensor | None:
        """Wait for the all-gather in flight and return its buffer, or None if there is none."""
        if self._arriving is None:
            return None
        buffer, pending = self._arriving
        self._arriving = None
        pending.wait()
        self._is_whole = self._is_direct  # otherwise the buffer has yet to be copied into the parameters
        return buffer

    def _own(self) -> Tensor:
        """Return this rank's contribution to the all-gather."""
        part = torch.empty(self._size, dtype=self._dtype, device=self._group.device)
        for name, slot in self.slots.items():
            slot.own(part).copy_(self.rows(name))
        return part

    def _target(self, name: str) -> Tensor:
        """Return the tensor into which a parameter's rows are gathered."""
        return self.slots[name].parameter.detach()


class _ShardedBucket(_ResidentBucket):
    """Parameters of one dtype, of which each rank of a group keeps only its rows."""

    def __init__(self, parameters: Mapping[str, nn.Parameter], group: Group) -> None:
        super().__init__(parameters, group)
        self._part = torch.zeros(self._size, dtype=self._dtype, device=group.device)
        self._absent = {name: parameter.data for name, parameter in parameters.items()}
        """The placeholder without memory that each parameter holds while it is not gathered."""
        self._wholes: dict[str, Tensor] = {}
        """The full-size tensor into which each parameter is gathered."""
        self._is_whole = False

    def rows(self, name: str) -> Tensor:
        return self.slots[name].own(self._part)

    def free(self, *, is_shared: bool) -> None:
        """Free the gathered parameters.

        With ``is_shared``, the memory is only dereferenced, so that other views of it stay valid.
        """
        self._wait_for_gather()
        if not self._is_whole:
            return
        for name, slot in self.slots.items():
            slot.parameter.data = self._absent[name]
            if is_shared:
                del self._wholes[name]
            else:  # autograd keeps views of the storage, which the backward pass fills again
                self._wholes[name].untyped_storage().resize_(0)
        self._is_whole = False

    def invalidate(self) -> None:
        self.free(is_shared=False)

    def _own(self) -> Tensor:
        return self._part

    def _target(self, name: str) -> Tensor:
        parameter = self.slots[name].parameter
        if name in self._wholes:
            self._wholes[name].untyped_storage().resize_(parameter.nbytes)
        else:
            self._wholes[name] = self._part.new_empty(parameter.shape)
        # This tensor has its own version counter, so autograd does not mistake a second gather for an
        # in-place change of the parameter.
        parameter.data = self._wholes[name]
        return self._wholes[name]


class ShardedWeights:
    """The parameters of a chunk of layers, which are gathered and freed unit by unit.

    All ranks of a group must make the same calls.

    Args:
        parameters: the parameters by name, in the order of the forward pass.
        placements: the position of this rank's piece in each whole parameter, by name.
        groups: the ranks over which the parameters are sharded.
        is_resident: whether the parameters stay whole. If not, they must come from ``shard_parameters``.

    Raises:
        GangError: a rank is lost, in any method that gathers.

    Attributes:
        is_resident: whether the parameters stay whole.
        is_stale: whether resident parameters lack rows that other ranks have updated.
    """

    def __init__(
        self,
        parameters: Mapping[str, nn.Parameter],
        placements: Mapping[str, Placement],
        groups: ShardGroups,
        *,
        is_resident: bool,
    ) -> None:
        self.is_resident = is_resident
        self.is_stale = False
        self._placements = placements
        self._units: dict[str, list[_ResidentBucket]] = defaultdict(list)
        self._bucket_of: dict[str, _ResidentBucket] = {}
        self._is_pinned = False
        """Whether ``whole`` is keeping all units gathered, so that ``free`` does nothing."""
        bucket_class = _ResidentBucket if is_resident else _ShardedBucket
        for unit, is_expert, members in buckets_by_unit(
            parameters, placements, lambda parameter: parameter.dtype, groups
        ):
            self._units[unit].append(bucket_class(members, groups.shards[is_expert]))
            self._bucket_of |= dict.fromkeys(members, self._units[unit][-1])

    def rows(self, name: str) -> Tensor:
        """Return this rank's rows [R, ...] of a parameter, with the sharded dim first."""
        return self._bucket_of[name].rows(name)

    def box(self, name: str) -> tuple[Tensor, Placement]:
        """Return this rank's rows of a parameter in the original order of dims, and their placement."""
        slot = self._bucket_of[name].slots[name]
        return self.rows(name).movedim(0, slot.dim), slot.placed(self._placements[name])

    def prefetch(self, unit: str) -> None:
        """Start gathering a unit's parameters without waiting for them."""
        for bucket in self._units.get(unit, ()):
            bucket.start()

    def gather(self, unit: str) -> None:
        """Gather a unit's parameters and wait for them, unless they are whole already."""
        self.prefetch(unit)
        for bucket in self._units.get(unit, ()):
            bucket.finish()

    def free(self, unit: str, *, is_shared: bool = False) -> None:
        """Free a unit's gathered parameters. With ``is_shared``, other views of their memory stay valid."""
        if self._is_pinned:
            return
        for bucket in self._units.get(unit, ()):
            bucket.free(is_shared=is_shared)

    def invalidate(self) -> None:
        """Mark the gathered parameters as out of date, after the ranks have updated their rows."""
        self.is_stale = self.is_resident
        for buckets in self._units.values():
            for bucket in buckets:
                bucket.invalidate()

    def in_turn(self) -> Iterator[list[str]]:
        """Gather one unit after the other, and yield the names of its parameters while they are whole.

        Views of the parameters that are taken at that time stay valid.
        """
        units = list(self._units)
        for index, unit in enumerate(units):
            self.gather(unit)
            if index + 1 < len(units):
                self.prefetch(units[index + 1])
            yield [name for bucket in self._units[unit] for name in bucket.slots]
            self.free(unit, is_shared=True)
        self.is_stale = False

    def refresh(self) -> None:
        """Bring resident parameters up to date."""
        if not self.is_stale:
            return
        for _ in self.in_turn():
            pass

    @contextlib.contextmanager
    def whole(self) -> Iterator[None]:
        """Keep all parameters gathered within a ``with`` block."""
        was_pinned_before = self._is_pinned
        self._is_pinned = True
        for _ in self.in_turn():
            pass
        yield
        self._is_pinned = was_pinned_before
        for unit in self._units:
            self.free(unit, is_shared=True)


def shard_parameters(
    model: nn.Module, placements: Mapping[str, Placement], groups: ShardGroups, read: BoxReader | None
) -> None:
    """Shard a model's parameters, keeping only this rank's rows. ``shards_of`` then returns the shards.

    Parameters on the meta device get their rows from ``read``, or zeros if it is None. Other parameters keep
    their values.
    """
    originals = dict(model.named_parameters())
    device = groups.shards[0].device

    # Replace each parameter by a placeholder of the same shape, which is one expanded value.
    for name, original in originals.items():
        fill = math.nan if original.is_floating_point() else 0
        placeholder = torch.full((), fill, dtype=original.dtype, device=device).expand(original.shape)
        module_name, _, attribute = name.rpartition(".")
        setattr(
            model.get_submodule(module_name), attribute, nn.Parameter(placeholder, original.requires_grad)
        )

    # Allocate this rank's rows, and fill them.
    weights = ShardedWeights(dict(model.named_parameters()), placements, groups, is_resident=False)
    for name, original in originals.items():
        box, box_placement = weights.box(name)
        if not original.is_meta:
            # Offsets refer to the whole parameter, of which the original may itself be only a shard.
            extents = zip(box_placement.offset, placements[name].offset, box.shape, strict=True)
            slices = tuple(slice(start - origin, start - origin + size) for start, origin, size in extents)
            box.copy_(original.detach()[slices])
        elif read is not None and box.numel():
            box.copy_(read(name, box_placement.offset, tuple(box.shape)))
    vars(model)["shards"] = weights


def shards_of(model: nn.Module) -> ShardedWeights | None:
    """Return the shards that ``shard_parameters`` gave a model, or None if its parameters are whole."""
    weights: ShardedWeights | None = vars(model).get("shards")
    return weights


def gathered_in_turn(model: nn.Module) -> Iterator[list[str]]:
    """Yield a model's parameter names in batches, each while those parameters are whole.

    A sharded model is gathered unit by unit, as by ``ShardedWeights.in_turn``. An unsharded model yields one
    batch.
    """
    weights = shards_of(model)
    return iter([[name for name, _ in model.named_parameters()]]) if weights is None else weights.in_turn()
