"""Code generators for causal attention and GELU in float32 on a CPU, with their backward passes.

``training_ops`` imports this module lazily and launches its kernels. They are written in the language of
``step_code``, so the functions here emit LLVM instructions. Addresses are in bytes.

Attention works on one head and one tile of queries at a time, so that the attention weights stay in the
cache. The weights are stored as [keys, queries], which gives each vector lane its own softmax. The backward
pass recomputes them, and uses the formulas of ``attention.attention_backward``. The order of a sum depends
neither on memory addresses nor on the other heads.
"""

import ctypes
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

from tokenmill.kernels.cpu.machine_code import LANES, Code, compile_function, host
from tokenmill.kernels.cpu.row_code import normal_cdf
from tokenmill.kernels.cpu.step_code import StepCode, Value
from tokenmill.kernels.sizes import CPU_QUERY_TILE as TILE

_TILE_BYTES = 4 * TILE
_MAX_ARRAYS = 7  # the backward pass has four inputs and three gradients
_MIN_EXPONENT = -40.0  # smaller weights become zero: masked keys must not count, and subnormals are slow
_AHEAD_ROWS = 4  # prefetch distance of attention
_AHEAD_BYTES = 4096  # prefetch distance of GELU, because the hardware prefetcher stops at the end of a page


def launch(emit: Callable[..., None], integers: Sequence[int], **constants: int) -> None:
    """Compile ``emit(step, *integers, **constants)`` on first use, and run it.

    The integers are sizes and addresses that are passed at run time. The constants are compiled in.
    """
    table = (ctypes.c_int64 * len(integers))(*integers)
    _compile(emit, len(integers), tuple(constants.items()))(ctypes.addressof(table))


@functools.cache
def _compile(emit: Callable[..., None], count: int, constants: tuple[tuple[str, int], ...]) -> Any:
    def emit_function(code: Code, table: Any) -> None:
        emit(StepCode(code, table, None), *map(Value(code, table).integer, range(count)), **dict(constants))

    return compile_function(emit_function, host())


def gelu(step: StepCode, size: Value, *arrays: Value, is_backward: bool) -> None:
    """Emit GELU or its backward pass, over ``size`` floats.

    The forward pass takes the arrays (x, out) and writes x Φ(x). The backward pass takes (x, g, out) and
    writes g (Φ(x) + x φ(x)).
    """

    def one_vector(offset: Value, count: int) -> None:
        for array in arrays:
            (array + offset + _AHEAD_BYTES).prefetch(1)
        x = (arrays[0] + offset).floats(count)
        if not is_backward:
            (arrays[1] + offset).store(x * normal_cdf(step, x))
        else:
            derivative = (x * (2 * math.pi) ** -0.5).times_plus((x * x * -0.5).exp(), normal_cdf(step, x))
            (arrays[2] + offset).store(derivative * (arrays[1] + offset).floats(count))

    step.across(size, one_vector)


def attention(step: StepCode, *integers: Value, head_dim: int, is_backward: bool) -> None:
    """Emit the forward or backward pass of causal attention for all heads.

    The integers are the batch size B, the sequence length S, the number of heads N, the address of the
    scratch memory, and the addresses of the arrays [B, S, N, D].
    """
    batch_size, seq_len, num_heads, scratch, *arrays = integers
    head = _Head(step, seq_len, num_heads, scratch, head_dim)
    emit = head.backward if is_backward else head.forward

    def one_head(index: Value) -> None:
        offset = (index // num_heads * seq_len * num_heads + index % num_heads) * (4 * head_dim)
        emit(*(array + offset for array in arrays))

    step.loop((0, batch_size * num_heads, 1), one_head)


class _Head:
    """Emits the attention of one head, using scratch memory of ``count_scratch_values`` floats.

    The methods' argument ``first`` is the first query of the current tile.
    """

    def __init__(self, step: StepCode, seq_len: Value, num_heads: Value, scratch: Value, dim: int) -> None:
        self.step = step
        self.seq_len = seq_len
        self.dim = dim
        self.row_bytes = 4 * dim
        self.stride = num_heads * self.row_bytes  # distance between a head's rows in the original arrays
        # The scratch memory holds the weights [S, TILE], their gradient [S, TILE], and the copies [S, D].
        self.weights = scratch
        self.grad_scores = scratch + seq_len * _TILE_BYTES
        self.copies = [
            scratch + seq_len * (2 * _TILE_BYTES + index * self.row_bytes) for index in range(_MAX_ARRAYS)
        ]
        self.transposed = step.stack(dim * _TILE_BYTES)  # one tile of rows as [D, TILE]

    def forward(self, *arrays: Value) -> None:
        """Emit the forward pass. The arrays are the queries, keys, values and the output."""
        query, key, value, out = self.copies[:4]

        def one_tile(first: Value) -> None:
            self._softmax(query, key, first)
            self._sum_over_keys(out, self.weights, value, first)

        self._run_on_copies(arrays, 3, one_tile)

    def backward(self, *arrays: Value) -> None:
        """Emit the backward pass.

        The arrays are the queries, keys, values and the output's gradient, followed by the three gradients to
        write.
        """
        query, key, value, grad, grad_query, grad_key, grad_value = self.copies

        def one_tile(first: Value) -> None:
            self._softmax(query, key, first)  # P
            self._dot_products(self.grad_scores, grad, value, first)  # dP = dO Vᵀ, already divided by √D
            self._softmax_backward(first)  # dS
            self._sum_over_keys(grad_query, self.grad_scores, key, first)  # dQ = dS K
            self._sum_over_queries(grad_key, self.grad_scores, query, first)  # dK += dSᵀ Q
            self._sum_over_queries(grad_value, self.weights, grad, first)  # dV += Pᵀ dO

        self._run_on_copies(arrays, 4, one_tile)

    def _run_on_copies(self, arrays: Sequence[Value], num_inputs: int, one_tile: Callable[..., None]) -> None:
        """Copy the inputs to contiguous scratch memory, run all tiles, and copy the results back.

        In the original arrays, a head's rows are often a power of two apart, and would evict each other from
        the cache.
        """
        arrays_and_copies = list(zip(arrays, self.copies, strict=False))

        def read(row: Value) -> None:
            for array in arrays:
                (array + (row + _AHEAD_ROWS) * self.stride).prefetch(self.row_bytes)
            for array, copy in arrays_and_copies[:num_inputs]:
                (copy + row * self.row_bytes).store((array + row * self.stride).floats(self.dim))
            for _, copy in arrays_and_copies[num_inputs:]:
                (copy + row * self.row_bytes).store(self.step.constant(0.0, self.dim))

        def write(row: Value) -> None:
            for array, copy in arrays_and_copies[num_inputs:]:
                (array + row * self.stride).store((copy + row * self.row_bytes).floats(self.dim))

        self.step.loop((0, self.seq_len, 1), read)
        self.step.loop((0, self.seq_len, TILE), one_tile)
        self.step.loop((0, self.seq_len, 1), write)

    def _softmax(self, query: Value, key: Value, first: Value) -> None:
        """Write the causal attention weights of one tile of queries to ``self.weights``."""
        step = self.step
        self._dot_products(self.weights, query, key, first)
        for row in range(1, TILE):  # causal mask: hide each key of the tile from the queries before it
            (self.weights + (first + row) * _TILE_BYTES).store(step.constant(-math.inf, row))
        # Three loops over the keys that the tile sees: find the maxima, exponentiate, and normalise.
        key_rows = (self.weights, self.weights + (first + TILE) * _TILE_BYTES, _TILE_BYTES)
        [max_scores] = step.loop(
            key_rows, lambda at, so_far: [so_far.at_least(at.floats(TILE))], [self.weights.floats(TILE)]
        )

        def exponentiate(at: Value, total: Value) -> list[Value]:
            exponent = at.floats(TILE) - max_scores
            power = exponent.if_below(_MIN_EXPONENT, 0.0, exponent.exp())
            at.store(power)
            return [total + power]

        [total] = step.loop(key_rows, exponentiate, [step.constant(0.0, TILE)])
        inverse = step.constant(1.0) / total
        step.loop(key_rows, lambda at: at.store(at.floats(TILE) * inverse))

    def _softmax_backward(self, first: Value) -> None:
        """Turn the gradient of the weights into that of the scores, in place: w (g - Σ g w)."""

        def add(offset: Value, total: Value) -> list[Value]:
            grad = (self.grad_scores + offset).floats(TILE)
            return [grad.times_plus((self.weights + offset).floats(TILE), total)]

        def write(offset: Value) -> None:
            at = self.grad_scores + offset
            at.store((at.floats(TILE) - weighted_mean) * (self.weights + offset).floats(TILE))

        key_offsets = (0, (first + TILE) * _TILE_BYTES, _TILE_BYTES)
        [weighted_mean] = self.step.loop(key_offsets, add, [self.step.constant(0.0, TILE)])
        self.step.loop(key_offsets, write)

    def _dot_products(self, out: Value, query_rows: Value, key_rows: Value, first: Value) -> None:
        """Write the dot products [keys, TILE] of the rows of two matrices [S, D], divided by √D."""

        def transpose(row: Value, dim: Value) -> None:
            source = query_rows + (first + row) * self.row_bytes + dim * 4
            rows = [(source + index * self.row_bytes).floats(LANES) for index in range(LANES)]
            for index, column in enumerate(_transpose(rows)):
                (self.transposed + row * 4 + (dim + index) * _TILE_BYTES).store(column * self.dim**-0.5)

        loop = self.step.loop
        loop((0, TILE, LANES), lambda row: loop((0, self.dim, LANES), functools.partial(transpose, row)))
        sizes = (first + TILE, self.dim, TILE)
        self._matmul(out, (key_rows, self.row_bytes, 4), self.transposed, sizes, adds=False)

    def _sum_over_keys(self, out: Value, factors: Value, rows: Value, first: Value) -> None:
        """For each query of the tile, write the sum of the keys' ``rows``, weighted by ``factors``."""
        sizes = (TILE, first + TILE, self.dim)
        self._matmul(out + first * self.row_bytes, (factors, 4, _TILE_BYTES), rows, sizes, adds=False)

    def _sum_over_queries(self, out: Value, factors: Value, rows: Value, first: Value) -> None:
        """For each key, add the sum of the tile's query ``rows``, weighted by ``factors``, to ``out``."""
        sizes = (first + TILE, TILE, self.dim)
        self._matmul(out, (factors, _TILE_BYTES, 4), rows + first * self.row_bytes, sizes, adds=True)

    def _matmul(
        self, out: Value, left: tuple[Value, int, int], right: Value, sizes: Sequence[Any], *, adds: bool
    ) -> None:
        """Multiply a strided matrix [M, K] by a contiguous matrix [K, N], and write or add to ``out``.

        ``left`` is (address, row stride, column stride), and ``sizes`` is (M, K, N).
        """
        step = self.step
        address, row_stride, inner_stride = left
        num_rows, num_inner, width = sizes
        block_rows = 8 if step.code.processor.lanes == LANES else 2  # the sums fill half of the registers

        def one_block(row: Value, column: Value, count: int) -> None:
            def add(inner: Value, *sums: Value) -> list[Value]:
                values = (right + (inner * width + column) * 4).floats(count)
                at = address + row * row_stride + inner * inner_stride
                return [values.times_plus((at + n * row_stride).floats(), sums[n]) for n in range(block_rows)]

            sums = step.loop((0, num_inner, 1), add, [step.constant(0.0, count)] * block_rows)
            for index, total in enumerate(sums):
                at = out + ((row + index) * width + column) * 4
                at.store(total + at.floats(count) if adds else total)

        def one_band(row: Value) -> None:
            step.tiles(width, TILE, functools.partial(one_block, row))

        step.loop((0, num_rows, block_rows), one_band)


def _transpose(rows: list[Value]) -> list[Value]:
    """Transpose a square matrix that is given as one vector per row.

    Each round interleaves the two halves of the rows, which moves one bit from the row index to the column
    index.
    """
    code = rows[0].code
    half = LANES // 2
    # The shuffles that interleave the first halves of two vectors, and their second halves.
    orders = [[first + lane // 2 + lane % 2 * LANES for lane in range(LANES)] for first in (0, half)]
    for _ in range(half.bit_length()):
        pairs = zip(rows[:half], rows[half:], strict=True)
        rows = [
            Value(code, code.shuffle(one.held, two.held, order)) for one, two in pairs for order in orders
        ]
    return rows


def count_scratch_values(seq_len: int, head_dim: int) -> int:
    """Return the number of floats of scratch memory that attention needs.

    It holds one tile's weights, their gradient, and one head's copy of each array.
    """
    return seq_len * (2 * TILE + _MAX_ARRAYS * head_dim)
