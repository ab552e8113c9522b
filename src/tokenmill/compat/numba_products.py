"""Numba kernels for matmuls with float32 and bfloat16 weights.

A *tile* is ``TILE_ROWS`` rows of the weight, which are multiplied together (see ``tile_code``). The argument
``step`` is a record that describes one matmul, with its sizes and the raw addresses of its arrays. The factor
4 in address arithmetic is the size of a float32.

Deprecated: use ``tokenmill.kernels.cpu.pass_program``.
"""

from typing import Any

import numpy as np

from tokenmill.base.jit import compiled_lean
from tokenmill.compat.tile_code import AHEAD_BYTES, LANES, TILE_ROWS, TileCode, dot_lanes, instructions
from tokenmill.kernels.cpu.atomics import cgutils, matrix_at
from tokenmill.kernels.cpu.machine_code import LONG
from tokenmill.kernels.cpu.numba_ops import Floats

FLOAT32, BFLOAT16 = -1, -2
"""The codes of the weight kinds that are not quantized."""
MAX_COLUMNS = 768
"""Maximum columns of a tile, so that it stays in the L1 cache while all inputs are multiplied by it."""
PANEL = TILE_ROWS * MAX_COLUMNS
"""Number of floats at the start of the scratch memory that hold one unpacked tile."""
_LINE_BYTES = 64
_ZERO = np.float32(0)


def _rows(code: TileCode, address: Any, stride: Any, last: Any) -> list[Any]:
    """Return the addresses of a tile's rows. Rows beyond the row ``last`` repeat that row."""
    return [code.at(address, index, stride) for index in code.clamped(TILE_ROWS, last)]


@instructions
def tile_by_one(code: TileCode, tile: Any, inputs: Any, width: Any, sums: Any, ahead: Any) -> None:
    """Add the dot products of a tile (address, stride, last row) and one input to ``sums``.

    The same amount of memory is prefetched from the address ``ahead``.
    """
    step = 4 * LANES * TILE_ROWS
    code.add_lanes(
        dot_lanes(code, _rows(code, *tile), [inputs], width, (ahead, step, step // _LINE_BYTES)), sums
    )


@instructions
def tile_by_two(code: TileCode, tile: Any, inputs: Any, width: Any, sums: Any, ahead: Any) -> None:
    """Add the dot products of a tile and two inputs to ``sums``.

    ``ahead`` is a prefetch address and its stride in bytes.
    """
    code.add_lanes(dot_lanes(code, _rows(code, *tile), inputs, width, (*ahead, 1)), sums)


@instructions
def bfloat16_tile_by_one(code: TileCode, tile: Any, inputs: Any, width: Any, sums: Any) -> None:
    """Add the dot products of a bfloat16 tile and one input to ``sums``.

    The width must be a multiple of ``LANES``.
    """
    rows = _rows(code, *tile)
    totals = code.sums(TILE_ROWS)
    with cgutils.for_range(code.builder, code.builder.udiv(width, LONG(LANES))) as loop:
        numbers = code.load(code.at(inputs, loop.index, 4 * LANES))
        for total, row in zip(totals, rows, strict=True):
            code.add(total, code.load_bfloat16(code.at(row, loop.index, 2 * LANES)), numbers)
    code.add_lanes(totals, sums)


@instructions
def unpack_bfloat16(code: TileCode, values: Any, width: Any, outputs: Any) -> None:
    """Convert ``width`` bfloat16 values to float32. The width must be a multiple of ``LANES``."""
    with cgutils.for_range(code.builder, code.builder.udiv(width, LONG(LANES))) as loop:
        floats = code.load_bfloat16(code.at(values, loop.index, 2 * LANES))
        code.store(code.at(outputs, loop.index, 4 * LANES), floats)


@compiled_lean
def multiply(step: Any, first: int, end: int, num_tokens: int, scratch: Floats) -> None:
    """Multiply inputs [T, width] by the tiles [first, end) of a weight [size, width].

    A bias or the residual stream is added to the result.
    """
    outputs = matrix_at(step.outputs, num_tokens, step.size, scratch)
    sums = matrix_at(scratch.ctypes.data + 4 * PANEL, num_tokens + 1, TILE_ROWS, scratch)
    # With few tokens the matmul is memory-bound. Memory delivers six long runs of rows a fifth faster than
    # one, so the rows of a tile are then spread apart.
    row_gap = end - first if num_tokens <= 2 else 1
    for tile in range(end - first):
        row = first * TILE_ROWS + (tile if row_gap > 1 else tile * TILE_ROWS)
        # The last tile may have fewer rows. The negated floor division rounds up.
        num_rows = min(TILE_ROWS, -((row - step.size) // row_gap))
        for index in range(sums.size):
            scratch[0, PANEL + index] = _ZERO
        for column in range(0, step.width, MAX_COLUMNS):
            _add_tile(step, row, row_gap, num_rows - 1, column, num_tokens, np.int64(scratch.ctypes.data))
        for token in range(num_tokens):
            addends = matrix_at(step.added + token * step.added_stride + 4 * row, num_rows, row_gap, scratch)
            for index in range(num_rows):
                addend = addends[index, 0] if step.added else _ZERO
                outputs[token, row + index * row_gap] = sums[token, index] + addend


@compiled_lean
def _add_tile(step: Any, row: int, gap: int, last: int, column: int, num_tokens: int, panel: Any) -> None:
    """Add the dot products of a tile, whose rows are ``gap`` apart, and all inputs to the sums.

    The sums are stored in the scratch memory after ``panel``, the buffer for unpacked rows.
    """
    width = min(MAX_COLUMNS, step.width - column)
    stride = 4 * step.width
    inputs = step.inputs + 4 * column
    sums = panel + 4 * PANEL
    tile = step.weight + row * stride + 4 * column, gap * stride, last
    # rows are too short for the hardware prefetcher, so the next ones are prefetched explicitly
    column_bytes = TILE_ROWS * step.row_bytes // step.width
    ahead = step.weight + (row + TILE_ROWS) * step.row_bytes + column * column_bytes + AHEAD_BYTES
    if gap > 1:
        ahead = panel  # the hardware does prefetch long runs
    if step.kind == BFLOAT16:
        bfloat16_tile = step.weight + row * step.row_bytes + 2 * column, gap * step.row_bytes, last
        if num_tokens == 1:
            bfloat16_tile_by_one(bfloat16_tile, inputs, width, sums)
            return
        tile = panel, 4 * width, last
        for index in range(last + 1):
            unpack_bfloat16(bfloat16_tile[0] + index * bfloat16_tile[1], width, panel + index * tile[1])
    # Multiply two tokens at a time, and spread the prefetching evenly over those pairs.
    prefetch_stride = -(-LANES * column_bytes // max(num_tokens // 2, 1))
    for pair in range(num_tokens // 2):
        tile_by_two(
            tile,
            (inputs, inputs + stride),
            width,
            sums,
            (ahead + width // LANES * prefetch_stride * pair, prefetch_stride),
        )
        inputs = inputs + 2 * stride
        sums = sums + 8 * TILE_ROWS
    if num_tokens % 2:
        tile_by_one(tile, inputs, width, sums, ahead)
