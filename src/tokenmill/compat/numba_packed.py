"""Numba kernels for matmuls with quantized weights.

Two rows of the weight at a time are unpacked into the CPU's cache and multiplied by all inputs. Importing
this module loads Numba, which takes a while.

Deprecated: use ``tokenmill.kernels.cpu.panel_products``.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_numeric
from tokenmill.compat.vector_code import LANES, dot_int4, dot_int8, dots

Floats = npt.NDArray[np.float32]
INT8, INT4, NF4 = range(3)
BLOCK = 64
"""Number of quantized values that share one scale."""
HALF = 32
"""Bytes per block of 4-bit values, two values to a byte."""
_ZERO = np.float32(0)
_LOW_NIBBLE = np.uint8(15)
_FOUR = np.uint8(4)


class PackedArrays(NamedTuple):
    """The NumPy arrays of a quantized weight [N, K] (``packed_products.PackedWeight``)."""

    kind: int
    values: npt.NDArray[np.uint8]
    scales: Floats
    lows: Floats
    """The offset of each block of an int4 weight: a value is ``quantized * scale + low``."""
    pairs: Floats
    """[256, 2] lookup table from an NF4 byte to its two values."""


@compiled_numeric
def unpack_row(packed: PackedArrays, row: int, weight: Floats) -> None:
    """Unpack one row of a weight into ``weight``, whose length is K padded to whole blocks."""
    values, scales, lows, pairs = packed.values, packed.scales, packed.lows, packed.pairs
    for block in range(scales.shape[1]):
        scale = scales[row, block]
        start = block * BLOCK
        if packed.kind == INT8:
            for index in range(BLOCK):
                weight[start + index] = np.float32(np.int8(values[row, start + index])) * scale
        elif packed.kind == INT4:
            low = lows[row, block]
            for index in range(HALF):
                byte = values[row, block * HALF + index]
                weight[start + index] = np.float32(np.uint8(byte & _LOW_NIBBLE)) * scale + low
                weight[start + HALF + index] = np.float32(np.uint8(byte >> _FOUR)) * scale + low
        else:
            for index in range(HALF):
                byte = values[row, block * HALF + index]
                first, second = pairs[byte, 0], pairs[byte, 1]
                weight[start + 2 * index] = first
                weight[start + 2 * index + 1] = second
            for index in range(BLOCK):
                weight[start + index] *= scale


@compiled_numeric
def unpack(packed: PackedArrays, first: int, weights: Floats) -> None:
    """Unpack the rows from ``first`` on into ``weights`` [rows, K padded to whole blocks]."""
    for row in range(weights.shape[0]):
        unpack_row(packed, first + row, weights[row])


@compiled_numeric
def multiply(
    packed: PackedArrays, inputs: Floats, outputs: Floats, pair: Floats, first: int, end: int
) -> None:
    """Multiply inputs [T, K] by the weight's rows [first, end), into those columns of outputs [T, N].

    ``pair`` is scratch memory for two rows. If the number of rows is odd, the last is computed twice.
    """
    is_single_input = inputs.shape[0] == 1 and inputs.shape[1] % BLOCK == 0
    if is_single_input and packed.kind == INT8:
        _one_by_int8(packed, inputs[0], outputs[0], first, end)
        return
    if is_single_input and packed.kind == INT4:
        _one_by_int4(packed, inputs[0], outputs[0], pair[0], first, end)
        return
    for row in range(first, end, 2):
        second_row = min(row + 1, end - 1)
        unpack_row(packed, row, pair[0])
        unpack_row(packed, second_row, pair[1])
        _multiply_two(pair, inputs, outputs, row, second_row)


@compiled_numeric
def _one_by_int8(packed: PackedArrays, x: Floats, outputs: Floats, first: int, end: int) -> None:
    """Multiply one input of whole blocks [K] by rows of int8, without unpacking them."""
    num_blocks = packed.scales.shape[1]
    for row in range(first, end):
        outputs[row] = dot_int8(packed.values[row], packed.scales[row], x, num_blocks)


@compiled_numeric
def _one_by_int4(
    packed: PackedArrays, x: Floats, outputs: Floats, sums: Floats, first: int, end: int
) -> None:
    """Multiply one input of whole blocks [K] by rows of int4, without unpacking them.

    ``sums`` is scratch memory for the sum of each block of the input.
    """
    num_blocks = packed.scales.shape[1]
    lows = packed.lows
    for block in range(num_blocks):
        sums[block] = _ZERO
        for index in range(BLOCK):
            sums[block] += x[block * BLOCK + index]
    for row in range(first, end):
        total = dot_int4(packed.values[row], packed.scales[row], x, num_blocks)
        for block in range(num_blocks):
            total += lows[row, block] * sums[block]
        outputs[row] = total


@compiled_numeric
def _multiply_two(pair: Floats, inputs: Floats, outputs: Floats, row: int, other: int) -> None:
    """Multiply the inputs, four at a time, by two unpacked rows of the weight.

    The last group of four inputs may overlap the group before it.
    """
    first_weights, second_weights = pair[0], pair[1]
    num_inputs, width = inputs.shape
    num_steps = width // LANES
    for start in range(0, num_inputs, 4):
        t0 = min(start, max(num_inputs - 4, 0))
        t1 = min(t0 + 1, num_inputs - 1)
        t2 = min(t0 + 2, num_inputs - 1)
        t3 = min(t0 + 3, num_inputs - 1)
        products = dots(
            (first_weights, second_weights), (inputs[t0], inputs[t1], inputs[t2], inputs[t3]), num_steps
        )
        outputs[t0, row], outputs[t1, row], outputs[t2, row], outputs[t3, row] = products[:4]
        outputs[t0, other], outputs[t1, other], outputs[t2, other], outputs[t3, other] = products[4:]
    # Add the last columns, which do not fill a vector.
    for t in range(num_inputs if width % LANES else 0):
        for k in range(num_steps * LANES, width):
            outputs[t, row] += first_weights[k] * inputs[t, k]
            if other != row:
                outputs[t, other] += second_weights[k] * inputs[t, k]
