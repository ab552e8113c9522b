"""FlashAttention-2 in Triton (arXiv:2307.08691, algorithms 1 and 2).

``kernels.attention`` has the reference implementation, and decides when to call these kernels.

The backward pass has two main kernels. One accumulates dK and dV for a block of keys, and the other
accumulates dQ for a block of queries. Nothing is added up in global memory, so the results do not depend on
the order in which the programs run.

A mask other than the causal one is given as *spans*: the range of keys that each query sees, whose bounds are
in the tensors ``first`` and ``end``. The kernel for dK and dV gets the range of queries that see each key
instead (see ``_transpose_spans``). Each kernel skips the blocks that the mask hides entirely, and applies the
mask only to the blocks at the edges (see ``_block_ranges``).

In the kernels, ``query``, ``key`` and ``value`` are pointers, and ``q``, ``k`` and ``v`` are loaded tiles.
``grads`` points to dO, the gradient of the output. These arguments are known at compile time:

    HEAD, WIDTH         head_dim, and head_dim padded to a power of two
    BLOCK_M, BLOCK_N    queries and keys per block
    CAUSAL, SPANS       whether the mask is causal, or is given as spans
    MASKED              whether the mask must be applied to the blocks of a loop
    CAPPED              whether the scores have a soft cap
    EXACT               whether the inputs are float32, which restricts autotuning to the first config

Tolerance: measured against float64, the outputs and gradients have at most twice the error of the reference
in the same dtype.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from tokenmill.kernels.jit import Value, apply, constexpr, divide_up, jit, power_of_two, tl, tuned

Span = tuple[Tensor, Tensor]
Triple = tuple[Tensor, Tensor, Tensor]

# The hardware computes powers of two, so the kernels keep scores in base 2. They multiply by
# log2(e) = 1.4426... to get there, and by ln(2) = 0.6931... to get back.
_LOG2_E = 1.4426950408889634

_NARROW = {"BLOCK_M": 32, "BLOCK_N": 32, "num_warps": 4, "num_stages": 2}
"""Block sizes that fit the 99 KiB of shared memory of sm_86 and sm_89 at a head_dim of 256."""
# Autotuning candidates for the forward kernel, the dK and dV kernel, and the dQ kernel.
_CONFIGS = (
    {"BLOCK_M": 64, "BLOCK_N": 32, "num_warps": 4, "num_stages": 2},
    {"BLOCK_M": 64, "BLOCK_N": 64, "num_warps": 4, "num_stages": 3},
    {"BLOCK_M": 128, "BLOCK_N": 64, "num_warps": 8, "num_stages": 3},
    {"BLOCK_M": 128, "BLOCK_N": 128, "num_warps": 8, "num_stages": 3},
)
_KEYS_CONFIGS = (
    {"BLOCK_M": 32, "BLOCK_N": 64, "num_warps": 4, "num_stages": 2},
    {"BLOCK_M": 32, "BLOCK_N": 128, "num_warps": 8, "num_stages": 2},
    {"BLOCK_M": 64, "BLOCK_N": 128, "num_warps": 8, "num_stages": 2},
    _NARROW,
)
_QUERIES_CONFIGS = (
    {"BLOCK_M": 64, "BLOCK_N": 32, "num_warps": 4, "num_stages": 2},
    {"BLOCK_M": 64, "BLOCK_N": 64, "num_warps": 4, "num_stages": 3},
    {"BLOCK_M": 128, "BLOCK_N": 64, "num_warps": 8, "num_stages": 3},
    _NARROW,
)
_KEY = ("CAUSAL", "SPANS", "CAPPED", "HEAD")  # autotuning runs once per combination of these arguments


@jit
def _load(
    base: Value,
    rows: Value,
    num_rows: Value,
    stride: Value,
    WHOLE: constexpr,
    HEAD: constexpr,
    WIDTH: constexpr,
) -> Any:
    """Load a tile [rows, WIDTH] of one head, with zeros outside the tensor.

    ``WHOLE`` promises that all rows exist.
    """
    columns = tl.arange(0, WIDTH)
    offsets = rows[:, None].to(tl.int64) * stride + columns[None, :]
    if WHOLE and HEAD == WIDTH:
        return tl.load(base + offsets)
    return tl.load(base + offsets, mask=(rows < num_rows)[:, None] & (columns < HEAD)[None, :], other=0.0)


@jit
def _store(
    base: Value, rows: Value, num_rows: Value, stride: Value, tile: Value, HEAD: constexpr, WIDTH: constexpr
) -> None:
    """Store a tile [rows, WIDTH] of one head, skipping the elements outside the tensor."""
    columns = tl.arange(0, WIDTH)
    offsets = rows[:, None].to(tl.int64) * stride + columns[None, :]
    inside = (rows < num_rows)[:, None] & (columns < HEAD)[None, :]
    tl.store(base + offsets, tile.to(base.dtype.element_ty), mask=inside)


@jit
def _bounds(
    first: Value, end: Value, rows: Value, num_rows: Value, num_others: Value, CAUSAL: constexpr,
    SPANS: constexpr, OF_KEYS: constexpr,
) -> Any:  # fmt: skip
    """Return the range [low, high) of keys that each query in ``rows`` sees.

    ``num_rows`` is the number of queries, and ``num_others`` the number of keys. With ``OF_KEYS``, the roles
    are swapped: the rows are keys, and the range is that of the queries that see each key.
    """
    # Without a mask, every row sees everything. ``rows * 0`` makes zeros in the shape of ``rows``.
    low = rows * 0
    high = rows * 0 + num_others
    if SPANS:
        low = tl.maximum(tl.load(first + rows, mask=rows < num_rows, other=0), 0)
        high = tl.minimum(tl.load(end + rows, mask=rows < num_rows, other=0), num_others)
    elif CAUSAL and OF_KEYS:
        low = tl.maximum(rows + num_others - num_rows, 0)
    elif CAUSAL:
        high = tl.minimum(rows + num_others - num_rows + 1, num_others)
    return low, high


@jit
def _block_ranges(low: Value, high: Value, is_row: Value, num_others: Value, BLOCK: constexpr) -> Any:
    """Split the blocks that the rows see into three consecutive ranges, and return their four bounds.

        start ... full_start ... full_stop ... stop

    Every row sees all of the middle range, so it needs no mask. The first and the last range are seen only in
    part. ``low`` and ``high`` come from ``_bounds``, and ``is_row`` is false for rows beyond the tensor.
    """
    # The outer bounds cover what any row sees.
    start = tl.min(tl.where(is_row, low, num_others), axis=0) // BLOCK * BLOCK
    stop = tl.max(tl.where(is_row, high, 0), axis=0)
    aligned_stop = (stop + BLOCK - 1) // BLOCK * BLOCK
    # The inner bounds cover what every row sees, rounded inwards to whole blocks. The range may be empty.
    full_start = (tl.max(tl.where(is_row, low, 0), axis=0) + BLOCK - 1) // BLOCK * BLOCK
    full_start = tl.minimum(tl.maximum(full_start, start), tl.maximum(aligned_stop, start))
    full_stop = tl.min(tl.where(is_row, high, num_others), axis=0) // BLOCK * BLOCK
    return start, full_start, tl.maximum(full_stop, full_start), stop


@jit
def _tanh(x: Value) -> Any:
    """Compute tanh, with a Taylor series near zero, where 1 - e^(-2x) would lose precision."""
    decay = tl.exp2(-2.8853900817779268 * tl.abs(x))  # e^(-2|x|)
    by_exp = tl.where(x < 0, decay - 1, 1 - decay) / (1 + decay)
    square = x * x
    by_series = x * (
        1 + square * (-0.33333333 + square * (0.13333333 + square * (-0.05396825 + square * 0.02186949)))
    )
    return tl.where(tl.abs(x) < 0.25, by_series, by_exp)


@jit
def _attend(
    state: Value, q: Value, key: Value, value: Value, start: Value, stop: Value, low: Value, high: Value,
    num_keys: Value, stride: Value, scale: Value, cap: Value, CAPPED: constexpr, MASKED: constexpr,
    HEAD: constexpr, WIDTH: constexpr, BLOCK_N: constexpr,
) -> Any:  # fmt: skip
    """Attend to the keys from ``start`` to ``stop``, and return the updated online softmax state.

    The state is (acc, row_sum, row_max). For each query, it holds the weighted sum of values, the sum of
    weights and the largest score.
    """
    acc, row_sum, row_max = state
    for block_start in range(start, stop, BLOCK_N):
        keys = block_start + tl.arange(0, BLOCK_N)
        k = _load(key, keys, num_keys, stride, not MASKED, HEAD, WIDTH)
        v = _load(value, keys, num_keys, stride, not MASKED, HEAD, WIDTH)
        scores = tl.dot(q, tl.trans(k), input_precision="ieee") * scale
        if CAPPED:
            scores = _tanh(scores / cap) * cap
        if MASKED:
            seen = (keys[None, :] >= low[:, None]) & (keys[None, :] < high[:, None])
            scores = tl.where(seen, scores, float("-inf"))
        new_max = tl.maximum(row_max, tl.max(scores, axis=1))
        shift = new_max
        if MASKED:  # for a query that has seen no key yet, -inf minus -inf would be NaN
            shift = tl.where(new_max == float("-inf"), 0.0, new_max)
        weights = tl.exp2(scores - shift[:, None])
        rescale = tl.exp2(row_max - shift)  # converts the earlier sums from the old maximum to the new one
        row_sum = row_sum * rescale + tl.sum(weights, axis=1)
        acc = tl.dot(weights.to(v.dtype), v, acc * rescale[:, None], input_precision="ieee")
        row_max = new_max
    return acc, row_sum, row_max


@tuned(_CONFIGS, _KEY)
@jit
def _forward_kernel(
    query: Value, key: Value, value: Value, out: Value, lse: Value, first: Value, end: Value,
    num_queries: Value, num_keys: Value, num_heads: Value, num_kv_heads: Value, scale: Value, cap: Value,
    CAUSAL: constexpr, SPANS: constexpr, CAPPED: constexpr, EXACT: constexpr, HEAD: constexpr,
    WIDTH: constexpr, BLOCK_M: constexpr, BLOCK_N: constexpr,
) -> None:  # fmt: skip
    """Compute the output and the log-sum-exp for one block of queries of one head."""
    # Under a causal mask the last blocks of queries have the most work, so they start first.
    block = tl.num_programs(0) - 1 - tl.program_id(0)
    batch = tl.program_id(1) // num_heads
    head = tl.program_id(1) % num_heads
    kv_head = head // (num_heads // num_kv_heads)
    batch = batch.to(tl.int64)
    # Move the pointers to this sequence and head. The strides are those between tokens.
    stride = num_heads * HEAD
    kv_stride = num_kv_heads * HEAD
    query += batch * num_queries * stride + head * HEAD
    out += batch * num_queries * stride + head * HEAD
    key += batch * num_keys * kv_stride + kv_head * HEAD
    value += batch * num_keys * kv_stride + kv_head * HEAD

    # Find the blocks of keys that these queries see.
    rows = block * BLOCK_M + tl.arange(0, BLOCK_M)
    span_base = batch * num_queries
    low, high = _bounds(first + span_base, end + span_base, rows, num_queries, num_keys, CAUSAL, SPANS, False)
    start, full_start, full_stop, stop = _block_ranges(low, high, rows < num_queries, num_keys, BLOCK_N)

    # Run the online softmax over the three ranges: with the mask, without it, and with it again.
    q = _load(query, rows, num_queries, stride, False, HEAD, WIDTH)
    acc = tl.zeros([BLOCK_M, WIDTH], dtype=tl.float32)
    row_sum = tl.zeros([BLOCK_M], dtype=tl.float32)
    row_max = tl.full([BLOCK_M], float("-inf"), dtype=tl.float32)
    state = (acc, row_sum, row_max)
    # Without spans, every query sees the keys from 0 on, so the first masked range is empty.
    if SPANS:
        state = _attend(state, q, key, value, start, full_start, low, high, num_keys, kv_stride, scale,
                        cap, CAPPED, True, HEAD, WIDTH, BLOCK_N)  # fmt: skip
    state = _attend(state, q, key, value, full_start, full_stop, low, high, num_keys, kv_stride, scale,
                    cap, CAPPED, False, HEAD, WIDTH, BLOCK_N)  # fmt: skip
    state = _attend(state, q, key, value, full_stop, stop, low, high, num_keys, kv_stride, scale,
                    cap, CAPPED, True, HEAD, WIDTH, BLOCK_N)  # fmt: skip

    # Normalise the output. A query that sees no key gets zeros, and a log-sum-exp of -inf.
    acc, row_sum, row_max = state
    acc = acc / tl.where(row_sum == 0.0, 1.0, row_sum)[:, None]
    _store(out, rows, num_queries, stride, acc, HEAD, WIDTH)
    row_lse = tl.where(row_sum == 0.0, float("-inf"), (row_max + tl.log2(row_sum)) * 0.6931471805599453)
    tl.store(lse + tl.program_id(1).to(tl.int64) * num_queries + rows, row_lse, mask=rows < num_queries)


@jit
def _delta_kernel(
    out: Value, grads: Value, delta: Value, num_queries: Value, num_heads: Value, HEAD: constexpr,
    WIDTH: constexpr, BLOCK_M: constexpr,
) -> None:  # fmt: skip
    """Compute delta = Σ dO ∘ O for every query, which the backward pass of softmax subtracts."""
    rows = tl.program_id(0) * BLOCK_M + tl.arange(0, BLOCK_M)
    batch = (tl.program_id(1) // num_heads).to(tl.int64)
    head = tl.program_id(1) % num_heads
    stride = num_heads * HEAD
    base = batch * num_queries * stride + head * HEAD
    output = _load(out + base, rows, num_queries, stride, False, HEAD, WIDTH).to(tl.float32)
    grad = _load(grads + base, rows, num_queries, stride, False, HEAD, WIDTH).to(tl.float32)
    offsets = tl.program_id(1).to(tl.int64) * num_queries + rows
    tl.store(delta + offsets, tl.sum(output * grad, axis=1), mask=rows < num_queries)


@jit
def _add_key_grads(
    state: Value, k: Value, v: Value, query: Value, grads: Value, lse: Value, delta: Value, start: Value,
    stop: Value, low: Value, high: Value, num_queries: Value, stride: Value, scale: Value, cap: Value,
    CAPPED: constexpr, MASKED: constexpr, HEAD: constexpr, WIDTH: constexpr, BLOCK_M: constexpr,
) -> Any:  # fmt: skip
    """Add the contribution of the queries from ``start`` to ``stop`` to ``state``, which is (dK, dV).

    The tiles of scores are [keys, queries].
    """
    grad_key, grad_value = state
    for block_start in range(start, stop, BLOCK_M):
        rows = block_start + tl.arange(0, BLOCK_M)
        q = _load(query, rows, num_queries, stride, not MASKED, HEAD, WIDTH)
        grad = _load(grads, rows, num_queries, stride, not MASKED, HEAD, WIDTH)
        row_lse = tl.load(lse + rows, mask=rows < num_queries, other=0.0) * 1.4426950408889634
        row_delta = tl.load(delta + rows, mask=rows < num_queries, other=0.0)
        scores = tl.dot(k, tl.trans(q), input_precision="ieee") * scale
        if CAPPED:
            tanh = _tanh(scores / cap)
            scores = tanh * cap
        weights = tl.exp2(scores - row_lse[None, :])
        if MASKED:
            seen = (rows[None, :] >= low[:, None]) & (rows[None, :] < high[:, None])
            weights = tl.where(seen, weights, 0.0)
        grad_value = tl.dot(weights.to(grad.dtype), grad, grad_value, input_precision="ieee")
        grad_scores = weights * (tl.dot(v, tl.trans(grad), input_precision="ieee") - row_delta[None, :])
        if CAPPED:
            grad_scores *= 1 - tanh * tanh
        grad_key = tl.dot(grad_scores.to(q.dtype), q, grad_key, input_precision="ieee")
    return grad_key, grad_value


@tuned(_KEYS_CONFIGS, _KEY)
@jit
def _keys_kernel(
    query: Value, key: Value, value: Value, grads: Value, lse: Value, delta: Value, grad_key: Value,
    grad_value: Value, first: Value, end: Value, num_queries: Value, num_keys: Value, num_heads: Value,
    num_kv_heads: Value, scale: Value, cap: Value, CAUSAL: constexpr, SPANS: constexpr, CAPPED: constexpr,
    EXACT: constexpr, HEAD: constexpr, WIDTH: constexpr, BLOCK_M: constexpr, BLOCK_N: constexpr,
) -> None:  # fmt: skip
    """Compute dK and dV for one block of keys, summed over the query heads that share them."""
    batch = (tl.program_id(1) // num_kv_heads).to(tl.int64)
    kv_head = tl.program_id(1) % num_kv_heads
    group_size = num_heads // num_kv_heads
    stride = num_heads * HEAD
    kv_stride = num_kv_heads * HEAD
    kv_base = batch * num_keys * kv_stride + kv_head * HEAD

    # Find the blocks of queries that see these keys.
    keys = tl.program_id(0) * BLOCK_N + tl.arange(0, BLOCK_N)
    span_base = batch * num_keys
    low, high = _bounds(first + span_base, end + span_base, keys, num_keys, num_queries, CAUSAL, SPANS, True)
    start, full_start, full_stop, stop = _block_ranges(low, high, keys < num_keys, num_queries, BLOCK_M)

    # For each query head, add up the three ranges: with the mask, without it, and with it again.
    k = _load(key + kv_base, keys, num_keys, kv_stride, False, HEAD, WIDTH)
    v = _load(value + kv_base, keys, num_keys, kv_stride, False, HEAD, WIDTH)
    zeros = tl.zeros([BLOCK_N, WIDTH], dtype=tl.float32)
    state = (zeros, zeros)
    for head_in_group in range(0, group_size):
        head = kv_head * group_size + head_in_group
        base = batch * num_queries * stride + head * HEAD
        lse_base = (batch * num_heads + head) * num_queries
        head_query = query + base
        head_grads = grads + base
        state = _add_key_grads(state, k, v, head_query, head_grads, lse + lse_base, delta + lse_base,
                               start, full_start, low, high, num_queries, stride, scale, cap,
                               CAPPED, True, HEAD, WIDTH, BLOCK_M)  # fmt: skip
        state = _add_key_grads(state, k, v, head_query, head_grads, lse + lse_base, delta + lse_base,
                               full_start, full_stop, low, high, num_queries, stride, scale, cap,
                               CAPPED, False, HEAD, WIDTH, BLOCK_M)  # fmt: skip
        state = _add_key_grads(state, k, v, head_query, head_grads, lse + lse_base, delta + lse_base,
                               full_stop, stop, low, high, num_queries, stride, scale, cap,
                               CAPPED, True, HEAD, WIDTH, BLOCK_M)  # fmt: skip

    dk, dv = state
    dk *= scale * 0.6931471805599453  # 1 / √D, since ln(2) cancels the log2(e) in scale
    _store(grad_key + kv_base, keys, num_keys, kv_stride, dk, HEAD, WIDTH)
    _store(grad_value + kv_base, keys, num_keys, kv_stride, dv, HEAD, WIDTH)


@jit
def _add_query_grads(
    grad_query: Value, q: Value, grad: Value, key: Value, value: Value, row_lse: Value, row_delta: Value,
    start: Value, stop: Value, low: Value, high: Value, num_keys: Value, stride: Value, scale: Value,
    cap: Value, CAPPED: constexpr, MASKED: constexpr, HEAD: constexpr, WIDTH: constexpr, BLOCK_N: constexpr,
) -> Any:  # fmt: skip
    """Add the contribution of the keys from ``start`` to ``stop`` to dQ.

    ``row_lse`` is each query's log-sum-exp in base 2, and ``row_delta`` comes from ``_delta_kernel``.
    """
    for block_start in range(start, stop, BLOCK_N):
        keys = block_start + tl.arange(0, BLOCK_N)
        k = _load(key, keys, num_keys, stride, not MASKED, HEAD, WIDTH)
        v = _load(value, keys, num_keys, stride, not MASKED, HEAD, WIDTH)
        scores = tl.dot(q, tl.trans(k), input_precision="ieee") * scale
        if CAPPED:
            tanh = _tanh(scores / cap)
            scores = tanh * cap
        weights = tl.exp2(scores - row_lse[:, None])
        if MASKED:
            seen = (keys[None, :] >= low[:, None]) & (keys[None, :] < high[:, None])
            weights = tl.where(seen, weights, 0.0)
        grad_scores = weights * (tl.dot(grad, tl.trans(v), input_precision="ieee") - row_delta[:, None])
        if CAPPED:
            grad_scores *= 1 - tanh * tanh
        grad_query = tl.dot(grad_scores.to(k.dtype), k, grad_query, input_precision="ieee")
    return grad_query


@tuned(_QUERIES_CONFIGS, _KEY)
@jit
def _queries_kernel(
    query: Value, key: Value, value: Value, grads: Value, lse: Value, delta: Value, grad_query: Value,
    first: Value, end: Value, num_queries: Value, num_keys: Value, num_heads: Value, num_kv_heads: Value,
    scale: Value, cap: Value, CAUSAL: constexpr, SPANS: constexpr, CAPPED: constexpr, EXACT: constexpr,
    HEAD: constexpr, WIDTH: constexpr, BLOCK_M: constexpr, BLOCK_N: constexpr,
) -> None:  # fmt: skip
    """Compute dQ for one block of queries of one head."""
    # Under a causal mask the last blocks of queries have the most work, so they start first.
    block = tl.num_programs(0) - 1 - tl.program_id(0)
    batch = (tl.program_id(1) // num_heads).to(tl.int64)
    head = tl.program_id(1) % num_heads
    kv_head = head // (num_heads // num_kv_heads)
    stride = num_heads * HEAD
    kv_stride = num_kv_heads * HEAD
    base = batch * num_queries * stride + head * HEAD
    key += batch * num_keys * kv_stride + kv_head * HEAD
    value += batch * num_keys * kv_stride + kv_head * HEAD

    # Find the blocks of keys that these queries see.
    rows = block * BLOCK_M + tl.arange(0, BLOCK_M)
    is_row = rows < num_queries
    span_base = batch * num_queries
    low, high = _bounds(first + span_base, end + span_base, rows, num_queries, num_keys, CAUSAL, SPANS, False)
    start, full_start, full_stop, stop = _block_ranges(low, high, is_row, num_keys, BLOCK_N)

    # Add up the three ranges, as in the forward kernel.
    q = _load(query + base, rows, num_queries, stride, False, HEAD, WIDTH)
    grad = _load(grads + base, rows, num_queries, stride, False, HEAD, WIDTH)
    lse_offsets = tl.program_id(1).to(tl.int64) * num_queries + rows
    row_lse = tl.load(lse + lse_offsets, mask=is_row, other=0.0) * 1.4426950408889634
    row_delta = tl.load(delta + lse_offsets, mask=is_row, other=0.0)
    dq = tl.zeros([BLOCK_M, WIDTH], dtype=tl.float32)
    if SPANS:
        dq = _add_query_grads(dq, q, grad, key, value, row_lse, row_delta, start, full_start, low, high,
                              num_keys, kv_stride, scale, cap,
                              CAPPED, True, HEAD, WIDTH, BLOCK_N)  # fmt: skip
    dq = _add_query_grads(dq, q, grad, key, value, row_lse, row_delta, full_start, full_stop, low, high,
                          num_keys, kv_stride, scale, cap,
                          CAPPED, False, HEAD, WIDTH, BLOCK_N)  # fmt: skip
    dq = _add_query_grads(dq, q, grad, key, value, row_lse, row_delta, full_stop, stop, low, high,
                          num_keys, kv_stride, scale, cap,
                          CAPPED, True, HEAD, WIDTH, BLOCK_N)  # fmt: skip
    dq *= scale * 0.6931471805599453  # 1 / √D, since ln(2) cancels the log2(e) in scale
    _store(grad_query + base, rows, num_queries, stride, dq, HEAD, WIDTH)


def max_head_dim(dtype: torch.dtype) -> int:
    """Return the largest head_dim that the kernels support for a dtype.

    The limit is lower for float32, which does not use tensor cores and whose wider tiles would not fit in the
    registers.
    """
    return 64 if dtype == torch.float32 else 256


def flash_attention(query: Tensor, key: Tensor, value: Tensor, spans: Span | None = None) -> Tensor:
    """Compute differentiable attention with the Triton kernels.

    ``spans`` holds the start and the end [B, S] of each query's range of keys. None means causal attention.
    """
    first, end = spans or (None, None)
    out: Tensor = apply(_Attention, query, key, value, first, end)
    return out


def flash_forward(
    query: Tensor, key: Tensor, value: Tensor, spans: Span | None, *, causal: bool, soft_cap: float = 0.0
) -> tuple[Tensor, Tensor]:
    """Return the attention output [B, H, S, D] and the float32 log-sum-exp [B, H, S].

    The arguments are as in ``attention_with_lse``.
    """
    query, key, value = (_to_token_major(tensor) for tensor in (query, key, value))
    out = torch.empty_like(query)
    lse = torch.empty(query.shape[:-1], device=query.device)
    # Without spans, the kernel still needs two pointers, but does not read them.
    first, end = spans or (lse, lse)

    def grid(blocks: Mapping[str, int]) -> tuple[int, int]:
        return divide_up(query.shape[2], blocks["BLOCK_M"]), query.shape[0] * query.shape[1]

    constants = _constexpr_arguments(query, spans, causal, soft_cap)
    _forward_kernel[grid](query, key, value, out, lse, first, end, *_sizes(query, key, soft_cap), **constants)
    return out, lse


def flash_backward(
    grad_out: Tensor, inputs: Triple, result: tuple[Tensor, Tensor], spans: Span | None,
    *, causal: bool, dtype: torch.dtype | None = None, soft_cap: float = 0.0,
) -> Triple:  # fmt: skip
    """Return the gradients of query, key and value, in ``dtype`` or else in the inputs' dtypes.

    The other arguments are as in ``attention_backward``.
    """
    query, key, value = (_to_token_major(tensor) for tensor in inputs)
    batch_size, num_heads, num_queries = query.shape[:3]
    out = _to_token_major(result[0])
    grads = _to_token_major(grad_out)
    lse = result[1].float().contiguous()
    delta = torch.empty_like(lse)
    grad_query, grad_key, grad_value = (
        torch.empty_like(tensor, dtype=dtype or tensor.dtype) for tensor in (query, key, value)
    )
    constants = _constexpr_arguments(query, spans, causal, soft_cap)
    _delta_kernel[(divide_up(num_queries, 64), batch_size * num_heads)](
        out, grads, delta, num_queries, num_heads,
        HEAD=constants["HEAD"], WIDTH=constants["WIDTH"], BLOCK_M=64,
    )  # fmt: skip

    def keys_grid(blocks: Mapping[str, int]) -> tuple[int, int]:
        return divide_up(key.shape[2], blocks["BLOCK_N"]), key.shape[0] * key.shape[1]

    def queries_grid(blocks: Mapping[str, int]) -> tuple[int, int]:
        return divide_up(num_queries, blocks["BLOCK_M"]), batch_size * num_heads

    tensors = (query, key, value, grads, lse, delta)
    sizes = _sizes(query, key, soft_cap)
    # Without spans, the kernels still need two pointers, but do not read them.
    query_spans = spans or (lse, lse)
    key_spans = (lse, lse) if spans is None else _transpose_spans(spans, key.shape[2])
    _keys_kernel[keys_grid](*tensors, grad_key, grad_value, *key_spans, *sizes, **constants)
    _queries_kernel[queries_grid](*tensors, grad_query, *query_spans, *sizes, **constants)
    return grad_query, grad_key, grad_value


def _to_token_major(tensor: Tensor) -> Tensor:
    """Store [B, H, S, D] with all heads of a token adjacent, the layout that linear layers use."""
    return tensor.transpose(1, 2).contiguous().transpose(1, 2)


def _sizes(query: Tensor, key: Tensor, soft_cap: float) -> tuple[int, int, int, int, float, float]:
    """Return the kernels' arguments from ``num_queries`` to ``cap``, with scale and cap in base 2."""
    scale = query.shape[-1] ** -0.5 * _LOG2_E
    return query.shape[2], key.shape[2], query.shape[1], key.shape[1], scale, soft_cap * _LOG2_E


def _constexpr_arguments(query: Tensor, spans: Span | None, causal: bool, soft_cap: float) -> dict[str, int]:
    """Return the compile-time arguments of the kernels."""
    head_dim = query.shape[-1]
    width = max(16, power_of_two(head_dim))  # the smallest size that tl.dot accepts
    return {
        "CAUSAL": causal and spans is None,
        "SPANS": spans is not None,
        "CAPPED": soft_cap > 0,
        "EXACT": query.dtype == torch.float32,
        "HEAD": head_dim,
        "WIDTH": width,
    }


def _transpose_spans(spans: Span, num_keys: int) -> Span:
    """Return the start and the end [B, K] int32 of the range of queries that see each key."""
    first, end = (bound.contiguous() for bound in spans)
    keys = torch.arange(num_keys, dtype=torch.int32, device=first.device).expand(first.shape[0], -1)
    keys = keys.contiguous()
    # Both bounds are sorted. A key is seen from the first query whose range ends after it, up to the first
    # query whose range starts after it.
    first_query = torch.searchsorted(end, keys, right=True, out_int32=True)
    end_query = torch.searchsorted(first, keys, right=True, out_int32=True)
    return first_query, end_query


class _Attention(torch.autograd.Function):
    """Autograd function that joins ``flash_forward`` and ``flash_backward``."""

    @staticmethod
    def forward(
        ctx: Any, query: Tensor, key: Tensor, value: Tensor, first: Tensor | None, end: Tensor | None
    ) -> Tensor:
        spans = None if first is None or end is None else (first.contiguous(), end.contiguous())
        out, lse = flash_forward(query, key, value, spans, causal=spans is None)
        ctx.save_for_backward(query, key, value, out, lse, *(spans or ()))
        return out

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, Tensor, None, None]:
        query, key, value, out, lse, *bounds = ctx.saved_tensors
        spans = (bounds[0], bounds[1]) if bounds else None
        gradients = flash_backward(
            grad_outputs[0], (query, key, value), (out, lse), spans, causal=spans is None
        )
        return *gradients, None, None
