"""Numba kernels for the steps of a decoder's forward pass: matrix products, norms, attention.

A step is a record of addresses and sizes; ``pass_program`` makes and runs them. Each kernel here does the
units ``first … end`` of a step. Activations are contiguous float32; for int8 or int4 weights they are rounded
to integers, which at least halves the instructions of a product.

Shapes: T tokens, K columns and N rows of a weight, D head_dim, G heads that share keys.
"""

from typing import Any

import numpy as np

from tokenmill.kernels.cpu.atomics import matrix_at
from tokenmill.kernels.cpu.numba_ops import Floats, Places, exp_of_negative, rms_norm, swiglu
from tokenmill.kernels.cpu.numba_packed import BLOCK, INT4, NF4
from tokenmill.kernels.cpu.paged_attention import copy_row, rotate_row
from tokenmill.kernels.cpu.tile_code import (
    AHEAD_BYTES,
    LANES,
    TILE_DIMS,
    TILE_HEADS,
    TILE_KEYS,
    TILE_ROWS,
    bfloat16_tile_by_one,
    integer_row_by_eight,
    integer_row_by_four,
    integer_tile_by_one,
    mix_heads,
    mix_values,
    prefetch,
    round_to_bytes,
    score_heads,
    score_keys,
    tile_by_one,
    tile_by_two,
    unpack_bfloat16,
    unpack_nf4,
)
from tokenmill.native import compiled_lean, compiled_numeric

_ANY = ("operation", "inputs", "outputs", "width", "size")
_PRODUCT = ("weight", "kind", "row_bytes", "scales", "lows", "added", "added_stride", "stride")
_ATTENTION = ("new_keys", "new_values", "keys", "values", "group")
STEP = np.dtype([*((name, np.int64) for name in (*_ANY, *_PRODUCT, *_ATTENTION)), ("eps", np.float64)], True)
FLOAT32, BFLOAT16 = -1, -2
"""Kinds of weights that are not packed."""
MAX_COLUMNS = 12 * BLOCK
"""Columns of a tile, which stays in the L1 cache while it is multiplied by all inputs."""
PANEL = TILE_ROWS * MAX_COLUMNS
_MIXED_KEYS = 32
"""Values that stay in the L1 cache while all heads mix them."""
_MAX_INTEGER = np.float32(32767)
_ZERO, _ONE = np.float32(0), np.float32(1)


@compiled_lean
def multiply(step: Any, first: int, end: int, num_tokens: int, scratch: Floats) -> None:
    """Inputs [T, width] by tiles of a weight [size, width], plus a bias or the residual stream."""
    outputs = matrix_at(step.outputs, num_tokens, step.size, scratch)
    sums = matrix_at(scratch.ctypes.data + 4 * PANEL, num_tokens + 1, TILE_ROWS, scratch)
    # few tokens wait for memory, which delivers six long runs of rows a fifth faster than one
    gap = end - first if num_tokens <= 2 and step.kind != NF4 else 1
    for tile in range(end - first):
        row = first * TILE_ROWS + (tile if gap > 1 else tile * TILE_ROWS)
        count = min(TILE_ROWS, -((row - step.size) // gap))
        for place in range(sums.size):
            scratch[0, PANEL + place] = _ZERO
        for column in range(0, step.width, MAX_COLUMNS):
            _add_tile(step, row, gap, count - 1, column, num_tokens, np.int64(scratch.ctypes.data))
        for token in range(num_tokens):
            added = matrix_at(step.added + token * step.added_stride + 4 * row, count, gap, scratch)
            for place in range(count):
                before = added[place, 0] if step.added else _ZERO
                outputs[token, row + place * gap] = sums[token, place] + before


@compiled_lean
def _add_tile(step: Any, row: int, gap: int, last: int, column: int, num_tokens: int, panel: Any) -> None:
    """Add products of a tile, its rows ``gap`` apart, to the sums behind the panel of unpacked rows."""
    width, stride = min(MAX_COLUMNS, step.width - column), 4 * step.width
    inputs, sums = step.inputs + 4 * column, panel + 4 * PANEL
    tile = step.weight + row * stride + 4 * column, gap * stride, last
    # rows are too short for the hardware prefetcher, so the next ones are prefetched explicitly
    column_bytes = TILE_ROWS * step.row_bytes // step.width
    ahead = step.weight + (row + TILE_ROWS) * step.row_bytes + column * column_bytes + AHEAD_BYTES
    if gap > 1:
        ahead = panel  # the hardware does prefetch long runs
    if step.kind == BFLOAT16:
        stored = step.weight + row * step.row_bytes + 2 * column, gap * step.row_bytes, last
        if num_tokens == 1:
            bfloat16_tile_by_one(stored, inputs, width, sums)
            return
        tile = panel, 4 * width, last
        for place in range(last + 1):
            unpack_bfloat16(stored[0] + place * stored[1], width, panel + place * tile[1])
    elif step.kind == NF4:
        packed, row_blocks = (step.weight, step.scales, step.lows), -(-step.width // BLOCK)
        block = row * row_blocks + column // BLOCK
        num_blocks = -(-width // BLOCK)
        tile = panel, 4 * BLOCK * num_blocks, last
        for place in range(last + 1):
            unpack_nf4(packed, block + place * row_blocks, num_blocks, panel + place * tile[1])
    pace = -(-LANES * column_bytes // max(num_tokens // 2, 1))
    for pair in range(num_tokens // 2):
        tile_by_two(
            tile, (inputs, inputs + stride), width, sums, (ahead + width // LANES * pace * pair, pace)
        )
        inputs, sums = inputs + 2 * stride, sums + 8 * TILE_ROWS
    if num_tokens % 2:
        tile_by_one(tile, inputs, width, sums, ahead)


@compiled_numeric
def round_inputs(step: Any, token: int, like: Floats) -> None:
    """Write a token's inputs as integers, followed by floats: the sum of each block, and the scale."""
    num_blocks, start = -(-step.width // BLOCK), step.outputs + token * step.stride
    inputs = matrix_at(step.inputs + 4 * token * step.width, 1, step.width, like)
    integers = matrix_at(start, num_blocks, BLOCK, like.view(np.int16))
    floats = matrix_at(start + 2 * BLOCK * num_blocks, 1, num_blocks + 1, like)
    bits, top = inputs.view(np.uint32), np.uint32(0)
    for place in range(step.width):  # as integers, which vector instructions compare, and NaN is the largest
        top = max(top, np.uint32(bits[0, place] & 0x7FFFFFFF))
    scale = floats[0, num_blocks] = np.uint32(top).view(np.float32) / _MAX_INTEGER
    for place in range(step.width):
        like[0, place] = np.rint(inputs[0, place] / scale) if scale > _ZERO else _ZERO
    for place in range(step.width, integers.size):
        like[0, place] = _ZERO
    rounded = matrix_at(like.ctypes.data, num_blocks, BLOCK, like)
    for block in range(num_blocks):
        if step.kind == INT4:
            round_to_bytes(like.ctypes.data + 4 * BLOCK * block, start + 2 * BLOCK * block)
        else:
            for place in range(BLOCK):
                integers[block, place] = np.int32(rounded[block, place])
        total = _ZERO
        for place in range(BLOCK):
            total += rounded[block, place]
        floats[0, block] = total


@compiled_lean
def multiply_integers(step: Any, first: int, end: int, num_tokens: int, scratch: Floats) -> None:
    """As ``multiply``, for a weight of int8 or int4 and the outputs of ``round_inputs``."""
    for row in range(first * TILE_ROWS, end * TILE_ROWS, TILE_ROWS):
        token = 0
        while token < num_tokens:
            left = num_tokens - token
            count = 8 if left >= 8 else min(left, 4) if left > 2 else 1
            _integer_tile(step, row, token, count, scratch)
            token += count


@compiled_lean
def _integer_tile(step: Any, row: int, token: int, num_tokens: int, sums: Floats) -> None:
    """Products of one tile and one, three, four or eight tokens."""
    num_blocks, count = -(-step.width // BLOCK), min(TILE_ROWS, step.size - row)
    packed = step.weight, step.scales, step.lows, num_blocks, step.kind
    inputs, spacing = (step.inputs + token * step.stride, step.stride), 4 if num_tokens == 3 else num_tokens
    for place in range(8 * TILE_ROWS):
        sums[0, place] = _ZERO
    if num_tokens == 1:
        integer_tile_by_one(packed, row, count - 1, inputs, sums.ctypes.data)
    elif num_tokens == 8:
        for place in range(count):
            integer_row_by_eight(packed, row + place, 0, inputs, sums.ctypes.data + 32 * place)
    else:
        for place in range(count):
            integer_row_by_four(packed, row + place, 0, inputs, sums.ctypes.data + 16 * place)
    for each in range(token, token + num_tokens):
        scale = matrix_at(step.inputs + each * step.stride + (2 * BLOCK + 4) * num_blocks, 1, 1, sums)[0, 0]
        outputs = matrix_at(step.outputs + 4 * (each * step.size + row), 1, count, sums)
        added = matrix_at(step.added + each * step.added_stride + 4 * row, 1, count, sums)
        for place in range(count):
            found = sums[0, place * spacing + each - token] * scale
            outputs[0, place] = found + (added[0, place] if step.added else _ZERO)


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
    copy_row(key, matrix_at(step.keys + slot * stride, heads, width, turns))
    copy_row(value, matrix_at(step.values + slot * stride, heads, width, turns))


@compiled_lean
def attend(step: Any, token: int, key_head: int, slots: Places, scratch: Floats) -> None:
    """Attention of the G heads of a token that share a head of keys, to some slots."""
    count, head_bytes = len(slots), 4 * step.width
    offset, stride = (token * step.size + key_head) * step.group * head_bytes, step.size * head_bytes
    keys, values = step.keys + key_head * head_bytes, step.values + key_head * head_bytes
    scores = matrix_at(scratch.ctypes.data, step.group, count + TILE_KEYS, scratch)
    for place in range(scores.size):
        scratch[0, place] = _ZERO
    num_tiled = 0 if step.width % TILE_DIMS else step.group - step.group % TILE_HEADS
    for first in range(0, count, TILE_KEYS):
        for place in range(first + TILE_KEYS, min(first + 2 * TILE_KEYS, count)):
            prefetch(keys + slots[place] * stride, head_bytes)
        tile, last = slots.ctypes.data + 8 * first, count - first - 1
        for head in range(step.group):
            query = step.inputs + offset + head * head_bytes, head_bytes
            outputs = np.int64(scores[head].ctypes.data) + 4 * first, scores.strides[0]
            if head >= num_tiled:
                score_keys((keys, stride), tile, last, query[0], step.width, outputs[0])
            elif head % TILE_HEADS == 0:
                score_heads((keys, stride), tile, last, query, step.width, outputs)
    mixed = matrix_at(step.outputs + offset, step.group, step.width, scratch)
    for head in range(step.group):
        _softmax(scores[head, :count])
        for dim in range(step.width):
            mixed[head, dim] = _ZERO
    for first in range(0, count, _MIXED_KEYS):
        part = slots[first : first + _MIXED_KEYS]
        for head in range(0, num_tiled, TILE_HEADS):
            shares = np.int64(scores[head].ctypes.data) + 4 * first, scores.strides[0]
            for start in range(0, head_bytes, 4 * TILE_DIMS):
                result = step.outputs + offset + head * head_bytes + start, head_bytes
                mix_heads((values + start, stride), part.ctypes.data, len(part), shares, result)
        for head in range(num_tiled, step.group):
            _mix(values, stride, part, scores[head, first:], mixed, head)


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
def _mix(values: int, stride: int, slots: Places, shares: Floats, mixed: Floats, head: int) -> None:
    """Add the values of some slots, by their shares, to a head of the result [G, D]."""
    rest = mixed.shape[1] % TILE_DIMS
    start, whole_bytes = np.int64(mixed[head].ctypes.data), 4 * (mixed.shape[1] - rest)
    for offset in range(0, whole_bytes, 4 * TILE_DIMS):
        mix_values(
            (values + offset, stride), slots.ctypes.data, len(slots), shares.ctypes.data, start + offset
        )
    last = matrix_at(start + whole_bytes, 1, rest, mixed)
    for place in range(len(slots) if rest else 0):
        row, share = matrix_at(values + slots[place] * stride + whole_bytes, 1, rest, mixed), shares[place]
        for dim in range(rest):
            last[0, dim] += share * row[0, dim]
