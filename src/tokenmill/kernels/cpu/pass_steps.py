"""Numba kernels for the steps of a decoder's forward pass: matrix products, norms, attention.

A step is a record of addresses and sizes; ``pass_program`` makes and runs them. Each kernel here does the
units ``first … end`` of a step. Activations are contiguous float32, and the KV cache is float32 or bfloat16.

Shapes: T tokens, K columns and N rows of a weight, D head_dim, G heads that share keys.
"""

from typing import Any

import numpy as np

from tokenmill.kernels.cpu.atomics import matrix_at
from tokenmill.kernels.cpu.numba_ops import Floats, Places, exp_of_negative, rms_norm, swiglu
from tokenmill.kernels.cpu.paged_attention import copy_row, rotate_row
from tokenmill.kernels.cpu.product_code import OPERANDS
from tokenmill.kernels.cpu.tile_code import (
    TILE_DIMS,
    TILE_HEADS,
    TILE_KEYS,
    call_kernel,
    mix_heads,
    mix_values,
    prefetch,
    score_heads,
    score_keys,
)
from tokenmill.native import compiled_lean, compiled_numeric

__all__: list[str] = []

_ATTENTION = ("new_keys", "new_values", "keys", "values", "group", "item_bytes")
_INTEGERS = (*OPERANDS, "operation", "code", *_ATTENTION)
STEP = np.dtype([*((name, np.int64) for name in _INTEGERS), ("eps", np.float64)], True)
_MIXED_KEYS = 32
"""Values that stay in the L1 cache while all heads mix them."""
_ZERO, _ONE = np.float32(0), np.float32(1)


@compiled_lean
def round_inputs(step: Any, token: int, like: Floats) -> None:
    """Write a token's inputs as a kernel of ``product_code`` reads them."""
    call_kernel(step, step.code, token, token + 1, 1)


@compiled_lean
def multiply(step: Any, first: int, end: int, num_tokens: int, scratch: Floats) -> None:
    """Inputs [T, width] by a weight [size, width], by a kernel of ``product_code`` or ``float_products``."""
    call_kernel(step, step.code, first, end, num_tokens)


@compiled_lean
def normalise(step: Any, first: int, end: int, like: Floats) -> None:
    """RMS norm of tokens [T, size, width]."""
    offset, count = 4 * first * step.size * step.width, (end - first) * step.size
    inputs = matrix_at(step.inputs + offset, count, step.width, like)
    outputs = matrix_at(step.outputs + offset, count, step.width, like)
    rms_norm(inputs, matrix_at(step.weight, 1, step.width, like)[0], step.eps, outputs)


@compiled_lean
def gate(step: Any, first: int, end: int, like: Floats) -> None:
    """SiLU(outputs) · inputs in the place of the outputs, [T, width]."""
    offset = 4 * first * step.width
    outputs = matrix_at(step.outputs + offset, end - first, step.width, like)
    swiglu(outputs, matrix_at(step.inputs + offset, end - first, step.width, like))


@compiled_lean
def rotate_and_keep(step: Any, token: int, slot: int, turns: Floats) -> None:
    """Rotate a token's queries and keys by cosines and sines [2, D / 2]; write keys and values to a slot."""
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
    """Round heads [KVH, D] to the nearest bfloat16, an even one on a tie, and write them to an address."""
    bits = matrix_at(heads.ctypes.data, 1, heads.size, heads.view(np.uint32))
    slot = matrix_at(address, 1, heads.size, heads.view(np.uint16))
    for place in range(heads.size):
        value = np.int64(bits[0, place])
        slot[0, place] = (value + 0x7FFF + (value >> 16 & 1)) >> 16


@compiled_lean
def attend(step: Any, token: int, key_head: int, slots: Places, scratch: Floats) -> None:
    """Attention of the G heads of a token that share a head of keys, to some slots."""
    count, head_bytes = len(slots), 4 * step.width
    offset, kept_bytes = (
        (token * step.size + key_head) * step.group * head_bytes,
        step.item_bytes * step.width,
    )
    keys = step.keys + key_head * kept_bytes, step.size * kept_bytes, step.item_bytes
    values = step.values + key_head * kept_bytes
    scores = matrix_at(scratch.ctypes.data, step.group, count + TILE_KEYS, scratch)
    for place in range(scores.size):
        scratch[0, place] = _ZERO
    num_tiled = 0 if step.width % TILE_DIMS else step.group - step.group % TILE_HEADS
    for first in range(0, count, TILE_KEYS):
        for place in range(first + TILE_KEYS, min(first + 2 * TILE_KEYS, count)):
            prefetch(keys[0] + slots[place] * keys[1], kept_bytes)
        tile, last = slots.ctypes.data + 8 * first, count - first - 1
        for head in range(step.group):
            query = step.inputs + offset + head * head_bytes, head_bytes
            outputs = np.int64(scores[head].ctypes.data) + 4 * first, scores.strides[0]
            if head >= num_tiled:
                score_keys(keys, tile, last, query[0], step.width, outputs[0])
            elif head % TILE_HEADS == 0:
                score_heads(keys, tile, last, query, step.width, outputs)
    mixed = matrix_at(step.outputs + offset, step.group, step.width, scratch)
    for head in range(step.group):
        _softmax(scores[head, :count])
        for dim in range(step.width):
            mixed[head, dim] = _ZERO
    for first in range(0, count, _MIXED_KEYS):
        part = slots[first : first + _MIXED_KEYS]
        for head in range(0, num_tiled, TILE_HEADS):
            shares = np.int64(scores[head].ctypes.data) + 4 * first, scores.strides[0]
            for dim in range(0, step.width, TILE_DIMS):
                result = step.outputs + offset + head * head_bytes + 4 * dim, head_bytes
                mix_heads(
                    (values + dim * keys[2], keys[1], keys[2]), part.ctypes.data, len(part), shares, result
                )
        for head in range(num_tiled, step.group):
            _mix((values, keys[1], keys[2]), part, scores[head, first:], mixed, head)


@compiled_numeric
def _softmax(scores: Floats) -> None:
    # the maximum by integers, which are vectorised: among negative floats it has the smallest bits
    bits = scores.view(np.int32)
    low = high = bits[0]
    for place in range(len(bits)):
        low, high = min(low, bits[place]), max(high, bits[place])
    top, total = np.int32(high if high >= 0 else low).view(np.float32), _ZERO
    for place in range(len(scores)):
        scores[place] = exp_of_negative(scores[place] - top)
        total += scores[place]
    scale = _ONE / total
    for place in range(len(scores)):
        scores[place] *= scale


@compiled_lean
def _mix(memory: tuple[int, int, int], slots: Places, shares: Floats, mixed: Floats, head: int) -> None:
    """Add some slots of the values (address, stride, bytes of an item), by their shares, to a head."""
    values, stride, item_bytes = memory
    start, whole = np.int64(mixed[head].ctypes.data), mixed.shape[1] // TILE_DIMS * TILE_DIMS
    for dim in range(0, whole, TILE_DIMS):
        own = values + dim * item_bytes, stride, item_bytes
        mix_values(own, slots.ctypes.data, len(slots), shares.ctypes.data, start + 4 * dim)
    rest = mixed.shape[1] - whole
    last = matrix_at(start + 4 * whole, 1, rest, mixed)
    for place in range(len(slots) if rest else 0):
        address, share = values + slots[place] * stride + whole * item_bytes, shares[place]
        if item_bytes == 4:
            row = matrix_at(address, 1, rest, mixed)
            for dim in range(rest):
                last[0, dim] += share * row[0, dim]
        else:
            halves = matrix_at(address, 1, rest, mixed.view(np.uint16))
            for dim in range(rest):
                last[0, dim] += share * np.uint32(np.uint32(halves[0, dim]) << 16).view(np.float32)
