"""Numba kernels for the norms, SwiGLU and attention of a forward pass on a CPU.

A *slot* is one token's place in the KV cache. To *mix* values is to sum them, weighted by their attention
probabilities, the *shares*. The argument ``step`` is a record that describes one operation, with its sizes
and the raw addresses of its arrays. In address arithmetic, 4 is the size of a float32, and 8 that of a slot
number.

Deprecated: use ``tokenmill.kernels.cpu.pass_program``.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from tokenmill.base.jit import compiled_lean, compiled_numeric
from tokenmill.compat.tile_code import LANES, TileCode, dot_lanes, instructions
from tokenmill.kernels.cpu.atomics import call_kernel, cgutils, ir, matrix_at
from tokenmill.kernels.cpu.numba_ops import Floats, Places, exp_of_negative, rms_norm, swiglu
from tokenmill.kernels.cpu.paged_attention import copy_row, rotate_row

TILE_KEYS = 8
TILE_HEADS = 3
"""Number of query heads that share each load of a key or a value."""
TILE_DIMS = 64
"""Number of value dimensions that are summed at once."""
_MIXED_KEYS = 32
"""Number of value vectors that stay in the L1 cache while all heads sum them."""
_ZERO = np.float32(0)
_ONE = np.float32(1)
_LINE_BYTES = 64
_LONG = ir.IntType(64)


def _slot(code: TileCode, memory: Any, slots: Any, index: Any) -> Any:
    """Return the address of the cached vector in the slot ``slots[index]``."""
    return code.at(memory[0], code.load(code.at(slots, index, 8), _LONG), memory[1])


@instructions
def score_keys(code: TileCode, keys: Any, slots: Any, last: Any, query: Any, width: Any, scores: Any) -> None:
    """Add the dot products of a query and ``TILE_KEYS`` cached keys (address, stride) to ``scores``."""
    rows = [_slot(code, keys, slots, index) for index in code.clamped(TILE_KEYS, last)]
    for item_bytes in _item_sizes(code, keys):
        code.add_lanes(dot_lanes(code, rows, [query], width, None, item_bytes), scores)


@instructions
def mix_values(code: TileCode, values: Any, slots: Any, count: Any, shares: Any, mixed: Any) -> None:
    """Add cached values (address, stride), weighted by attention probabilities, to the output ``mixed``.

    ``shares`` holds the probabilities. One call covers ``TILE_DIMS`` dims.
    """
    for item_bytes in _item_sizes(code, values):
        _mix_vectors(
            code, (*values[:2], item_bytes), slots, count, [(shares, mixed)], range(TILE_DIMS // LANES)
        )


@instructions
def score_heads(
    code: TileCode, keys: Any, slots: Any, last: Any, query: Any, width: Any, scores: Any
) -> None:
    """Do ``score_keys`` for ``TILE_HEADS`` heads. ``query`` and ``scores`` are (address, stride)."""
    for item_bytes in _item_sizes(code, keys):
        for first in range(0, TILE_KEYS, 4):
            rows = [_slot(code, keys, slots, index) for index in code.clamped(first + 4, last)[first:]]
            sums = dot_lanes(code, rows, _heads(code, query), width, None, item_bytes)
            for head, outputs in enumerate(_heads(code, scores)):
                code.add_lanes(sums[4 * head : 4 * head + 4], code.at(outputs, first, 4))


@instructions
def mix_heads(code: TileCode, values: Any, slots: Any, count: Any, shares: Any, mixed: Any) -> None:
    """Do ``mix_values`` for ``TILE_HEADS`` heads. ``shares`` and ``mixed`` are (address, stride)."""
    heads = list(zip(_heads(code, shares), _heads(code, mixed), strict=True))
    for item_bytes in _item_sizes(code, values):
        for first in range(0, TILE_DIMS // LANES, 4):
            _mix_vectors(code, (*values[:2], item_bytes), slots, count, heads, range(first, first + 4))


def _item_sizes(code: TileCode, memory: Any) -> Iterator[int]:
    """Emit one branch for each item size of the KV cache, and yield that size inside the branch.

    The size is the third element of ``memory``. Without one, it is 4 bytes.
    """
    if len(memory) == 2:
        yield 4
        return
    for item_bytes in (4, 2):
        with code.builder.if_then(code.builder.icmp_signed("==", memory[2], _LONG(item_bytes))):
            yield item_bytes


def _heads(code: TileCode, rows: Any) -> list[Any]:
    """Return the addresses of ``TILE_HEADS`` consecutive heads, given (address, stride)."""
    return [code.at(rows[0], head, rows[1]) for head in range(TILE_HEADS)]


def _mix_vectors(
    code: TileCode, values: Any, slots: Any, count: Any, heads: Sequence[Any], vectors: range
) -> None:
    """Add the weighted sum of some vectors of the values to each head's result.

    Each head is a pair of addresses: its attention probabilities and its result.
    """
    sums = {vector: code.sums(len(heads)) for vector in vectors}
    with cgutils.for_range(code.builder, count) as loop:
        row = _slot(code, values, slots, loop.index)
        shares = [code.spread(code.at(head_shares, loop.index, 4)) for head_shares, _ in heads]
        for vector in vectors:
            value = code.load_cached(row, vector, values[2])
            for total, share in zip(sums[vector], shares, strict=True):
                code.add(total, share, value)
    for vector in vectors:
        for total, (_, mixed) in zip(sums[vector], heads, strict=True):
            address = code.at(mixed, vector, 4 * LANES)
            code.store(address, code.builder.fadd(code.load(address), code.builder.load(total)))


@instructions
def prefetch(code: TileCode, address: Any, num_bytes: Any) -> None:
    """Prefetch memory into the CPU cache. Any address is allowed."""
    with cgutils.for_range_slice(code.builder, _LONG(0), num_bytes, _LONG(_LINE_BYTES)) as (offset, _):
        code.prefetch(code.at(address, offset), 1)


@compiled_lean
def round_inputs(step: Any, token: int, like: Floats) -> None:
    """Round a token's inputs to the integer format that a ``product_code`` kernel reads."""
    call_kernel(step, step.code, token, token + 1, 1)


@compiled_lean
def multiply_integers(step: Any, first: int, end: int, num_tokens: int, scratch: Floats) -> None:
    """Run a ``product_code`` matmul kernel on the inputs that ``round_inputs`` has rounded."""
    call_kernel(step, step.code, first, end, num_tokens)


@compiled_lean
def normalise(step: Any, first: int, end: int, like: Floats) -> None:
    """Apply RMSNorm to the tokens [first, end) of inputs [T, size, width]."""
    offset = 4 * first * step.size * step.width
    count = (end - first) * step.size
    inputs = matrix_at(step.inputs + offset, count, step.width, like)
    outputs = matrix_at(step.outputs + offset, count, step.width, like)
    rms_norm(inputs, matrix_at(step.weight, 1, step.width, like)[0], step.eps, outputs)


@compiled_lean
def gate(step: Any, first: int, end: int, like: Floats) -> None:
    """Replace the outputs [T, width] with SiLU(outputs) · inputs, for the tokens [first, end)."""
    offset = 4 * first * step.width
    outputs = matrix_at(step.outputs + offset, end - first, step.width, like)
    swiglu(outputs, matrix_at(step.inputs + offset, end - first, step.width, like))


@compiled_lean
def rotate_and_keep(step: Any, token: int, slot: int, turns: Floats) -> None:
    """Apply RoPE to a token's queries and keys, and write its keys and values to a KV cache slot.

    ``turns`` holds the cosines and sines, [2, D / 2].
    """
    heads, width = step.size, step.width
    stride = 4 * heads * width
    query = matrix_at(step.inputs + token * stride * step.group, heads * step.group, width, turns)
    key = matrix_at(step.new_keys + token * stride, heads, width, turns)
    value = matrix_at(step.new_values + token * stride, heads, width, turns)
    rotate_row(query, turns[0], turns[1], _ONE / np.sqrt(np.float32(width)))
    rotate_row(key, turns[0], turns[1], _ONE)
    for new, memory in ((key, step.keys), (value, step.values)):
        if step.item_bytes == 4:
            copy_row(new, matrix_at(memory + slot * stride, heads, width, turns))
        else:
            _keep_bfloat16(new, memory + slot * stride // 2)


@compiled_lean
def _keep_bfloat16(heads: Floats, address: int) -> None:
    """Round heads [KVH, D] to bfloat16 (to nearest, ties to even), and write them to an address."""
    bits = matrix_at(heads.ctypes.data, 1, heads.size, heads.view(np.uint32))
    slot = matrix_at(address, 1, heads.size, heads.view(np.uint16))
    for index in range(heads.size):
        value = np.int64(bits[0, index])
        slot[0, index] = (value + 0x7FFF + (value >> 16 & 1)) >> 16


@compiled_lean
def attend(step: Any, token: int, key_head: int, slots: Places, scratch: Floats) -> None:
    """Compute attention over the cached ``slots`` for a token's query heads that share one KV head."""
    num_keys = len(slots)
    head_bytes = 4 * step.width
    offset = (token * step.size + key_head) * step.group * head_bytes
    cached_head_bytes = step.item_bytes * step.width
    keys = step.keys + key_head * cached_head_bytes, step.size * cached_head_bytes, step.item_bytes
    values = step.values + key_head * cached_head_bytes
    # Score the cached keys, TILE_KEYS at a time, while the next keys are prefetched.
    scores = matrix_at(scratch.ctypes.data, step.group, num_keys + TILE_KEYS, scratch)
    for index in range(scores.size):
        scratch[0, index] = _ZERO
    # The first num_tiled_heads heads are computed TILE_HEADS at a time, and the other heads one by one.
    num_tiled_heads = 0 if step.width % TILE_DIMS else step.group - step.group % TILE_HEADS
    for first in range(0, num_keys, TILE_KEYS):
        for index in range(first + TILE_KEYS, min(first + 2 * TILE_KEYS, num_keys)):
            prefetch(keys[0] + slots[index] * keys[1], cached_head_bytes)
        tile_slots = slots.ctypes.data + 8 * first
        last = num_keys - first - 1
        for head in range(step.group):
            query = step.inputs + offset + head * head_bytes, head_bytes
            outputs = np.int64(scores[head].ctypes.data) + 4 * first, scores.strides[0]
            if head >= num_tiled_heads:
                score_keys(keys, tile_slots, last, query[0], step.width, outputs[0])
            elif head % TILE_HEADS == 0:
                score_heads(keys, tile_slots, last, query, step.width, outputs)
    # Turn the scores into probabilities, and sum the values with them.
    head_outputs = matrix_at(step.outputs + offset, step.group, step.width, scratch)
    for head in range(step.group):
        _softmax(scores[head, :num_keys])
        for dim in range(step.width):
            head_outputs[head, dim] = _ZERO
    for first in range(0, num_keys, _MIXED_KEYS):
        chunk_slots = slots[first : first + _MIXED_KEYS]
        for head in range(0, num_tiled_heads, TILE_HEADS):
            probabilities = np.int64(scores[head].ctypes.data) + 4 * first, scores.strides[0]
            for dim in range(0, step.width, TILE_DIMS):
                result = step.outputs + offset + head * head_bytes + 4 * dim, head_bytes
                mix_heads(
                    (values + dim * keys[2], keys[1], keys[2]),
                    chunk_slots.ctypes.data,
                    len(chunk_slots),
                    probabilities,
                    result,
                )
        for head in range(num_tiled_heads, step.group):
            _mix((values, keys[1], keys[2]), chunk_slots, scores[head, first:], head_outputs, head)


@compiled_numeric
def _softmax(scores: Floats) -> None:
    # Find the maximum by comparing the bits as integers, which vectorises. If all floats are negative, the
    # largest has the smallest bits.
    bits = scores.view(np.int32)
    low = high = bits[0]
    for index in range(len(bits)):
        low = min(low, bits[index])
        high = max(high, bits[index])
    max_score = np.int32(high if high >= 0 else low).view(np.float32)
    total = _ZERO
    for index in range(len(scores)):
        scores[index] = exp_of_negative(scores[index] - max_score)
        total += scores[index]
    scale = _ONE / total
    for index in range(len(scores)):
        scores[index] *= scale


@compiled_lean
def _mix(memory: tuple[int, int, int], slots: Places, shares: Floats, mixed: Floats, head: int) -> None:
    """Add the cached values in ``slots``, weighted by ``shares``, to one head of ``mixed``.

    ``memory`` holds the values' address, stride and bytes per item.
    """
    values, stride, item_bytes = memory
    start = np.int64(mixed[head].ctypes.data)
    num_tiled_dims = mixed.shape[1] // TILE_DIMS * TILE_DIMS
    for dim in range(0, num_tiled_dims, TILE_DIMS):
        tile_values = values + dim * item_bytes, stride, item_bytes
        mix_values(tile_values, slots.ctypes.data, len(slots), shares.ctypes.data, start + 4 * dim)
    # The last dims do not fill a tile, and are summed by plain loops.
    num_tail_dims = mixed.shape[1] - num_tiled_dims
    tail_outputs = matrix_at(start + 4 * num_tiled_dims, 1, num_tail_dims, mixed)
    for index in range(len(slots) if num_tail_dims else 0):
        address = values + slots[index] * stride + num_tiled_dims * item_bytes
        share = shares[index]
        if item_bytes == 4:
            row = matrix_at(address, 1, num_tail_dims, mixed)
            for dim in range(num_tail_dims):
                tail_outputs[0, dim] += share * row[0, dim]
        else:
            bfloat16_row = matrix_at(address, 1, num_tail_dims, mixed.view(np.uint16))
            for dim in range(num_tail_dims):
                tail_outputs[0, dim] += share * np.uint32(np.uint32(bfloat16_row[0, dim]) << 16).view(
                    np.float32
                )
