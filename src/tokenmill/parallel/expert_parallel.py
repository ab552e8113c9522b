"""Expert parallelism: tokens travel to the ranks that hold their experts, and their results come back.

    assignments [T, k] ──► sorted by expert ──► all-to-all ──► sorted by own expert ──► grouped matmuls
                                                                                              │
    sums [T, H] ◄── in order of tokens ◄── all-to-all ◄── in order of arrival ◄───────────────┘

Nothing is padded and no token is dropped here (MegaBlocks, arXiv:2211.15841): the counts are exchanged first,
then exactly that many rows. A group of one rank sends nothing.

Rows are only ever gathered, in the backward pass by the inverse permutation. A scatter would need zeros, and
atomic additions or a sort. A training on GPUs sends two halves of its tokens, so that one travels while the
experts compute the other; autograd mirrors this order.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.parallel.autograd_collectives import RowSwap
from tokenmill.parallel.collectives import Group, all_to_all
from tokenmill.parallel.devices import takes_gpu_paths

__all__ = ["Exchange", "RowCounts", "route"]

ExpertsFunction = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Rows [R, H] sorted by expert, their gates [R, 1] and ``Exchange.ends`` -> their gated results [R, H]."""


class RowCounts:
    """The rows that some parts of a forward pass send and receive. A collective.

    Attributes:
        own: [parts, experts] int64: the tokens of this rank for every expert.
        arriving: [ranks, parts, local experts] int64.
    """

    def __init__(self, parts: Sequence[Tensor], num_experts: int, group: Group) -> None:
        # bincount would wait for the device, to find the largest value
        counts = parts[0].new_zeros(len(parts), num_experts + 1)
        for row, experts in zip(counts, parts, strict=True):
            row.scatter_add_(0, experts.flatten(), experts.new_ones(experts.numel()))
        self.own = counts[:, :num_experts]
        self._leaving = torch.unflatten(self.own, 1, (group.size, -1)).transpose(0, 1)
        ones = [1] * group.size
        self.arriving = self._leaving
        if group.size > 1:
            self.arriving = all_to_all(self._leaving, group, sent=ones, received=ones)

    @functools.cached_property
    def sizes(self) -> list[list[list[int]]]:
        """For each part, the rows to each rank and those from each. Only this waits for the device."""
        both = torch.stack([self._leaving, self.arriving]).sum(dim=-1)
        return both.cpu().permute(2, 0, 1).tolist()


class Exchange:
    """Dispatch of some tokens to their experts, and the way back.

    Args:
        experts: [T, k] int64: experts of every token.
        num_experts: experts of all ranks together.
        group: ranks that share them, equally many each.
        drops: ``experts`` may contain ``num_experts``, which marks a dropped assignment.
        counted: the counts of several parts, and the number of this one; None: it is counted alone.

    Attributes:
        counts: [num_experts] int64: tokens of this rank for every expert.
        ends: [local experts] int32: end row of each expert in the result of ``send``.
    """

    def __init__(
        self,
        experts: Tensor,
        *,
        num_experts: int,
        group: Group,
        drops: bool = False,
        counted: tuple[RowCounts, int] | None = None,
    ) -> None:
        self._group = group
        self._num_active = experts.shape[1]
        self._rows, self._part = counted or (RowCounts([experts], num_experts, group), 0)
        self._swaps: list[RowSwap] = []
        self.counts = self._rows.own[self._part]
        self.ends = self._rows.arriving[:, self._part].sum(dim=0).cumsum(dim=0, dtype=torch.int32)
        self._order, self._inverse = _sort(experts.flatten(), num_experts)
        if drops:  # dropped assignments sort last
            self._order = self._order[: sum(self._rows.sizes[self._part][0])]
        self._tokens = self._order // self._num_active

    def send(self, tokens: Tensor) -> Tensor:
        """Return the rows for the experts of this rank, sorted by expert, from [T, H]."""
        return self.start_sending(tokens)()[0]

    def bring_back(self, rows: Tensor) -> Tensor:
        """Return the results [T, k, H] of the rows of ``send``; zeros where a token went to no expert."""
        [back] = self._start_back(rows)()
        return torch.unflatten(_collect(back, self._inverse, 1), 0, (-1, self._num_active))

    def start_sending(self, tokens: Tensor, gates: Tensor | None = None) -> Callable[[], Sequence[Tensor]]:
        """Start ``send``, also of gates [T, k]; return a function that waits for the rows and their gates."""
        leaving = [_spread(tokens, self._tokens, self._inverse, self._num_active)]
        if gates is not None:
            leaving.append(_spread(gates.reshape(-1, 1), self._order, self._inverse))
        if self._group.size == 1:
            return lambda: leaving
        swap = self._swap(leaving, *self._rows.sizes[self._part])
        regrouping = self._regrouping  # it is computed while the rows travel
        return lambda: [_spread(each, *regrouping) for each in swap.finish()]

    def start_summing(self, rows: Tensor) -> Callable[[], Tensor]:
        """Start ``bring_back``; return a function that waits for the sum [T, H] of each token's results."""
        finish = self._start_back(rows)
        return lambda: _Collect.apply(finish()[0], self._tokens, self._inverse, self._num_active)  # type: ignore[no-untyped-call]  # torch's

    def close(self) -> None:
        """Wait for the rows that are in flight, as they are when a recomputation ends early."""
        for swap in self._swaps:
            swap.abandon()

    def _start_back(self, rows: Tensor) -> Callable[[], Sequence[Tensor]]:
        if self._group.size == 1:
            return lambda: [rows]
        order, inverse = self._regrouping
        sent, received = self._rows.sizes[self._part]
        return self._swap([_spread(rows, inverse, order)], received, sent).finish

    def _swap(self, tensors: Sequence[Tensor], sent: Sequence[int], received: Sequence[int]) -> RowSwap:
        self._swaps.append(RowSwap(tensors, self._group, sent=sent, received=received))
        return self._swaps[-1]

    @functools.cached_property
    def _regrouping(self) -> tuple[Tensor, Tensor]:
        """The permutation from the order of arrival to that of this rank's experts, and its inverse."""
        arriving = self._rows.arriving[:, self._part]
        num_rows = sum(self._rows.sizes[self._part][1])
        runs = torch.repeat_interleave(arriving.flatten(), output_size=num_rows)
        return _sort(runs % arriving.shape[1], arriving.shape[1])


def route(
    tokens: Tensor,
    gates: Tensor,
    experts: Tensor,
    compute: ExpertsFunction,
    *,
    num_experts: int,
    group: Group,
    drops: bool,
) -> tuple[Tensor, Tensor]:
    """Return the sum [T, H] of each token's results, and this rank's tokens for each expert. A collective.

    The experts' ranks apply the gates [T, k], so the backward pass needs nothing that has come back. The
    other arguments are as in ``Exchange``.
    """
    # Ranks may have different numbers of tokens, so those must not decide.
    can_overlap = group.size > 1 and torch.is_grad_enabled() and takes_gpu_paths(tokens.device)
    overlaps = can_overlap and is_on("overlap")
    halves = [len(tokens) - len(tokens) // 2, len(tokens) // 2]
    token_parts, gate_parts, expert_parts = (
        torch.split(each, halves) if overlaps else (each,) for each in (tokens, gates, experts)
    )
    counts = RowCounts(expert_parts, num_experts, group)
    exchanges = [
        Exchange(part, num_experts=num_experts, group=group, drops=drops, counted=(counts, number))
        for number, part in enumerate(expert_parts)
    ]
    with contextlib.ExitStack() as stack:
        arrivals = []
        for exchange, own_tokens, own_gates in zip(exchanges, token_parts, gate_parts, strict=True):
            stack.callback(exchange.close)
            arrivals.append(exchange.start_sending(own_tokens, own_gates))
        returns = []
        for exchange, arrive in zip(exchanges, arrivals, strict=True):
            rows, row_gates = arrive()
            returns.append(exchange.start_summing(compute(rows, row_gates, exchange.ends)))
        sums = [finish() for finish in returns]
    return (torch.cat(sums), counts.own.sum(dim=0)) if overlaps else (sums[0], counts.own[0])


def _sort(keys: Tensor, max_key: int) -> tuple[Tensor, Tensor]:
    """Return the stable order of keys, and its inverse."""
    # A radix sort makes a pass for each byte.
    order = torch.argsort(keys.to(torch.uint8 if max_key < 256 else torch.int32), stable=True)
    return order, torch.empty_like(order).scatter_(0, order, torch.arange(len(order), device=order.device))


def _spread(rows: Tensor, sources: Tensor, inverse: Tensor, num_copies: int = 1) -> Tensor:
    """Return ``rows[sources]``; ``inverse`` has the places of the copies of each row, in turn."""
    result: Tensor = _Spread.apply(rows, sources, inverse, num_copies)  # type: ignore[no-untyped-call]  # torch's
    return result


def _collect(rows: Tensor, inverse: Tensor, num_copies: int) -> Tensor:
    """Return the transpose of ``_spread``: the sum of each row's copies, of which dropped ones are zero."""
    if len(rows) < len(inverse):
        rows = functional.pad(rows, (0, 0, 0, len(inverse) - len(rows)))
    copies = rows.index_select(0, inverse)
    return copies if num_copies == 1 else copies.view(-1, num_copies, rows.shape[1]).sum(dim=1)


class _Spread(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, sources: Tensor, inverse: Tensor, num_copies: int) -> Tensor:
        # Not by save_for_backward, for which a recomputation would run the last matmul and all-to-all.
        ctx.inverse = inverse
        ctx.num_copies = num_copies
        return rows.index_select(0, sources)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return _collect(gradients[0], ctx.inverse, ctx.num_copies), None, None, None


class _Collect(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, sources: Tensor, inverse: Tensor, num_copies: int) -> Tensor:
        ctx.sources = sources
        return _collect(rows, inverse, num_copies)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return gradients[0].index_select(0, ctx.sources), None, None, None
