"""Differentiable collectives, the only communication in tensor and sequence parallel layers.

Each is a linear map over all ranks, and its backward pass is the transposed map:

    function      type       forward            backward
    copy_in       R ◄── I    identity           all-reduce
    sum_out       I ◄── P    all-reduce         identity
    gather_seq    R ◄── V    all-gather         reduce-scatter
    scatter_seq   V ◄── P    reduce-scatter     all-gather
    split_seq     V ◄── I    keep local slice   all-gather
    swap_rows     V ◄── V    all-to-all         reverse all-to-all

Types of values, after ``spmd_types``: R replicated, its gradient partial; I invariant, value and gradient
equal on all ranks; V varying; P partial, to be summed. Over a group of one each returns its argument.

Papers: Megatron-LM (arXiv:1909.08053, section 3), functions f and g; sequence parallelism
(arXiv:2205.05198, section 4.2.2).
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import ConfigError
from tokenmill.parallel.collectives import (
    Group,
    all_gather,
    all_reduce,
    all_to_all,
    reduce_scatter,
    start_all_reduce,
    start_reduce_scatter,
)

__all__ = ["copy_in", "gather_seq", "sum_out"]


def copy_in(inputs: Tensor, group: Group) -> Tensor:
    """Enter a tensor parallel region with a tensor that is equal on all ranks: I → R."""
    if group.size == 1:
        return inputs
    result: Tensor = _CopyIn.apply(inputs, group)  # type: ignore[no-untyped-call]  # torch's
    return result


def sum_out(inputs: Tensor, group: Group) -> Tensor:
    """Leave a tensor parallel region by summing the ranks' partial results: P → I."""
    if group.size == 1:
        return inputs
    result: Tensor = _SumOut.apply(inputs, group)  # type: ignore[no-untyped-call]  # torch's
    return result


def gather_seq(inputs: Tensor, group: Group, *, dim: int = 1) -> Tensor:
    """Enter a tensor parallel region by concatenating the ranks' equal-sized slices along ``dim``: V → R."""
    if group.size == 1:
        return inputs
    result: Tensor = _GatherSeq.apply(inputs, group, dim)  # type: ignore[no-untyped-call]  # torch's
    return result


def scatter_seq(inputs: Tensor, group: Group, *, dim: int = 1) -> Tensor:
    """Leave a tensor parallel region with this rank's slice of the sum along ``dim``: P → V.

    Raises:
        ConfigError: the group size does not divide the dim.
    """
    if group.size == 1:
        return inputs
    _check_parts(inputs, group, dim)
    result: Tensor = _ScatterSeq.apply(inputs, group, dim)  # type: ignore[no-untyped-call]  # torch's
    return result


def split_seq(inputs: Tensor, group: Group, *, dim: int = 1) -> Tensor:
    """Keep this rank's slice along ``dim`` of a tensor that is equal on all ranks: I → V.

    Raises:
        ConfigError: the group size does not divide the dim.
    """
    if group.size == 1:
        return inputs
    _check_parts(inputs, group, dim)
    result: Tensor = _SplitSeq.apply(inputs, group, dim)  # type: ignore[no-untyped-call]  # torch's
    return result


def swap_rows(inputs: Tensor, group: Group, *, sent: Sequence[int], received: Sequence[int]) -> Tensor:
    """Differentiable ``all_to_all``, with ``sent`` rows for and ``received`` rows from each rank: V → V."""
    if group.size == 1:
        return inputs
    result: Tensor = _SwapRows.apply(inputs, group, sent, received)  # type: ignore[no-untyped-call]  # torch's
    return result


def start_leaving(partial: Tensor, group: Group, *, scatters: bool) -> Callable[[], Tensor]:
    """Start ``sum_out``, or ``scatter_seq``; returns a function that waits for the result.

    Not differentiable, and ``partial`` is overwritten.
    """
    if not scatters:
        summed = partial.contiguous()
        pending = start_all_reduce(summed, group)
    else:
        rows = partial.movedim(1, 0).contiguous()
        summed = rows.new_empty((len(rows) // group.size, *rows.shape[1:]))
        pending = start_reduce_scatter(rows, summed, group)

    def wait() -> Tensor:
        pending.wait()
        return summed.movedim(0, 1).contiguous() if scatters else summed

    return wait


class _CopyIn(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, group: Group) -> Tensor:
        ctx.group = group
        return inputs.view_as(inputs)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return _sum(gradients[0], ctx.group), None


class _SumOut(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, group: Group) -> Tensor:
        return _sum(inputs, group)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return gradients[0], None


class _GatherSeq(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, group: Group, dim: int) -> Tensor:
        ctx.group, ctx.dim = group, dim
        return _gather(inputs, group, dim)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return _sum_part(gradients[0], ctx.group, ctx.dim), None, None


class _ScatterSeq(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, group: Group, dim: int) -> Tensor:
        ctx.group, ctx.dim = group, dim
        return _sum_part(inputs, group, dim)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return _gather(gradients[0], ctx.group, ctx.dim), None, None


class _SplitSeq(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, group: Group, dim: int) -> Tensor:
        ctx.group, ctx.dim = group, dim
        return inputs.chunk(group.size, dim)[group.rank].clone()  # a view would keep the whole alive

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return _gather(gradients[0], ctx.group, ctx.dim), None, None


class _SwapRows(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, inputs: Tensor, group: Group, sent: Sequence[int], received: Sequence[int]
    ) -> Tensor:
        ctx.group, ctx.sent, ctx.received = group, sent, received
        return all_to_all(inputs, group, sent=sent, received=received)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        back = all_to_all(gradients[0], ctx.group, sent=ctx.received, received=ctx.sent)
        return back, None, None, None


def _sum(inputs: Tensor, group: Group) -> Tensor:
    return all_reduce(inputs.clone(memory_format=torch.contiguous_format), group)


def _gather(inputs: Tensor, group: Group, dim: int) -> Tensor:
    return all_gather(inputs.movedim(dim, 0), group).movedim(0, dim).contiguous()


def _sum_part(inputs: Tensor, group: Group, dim: int) -> Tensor:
    return reduce_scatter(inputs.movedim(dim, 0), group).movedim(0, dim).contiguous()


def _check_parts(inputs: Tensor, group: Group, dim: int) -> None:
    if inputs.shape[dim] % group.size:
        raise ConfigError(
            "a sequence has no equal part for every rank",
            where=f"sequence parallelism over {group.size} ranks",
            expected=f"a length that is a multiple of {group.size}",
            got=f"{inputs.shape[dim]} positions",
            fix="change seq_len or tp, or leave sequence_parallel off",
        )
