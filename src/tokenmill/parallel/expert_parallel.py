"""Expert parallelism: tokens travel to the ranks that hold their experts, and their results come back.

    assignments [T, k] ──► sorted by expert ──► all-to-all ──► sorted by own expert ──► grouped product
                                                                                              │
    results [T, k, H] ◄── in order of tokens ◄── all-to-all ◄── in order of arrival ◄─────────┘

Nothing is padded and no token is dropped here (MegaBlocks, arXiv:2211.15841): the counts are exchanged first,
then exactly that many rows. A group of one rank sends nothing.
"""

import torch
from torch import Tensor

from tokenmill.parallel.autograd_collectives import swap_rows
from tokenmill.parallel.collectives import Group, all_to_all

__all__ = ["Exchange"]


class Exchange:
    """Dispatch of one forward pass's tokens to their experts, and the way back.

    Args:
        experts: [T, k] int64: experts of every token.
        num_experts: experts of all ranks together.
        group: ranks that share them, equally many each.
        drops: ``experts`` may contain ``num_experts``, which marks a dropped assignment.

    Attributes:
        counts: [num_experts] int64: tokens of this rank for every expert.
        ends: [local experts] int32: end row of each expert in the result of ``send``.
    """

    def __init__(self, experts: Tensor, *, num_experts: int, group: Group, drops: bool = False) -> None:
        self._group, self._num_active = group, experts.shape[1]
        self._num_assignments = experts.numel()
        flat = experts.flatten()
        # bincount would wait for the device, to find the largest value
        self.counts = flat.new_zeros(num_experts + 1).scatter_add_(0, flat, torch.ones_like(flat))[
            :num_experts
        ]
        self._order = torch.argsort(flat, stable=True)
        if drops:  # dropped assignments sort last
            self._order = self._order[: int(self.counts.sum())]
        self._sent: list[int] = []
        self._received: list[int] = []
        self._regrouped: Tensor | None = None
        per_rank = self.counts.view(group.size, -1)
        if group.size > 1:
            per_rank = self._exchange_counts(per_rank)
        self.ends = per_rank.sum(dim=0).cumsum(dim=0).to(torch.int32)

    def _exchange_counts(self, counts: Tensor) -> Tensor:
        """Exchange row counts; return the incoming ones as [ranks, local experts]."""
        ones = [1] * self._group.size
        arriving = all_to_all(counts.contiguous(), self._group, sent=ones, received=ones)
        self._sent, self._received = counts.sum(dim=1).tolist(), arriving.sum(dim=1).tolist()
        own = torch.arange(arriving.shape[1], device=arriving.device).repeat(self._group.size)
        expert_of_row = own.repeat_interleave(arriving.flatten())
        self._regrouped = torch.argsort(expert_of_row, stable=True)
        return arriving

    def send(self, tokens: Tensor) -> Tensor:
        """Rows for the experts of this rank, sorted by expert, from [T, H]."""
        # Every index occurs once, so the gradient is a permutation and not a race of additions.
        rows = tokens.repeat_interleave(self._num_active, dim=0)[self._order]
        if self._regrouped is None:
            return rows
        arrived = swap_rows(rows, self._group, sent=self._sent, received=self._received)
        return arrived[self._regrouped]

    def bring_back(self, rows: Tensor) -> Tensor:
        """Results [T, k, H] of the rows that ``send`` returned; zeros where a token went to no expert."""
        if self._regrouped is not None:
            arrived = torch.empty_like(rows).index_copy(0, self._regrouped, rows)
            rows = swap_rows(arrived, self._group, sent=self._received, received=self._sent)
        results = rows.new_zeros(self._num_assignments, rows.shape[1]).index_copy(0, self._order, rows)
        return results.view(-1, self._num_active, rows.shape[1])
