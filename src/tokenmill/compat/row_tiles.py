"""Vector code that multiplies rows of a ``PackedWeight`` by inputs that are rounded to integers.

Deprecated: use ``tokenmill.kernels.cpu.product_code``.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

from tokenmill.compat.numba_packed import BLOCK, HALF, INT4, INT8
from tokenmill.compat.tile_code import AHEAD_BYTES, LANES, TILE_ROWS, TileCode, dot_lanes, instructions
from tokenmill.kernels.cpu.atomics import cgutils, ir

_LINE_BYTES = 64
_FLOAT = ir.FloatType()
_BYTE = ir.IntType(8)
_LONG = ir.IntType(64)
_FLOATS = ir.VectorType(_FLOAT, LANES)
_BYTES = ir.VectorType(_BYTE, 2 * LANES)
_WORDS = ir.VectorType(ir.IntType(16), 2 * LANES)


def _gather_pairs(code: TileCode, pairs: Any, values: Any, count: int) -> Any:
    """Look up the pair of floats of each of ``count`` bytes, and return them as one vector."""
    if count == 1:
        byte = code.builder.zext(code.load(values, _BYTE), _LONG)
        return code.load(code.at(pairs, byte, 8), ir.VectorType(_FLOAT, 2))
    half = count // 2
    first_half, second_half = (
        _gather_pairs(code, pairs, code.at(values, start), half) for start in (0, half)
    )
    return code.shuffle(first_half, second_half, range(2 * count))


@instructions
def unpack_nf4(code: TileCode, packed: Any, first: Any, num_blocks: Any, outputs: Any) -> None:
    """Dequantize blocks of an NF4 weight (values, scales, lookup table) to floats."""
    with cgutils.for_range(code.builder, num_blocks) as loop:
        block = code.builder.add(first, loop.index)
        values = code.at(packed[0], block, HALF)
        scale = code.spread(code.at(packed[1], block, 4))
        for column in range(0, BLOCK, LANES):
            levels = _gather_pairs(code, packed[2], code.at(values, column // 2), LANES // 2)
            code.store(
                code.at(code.at(outputs, loop.index, 4 * BLOCK), column, 4), code.builder.fmul(levels, scale)
            )


def _load_integers(code: TileCode, kind: int, values: Any) -> list[Any]:
    """Load a block of a weight as vectors: int8 widened to 16 bits, int4 to bytes."""
    if kind == INT8:
        starts = range(0, BLOCK, 2 * LANES)
        return [code.builder.sext(code.load(code.at(values, start), _BYTES), _WORDS) for start in starts]
    nibble_pairs = code.load(values, ir.VectorType(_BYTE, HALF))
    low = code.builder.and_(nibble_pairs, nibble_pairs.type([15] * HALF))
    high = code.builder.lshr(nibble_pairs, nibble_pairs.type([4] * HALF))
    return [code.shuffle(low, high, range(start, start + 4 * LANES)) for start in range(0, BLOCK, 4 * LANES)]


@instructions
def round_to_bytes(code: TileCode, block: Any, outputs: Any) -> None:
    """Round a block of floats, in place, to int8 values times integer factors.

    The int8 values and then the factors are written to ``outputs``. Columns 2i, 2i + 1, 2i + 32 and 2i + 33
    share a 16-bit factor, because their products share a lane.
    """
    builder = code.builder
    floats = ir.VectorType(_FLOAT, BLOCK)
    values = code.load(code.at(block, 0), floats)
    # Give each column the largest magnitude among the four columns that share its factor.
    magnitudes = code.call(f"llvm.fabs.v{BLOCK}f32", floats, values)
    for bit in (1, HALF):
        partners = code.shuffle(magnitudes, magnitudes, [column ^ bit for column in range(BLOCK)])
        magnitudes = builder.select(builder.fcmp_ordered(">", magnitudes, partners), magnitudes, partners)
    # factor = floor(magnitude / 127) + 1, so that each value divided by its factor fits into int8.
    factors = code.call(
        f"llvm.floor.v{BLOCK}f32", floats, builder.fmul(magnitudes, floats([1 / 127] * BLOCK))
    )
    factors = builder.fadd(factors, floats([1.0] * BLOCK))
    quantized = code.call(f"llvm.rint.v{BLOCK}f32", floats, builder.fdiv(values, factors))
    code.store(code.at(block, 0), builder.fmul(quantized, factors))
    code.store(code.at(outputs, 0), builder.fptosi(quantized, ir.VectorType(_BYTE, BLOCK)))
    lane_factors = code.shuffle(factors, factors, range(0, BLOCK, 2))
    code.store(code.at(outputs, BLOCK), builder.fptosi(lane_factors, ir.VectorType(_WORDS.element, HALF)))


def _block_dot(code: TileCode, kind: int, weights: Sequence[Any], inputs: Any) -> Any:
    """Multiply a block of a weight by a block of rounded inputs. The sums in the lanes are exact."""
    input_vectors = [
        code.load(code.at(inputs, step, 4 * LANES), vector.type) for step, vector in enumerate(weights)
    ]
    sums = functools.reduce(code.builder.add, map(code.multiply_pairs, weights, input_vectors))
    return sums if kind == INT8 else code.multiply_pairs(sums, code.load(code.at(inputs, BLOCK), _WORDS))


def _integer_dots(
    code: TileCode, kind: int, packed: Any, rows: Sequence[Any], inputs: Sequence[Any]
) -> list[Any]:
    """Return the lane-wise dot products of quantized rows, given by index, and rounded inputs.

    The sum of each block is exact.
    """
    builder = code.builder
    values, scales, lows, num_blocks, _ = packed
    first_blocks = [builder.mul(row, num_blocks) for row in rows]
    block_bytes = BLOCK if kind == INT8 else HALF
    # An int4 weight is scale * integer + low. The sums start with the share of the lows.
    if kind == INT4:
        block_sums = [code.at(address, num_blocks, 2 * BLOCK) for address in inputs]
        sums = dot_lanes(code, [code.at(lows, first, 4) for first in first_blocks], block_sums, num_blocks)
    else:
        sums = code.sums(len(inputs) * len(rows))
    prefetch_start = code.at(
        code.at(code.at(values, first_blocks[0], block_bytes), num_blocks, TILE_ROWS * block_bytes),
        AHEAD_BYTES,
    )
    with cgutils.for_range(builder, num_blocks) as loop:
        code.prefetch(
            code.at(prefetch_start, loop.index, len(rows) * block_bytes),
            -(-len(rows) * block_bytes // _LINE_BYTES),
        )
        for row_index, first_block in enumerate(first_blocks):
            block = builder.add(first_block, loop.index)
            weights = _load_integers(code, kind, code.at(values, block, block_bytes))
            scale = code.spread(code.at(scales, block, 4))
            for total, address in zip(sums[row_index :: len(rows)], inputs, strict=True):
                start = code.at(address, loop.index, 2 * BLOCK)
                code.add(total, builder.sitofp(_block_dot(code, kind, weights, start), _FLOATS), scale)
    return sums


def _integer_tile(num_rows: int, num_inputs: int) -> Callable[..., None]:
    """Build a function that adds the dot products of quantized rows and rounded inputs to sums.

    Its arguments are a weight (values, scales, lows, blocks per row, kind), the first row, the last row
    relative to the first, the inputs (address, stride), and the sums.
    """

    def emit(code: TileCode, packed: Any, row: Any, last: Any, inputs: Any, sums: Any) -> None:
        rows = [row, *(code.builder.add(row, offset) for offset in code.clamped(num_rows, last)[1:])]
        input_addresses = [code.at(inputs[0], index, inputs[1]) for index in range(num_inputs)]
        for kind in (INT8, INT4):
            with code.builder.if_then(code.builder.icmp_signed("==", packed[4], _LONG(kind))):
                code.add_lanes(_integer_dots(code, kind, packed, rows, input_addresses), sums)

    return instructions(emit)


integer_tile_by_one = _integer_tile(TILE_ROWS, 1)
integer_row_by_four = _integer_tile(1, 4)
integer_row_by_eight = _integer_tile(1, 8)
