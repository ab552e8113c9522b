"""Sequence packing for scoring: rows are concatenated, so matmuls and norms see no padding.

``Engine`` packs each batch of scoring requests with this module. A *row* is a context followed by its
*branches*, the continuations to score. Attention needs no explicit mask to keep the branches apart. Each
branch is a causal sequence whose keys start with the context's keys, so a variable-length kernel can run it.
Here c is the context, and a and b are two branches:

    row        c c c a a b        queries   c c c a a │       b
                                  keys      c c c a a │ c c c b

On a CPU, short rows are instead padded to one length for attention, which then uses masked matmuls. That is
faster there.

Shapes: T tokens of all rows, B rows, S tokens of the longest row, N heads, KVH KV heads, D head_dim.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from tokenmill.inference.requests import ROW_MULTIPLE, SHORT_ROW, ScoreRow
from tokenmill.inference.uploads import upload
from tokenmill.kernels.attention import ScoreOptions, attention, attention_with_lse, with_sinks
from tokenmill.kernels.attention_masks import Mask, packed_sequences
from tokenmill.kernels.cpu.one_thread import numba_kernels, rows_of

_MAX_QUERIES = 48
"""Maximum queries of one row in an attention block.

Smaller blocks skip more masked keys, but make the matmuls small.
"""
_MAX_KEYS = 1 << 12
_MAX_GPU_KEYS = 1 << 17
"""Maximum keys gathered for one attention call, unless a single branch has more.

The keys of a context count once for each of its branches.
"""


class CachedPrefix(Protocol):
    """KV cache of a prefix."""

    def held(self, layer: int) -> tuple[Tensor, Tensor]:
        """Return the cached keys and values [1, KVH, K, D] of a layer."""


class PackedScoreRows:
    """A batch of scoring rows packed into one sequence, with the attention function for it.

    Args:
        rows: the rows, of any lengths. Putting the longest first saves time.
        device: the model's device.
        prefix: KV cache of the prefix that all rows share, if any.
        window: size of the sliding attention window, or 0 for none. Cannot be combined with ``prefix``.
        has_options: whether the model's attention uses ``ScoreOptions``, such as a soft cap or sinks.

    Attributes:
        ids: [1, T] int64, T a multiple of ``ROW_MULTIPLE``.
        positions: [1, T] int64.
        starts: index of each row's first token in the packed sequence.
    """

    def __init__(
        self,
        rows: Sequence[ScoreRow],
        device: torch.device,
        prefix: CachedPrefix | None = None,
        window: int = 0,
        *,
        has_options: bool = False,
    ) -> None:
        assert prefix is None or not window
        self._prefix = prefix
        self._layer = 0
        self._rows = rows
        self._window = window
        *self.starts, total = [0, *itertools.accumulate(len(row.ids) for row in rows)]
        padding = [0] * (-total % ROW_MULTIPLE)
        ids = [*itertools.chain.from_iterable(row.ids for row in rows), *padding]
        positions = [*itertools.chain.from_iterable(row.positions for row in rows), *padding]
        self.ids, self.positions = (tensor[None] for tensor in upload([ids, positions], device))
        self._is_short = (
            device.type == "cpu" and all(len(row.ids) <= SHORT_ROW for row in rows) and not has_options
        )
        self._blocks: _BlockAttention | None = None
        self._groups: list[_BranchGroup] = []
        if not self._is_short:
            self._groups = _group_branches([*_branches(rows, len(ids), window)], window, device)

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments that make the model's forward pass use this packing."""
        return {"attend": self.attend} if self._prefix is None else {"attend": self.attend, "cache": self}

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Record the current layer, so that ``attend`` reads that layer's prefix cache.

        The model calls this method as it would on a KV cache, but the keys and values are not stored.
        """
        self._layer = layer
        return key, value

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Compute attention of every token over its own row and the shared prefix.

        The result is [1, N, T, D], like the query.
        """
        prefix_result = None
        soft_cap = options.soft_cap if options else 0.0
        if self._prefix is not None:
            prefix_result = attention_with_lse(query, *self._prefix.held(self._layer), soft_cap=soft_cap)
        if self._is_short:
            self._blocks = self._blocks or self._plan_blocks(query.shape[1], key.shape[1], query.dtype)
            return self._blocks.attend(query, key, value, prefix_result)
        inputs = (group.inputs(query, key, value) for group in self._groups)
        if prefix_result is None:
            return _joined([attention(*qkv, mask, options) for qkv, mask in inputs])
        group_results = [attention_with_lse(*qkv, mask=mask, soft_cap=soft_cap) for qkv, mask in inputs]
        output, lse = map(_joined, zip(*group_results, strict=True))
        return merge_attention(prefix_result, (output, lse), options)

    def _plan_blocks(self, num_heads: int, num_kv_heads: int, dtype: torch.dtype) -> "_BlockAttention":
        """Precompute the gather indices and biases of blockwise attention."""
        # Lay the rows out in a padded grid [B, S], and find the slot of each packed token in that grid.
        first_column = int(self._prefix is not None)  # the prefix takes column 0, as one more key
        row_ends = [first_column + len(row.ids) for row in self._rows]
        width = max(row_ends) + -max(row_ends) % ROW_MULTIPLE
        slots = [
            row * width + column for row, end in enumerate(row_ends) for column in range(first_column, end)
        ]
        slots_t = torch.tensor([*slots, *[0] * (self.ids.shape[1] - len(slots))])

        # Find the token of each slot. Padding slots point to the first token, and are masked.
        token_of_slot = torch.zeros(len(row_ends) * width, dtype=torch.int64)
        token_of_slot[slots_t[: len(slots)]] = torch.arange(len(slots))
        token_b1s = token_of_slot.view(len(row_ends), 1, width)
        head_indices = token_b1s * num_kv_heads + torch.arange(num_kv_heads)[:, None]  # [B, KVH, S]
        mask = _mask(self._rows, width, first_column, self._window)
        bias = torch.zeros(mask.shape, dtype=dtype).masked_fill_(~mask, -torch.inf)

        # Split the columns into blocks of about equal size, with at most _MAX_QUERIES in each.
        num_blocks = -(-width // _MAX_QUERIES)
        block_width = -(-width // num_blocks)
        block_width += -block_width % ROW_MULTIPLE
        group_size = num_heads // num_kv_heads
        output_indices = torch.zeros_like(head_indices)
        blocks = []
        num_outputs = 0
        for start in range(0, width, block_width):
            end = min(start + block_width, width)
            # Leave out the trailing rows that end before this block. The longest rows normally come first.
            num_rows = max(row for row, row_end in enumerate(row_ends, start=1) if row_end > start)
            queries = head_indices[:num_rows, :, start:end]
            outputs = torch.arange(queries.numel()).view(queries.shape) + num_outputs
            output_indices[:num_rows, :, start:end] = outputs
            num_outputs += queries.numel()
            block_bias = bias[:num_rows, :, start:end, None, :end].expand(
                -1, num_kv_heads, -1, group_size, -1
            )
            blocks.append((queries.flatten(), block_bias.flatten(0, 1).flatten(1, 2)))
        row_t = slots_t // width
        column_t = slots_t % width
        return _BlockAttention(
            keys=head_indices.flatten(), results=output_indices[row_t, :, column_t].flatten(), blocks=blocks
        )


class _Branch(NamedTuple):
    """A causal sequence within the packed tokens."""

    own: range
    """Indices of the branch's tokens, which are its queries and also its last keys."""
    context: range = range(0)
    """Indices of the context tokens, whose keys come before the branch's own keys."""

    @property
    def num_keys(self) -> int:
        return len(self.context) + len(self.own)


def _branches(rows: Sequence[ScoreRow], num_tokens: int, window: int) -> Iterator[_Branch]:
    """Split the packed tokens into causal sequences, in order.

    Each row gives one sequence for its context together with its first branch, and one for each further
    branch. The padding is the last sequence.
    """
    start = 0
    for row in rows:
        # The first run of equal branch numbers is the context, and each further run is a branch.
        run_lengths = [len(list(run)) for _, run in itertools.groupby(row.branches)]
        context_end, *branch_ends = itertools.accumulate([start + run_lengths[0], *run_lengths[1:]])
        yield _Branch(range(start, branch_ends[0] if branch_ends else context_end))
        visible_context = range(max(context_end - window, start) if window else start, context_end)
        for branch_start, branch_end in itertools.pairwise(branch_ends):
            yield _Branch(range(branch_start, branch_end), visible_context)
        start += len(row.ids)
    if start < num_tokens:
        yield _Branch(range(start, num_tokens))


class _BranchGroup:
    """Consecutive branches that attend in one call."""

    def __init__(self, branches: Sequence[_Branch], window: int, device: torch.device) -> None:
        self._own = slice(branches[0].own.start, branches[-1].own.stop)
        query_lengths = [len(branch.own) for branch in branches]
        key_lengths = [branch.num_keys for branch in branches]
        self._mask = packed_sequences(query_lengths, key_lengths, window=window, device=device)
        self._keys: Tensor | None = None
        if any(branch.context for branch in branches):
            keys = [
                np.arange(part.start, part.stop)
                for branch in branches
                for part in (branch.context, branch.own)
            ]
            [self._keys] = upload([np.concatenate(keys)], device)

    def inputs(self, query: Tensor, key: Tensor, value: Tensor) -> tuple[tuple[Tensor, Tensor, Tensor], Mask]:
        """Select this group's queries, keys and values from those of all tokens, [1, ·, T, D].

        Also returns the group's mask.
        """
        return (query[:, :, self._own], self._gather(key), self._gather(value)), self._mask

    def _gather(self, heads: Tensor) -> Tensor:
        if self._keys is None:
            return heads[:, :, self._own]
        return heads[0].transpose(0, 1).index_select(0, self._keys).transpose(0, 1)[None]


def _group_branches(branches: Sequence[_Branch], window: int, device: torch.device) -> list[_BranchGroup]:
    """Group consecutive branches so that the keys gathered for one attention call stay bounded.

    Without the bound, memory would grow with the number of continuations of a context.
    """
    max_keys = _MAX_KEYS if device.type == "cpu" else _MAX_GPU_KEYS
    groups = list[list[_Branch]]()
    num_keys = 0
    for branch in branches:
        if not groups or num_keys + branch.num_keys > max_keys:
            groups.append([])
            num_keys = 0
        groups[-1].append(branch)
        num_keys += branch.num_keys
    return [_BranchGroup(group, window, device) for group in groups]


def _joined(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors [1, N, ·, …] along the token dim."""
    return parts[0] if len(parts) == 1 else torch.cat(list(parts), dim=2)


@dataclass(frozen=True, kw_only=True)
class _BlockAttention:
    """Blockwise attention for short rows on a CPU.

    A block holds Q queries of each row that is long enough to reach the block, and the keys up to the block's
    end. The G = N / KVH query heads of a KV head are grouped. Query and key indices point into tensors of
    shape [T KVH, …].
    """

    keys: Tensor
    """Indices [B KVH S] that gather the packed keys and values into padded rows."""
    results: Tensor
    """Indices [T KVH] that gather the concatenated outputs of all blocks back into packed order."""
    blocks: Sequence[tuple[Tensor, Tensor]]
    """For each block, its query indices [B KVH Q] and the bias [B KVH, Q G, K] of its scores.

    Here B is the number of rows in the block.
    """

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, prefix: tuple[Tensor, Tensor] | None
    ) -> Tensor:
        """Compute attention block by block.

        ``prefix`` is the output and the log-sum-exp of attention over a shared prefix. The prefix acts as one
        more key in slot 0 of every row, with its log-sum-exp as the score and its output as the value.
        """
        num_heads = query.shape[1]
        head_dim = query.shape[-1]
        num_matrices = len(self.blocks[0][1])
        group_size = num_heads // key.shape[1]
        flat_queries = _by_key_head(query, group_size)
        keys, values = (
            _by_key_head(heads, 1).index_select(0, self.keys).view(num_matrices, -1, head_dim)
            for heads in (key, value)
        )
        block_outputs = flat_queries.new_empty(
            (sum(len(queries) for queries, _ in self.blocks), group_size * head_dim)
        )
        prefix_lse = None if prefix is None else prefix[1][0].t().reshape(-1, group_size)
        prefix_shares = []  # the softmax weight of the prefix, for each query
        end = 0
        for indices, bias in self.blocks:
            start = end
            end += len(indices)
            queries = flat_queries.index_select(0, indices).view(len(bias), -1, head_dim)
            visible_keys, visible_values = (heads[: len(bias), : bias.shape[-1]] for heads in (keys, values))
            scores = torch.baddbmm(bias, queries, visible_keys.transpose(1, 2), alpha=head_dim**-0.5)
            if prefix_lse is not None:
                scores[..., 0] = prefix_lse.index_select(0, indices).view(scores.shape[:2])
            weights = scores.softmax(dim=-1)
            if prefix_lse is not None:
                prefix_shares.append(weights[..., 0].reshape(-1, group_size).clone())
                weights[..., 0] = 0.0
            torch.bmm(weights, visible_values, out=block_outputs[start:end].view(queries.shape))
        # Put the results back into packed order, and add the prefix's output times its softmax weight.
        kernels = None if prefix is None else numba_kernels(prefix[0].transpose(1, 2))
        if prefix is not None and kernels:
            output = rows_of(prefix[0].transpose(1, 2), group_size, head_dim)
            parts = torch.cat(prefix_shares).numpy(), rows_of(block_outputs, group_size, head_dim)
            kernels.add_shares(output, *parts, self.results.numpy())
            return prefix[0]
        result = block_outputs.index_select(0, self.results).view(1, -1, num_heads, head_dim).transpose(1, 2)
        if prefix is None:
            return result
        share = torch.cat(prefix_shares).index_select(0, self.results).view(1, -1, num_heads, 1)
        return result.addcmul_(prefix[0], share.transpose(1, 2))


def _by_key_head(heads: Tensor, group: int) -> Tensor:
    """Reshape [1, KVH G, T, D] to [T KVH, G D]."""
    return heads[0].transpose(0, 1).reshape(-1, group * heads.shape[-1])


def _mask(rows: Sequence[ScoreRow], longest: int, first: int, window: int) -> Tensor:
    """Build the causal attention mask [B, 1, S, S] of rows that are padded to ``longest`` columns.

    A continuation attends to the context and to itself. No token of a row attends to padding. The tokens of
    each row start at column ``first``.
    """
    # Branch 0 is the context. Padding and the prefix's slot get the branch number -1.
    branches = [[*[-1] * first, *row.branches, *[-1] * (longest - first - len(row.branches))] for row in rows]
    branch_bs = torch.tensor(branches)
    same_branch_bss = branch_bs[:, :, None] == branch_bs[:, None, :]
    mask_bss = (same_branch_bss | (branch_bs == 0)[:, None, :]).tril()
    if window:
        positions = [[*row.positions, *[0] * (longest - len(row.positions))] for row in rows]
        position_bs = torch.tensor(positions)
        mask_bss &= position_bs[:, :, None] - position_bs[:, None, :] < window
    return mask_bss[:, None]


def merge_attention(
    first: tuple[Tensor, Tensor], second: tuple[Tensor, Tensor], options: ScoreOptions | None = None
) -> Tensor:
    """Merge two results of ``attention_with_lse``, [..., D] and [...], over disjoint sets of keys."""
    if options is not None and options.sinks is not None:
        first = with_sinks(first, options.sinks)  # sinks count once
    output, lse = first
    other_output, other_lse = second
    share = torch.sigmoid(other_lse - lse)[..., None].to(output.dtype)  # e^other / (e^other + e^first)
    return torch.lerp(output, other_output, share)
