"""Differentiable collectives, through which tensor-parallel and sequence-parallel layers communicate.

Each is a linear map over all ranks, and its backward pass is the transposed map:

    function      output ◄── input    forward            backward
    copy_in       R ◄── I             identity           all-reduce
    sum_out       I ◄── P             all-reduce         identity
    gather_seq    R ◄── V             all-gather         reduce-scatter
    scatter_seq   V ◄── P             reduce-scatter     all-gather
    RowSwap       V ◄── V             all-to-all         reverse all-to-all

The letters say how a value is distributed over the ranks, following ``spmd_types``:

    R   replicated: the value is equal on all ranks, and its gradient is partial
    I   invariant: the value and its gradient are equal on all ranks
    V   varying: each rank has its own value
    P   partial: the ranks' values are still to be summed

In a group of one rank, each function returns its argument.

Papers: Megatron-LM (arXiv:1909.08053, section 3), functions f and g; sequence parallelism (arXiv:2205.05198,
section 4.2.2).
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import ConfigError
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.parallel.collectives import (
    Group,
    PendingCollective,
    all_gather,
    all_reduce,
    start_all_reduce,
    start_all_to_all,
    start_batched,
    start_reduce_scatter,
)
from tokenmill.parallel.devices import takes_gpu_paths

_MAX_BATCHED = 16
"""Maximum batch size at which each sequence gets its own collective.

With more sequences, launching the collectives costs the host more than two transposed copies cost the GPU.
"""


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
    _check_divisible(inputs, group, dim)
    result: Tensor = _ScatterSeq.apply(inputs, group, dim)  # type: ignore[no-untyped-call]  # torch's
    return result


class RowSwap:
    """A differentiable ``all_to_all`` of the rows of several tensors, which starts when it is constructed.

    ``sent`` and ``received`` are the numbers of rows that go to and come from each rank.

    Work between the construction and ``finish`` overlaps with the communication. So does that work's backward
    pass: the gradients are sent in the backward of ``finish``, and awaited in the backward of the
    construction.
    """

    def __init__(
        self, tensors: Sequence[Tensor], group: Group, *, sent: Sequence[int], received: Sequence[int]
    ) -> None:
        self._flight = _Flight(group, sent, received)
        self._arriving = _StartSwap.apply(self._flight, *tensors)  # type: ignore[no-untyped-call]  # torch's

    def finish(self) -> tuple[Tensor, ...]:
        """Wait for the all-to-all and return the received tensors. Call this only once."""
        arrived: tuple[Tensor, ...] = _FinishSwap.apply(self._flight, *self._arriving)  # type: ignore[no-untyped-call]  # torch's
        self._arriving = ()
        return arrived

    def abandon(self) -> None:
        """Wait for the all-to-all without using its result, so that its memory can be freed."""
        self._flight.wait()


def start_leaving(partial: Tensor, group: Group, *, scatters: bool) -> Callable[[], Tensor]:
    """Start ``sum_out``, or ``scatter_seq`` if ``scatters``. Return a function that waits for the result.

    This is not differentiable, and ``partial`` may be overwritten.
    """
    if scatters:
        return _start_reduce_scatter_along(partial, group, 1)
    summed = partial.contiguous()
    return functools.partial(_await, start_all_reduce(summed, group), summed)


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
        ctx.group = group
        ctx.dim = dim
        return _gather(inputs, group, dim)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return _reduce_scatter_along(gradients[0], ctx.group, ctx.dim), None, None


class _ScatterSeq(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, group: Group, dim: int) -> Tensor:
        ctx.group = group
        ctx.dim = dim
        return _reduce_scatter_along(inputs, group, dim)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return _gather(gradients[0], ctx.group, ctx.dim), None, None


class _Flight:
    """The all-to-alls of a ``RowSwap`` that are in flight, in the forward or the backward pass."""

    def __init__(self, group: Group, sent: Sequence[int], received: Sequence[int]) -> None:
        self._group = group
        self._sent = sent
        self._received = received
        self._pending: list[PendingCollective] = []
        self.gradients: tuple[Tensor, ...] = ()
        """The tensors into which the gradients arrive during the backward pass."""

    def start(self, tensors: Sequence[Tensor], *, is_backward: bool) -> tuple[Tensor, ...]:
        """Start an all-to-all for each tensor, and return the outputs, which are valid after ``wait``."""
        # In the backward pass, each row goes back to the rank that it came from.
        sent = self._received if is_backward else self._sent
        received = self._sent if is_backward else self._received
        started = [
            start_all_to_all(tensor.contiguous(), self._group, sent=sent, received=received)
            for tensor in tensors
        ]
        self._pending = [pending for _, pending in started]
        # Detach, because a pending collective holds its output. If that were autograd's tensor, the graph
        # would have a reference cycle.
        return tuple(output.detach() for output, _ in started)

    def wait(self) -> None:
        while self._pending:
            self._pending.pop(0).wait()


class _StartSwap(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, flight: _Flight, *tensors: Tensor) -> tuple[Tensor, ...]:
        ctx.flight = flight
        return flight.start(tensors, is_backward=False)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        ctx.flight.wait()
        arrived = ctx.flight.gradients
        ctx.flight.gradients = ()
        return None, *arrived


class _FinishSwap(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, flight: _Flight, *tensors: Tensor) -> tuple[Tensor, ...]:
        ctx.flight = flight
        flight.wait()
        return tensors

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        # Autograd requires gradients with the shapes of this function's inputs. So return placeholders, and
        # pass the real gradients to `_StartSwap.backward` through the flight.
        ctx.flight.gradients = ctx.flight.start(gradients, is_backward=True)
        return None, *gradients


def _sum(inputs: Tensor, group: Group) -> Tensor:
    # Not in place: selective recomputation saves this output of a matmul, and would sum it a second time.
    return all_reduce(inputs.clone(memory_format=torch.contiguous_format), group)


def _is_batched(inputs: Tensor, dim: int) -> bool:
    """Return whether each sequence gets its own collective, which saves two transposed copies."""
    is_eager_gpu = not torch.compiler.is_compiling() and takes_gpu_paths(inputs.device)
    return is_eager_gpu and dim == 1 and 1 < len(inputs) <= _MAX_BATCHED and is_on("batched_collectives")


def _gather(inputs: Tensor, group: Group, dim: int) -> Tensor:
    if not _is_batched(inputs, dim):
        return all_gather(inputs.movedim(dim, 0), group).movedim(0, dim).contiguous()
    gathered = inputs.new_empty((len(inputs), inputs.shape[1] * group.size, *inputs.shape[2:]))
    return _await(start_batched(inputs.contiguous(), gathered, group), gathered)


def _reduce_scatter_along(inputs: Tensor, group: Group, dim: int) -> Tensor:
    return _start_reduce_scatter_along(inputs, group, dim)()


def _start_reduce_scatter_along(inputs: Tensor, group: Group, dim: int) -> Callable[[], Tensor]:
    """Start a reduce-scatter along ``dim``, and return a function that waits for this rank's slice."""
    if _is_batched(inputs, dim):
        local_slice = inputs.new_empty((len(inputs), inputs.shape[1] // group.size, *inputs.shape[2:]))
        return functools.partial(_await, start_batched(inputs.contiguous(), local_slice, group), local_slice)
    rows = inputs.movedim(dim, 0).contiguous()
    local_slice = rows.new_empty((len(rows) // group.size, *rows.shape[1:]))
    return functools.partial(
        _await, start_reduce_scatter(rows, local_slice, group), local_slice.movedim(0, dim)
    )


def _await(pending: PendingCollective, result: Tensor) -> Tensor:
    pending.wait()
    return result.contiguous()


def _check_divisible(inputs: Tensor, group: Group, dim: int) -> None:
    if inputs.shape[dim] % group.size:
        raise ConfigError(
            "the sequence length is not divisible by the number of ranks",
            where=f"sequence parallelism over {group.size} ranks",
            expected=f"a length that is a multiple of {group.size}",
            got=f"{inputs.shape[dim]} positions",
            fix="change seq_len or tp, or leave sequence_parallel off",
        )
