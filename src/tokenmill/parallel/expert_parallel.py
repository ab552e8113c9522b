"""Expert parallelism: tokens travel to the ranks that hold their experts, and the results come back.

The mixture-of-experts layer in ``models.experts`` uses this module. T is the number of tokens, k the experts
per token, and H the hidden size. A *row* is one token's copy for one expert.

    assignments [T, k] ──► sorted by expert ──► all-to-all ──► sorted by own expert ──► grouped matmuls
                                                                                              │
    sums [T, H] ◄── in order of tokens ◄── all-to-all ◄── in order of arrival ◄───────────────┘

Nothing is padded and no token is dropped here (MegaBlocks, arXiv:2211.15841). The ranks first exchange their
counts, and then exactly that many rows. A group of one rank sends nothing.

Rows are always moved by a gather, which in the backward pass uses the inverse permutation. A scatter would
need a zeroed buffer, and atomic additions or a sort. Training on GPUs sends its tokens in two halves, so that
one half travels while the experts compute the other. Autograd mirrors this order.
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

ExpertsFunction = Callable[[Tensor, Tensor, Tensor], Tensor]
"""A function that applies the local experts.

It takes rows [R, H] sorted by expert, their gates [R, 1] and ``Exchange.ends``, and returns gated results [R,
H].
"""


class RowCounts:
    """The numbers of rows that each rank sends and receives. Constructing it is a collective.

    A *row* is one token's copy for one expert. The tokens of a forward pass may be split into several
    *parts*, which are counted together.

    Attributes:
        own: [parts, experts] int64: how many tokens of this rank go to each expert.
        arriving: [ranks, parts, local experts] int64: how many rows each rank sends to each local expert.
    """

    def __init__(self, parts: Sequence[Tensor], num_experts: int, group: Group) -> None:
        # Count with scatter_add_, since bincount would synchronize with the device to find the largest value.
        # The extra column collects dropped assignments.
        counts = parts[0].new_zeros(len(parts), num_experts + 1)
        for part_counts, experts in zip(counts, parts, strict=True):
            part_counts.scatter_add_(0, experts.flatten(), experts.new_ones(experts.numel()))
        self.own = counts[:, :num_experts]
        # Arrange the counts by destination as [ranks, parts, local experts], and send each rank its entry.
        self._leaving = torch.unflatten(self.own, 1, (group.size, -1)).transpose(0, 1)
        one_per_rank = [1] * group.size
        self.arriving = self._leaving
        if group.size > 1:
            self.arriving = all_to_all(self._leaving, group, sent=one_per_rank, received=one_per_rank)

    @functools.cached_property
    def sizes(self) -> list[list[list[int]]]:
        """For each part, the numbers of rows sent to each rank and received from each rank.

        Reading this property synchronizes with the device.
        """
        sent_and_received = torch.stack([self._leaving, self.arriving]).sum(dim=-1)  # [2, ranks, parts]
        return sent_and_received.cpu().permute(2, 0, 1).tolist()


class Exchange:
    """Dispatches some tokens to their experts' ranks, and brings the results back.

    Args:
        experts: [T, k] int64: the experts of each token.
        num_experts: the number of experts on all ranks together.
        group: the ranks over which the experts are sharded equally.
        drops: whether ``experts`` may contain ``num_experts``, which marks a dropped assignment.
        counted: the ``RowCounts`` of several parts, and the index of this part. With None, the rows are
            counted here.

    Attributes:
        counts: [num_experts] int64: how many tokens of this rank go to each expert.
        ends: [local experts] int32: the end row of each expert in the result of ``send``.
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
        self._row_counts, self._part_index = counted or (RowCounts([experts], num_experts, group), 0)
        self._swaps: list[RowSwap] = []
        self.counts = self._row_counts.own[self._part_index]
        self.ends = self._row_counts.arriving[:, self._part_index].sum(dim=0).cumsum(dim=0, dtype=torch.int32)
        # Sort the T · k assignments by expert. That also sorts them by the rank that they go to.
        self._order, self._inverse = _sort(experts.flatten(), num_experts)
        if drops:  # dropped assignments sort last
            sent, _ = self._row_counts.sizes[self._part_index]
            self._order = self._order[: sum(sent)]
        self._token_of_row = self._order // self._num_active

    def send(self, tokens: Tensor) -> Tensor:
        """Dispatch tokens [T, H], and return the rows for this rank's experts, sorted by expert."""
        return self.start_sending(tokens)()[0]

    def start_sending(self, tokens: Tensor, gates: Tensor | None = None) -> Callable[[], Sequence[Tensor]]:
        """Start dispatching tokens [T, H], and their gates [T, k] if given.

        Returns a function that waits for the arriving rows and their gates.
        """
        leaving = [_spread(tokens, self._token_of_row, self._inverse, self._num_active)]
        if gates is not None:
            leaving.append(_spread(gates.reshape(-1, 1), self._order, self._inverse))
        if self._group.size == 1:
            return lambda: leaving
        sent, received = self._row_counts.sizes[self._part_index]
        swap = self._swap(leaving, sent, received)
        order, inverse = self._regrouping  # computed now, while the rows are in flight
        return lambda: [_spread(arrived, order, inverse) for arrived in swap.finish()]

    def start_summing(self, rows: Tensor) -> Callable[[], Tensor]:
        """Start sending the experts' results back.

        Returns a function that waits for them, and sums each token's results to [T, H].
        """
        finish = self._start_back(rows)
        return lambda: _Collect.apply(finish()[0], self._token_of_row, self._inverse, self._num_active)  # type: ignore[no-untyped-call]  # torch's

    def close(self) -> None:
        """Wait for any rows that are still in flight, which happens when a recomputation ends early."""
        for swap in self._swaps:
            swap.abandon()

    def _start_back(self, rows: Tensor) -> Callable[[], Sequence[Tensor]]:
        """Start returning rows to the ranks that sent them, and return a function that waits for them."""
        if self._group.size == 1:
            return lambda: [rows]
        # Undo the sort by local expert, and then the all-to-all. So both pairs of arguments are swapped.
        order, inverse = self._regrouping
        sent, received = self._row_counts.sizes[self._part_index]
        return self._swap([_spread(rows, inverse, order)], received, sent).finish

    def _swap(self, tensors: Sequence[Tensor], sent: Sequence[int], received: Sequence[int]) -> RowSwap:
        self._swaps.append(RowSwap(tensors, self._group, sent=sent, received=received))
        return self._swaps[-1]

    @functools.cached_property
    def _regrouping(self) -> tuple[Tensor, Tensor]:
        """The permutation that sorts the arriving rows by local expert, and its inverse."""
        arriving = self._row_counts.arriving[:, self._part_index]
        num_local_experts = arriving.shape[1]
        _, received = self._row_counts.sizes[self._part_index]
        # The rows arrive by rank, and within a rank by expert. Give each row the index of its entry in the
        # flattened [ranks, local experts] counts, whose remainder is the row's expert.
        entry_of_row = torch.repeat_interleave(arriving.flatten(), output_size=sum(received))
        return _sort(entry_of_row % num_local_experts, num_local_experts)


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
    """Send tokens through their experts and sum the results. All ranks of the group must call this.

    The gates [T, k] are applied on the experts' ranks, so the backward pass does not need the returned
    results. The other arguments are as in ``Exchange``.

    Returns:
        The sum [T, H] of each token's gated results, and the number of this rank's tokens for each expert.
    """
    # All ranks must decide alike, so the decision must not depend on the number of tokens, which may differ
    # between them.
    can_overlap = group.size > 1 and torch.is_grad_enabled() and takes_gpu_paths(tokens.device)
    overlaps = can_overlap and is_on("overlap")
    halves = [len(tokens) - len(tokens) // 2, len(tokens) // 2]
    token_parts, gate_parts, expert_parts = (
        torch.split(tensor, halves) if overlaps else (tensor,) for tensor in (tokens, gates, experts)
    )
    counts = RowCounts(expert_parts, num_experts, group)
    exchanges = [
        Exchange(part, num_experts=num_experts, group=group, drops=drops, counted=(counts, number))
        for number, part in enumerate(expert_parts)
    ]
    with contextlib.ExitStack() as stack:
        # Start sending all parts, so that a later part travels while the experts compute an earlier one.
        arrival_waits = []
        for exchange, part_tokens, part_gates in zip(exchanges, token_parts, gate_parts, strict=True):
            stack.callback(exchange.close)
            arrival_waits.append(exchange.start_sending(part_tokens, part_gates))
        result_waits = []
        for exchange, wait_for_arrival in zip(exchanges, arrival_waits, strict=True):
            rows, row_gates = wait_for_arrival()
            result_waits.append(exchange.start_summing(compute(rows, row_gates, exchange.ends)))
        sums = [wait_for_result() for wait_for_result in result_waits]
    return (torch.cat(sums), counts.own.sum(dim=0)) if overlaps else (sums[0], counts.own[0])


def _sort(keys: Tensor, max_key: int) -> tuple[Tensor, Tensor]:
    """Return the permutation that sorts ``keys`` stably, and its inverse."""
    # Use the smallest dtype that fits, since a radix sort makes one pass for each byte.
    order = torch.argsort(keys.to(torch.uint8 if max_key < 256 else torch.int32), stable=True)
    return order, torch.empty_like(order).scatter_(0, order, torch.arange(len(order), device=order.device))


def _spread(rows: Tensor, sources: Tensor, inverse: Tensor, num_copies: int = 1) -> Tensor:
    """Return ``rows[sources]``, with a backward pass that gathers instead of scattering.

    ``inverse`` lists, row by row, the positions of each row's ``num_copies`` copies in the result.
    """
    result: Tensor = _Spread.apply(rows, sources, inverse, num_copies)  # type: ignore[no-untyped-call]  # torch's
    return result


def _collect(rows: Tensor, inverse: Tensor, num_copies: int) -> Tensor:
    """Sum the copies of each row, which is the transpose of ``_spread``. Dropped copies count as zero."""
    if len(rows) < len(inverse):
        rows = functional.pad(rows, (0, 0, 0, len(inverse) - len(rows)))
    copies = rows.index_select(0, inverse)
    return copies if num_copies == 1 else copies.view(-1, num_copies, rows.shape[1]).sum(dim=1)


class _Spread(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, sources: Tensor, inverse: Tensor, num_copies: int) -> Tensor:
        # Not with save_for_backward, which would make a recomputation run the last matmul and all-to-all too.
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
