"""Triton kernels for weights that are quantized to four or eight bits.

``packed_products`` defines the formats and launches these kernels. They unpack the weight in registers and
accumulate in float32. Tile sizes depend only on the shapes. Nothing is autotuned and nothing waits for the
device, so CUDA graphs can capture a launch.

Shapes: N rows of a weight, K columns, B blocks of a row, T inputs. ``BLOCK`` is the number of values per
quantization block, ``NUM_BLOCKS`` is B, and ``BLOCKS`` is the number of blocks per tile.
"""

from typing import Any

from tokenmill.kernels.jit import Value, constexpr, jit, tl

_TILES = (
    # inputs, rows, blocks, warps, stages
    (16, 32, 4, 4, 3),
    (32, 32, 4, 4, 3),
    (64, 64, 2, 4, 3),
    (128, 128, 1, 8, 3),
)
"""Tile sizes of ``matmul_kernel``, by the number of inputs.

With few inputs, the matmul is memory-bound. Tiles with few rows then give every multiprocessor a program, and
many blocks per tile keep loads in flight. With many inputs, it is bound by the tensor cores, and large tiles
unpack each weight less often.
"""
_FLOAT32_TILE = (32, 32, 1, 4, 2)
"""The tile for float32, which does not use tensor cores. Larger tiles do not fit in the registers."""


def matmul_tiles(num_inputs: int, *, is_float32: bool) -> dict[str, int]:
    """Return the tile sizes and launch options of ``matmul_kernel`` for a number of inputs.

    >>> [matmul_tiles(count, is_float32=False)["INPUTS"] for count in (5, 17, 256)]
    [16, 32, 128]
    """
    tile = next((tile for tile in _TILES if num_inputs <= tile[0]), _TILES[-1])
    names = ("INPUTS", "ROWS", "BLOCKS", "num_warps", "num_stages")
    return dict(zip(names, _FLOAT32_TILE if is_float32 else tile, strict=True))


@jit
def _unpack_tile(
    values: Value, scales: Value, lows: Value, rows: Value, first: Value, NUM_BLOCKS: constexpr,
    KIND: constexpr, ROWS: constexpr, BLOCKS: constexpr, BLOCK: constexpr,
) -> Any:  # fmt: skip
    """Unpack a float32 tile [ROWS, BLOCKS · BLOCK] of the weight, starting at block ``first``.

    Beyond the end of a row, the row's last block is repeated.
    """
    block_indices = tl.minimum(first + tl.arange(0, BLOCKS), NUM_BLOCKS - 1)
    blocks = rows.to(tl.int64)[:, None, None] * NUM_BLOCKS + block_indices[None, :, None]
    scale = tl.load(scales + blocks)
    if KIND == "int8":
        stored = tl.load(values + blocks * BLOCK + tl.arange(0, BLOCK)[None, None, :])
        weights = stored.to(tl.int8, bitcast=True).to(tl.float32) * scale
    else:
        stored = tl.load(values + blocks * (BLOCK // 2) + tl.arange(0, BLOCK // 2)[None, None, :])
        if KIND == "int4":  # the low bits hold the first half of a block
            halves = tl.permute(tl.join(stored & 15, stored >> 4), (0, 1, 3, 2))
            codes = tl.reshape(halves, (ROWS, BLOCKS, BLOCK))
            weights = codes.to(tl.float32) * scale + tl.load(lows + blocks)
        else:  # nf4: the high bits hold the even columns, and ``lows`` is the lookup table
            codes = tl.reshape(tl.join(stored >> 4, stored & 15), (ROWS, BLOCKS, BLOCK))
            weights = tl.load(lows + codes.to(tl.int32)) * scale
    return tl.reshape(weights, (ROWS, BLOCKS * BLOCK))


@jit
def matmul_kernel(
    inputs: Value, values: Value, scales: Value, lows: Value, outputs: Value, num_inputs: Value,
    num_rows: Value, width: Value, NUM_BLOCKS: constexpr, KIND: constexpr, INPUTS: constexpr,
    ROWS: constexpr, BLOCKS: constexpr, BLOCK: constexpr,
) -> None:  # fmt: skip
    """Compute one tile of the outputs [T, N] on tensor cores.

    The kernel computes W xᵀ, because Hopper takes only the left operand from registers. Neighbouring programs
    share their inputs, which are larger than the packed rows.
    """
    rows = tl.program_id(0) * ROWS + tl.arange(0, ROWS)
    tokens = (tl.program_id(1) * INPUTS + tl.arange(0, INPUTS)).to(tl.int64)[None, :]
    clamped_rows = tl.minimum(rows, num_rows - 1)
    acc = tl.zeros((ROWS, INPUTS), tl.float32)
    for first_block in range(0, NUM_BLOCKS, BLOCKS):
        columns = first_block * BLOCK + tl.arange(0, BLOCKS * BLOCK)[:, None]
        inside = (columns < width) & (tokens < num_inputs)
        x = tl.load(inputs + tokens * width + columns, mask=inside, other=0.0)
        weights = _unpack_tile(
            values, scales, lows, clamped_rows, first_block, NUM_BLOCKS, KIND, ROWS, BLOCKS, BLOCK
        )
        acc = tl.dot(weights.to(x.dtype), x, acc, input_precision="ieee")
    is_output = (rows[:, None] < num_rows) & (tokens < num_inputs)
    tl.store(outputs + tokens * num_rows + rows[:, None], acc.to(outputs.dtype.element_ty), mask=is_output)


@jit
def vector_kernel(
    inputs: Value, values: Value, scales: Value, lows: Value, outputs: Value, num_rows: Value, width: Value,
    NUM_BLOCKS: constexpr, KIND: constexpr, ROWS: constexpr, BLOCKS: constexpr, BLOCK: constexpr,
) -> None:  # fmt: skip
    """Compute ``ROWS`` outputs of one input, without tensor cores.

    A program can then have few rows, so that there are many programs to run in parallel.
    """
    token = tl.program_id(0)
    rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    clamped_rows = tl.minimum(rows, num_rows - 1)
    acc = tl.zeros((ROWS, BLOCKS * BLOCK), tl.float32)
    for first_block in range(0, NUM_BLOCKS, BLOCKS):
        columns = first_block * BLOCK + tl.arange(0, BLOCKS * BLOCK)[None, :]
        x = tl.load(inputs + token * width + columns, mask=columns < width, other=0.0)
        weights = _unpack_tile(
            values, scales, lows, clamped_rows, first_block, NUM_BLOCKS, KIND, ROWS, BLOCKS, BLOCK
        )
        acc += weights * x.to(tl.float32)
    sums = tl.sum(acc, axis=1).to(outputs.dtype.element_ty)
    tl.store(outputs + token * num_rows + rows, sums, mask=rows < num_rows)


@jit
def unpack_kernel(
    values: Value, scales: Value, lows: Value, outputs: Value, num_rows: Value, width: Value,
    NUM_BLOCKS: constexpr, KIND: constexpr, ROWS: constexpr, BLOCKS: constexpr, BLOCK: constexpr,
) -> None:  # fmt: skip
    """Dequantize one tile of the weight [N, K] to the dtype of ``outputs``."""
    rows = tl.program_id(0) * ROWS + tl.arange(0, ROWS)
    first_block = tl.program_id(1) * BLOCKS
    clamped_rows = tl.minimum(rows, num_rows - 1)
    weights = _unpack_tile(
        values, scales, lows, clamped_rows, first_block, NUM_BLOCKS, KIND, ROWS, BLOCKS, BLOCK
    )
    columns = first_block * BLOCK + tl.arange(0, BLOCKS * BLOCK)[None, :]
    inside = (rows[:, None] < num_rows) & (columns < width)
    pointers = outputs + rows.to(tl.int64)[:, None] * width + columns
    tl.store(pointers, weights.to(outputs.dtype.element_ty), mask=inside)
