"""Data parallelism: accumulate gradients in flat buckets, and sum them over the ranks of a group.

The training loop uses ``GradientBuckets`` where PyTorch code would use DistributedDataParallel.

    backward of a microbatch ──► parameter.grad ──► added to its part of a bucket, then freed
    last microbatch of a step ──► a full bucket ──► summed over the group, overlapped with backward
    all buckets summed ──► further sums that placements ask for ──► tied embedding + head ──► ``gradients``

A bucket is laid out as [part][parameter][rows]. Normally it has one part. With ``shard`` it has one part for
every rank of the group, and each rank receives and updates only its own rows (ZeRO-1, arXiv:1910.02054,
section 5.1). On a GPU, a large matrix can have its own bucket, which is then laid out like the matrix. See
``linear``.

Gradients are summed, never averaged. The loss is divided beforehand by the number of valid tokens in the
whole global batch, so ranks with fewer valid tokens correctly weigh less.
"""

import math
import weakref
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.parallel.collectives import (
    Group,
    PendingCollective,
    all_reduce,
    alone,
    start_all_gather,
    start_all_reduce,
    start_reduce_scatter,
)
from tokenmill.parallel.devices import has_wide_matmuls, takes_gpu_paths
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.linear import GradientSink, GradientTarget
from tokenmill.parallel.parts import RankOf, Ranks, divide, has_own_bucket

BUCKET_BYTES_PER_RANK = 40_000_000
MAX_BUCKET_BYTES = 200_000_000


@dataclass(frozen=True, kw_only=True)
class ParameterRows:
    """The rows of a parameter that this rank updates, and for which it holds the optimizer state."""

    stored_name: str
    """The parameter's name in checkpoints and rules. A tied output layer uses the embedding's name."""
    values: Tensor
    """[R, ...]: a view of this rank's rows, with the sharded dim moved to the front."""
    dim: int
    """Index of the sharded dim in the parameter."""
    placement: Placement
    """Position of the rows in the whole parameter, with dims in their original order."""
    replicas: Group
    """Ranks that update the same rows."""


@dataclass(frozen=True, kw_only=True)
class BucketSlot:
    """Position of a parameter in a flat bucket.

    A bucket has one equally large *part* for each rank that it is sharded over.
    """

    parameter: nn.Parameter
    offset: int
    """Index of the parameter's first element within each part of the bucket."""
    dim: int
    """The dim along which the parameter is sharded. Its indices are called rows."""
    max_rows: int
    """Number of rows of the ranks that have the most. The other ranks have one row of padding."""
    start: int
    """Index of the first row that belongs to this rank."""
    end: int
    """Index after the last row that belongs to this rank."""

    def own(self, part: Tensor) -> Tensor:
        """Return a view [R, ...] of this rank's rows of the parameter, within its slice of a bucket."""
        shape = (self.end - self.start, *self.rows().shape[1:])
        return part[self.offset : self.offset + math.prod(shape)].view(shape)

    def rows(self) -> Tensor:
        """Return all rows of the parameter as [R, ...], with the sharded dim first."""
        return self.parameter.detach().movedim(self.dim, 0)

    def placed(self, whole: Placement) -> Placement:
        """Return the placement of this rank's rows, given the placement of the parameter."""
        offset = (first + self.start if dim == self.dim else first for dim, first in enumerate(whole.offset))
        return replace(whole, offset=tuple(offset))

    def pairs(self, flat: Tensor, whole: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield matching views of a bucket [parts, ...] and of a tensor with the parameter's shape.

        The first pair covers the parts with ``max_rows`` rows. A second pair covers the smaller parts, if
        any.
        """
        rows = whole.movedim(self.dim, 0)
        num_parts = len(flat)
        shape = (num_parts, self.max_rows, *rows.shape[1:])
        region = flat[:, self.offset : self.offset + math.prod(shape[1:])].view(shape)
        # ``divide`` gives the first ranks one more row than the others.
        num_full_parts = len(rows) % num_parts or num_parts
        num_full_rows = num_full_parts * self.max_rows
        yield (
            region[:num_full_parts],
            torch.unflatten(rows[:num_full_rows], 0, (num_full_parts, self.max_rows)),
        )
        if num_full_parts < num_parts:
            sizes = (num_parts - num_full_parts, self.max_rows - 1)
            yield (
                region[num_full_parts:, : self.max_rows - 1],
                torch.unflatten(rows[num_full_rows:], 0, sizes),
            )


def bucket_slots(parameters: Mapping[str, nn.Parameter], parts: Ranks) -> tuple[dict[str, BucketSlot], int]:
    """Lay out parameters in a bucket with one part for each rank.

    Returns:
        The slot of each parameter by name, and the number of elements in one part.
    """
    slots = {}
    offset = 0
    for name, parameter in parameters.items():
        dim = _divided_dim(parameter, parts)
        start, end = divide(parameter.shape[dim], parts.size, parts.rank)
        max_rows = -(-parameter.shape[dim] // parts.size)
        slots[name] = BucketSlot(
            parameter=parameter, offset=offset, dim=dim, max_rows=max_rows, start=start, end=end
        )
        offset += max_rows * (parameter.numel() // parameter.shape[dim])
    return slots, offset


def fills_bucket(parameter: Tensor, parts: Ranks) -> bool:
    """Return whether a matrix gets a bucket of its own, which matmuls and collectives use without a copy."""
    return takes_gpu_paths(parameter.device) and has_own_bucket(tuple(parameter.shape), parts.size)


def _divided_dim(parameter: Tensor, parts: Ranks) -> int:
    """Return the first dim with at least one row for each rank. For stacked experts it may be the second."""
    return next((dim for dim, size in enumerate(parameter.shape) if size >= parts.size), 0)


@dataclass(kw_only=True)
class _Bucket:
    """A flat buffer for the gradients of several parameters, which one collective reduces."""

    group: Group
    flat: Tensor
    """[parts, elements per part], in at least float32."""
    own: Tensor
    """[elements per part]: this rank's part after the reduction. With one part, it is a view of ``flat``."""
    slots: dict[str, BucketSlot] = field(default_factory=dict)
    arrived: set[str] = field(default_factory=set)
    """Names of the parameters whose gradients of the step's last microbatch have been added."""
    pending: PendingCollective | None = None

    def launch(self) -> None:
        """Start summing the bucket over its group: an all-reduce, or a reduce-scatter if it is sharded."""
        if len(self.flat) == 1:
            self.pending = start_all_reduce(self.flat, self.group)
        else:
            self.pending = start_reduce_scatter(self.flat.view(-1), self.own, self.group)

    def start_gather(self) -> PendingCollective:
        """Start gathering every rank's updated rows of the parameters into ``buffer``."""
        buffer = self.buffer()
        local_rows = torch.empty_like(buffer[0])
        for slot in self.slots.values():
            slot.own(local_rows).copy_(slot.rows()[slot.start : slot.end])
        return start_all_gather(local_rows, buffer.view(-1), self.group)

    def finish_gather(self, pending: PendingCollective) -> None:
        """Wait for the gather, and copy the rows of all ranks into the parameters."""
        pending.wait()
        buffer = self.buffer()
        for slot in self.slots.values():
            for region, rows in slot.pairs(buffer, slot.parameter.detach()):
                rows.copy_(region)

    def buffer(self) -> Tensor:
        """Return the bucket's memory, which is unused after a step, viewed in the parameters' dtype."""
        dtype = next(iter(self.slots.values())).parameter.dtype
        return self.flat.view(-1).view(dtype)[: self.flat.numel()].view(self.flat.shape)


class GradientBuckets:
    """Sums gradients over microbatches and ranks, in float32 or, for float64 parameters, in float64.

    A rank has one instance for each chunk of the model that it holds. All ranks of a group must make the same
    calls.

    Args:
        parameters: the parameters by name, in the order of the forward pass. The same on all ranks of a
            group.
        placements: the position of this rank's piece in each whole parameter, by name.
        layout: this rank's groups. Gradients are summed over ``data``, and those of experts over
            ``expert_data``.
        shard: every rank of a group updates only some rows of each parameter (ZeRO-1).
        tied: the names of the embedding and of its tied copy, such as the output layer. They are two leaves
            whose gradients are added. If they share their memory, only the embedding is updated.
        bucket_bytes: the size at which a bucket is closed. A larger parameter gets its own bucket. None means
            40 MB for each rank of the group, and at most 200 MB.

    Attributes:
        gradients: by name, the summed gradient of the rows that this rank updates. It is a view of its
            bucket, shaped as in ``rows``.
        rows: by name, the rows that this rank updates.
        parameters: the trainable parameters by name.
        placements: the placement of each parameter by name.
    """

    def __init__(
        self,
        parameters: Mapping[str, nn.Parameter],
        placements: Mapping[str, Placement],
        layout: Layout,
        *,
        shard: bool = False,
        tied: tuple[str, str] | None = None,
        bucket_bytes: int | None = None,
    ) -> None:
        self.parameters = {name: value for name, value in parameters.items() if value.requires_grad}
        self.layout = layout
        self.tied = tied
        self._shard = shard
        self._bytes = bucket_bytes
        self.placements = {name: self._placement(name, placements[name]) for name in self.parameters}
        self.gradients: dict[str, Tensor] = {}
        self._is_last = False
        """Whether the current microbatch is the last of its step."""
        self._next = 0
        """Index of the first bucket whose reduction has not been started in this step."""
        self._counted: dict[str, Tensor] = {}
        self._handles: list[Any] = []
        self._slots: dict[str, BucketSlot] = {}
        self._is_in_step = False
        self._allocate()
        # Let matmuls add the gradients of large matrices straight into their buckets, if they can write the
        # bucket's dtype.
        for name, parameter in self.parameters.items():
            can_write_dtype = parameter.dtype == _accumulation_dtype(parameter) or has_wide_matmuls(
                parameter.device
            )
            if can_write_dtype and fills_bucket(parameter, self._parts(name)):
                GradientSink(parameter, name, self._find_target)
        self.rows = {name: self._rows(name) for name in self.parameters if not self._is_alias(name)}

    def _allocate(self) -> None:
        """Create the buckets, fill ``gradients`` and ``_slots``, and register the gradient hooks."""
        self._buckets = [self._bucket(names) for names in self._batches()]
        self._bucket_of = {name: bucket for bucket in self._buckets for name in bucket.slots}
        for name, parameter in self.parameters.items():
            register: Any = parameter.register_post_accumulate_grad_hook
            self._handles.append(register(_Hook(self, name)))

    def _parts(self, name: str) -> Ranks:
        """Return the ranks over which a parameter's bucket is split into parts."""
        return self.group(name) if self._shard else RankOf(1)

    def _find_target(self, name: str) -> GradientTarget | None:
        """Return the tensor to which a matmul adds a parameter's gradient, or None outside of a step."""
        if not self._is_in_step:
            return None
        flat = self._bucket_of[name].flat
        target = self.gradients[name] if len(flat) == 1 else flat.view_as(self.parameters[name])
        return target, True  # always add, since ``start_step`` has zeroed the bucket

    def start_step(self) -> None:
        """Set all gradients to zero."""
        self._is_in_step = True
        self._is_last = False
        self._next = 0
        for bucket in self._buckets:
            memory = bucket.flat.untyped_storage()
            if not memory.nbytes():  # ``release`` has freed it
                memory.resize_(bucket.flat.nbytes)
            bucket.flat.zero_()
            bucket.arrived.clear()
            bucket.pending = None

    def release(self) -> None:
        """Free the buckets' memory. ``gradients`` must not be read before the next ``start_step``."""
        for bucket in self._buckets:
            bucket.flat.untyped_storage().resize_(0)

    def start_last_microbatch(self) -> None:
        """Mark the next backward pass as the step's last, so that buckets are reduced as they fill up."""
        self._is_last = True

    def receive(self, name: str, parameter: Tensor) -> None:
        """Add a parameter's finished gradient to its bucket, and free it. The parameter's hook calls this."""
        if parameter.grad is not None:  # otherwise a matmul has added it already
            self.add(name, parameter.grad)
        parameter.grad = None
        if self._is_last:
            self._bucket_of[name].arrived.add(name)
            self._launch_full()

    def add(self, name: str, grad: Tensor) -> None:
        """Add a gradient of a whole parameter to its bucket, in a backward pass that has not finished it."""
        bucket = self._bucket_of[name]
        if len(bucket.flat) == 1:
            # Coalesce first, since a GPU would add the repeated rows of a sparse gradient in a
            # nondeterministic order.
            self.gradients[name].add_(grad.coalesce() if grad.is_sparse else grad)
            return
        for region, rows in bucket.slots[name].pairs(bucket.flat, grad):
            region.add_(rows)

    def finish_step(self) -> None:
        """Wait until ``gradients`` are fully reduced.

        Raises:
            GangError: a rank is gone.
        """
        finish_step([self])

    def wait(self) -> None:
        """Start reducing the remaining buckets, then wait for all.

        This is the first half of ``finish_step``.
        """
        self._is_in_step = False
        for bucket in self._buckets[self._next :]:  # a parameter without a gradient keeps its bucket open
            bucket.launch()
        self._next = len(self._buckets)
        for bucket in self._buckets:
            assert bucket.pending is not None
            bucket.pending.wait()

    def gather(self) -> None:
        """All-gather the parameter rows that each rank has updated, after an optimizer step with ``shard``.

        Raises:
            GangError: a rank is gone.
        """
        sharded_buckets = [bucket for bucket in self._buckets if len(bucket.flat) > 1]
        pending = [bucket.start_gather() for bucket in sharded_buckets]
        for bucket, gather in zip(sharded_buckets, pending, strict=True):
            bucket.finish_gather(gather)

    def counted(self) -> dict[str, Tensor]:
        """Return this rank's share of the gradients for a global norm, in which each element counts once.

        The rows are divided as with ``shard``, so that the norm is bitwise equal with and without it.
        """
        if not self._counted:
            self._counted = {name: value for name, value in self._shares() if value.numel()}
        return {name: value.contiguous() for name, value in self._counted.items()}

    def _shares(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the name of each parameter and a view of the part of its gradient that this rank counts."""
        for name, rows in self.rows.items():
            if rows.placement.is_owner:
                # Divide an unsharded gradient along the same dim as `shard` would, so that the norm has the
                # same bits.
                dim = 0 if self._shard else _divided_dim(self.parameters[name], self.group(name))
                gradient = self.gradients[name].movedim(dim, 0)
                start, end = divide(len(gradient), rows.replicas.size, rows.replicas.rank)
                yield name, gradient[start:end]

    def held(self, name: str) -> tuple[Tensor, Placement, Group]:
        """Return this rank's piece of a parameter, its placement, and the ranks that hold the same piece."""
        return self.parameters[name].detach(), self.placements[name], self.group(name)

    def group(self, name: str) -> Group:
        """Return the data-parallel group over which a parameter's gradient is summed."""
        return self.layout.expert_data if self.placements[name].is_expert else self.layout.data

    def close(self) -> None:
        """Remove the gradient hooks from the parameters."""
        self._is_in_step = False
        for handle in self._handles:
            handle.remove()

    def _placement(self, name: str, placement: Placement) -> Placement:
        """Return a parameter's placement. A tied output layer is no owner, so that its values count once."""
        is_tied_output = self.tied is not None and name == self.tied[1]
        return replace(placement, is_owner=False) if is_tied_output else placement

    def _is_alias(self, name: str) -> bool:
        """Whether a parameter shares the memory of the embedding that it is tied to."""
        if self.tied is None or name != self.tied[1] or self.tied[0] not in self.parameters:
            return False
        return self.parameters[name].data_ptr() == self.parameters[self.tied[0]].data_ptr()

    def _rows(self, name: str) -> ParameterRows:
        group = self.group(name)
        slot = self._slots[name]
        return ParameterRows(
            stored_name=self.tied[0] if self.tied is not None and name == self.tied[1] else name,
            values=slot.rows()[slot.start : slot.end],
            dim=slot.dim,
            placement=slot.placed(self.placements[name]),
            replicas=alone(group.device) if self._shard else group,
        )

    def _batches(self) -> list[list[str]]:
        """Return the parameter names of each bucket, in the order in which backward should fill them."""
        # Parameters share a bucket only if they have the same dtype and are all experts or all not.
        open_batches: dict[tuple[bool, torch.dtype], list[str]] = defaultdict(list)
        closed_batches: list[list[str]] = []
        backward_order = list(reversed(self.parameters))  # the backward pass reaches the first parameter last
        for name in backward_order:
            if self._shard and fills_bucket(self.parameters[name], self._parts(name)):
                closed_batches.append([name])
                continue
            batch = open_batches[self.placements[name].is_expert, self.parameters[name].dtype]
            if batch and sum(self._num_bytes(member) for member in (*batch, name)) > self._limit(name):
                closed_batches.append(batch.copy())
                batch.clear()
            batch.append(name)
        closed_batches += [batch for batch in open_batches.values() if batch]
        # A bucket is full when the gradient of its last parameter has arrived.
        return sorted(closed_batches, key=lambda batch: backward_order.index(batch[-1]))

    def _num_bytes(self, name: str) -> int:
        parameter = self.parameters[name]
        return parameter.numel() * _accumulation_dtype(parameter).itemsize

    def _limit(self, name: str) -> int:
        if self._bytes is not None:
            return self._bytes
        return min(BUCKET_BYTES_PER_RANK * self.group(name).size, MAX_BUCKET_BYTES)

    def _bucket(self, names: Sequence[str]) -> _Bucket:
        """Allocate the bucket for some parameters, and add them to ``gradients`` and ``_slots``."""
        group = self.group(names[0])
        parts = self._parts(names[0])
        slots, part_size = bucket_slots({name: self.parameters[name] for name in names}, parts)
        first = self.parameters[names[0]]
        flat = torch.zeros(parts.size, part_size, dtype=_accumulation_dtype(first), device=first.device)
        own_part = flat[0] if parts.size == 1 else torch.zeros_like(flat[0])
        self._slots |= slots
        for name, slot in slots.items():
            self.gradients[name] = slot.own(own_part)
        return _Bucket(group=group, flat=flat, own=own_part, slots=slots)

    def _launch_full(self) -> None:
        """Start reducing the full buckets, strictly in order.

        The order must be the same on all ranks, even if one rank has gradients that another lacks.
        """
        while self._next < len(self._buckets):
            bucket = self._buckets[self._next]
            if len(bucket.arrived) < len(bucket.slots):
                return
            bucket.launch()
            self._next += 1


def finish_step(chunks: Sequence[GradientBuckets]) -> None:
    """Wait until the gradients of all of this rank's model chunks are fully reduced.

    Args:
        chunks: the buckets of all chunks on this rank, in an order that is the same on all ranks that share
            groups.

    Raises:
        GangError: a rank is gone.
    """
    for chunk in chunks:
        chunk.wait()
    _add_partial(chunks)
    _add_tied(chunks)


def _add_partial(chunks: Sequence[GradientBuckets]) -> None:
    """Sum the gradients that their placements mark as partial, with one all-reduce per group and dtype."""
    gradients_by_group: dict[tuple[str, torch.dtype], list[Tensor]] = defaultdict(list)
    named = [(chunk, name) for chunk in chunks for name in chunk.gradients]
    for chunk, name in named:
        for group_name in chunk.placements[name].sums:
            if chunk.layout.group(group_name).size > 1:
                gradients_by_group[group_name, chunk.gradients[name].dtype].append(chunk.gradients[name])
    for (group_name, _), gradients in sorted(gradients_by_group.items(), key=lambda item: str(item[0])):
        flat = torch.cat([gradient.flatten() for gradient in gradients])
        all_reduce(flat, chunks[0].layout.group(group_name))
        sizes = [gradient.numel() for gradient in gradients]
        for gradient, total in zip(gradients, torch.split(flat, sizes), strict=True):
            gradient.copy_(total.view(gradient.shape))


def _add_tied(chunks: Sequence[GradientBuckets]) -> None:
    """Add the gradients of a tied embedding and output layer, so that both hold the sum."""
    tied = chunks[0].tied
    embed_group = chunks[0].layout.embed
    if tied is None:
        return
    local_gradients = {
        name: chunk.gradients[name] for chunk in chunks for name in tied if name in chunk.gradients
    }
    if len(local_gradients) == 2:
        embedding_gradient = local_gradients[tied[0]]
        output_gradient = local_gradients[tied[1]]
        output_gradient.copy_(embedding_gradient.add_(output_gradient))
    elif local_gradients:
        # The other weight is on another pipeline stage.
        assert embed_group.size == 2, f"the other weight of {tied} is nowhere"
        all_reduce(next(iter(local_gradients.values())), embed_group)  # a + b has the same bits as b + a


class _Hook:
    """A gradient hook that passes a parameter's gradient to its buckets through a weak reference.

    Python's garbage collector does not see a parameter's hooks. With a strong reference, the buckets would
    never be freed. Neither would the model, nor the groups' threads, which wake a hundred times a second.
    """

    def __init__(self, buckets: GradientBuckets, name: str) -> None:
        self._buckets = weakref.ref(buckets)
        self._name = name

    def __call__(self, parameter: Tensor) -> None:
        if (buckets := self._buckets()) is not None:
            buckets.receive(self._name, parameter)


def _accumulation_dtype(parameter: Tensor) -> torch.dtype:
    """Return the dtype in which a parameter's gradient is accumulated: at least float32."""
    return torch.promote_types(parameter.dtype, torch.float32)
