"""Decode attention over a paged KV cache on a GPU, reading the keys in place through the page table.

``inference.gpu.attention`` calls this module for tokens that are decoded. The keys of a long sequence are
split into *parts*, so that several Triton programs can work on one token in parallel. A second kernel merges
the parts' results by their log-sum-exp.

    token 0    part 0                       one program for each part and KV head
    token 1    part 1 │ part 2 │ part 3     a long sequence has several parts

The host decides how many parts each token gets (see ``count_parts``). The grid and the shapes depend only on
the number of tokens, and block sizes are not autotuned, so a CUDA graph can replay the kernels for any
sequence lengths. Sources: PagedAttention (arXiv:2309.06180, section 4.1), and Flash-Decoding (Dao et al.
2023) for the parts.

Shapes: T tokens, W parts, N heads, KVH KV heads, G = N / KVH, D head_dim, K keys.

Tolerance: measured against float64, the error is at most twice that of the torch version in the same dtype.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from tokenmill.kernels.attention import ScoreOptions
from tokenmill.kernels.attention_tiled import soft_capped
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.flash import _tanh
from tokenmill.kernels.jit import Value, constexpr, divide_up, jit, power_of_two, tl, use_triton

Ints = npt.NDArray[np.int64]

EXTRA_PARTS = 256
"""Maximum number of parts beyond one per token. It is about twice a GPU's multiprocessor count."""
_MIN_PART_KEYS = 256
_MAX_GATHERED_VALUES = 1 << 24
"""Maximum number of key elements that the torch version gathers at once."""
_TILE_BYTES = 1 << 14
"""Size of a tile of keys. The tiles of all stages fit in the 99 kB of shared memory of sm_86 and sm_89."""
_BLOCK_HEADS = 16
"""Query heads per program. 16 is the minimum number of rows of a matmul on tensor cores."""


class PageTable(NamedTuple):
    """The KV cache slots of the keys that each token attends to. All tensors are int64.

    A token of a draft tree (speculative decoding) attends to its sequence up to the fork, and from there only
    to its own path in the tree. So position j of token t is in page ``entries[pages[t] + j // page_size]`` if
    j < ``forks[t]``, and otherwise in slot ``entries[paths[t] + j - forks[t]]``.
    """

    entries: Tensor
    """The page numbers of all sequences and the slot numbers of all paths, in one flat tensor."""
    pages: Tensor
    """[T]: the index in ``entries`` of the first page of each token's sequence."""
    forks: Tensor
    """[T]: the position at which each token's path starts."""
    paths: Tensor
    """[T]: the index in ``entries`` of the first slot of each token's path."""
    lengths: Tensor
    """[T]: the sequence length up to and including each token."""
    first_parts: Tensor
    """[T]: the index of each token's first part."""
    num_parts: Tensor
    """[T]: the number of parts of each token."""
    owners: Tensor
    """[W]: the token that each part belongs to, or -1 for an unused part."""
    host_lengths: Ints
    """A copy of ``lengths`` on the host. Only the torch version reads it."""
    page_size: int


def count_parts(lengths: Ints) -> Ints:
    """Return how many Triton programs should share each token's keys, so that all get similar work.

    >>> count_parts(np.array([1, 256, 600])).tolist(), int(count_parts(np.array([1 << 20])).sum())
    ([1, 1, 3], 256)
    """
    keys_per_part = max(divide_up(int(lengths.sum()), EXTRA_PARTS), _MIN_PART_KEYS)
    return -(-lengths // keys_per_part)


def max_parts(num_tokens: int, max_len: int) -> int:
    """Return an upper bound on the sum of ``count_parts``, for lengths up to ``max_len``."""
    return min(num_tokens + EXTRA_PARTS, num_tokens * divide_up(max_len, _MIN_PART_KEYS))


def paged_attention(
    query: Tensor,
    memory: tuple[Tensor, Tensor],
    table: PageTable,
    window: int = 0,
    options: ScoreOptions | None = None,
) -> Tensor:
    """Compute the attention of each token to the cached keys of its sequence, including its own key.

    This supports no gradients, and does not synchronise with the GPU.

    Args:
        query: [T, N, D].
        memory: the KV cache as keys and values, each [slots, KVH, D] and contiguous. The keys and values
            of the query tokens must already be stored.
        table: the slots of each token's keys. Other slots are never read, and may hold NaNs.
        window: the maximum number of keys per token. 0 means no limit.
        options: the soft cap and the attention sinks.

    Returns:
        [T, N, D].
    """
    is_fused = use_triton(query, *memory) and is_on("paged_attention")
    attend = paged_attention_triton if is_fused else paged_attention_reference
    return attend(query, memory, table, window, options)


def paged_attention_reference(
    query: Tensor,
    memory: tuple[Tensor, Tensor],
    table: PageTable,
    window: int = 0,
    options: ScoreOptions | None = None,
) -> Tensor:
    """Compute ``paged_attention`` in plain torch, gathering a bounded number of keys at a time."""
    # Take the tokens from the longest to the shortest, in batches whose gathered keys fit the limit. The
    # lengths are sorted both on the host and on the device, so that the loop never waits for the device.
    num_keys = np.minimum(table.host_lengths, window) if window else table.host_lengths
    sorted_num_keys = -np.sort(-num_keys)
    order_t = (table.lengths.clamp(max=window) if window else table.lengths).neg().argsort(stable=True)
    max_keys = max(_MAX_GATHERED_VALUES // memory[0][0].numel(), 1)
    out = query.new_empty(query.shape)
    start = 0
    while start < len(query):
        longest = int(sorted_num_keys[start])
        batch_size = max(max_keys // longest, 1)
        rows_b = order_t[start : start + batch_size]
        query_bnd = query[rows_b]
        # A single token may have more keys than the limit, so go backwards through its keys in parts.
        parts = []
        for first_distance in range(0, longest, max_keys):
            end_distance = min(first_distance + max_keys, longest)
            distances_k = torch.arange(first_distance, end_distance, device=query.device)
            parts.append(_attend_gathered(query_bnd, memory, _slots(table, rows_b, distances_k), options))
        out[rows_b] = _merge_parts(parts, options).to(query.dtype)
        start += len(rows_b)
    return out


def _slots(table: PageTable, rows_b: Tensor, distances_k: Tensor) -> tuple[Tensor, Tensor]:
    """Return the cache slots [B, K] of some keys of the tokens ``rows_b``, and whether the keys exist.

    ``distances_k`` gives the keys as distances back from each token's own position.
    """
    pages, forks, paths, lengths = (
        column[rows_b, None] for column in (table.pages, table.forks, table.paths, table.lengths)
    )
    exists = distances_k < lengths
    positions = (lengths - 1 - distances_k).clamp(min=0)
    # Before the fork, a key's entry is a page number. From the fork on, it is the slot itself.
    is_before_fork = positions < forks
    entry_indices = (pages + positions // table.page_size).where(is_before_fork, paths + positions - forks)
    entries = table.entries[entry_indices]
    slots = (entries * table.page_size + positions % table.page_size).where(is_before_fork, entries)
    return slots, exists


def _attend_gathered(
    query_bnd: Tensor,
    memory: tuple[Tensor, Tensor],
    slots: tuple[Tensor, Tensor],
    options: ScoreOptions | None,
) -> tuple[Tensor, Tensor]:
    """Return the output [B, N, D] and the log-sum-exp [B, N] of attention over the given slots.

    At least one of the keys must exist for each token.
    """
    compute_dtype = torch.promote_types(query_bnd.dtype, torch.float32)
    slots_bk, exists_bk = slots
    key, value = (cache[slots_bk].transpose(1, 2).to(compute_dtype) for cache in memory)
    grouped_query = query_bnd.to(compute_dtype).reshape(*key.shape[:2], -1, key.shape[3])
    scores = grouped_query @ key.transpose(2, 3) * key.shape[3] ** -0.5
    if options and options.soft_cap:
        scores = soft_capped(scores, options.soft_cap)
    scores = scores.masked_fill(~exists_bk[:, None, None], float("-inf"))
    return (scores.softmax(dim=-1) @ value).flatten(1, 2), scores.logsumexp(dim=-1).flatten(1)


def _merge_parts(parts: list[tuple[Tensor, Tensor]], options: ScoreOptions | None) -> Tensor:
    """Merge the parts' outputs by their log-sum-exp, including the attention sinks if there are any."""
    outs, lses = (torch.stack(tensors) for tensors in zip(*parts, strict=True))
    total_lse = lses.logsumexp(dim=0)
    if options and options.sinks is not None:
        total_lse = torch.logaddexp(total_lse, options.sinks.to(total_lse.dtype))
    return (outs * (lses - total_lse).exp()[..., None]).sum(dim=0)


def paged_attention_triton(
    query: Tensor,
    memory: tuple[Tensor, Tensor],
    table: PageTable,
    window: int = 0,
    options: ScoreOptions | None = None,
) -> Tensor:
    """Compute ``paged_attention`` with two Triton kernels: one for the parts, one to merge them."""
    query = query.contiguous()
    cap, sinks = options or ScoreOptions()
    num_tokens, num_heads, head_dim = query.shape
    num_kv_heads = memory[0].shape[1]
    width = max(power_of_two(head_dim), 16)
    group = num_heads // num_kv_heads
    outs = query.new_empty(len(table.owners), num_heads, head_dim, dtype=torch.float32)
    lses = outs.new_empty(outs.shape[:2])
    out = torch.empty_like(query)
    block_keys = min(max(_TILE_BYTES // (width * query.element_size()), 16), 64)
    _part_kernel[len(table.owners), num_kv_heads, divide_up(group, _BLOCK_HEADS)](
        query, *memory, outs, lses, table.entries, table.pages, table.forks, table.paths, table.lengths,
        table.first_parts, table.num_parts, table.owners, head_dim**-0.5, float(cap),
        WINDOW=window, CAPPED=bool(cap), PAGE=table.page_size, KV_HEADS=num_kv_heads, GROUP=group,
        HEAD=head_dim, WIDTH=width, BLOCK_M=_BLOCK_HEADS, BLOCK_N=block_keys, num_warps=4, num_stages=2,
    )  # fmt: skip
    # Without sinks, the kernel still needs a pointer, but does not read it.
    _merge_kernel[num_tokens, num_heads](
        outs, lses, out, lses if sinks is None else sinks, table.first_parts, table.num_parts,
        SINKS=sinks is not None, HEADS=num_heads, HEAD=head_dim, WIDTH=width, BLOCK=16,
    )  # fmt: skip
    return out


@jit
def _part_kernel(
    query: Value, key: Value, value: Value, outs: Value, lses: Value, entries: Value, pages: Value,
    forks: Value, paths: Value, lengths: Value, first_parts: Value, num_parts: Value, owners: Value,
    scale: Value, cap: Value, WINDOW: constexpr, CAPPED: constexpr, PAGE: constexpr, KV_HEADS: constexpr,
    GROUP: constexpr, HEAD: constexpr, WIDTH: constexpr, BLOCK_M: constexpr, BLOCK_N: constexpr,
) -> None:  # fmt: skip
    """Attend over one part of a token's keys, for query heads that share a KV head.

    The kernel stores the part's output and its log-sum-exp.
    """
    part = tl.program_id(0).to(tl.int64)
    kv_head = tl.program_id(1)
    token = tl.load(owners + part)
    if token >= 0:
        # Divide the keys inside the window evenly among the token's parts, in whole blocks.
        length = tl.load(lengths + token).to(tl.int32)
        part_count = tl.load(num_parts + token).to(tl.int32)
        first_key = tl.maximum(length - WINDOW, 0) if WINDOW else length * 0
        part_size = (length - first_key + part_count * BLOCK_N - 1) // (part_count * BLOCK_N) * BLOCK_N
        start = first_key + (part - tl.load(first_parts + token)).to(tl.int32) * part_size
        stop = tl.minimum(start + part_size, length)

        # Load the token's row of the page table, and its query heads.
        first_page = tl.load(pages + token)
        fork = tl.load(forks + token)
        path = tl.load(paths + token)
        heads_in_group = tl.program_id(2) * BLOCK_M + tl.arange(0, BLOCK_M)
        columns = tl.arange(0, WIDTH)
        heads = kv_head * GROUP + heads_in_group
        head_mask = (heads_in_group < GROUP)[:, None] & (columns < HEAD)[None, :]
        query_offsets = (token * KV_HEADS * GROUP + heads)[:, None] * HEAD + columns[None, :]
        q = tl.load(query + query_offsets, mask=head_mask, other=0.0)

        # Online softmax: the weighted sum of values, the sum of weights, and the largest score so far.
        acc = tl.zeros([BLOCK_M, WIDTH], dtype=tl.float32)
        row_sum = tl.zeros([BLOCK_M], dtype=tl.float32)
        row_max = tl.full([BLOCK_M], float("-inf"), dtype=tl.float32)
        for block_start in range(start, stop, BLOCK_N):
            keys = block_start + tl.arange(0, BLOCK_N)
            # Before the fork, a key's entry is a page number. From the fork on, it is the slot itself.
            index = tl.where(keys < fork, first_page + keys // PAGE, path + keys - fork)
            entry = tl.load(entries + index, mask=keys < stop, other=0)
            slots = tl.where(keys < fork, entry * PAGE + keys % PAGE, entry)
            kv_offsets = (slots * KV_HEADS + kv_head)[:, None] * HEAD + columns[None, :]
            kv_mask = (keys < stop)[:, None] & (columns < HEAD)[None, :]
            k = tl.load(key + kv_offsets, mask=kv_mask, other=0.0)
            v = tl.load(value + kv_offsets, mask=kv_mask, other=0.0)
            scores = tl.dot(q, tl.trans(k), input_precision="ieee") * scale
            if CAPPED:
                scores = _tanh(scores / cap) * cap
            scores = tl.where((keys < stop)[None, :], scores, float("-inf"))
            new_max = tl.maximum(row_max, tl.max(scores, axis=1))
            weights = tl.exp(scores - new_max[:, None])
            rescale = tl.exp(row_max - new_max)
            row_sum = row_sum * rescale + tl.sum(weights, axis=1)
            acc = tl.dot(weights.to(v.dtype), v, acc * rescale[:, None], input_precision="ieee")
            row_max = new_max

        row_sum = tl.where(row_sum == 0.0, 1.0, row_sum)  # a part beyond the window has no keys
        rows = part * KV_HEADS * GROUP + heads
        tl.store(outs + rows[:, None] * HEAD + columns[None, :], acc / row_sum[:, None], mask=head_mask)
        tl.store(lses + rows, row_max + tl.log(row_sum), mask=heads_in_group < GROUP)


@jit
def _merge_kernel(
    outs: Value, lses: Value, out: Value, sinks: Value, first_parts: Value, num_parts: Value,
    SINKS: constexpr, HEADS: constexpr, HEAD: constexpr, WIDTH: constexpr, BLOCK: constexpr,
) -> None:  # fmt: skip
    """Merge a token's parts into the output of one head. The first part always has keys."""
    token = tl.program_id(0).to(tl.int64)
    head = tl.program_id(1)
    columns = tl.arange(0, WIDTH)
    first_part = tl.load(first_parts + token)
    part_count = tl.load(num_parts + token).to(tl.int32)
    max_lse = tl.load(lses + first_part * HEADS + head)
    weight_sums = tl.zeros([BLOCK], dtype=tl.float32)
    if SINKS:
        sink = tl.load(sinks + head).to(tl.float32)
        max_lse = tl.maximum(max_lse, sink)
        # A sink adds to the denominator, in the first lane, and nothing to the output.
        weight_sums = tl.where(tl.arange(0, BLOCK) == 0, tl.exp(sink - max_lse), weight_sums)
    acc = tl.zeros([WIDTH], dtype=tl.float32)
    for block_start in range(0, part_count, BLOCK):
        part_indices = block_start + tl.arange(0, BLOCK)
        rows = (first_part + part_indices) * HEADS + head
        lse = tl.load(lses + rows, mask=part_indices < part_count, other=float("-inf"))
        inside = (part_indices < part_count)[:, None] & (columns < HEAD)[None, :]
        part_outs = tl.load(outs + rows[:, None] * HEAD + columns[None, :], mask=inside, other=0.0)
        new_max = tl.maximum(max_lse, tl.max(lse, axis=0))
        weights = tl.exp(lse - new_max)
        rescale = tl.exp(max_lse - new_max)
        weight_sums = weight_sums * rescale + weights
        acc = acc * rescale + tl.sum(part_outs * weights[:, None], axis=0)
        max_lse = new_max
    result = (acc / tl.sum(weight_sums, axis=0)).to(out.dtype.element_ty)
    tl.store(out + (token * HEADS + head) * HEAD + columns, result, mask=columns < HEAD)
