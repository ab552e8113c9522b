"""Sharded gradients, of which each rank keeps only its own rows (ZeRO-2, arXiv:1910.02054, section 5.2).

    backward of a unit ──► parameter.grad ──► a float32 bucket ──reduce-scatter──► added to the own rows
    last microbatch of a step ──► own rows summed over the replicas, if there are any (HSDP)

A *unit* is a transformer block, the embedding, or everything after the last block. ``unit_passes`` hands over
each unit's gradients as soon as its backward pass is done. One unit's reduce-scatter is in flight while the
backward pass works on the next unit.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace

import torch
from torch import Tensor, nn

from tokenmill.parallel.collectives import Group, PendingCollective, start_all_reduce, start_reduce_scatter
from tokenmill.parallel.data_parallel import GradientBuckets, ParameterRows, bucket_slots
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.linear import GradientTarget
from tokenmill.parallel.sharded_weights import ShardedWeights, ShardGroups, buckets_by_unit


class _UnitBucket:
    """The gradients of some parameters of one layer (a unit), which a single reduce-scatter carries."""

    def __init__(self, parameters: Mapping[str, nn.Parameter], shards: Group, replicas: Group) -> None:
        self.slots, size = bucket_slots(parameters, shards)
        self.own = torch.zeros(
            size, dtype=_accumulation_dtype(next(iter(parameters.values()))), device=shards.device
        )
        """The gradients of this rank's rows, summed over the shards and the microbatches so far."""
        self.across_replicas: PendingCollective | None = None
        self._shards = shards
        self._replicas = replicas
        self._flat: Tensor | None = None
        """The unreduced gradients of all rows. It is allocated for one backward pass of the unit."""
        self._arriving: tuple[Tensor, PendingCollective] | None = None
        """The output and the handle of the reduce-scatter in flight."""

    def claim(self) -> GradientTarget:
        """Return the gradient target of a single-matrix bucket, for a matmul to write or add to."""
        [slot] = self.slots.values()
        has_gradients = self._flat is not None
        if self._flat is None:
            self._flat = self.own.new_empty(self._shards.size, len(self.own))
        return self._flat.view(slot.parameter.shape), has_gradients

    def accumulate(self, name: str, grad: Tensor) -> None:
        """Add a gradient of one parameter to the flat buffer, which is allocated if necessary."""
        if self._flat is None:
            self._flat = self.own.new_zeros(self._shards.size, len(self.own))
        for region, rows in self.slots[name].pairs(self._flat, grad):
            region.add_(rows)

    def pack(self) -> None:
        """Move the parameters' ``grad`` tensors into the flat buffer, which is allocated if necessary."""
        # A parameter has no gradient if it is unused, or if a matmul has written it into the bucket.
        slots_with_grads = [
            (slot, grad) for slot in self.slots.values() if (grad := slot.parameter.grad) is not None
        ]
        # Add to an existing buffer, but overwrite a new one. That needs zeroing only if there will be gaps.
        store: Callable[[Tensor, Tensor], Tensor] = Tensor.add_
        if self._flat is None:
            store = Tensor.copy_
            self._flat = self.own.new_empty(self._shards.size, len(self.own))
            if sum(grad.numel() for _, grad in slots_with_grads) < self._flat.numel():
                self._flat.zero_()
        for slot, grad in slots_with_grads:
            for region, rows in slot.pairs(self._flat, grad):
                store(region, rows)
            slot.parameter.grad = None

    def send(self) -> None:
        """Start the reduce-scatter, if there are packed gradients and it has not started already."""
        if self._flat is not None and self._arriving is None:
            reduced_rows = torch.empty_like(self.own)
            self._arriving = (
                reduced_rows,
                start_reduce_scatter(self._flat.view(-1), reduced_rows, self._shards),
            )

    def add(self) -> None:
        """Wait for the reduce-scatter, add its result to this rank's rows, and free the flat buffer."""
        self.send()
        assert self._arriving is not None
        reduced_rows, pending = self._arriving
        pending.wait()
        self.own.add_(reduced_rows)
        self._flat = self._arriving = None

    def sum_replicas(self) -> PendingCollective:
        """Start the all-reduce of this rank's rows over the replicas, unless it has started already."""
        self.across_replicas = self.across_replicas or start_all_reduce(self.own, self._replicas)
        return self.across_replicas


class ShardedGradients(GradientBuckets):
    """Gradient buckets that hold only this rank's rows. ``UnitPasses`` fills them in the backward pass.

    Args:
        parameters: as for ``GradientBuckets``.
        placements: as for ``GradientBuckets``.
        layout: this rank's groups.
        groups: the ranks over which gradients are sharded, and their replicas.
        weights: the same parameters, either resident (whole) or sharded.
        tied: as for ``GradientBuckets``. Sharded parameters share no memory, so both are updated.
    """

    def __init__(
        self,
        parameters: Mapping[str, nn.Parameter],
        placements: Mapping[str, Placement],
        layout: Layout,
        groups: ShardGroups,
        weights: ShardedWeights,
        *,
        tied: tuple[str, str] | None = None,
    ) -> None:
        self._groups = groups
        self._weights = weights
        self._units: dict[str, list[_UnitBucket]] = defaultdict(list)
        self._all: list[_UnitBucket] = []
        self._bucket_by_parameter: dict[str, _UnitBucket] = {}
        self._in_flight: list[_UnitBucket] = []
        super().__init__(parameters, placements, layout, shard=True, tied=tied)

    def _allocate(self) -> None:
        for unit, is_expert, members in buckets_by_unit(
            self.parameters, self.placements, _accumulation_dtype, self._groups
        ):
            bucket = _UnitBucket(members, self._groups.shards[is_expert], self._groups.replicas[is_expert])
            self._units[unit].append(bucket)
            self._all.append(bucket)
            self._bucket_by_parameter |= dict.fromkeys(members, bucket)
            self._slots |= bucket.slots
            self.gradients |= {name: slot.own(bucket.own) for name, slot in bucket.slots.items()}

    def _parts(self, name: str) -> Group:
        return self._groups.shards[self.placements[name].is_expert]

    def _find_target(self, name: str) -> GradientTarget | None:
        return self._bucket_by_parameter[name].claim() if self._is_in_step else None

    def add(self, name: str, grad: Tensor) -> None:
        """Add a gradient of a whole parameter to its bucket, in the backward pass of its unit."""
        self._bucket_by_parameter[name].accumulate(name, grad)

    def start_step(self) -> None:
        """Set all gradients to zero."""
        self._is_last = False
        self._is_in_step = True
        for bucket in self._all:
            memory = bucket.own.untyped_storage()
            if not memory.nbytes():  # ``release`` has freed it
                memory.resize_(bucket.own.nbytes)
            bucket.own.zero_()
            bucket.across_replicas = None

    def release(self) -> None:
        """Free the gradients' memory. ``gradients`` must not be read before the next ``start_step``."""
        for bucket in self._all:
            bucket.own.untyped_storage().resize_(0)

    def take(self, unit: str) -> None:
        """Pack the gradients of a unit whose backward pass is done, after waiting for the previous unit."""
        self.settle()
        self._in_flight = self._units.get(unit, [])
        for bucket in self._in_flight:
            bucket.pack()

    def send(self) -> None:
        """Start the reduce-scatter of the gradients from the last ``take``."""
        for bucket in self._in_flight:
            bucket.send()

    def settle(self) -> None:
        """Wait for the gradients from the last ``take``, and add them to this rank's rows."""
        for bucket in self._in_flight:
            bucket.add()
            if self._is_last:
                bucket.sum_replicas()
        self._in_flight = []

    def wait(self) -> None:
        """Wait for the sums over the replicas. This is the first half of ``finish_step``."""
        self._is_in_step = False
        assert all(parameter.grad is None for parameter in self.parameters.values()), "a pass without units"
        for pending in [bucket.sum_replicas() for bucket in self._all]:
            pending.wait()

    def gather(self) -> None:
        """All-gather the updated rows, if the parameters stay whole on each rank (ZeRO-2).

        Sharded parameters (FSDP) are gathered in the next pass instead.
        """
        self._weights.invalidate()
        self._weights.refresh()

    def held(self, name: str) -> tuple[Tensor, Placement, Group]:
        """Return this rank's piece of a parameter, its placement, and the ranks that hold the same piece."""
        if self._weights.is_resident:
            return super().held(name)
        rows = self.rows[name]
        return rows.values.movedim(0, rows.dim), rows.placement, rows.replicas

    def _is_alias(self, name: str) -> bool:
        return self._weights.is_resident and super()._is_alias(name)

    def _rows(self, name: str) -> ParameterRows:
        replicas = self._groups.replicas[self.placements[name].is_expert]
        return replace(super()._rows(name), values=self._weights.rows(name), replicas=replicas)


def _accumulation_dtype(parameter: Tensor) -> torch.dtype:
    return torch.promote_types(parameter.dtype, torch.float32)
