"""Sequence packing for scoring: rows are concatenated, so only attention sees padding.

    row a   ┐                              products, norms: [1, T]
    row b b ├─▶  a b b c c c  ─ attention ▶  a . .  ─▶  a b b c c c
    row c c c┘                               b b .      [B, S], padded to the longest row, masked
                                             c c c

Shapes: T tokens of all rows, B rows, S tokens of the longest, N heads, KVH KV heads, D head_dim.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from tokenmill.inference.kv_cache import StaticCache, merge_attention
from tokenmill.inference.requests import ROW_MULTIPLE, SHORT_ROW, ScoreRow
from tokenmill.kernels.attention import ScoreOptions, attention, attention_with_lse
from tokenmill.kernels.one_thread import numba_kernels, rows_of

_MAX_QUERIES = 48
"""Queries of a row per attention block: smaller blocks skip more keys, but make small matrix products."""


class PackedScoreRows:
    """Rows packed into one sequence.

    Args:
        rows: the rows; they need not be of one length, but the longest first saves time.
        device: the model's device.
        prefix: KV cache of the prefix that all rows share, if any.
        window: maximum positions a token may attend to; 0: all. Not together with a prefix.
        has_options: attention has ``ScoreOptions``.

    Attributes:
        ids: [1, T] int64, T a multiple of ``ROW_MULTIPLE``.
        positions: [1, T] int64.
        starts: first token of every row.
    """

    def __init__(
        self,
        rows: Sequence[ScoreRow],
        device: torch.device,
        prefix: StaticCache | None = None,
        window: int = 0,
        *,
        has_options: bool = False,
    ) -> None:
        assert prefix is None or not window
        self._prefix, self._layer = prefix, 0
        self._blocks: _BlockAttention | None = None
        lengths = [len(row.ids) for row in rows]
        total, longest = sum(lengths), max(lengths)
        self._is_short = device.type == "cpu" and longest <= SHORT_ROW and not has_options
        first = int(self._is_short and prefix is not None)  # the prefix takes slot 0, as one more key
        longest += first
        longest += -longest % ROW_MULTIPLE if self._is_short else 0
        self.starts = [sum(lengths[:index]) for index in range(len(rows))]
        padding = [0] * (-total % ROW_MULTIPLE)
        starts = range(first, len(rows) * longest, longest)
        flat = (
            [value for row in rows for value in row.ids],
            [value for row in rows for value in row.positions],
            [
                slot
                for start, length in zip(starts, lengths, strict=True)
                for slot in range(start, start + length)
            ],
        )
        ids, positions, slots = (torch.tensor([*part, *padding], device=device) for part in flat)
        self.ids, self.positions = ids[None], positions[None]
        self._slots_t = slots
        self._shape = len(rows), longest
        self._ends = [first + length for length in lengths]
        # padding repeats the first token, and is masked
        self._tokens = torch.zeros(len(rows) * longest, dtype=torch.int64, device=device)
        self._tokens[slots[:total]] = torch.arange(total, device=device)
        needs_mask = self._is_short or window or any(row.is_branched for row in rows)
        self._mask = _mask(rows, longest, device, first, window) if needs_mask else None

    @property
    def options(self) -> dict[str, Any]:
        """Arguments of the model's forward pass."""
        return {"attend": self.attend} if self._prefix is None else {"attend": self.attend, "cache": self}

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Note which layer attends; keys and values are not kept."""
        self._layer = layer
        return key, value

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Let every token attend to its row, and to the prefix before all rows; [1, N, T, D] as the query."""
        prefix, soft_cap = None, options.soft_cap if options else 0.0
        if self._prefix is not None:
            prefix = attention_with_lse(query, *self._prefix.held(self._layer), soft_cap=soft_cap)
        if self._is_short:
            self._blocks = self._blocks or self._plan_blocks(query.shape[1], key.shape[1], query.dtype)
            return self._blocks.attend(query, key, value, prefix)
        rows, keys, values = map(self._padded, (query, key, value))
        if prefix is None:
            return self._flat(attention(rows, keys, values, self._mask, options))
        mixed, lse = attention_with_lse(
            rows, keys, values, causal=self._mask is None, mask=self._mask, soft_cap=soft_cap
        )
        return merge_attention(prefix, (self._flat(mixed), self._flat(lse[..., None])[..., 0]), options)

    def _plan_blocks(self, num_heads: int, num_kv_heads: int, dtype: torch.dtype) -> "_BlockAttention":
        """Precompute the gather indices and biases of blockwise attention."""
        assert self._mask is not None
        num_rows, longest = self._shape
        device = self._tokens.device
        group = num_heads // num_kv_heads
        kv_heads = torch.arange(num_kv_heads, device=device)[:, None]
        heads = self._tokens.view(num_rows, 1, longest) * num_kv_heads + kv_heads
        bias = torch.zeros(self._mask.shape, dtype=dtype, device=device).masked_fill_(~self._mask, -torch.inf)
        results, blocks, num_results = torch.zeros_like(heads), [], 0
        step = -(-longest // -(-longest // _MAX_QUERIES))
        step += -step % ROW_MULTIPLE
        for start in range(0, longest, step):
            end = min(start + step, longest)
            # rows come longest first: the others end before this block
            reached = max(row for row, stop in enumerate(self._ends, start=1) if stop > start)
            part = heads[:reached, :, start:end]
            indices = torch.arange(part.numel(), device=device).view(part.shape) + num_results
            results[:reached, :, start:end] = indices
            num_results += part.numel()
            added = bias[:reached, :, start:end, None, :end].expand(-1, num_kv_heads, -1, group, -1)
            blocks.append((part.flatten(), added.flatten(0, 1).flatten(1, 2)))
        row_t, column_t = self._slots_t // longest, self._slots_t % longest
        return _BlockAttention(
            keys=heads.flatten(), results=results[row_t, :, column_t].flatten(), blocks=blocks
        )

    def _padded(self, values: Tensor) -> Tensor:
        """[1, N, T, D] to [B, N, S, D]."""
        taken = values[0].index_select(1, self._tokens)
        return taken.view(taken.shape[0], *self._shape, taken.shape[2]).transpose(0, 1)

    def _flat(self, values: Tensor) -> Tensor:
        """[B, N, S, D] to [1, N, T, D]."""
        rows = values.transpose(0, 1).flatten(1, 2)
        return rows.index_select(1, self._slots_t)[None]


@dataclass(frozen=True, kw_only=True)
class _BlockAttention:
    """Blockwise attention for short rows on a CPU; indices are into [T KVH, …], query heads grouped.

    A block holds Q queries of each row that reaches it, and the keys up to its end. G = N / KVH.
    """

    keys: Tensor
    """[B KVH S]."""
    results: Tensor
    """[T KVH], in the results of all blocks."""
    blocks: Sequence[tuple[Tensor, Tensor]]
    """Queries [B KVH Q], and what is added to their scores [B KVH, Q G, K], B being the rows of the block."""

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, prefix: tuple[Tensor, Tensor] | None
    ) -> Tensor:
        """Attention; ``prefix`` is the output and log-sum-exp of attention over a shared prefix.

        The prefix acts as one more key in slot 0 of every row, with its log-sum-exp as the score and its
        output as the value.
        """
        num_heads, head_dim = query.shape[1], query.shape[-1]
        num_matrices, group = len(self.blocks[0][1]), num_heads // key.shape[1]
        flat = _by_key_head(query, group)
        keys, values = (
            _by_key_head(heads, 1).index_select(0, self.keys).view(num_matrices, -1, head_dim)
            for heads in (key, value)
        )
        mixed = flat.new_empty((sum(len(queries) for queries, _ in self.blocks), group * head_dim))
        lse = None if prefix is None else prefix[1][0].t().reshape(-1, group)
        shares, end = [], 0
        for indices, bias in self.blocks:
            start, end = end, end + len(indices)
            queries = flat.index_select(0, indices).view(len(bias), -1, head_dim)
            keys_seen, values_seen = (heads[: len(bias), : bias.shape[-1]] for heads in (keys, values))
            scores = torch.baddbmm(bias, queries, keys_seen.transpose(1, 2), alpha=head_dim**-0.5)
            if lse is not None:
                scores[..., 0] = lse.index_select(0, indices).view(scores.shape[:2])
            weights = scores.softmax(dim=-1)
            if lse is not None:
                shares.append(weights[..., 0].reshape(-1, group).clone())
                weights[..., 0] = 0.0
            torch.bmm(weights, values_seen, out=mixed[start:end].view(queries.shape))
        if prefix is not None and (kernels := numba_kernels(prefix[0].transpose(1, 2))):
            output = rows_of(prefix[0].transpose(1, 2), group, head_dim)
            parts = torch.cat(shares).numpy(), rows_of(mixed, group, head_dim)
            kernels.add_shares(output, *parts, self.results.numpy())
            return prefix[0]
        result = mixed.index_select(0, self.results).view(1, -1, num_heads, head_dim).transpose(1, 2)
        if prefix is None:
            return result
        share = torch.cat(shares).index_select(0, self.results).view(1, -1, num_heads, 1)
        return result.addcmul_(prefix[0], share.transpose(1, 2))


def _by_key_head(heads: Tensor, group: int) -> Tensor:
    """[1, KVH G, T, D] as [T KVH, G D]."""
    return heads[0].transpose(0, 1).reshape(-1, group * heads.shape[-1])


def _mask(rows: Sequence[ScoreRow], longest: int, device: torch.device, first: int, window: int) -> Tensor:
    """[B, 1, S, S]: a continuation sees the context and itself, padding itself alone."""
    branches = [[*[-1] * first, *row.branches, *[-1] * (longest - first - len(row.branches))] for row in rows]
    branch_bs = torch.tensor(branches, device=device)
    own_bss = branch_bs[:, :, None] == branch_bs[:, None, :]
    mask_bss = (own_bss | (branch_bs == 0)[:, None, :]).tril()
    if window:
        positions = [[*row.positions, *[0] * (longest - len(row.positions))] for row in rows]
        position_bs = torch.tensor(positions, device=device)
        mask_bss &= position_bs[:, :, None] - position_bs[:, None, :] < window
    return mask_bss[:, None]
