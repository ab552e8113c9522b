"""Machine code of causal attention and GELU in float32, with their backward passes.

Attention takes one head and one tile of queries at a time, so that its weights stay in the cache. They are
held as [keys, queries]: each lane then has its own softmax. The backward pass computes them again, and has
the formulas of ``attention.attention_backward``. No sum depends on an address or on the other heads.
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

__all__: list[str] = []

_TILE_BYTES = 4 * TILE
_MAX_ARRAYS = 7  # of the backward pass
_MIN_EXPONENT = -40.0  # smaller weights become zero: masked keys must not count, and subnormals are slow
_AHEAD_ROWS = 4
_AHEAD_BYTES = 4096  # a processor's own prefetching stops at the end of a page


def launch(emit: Callable[..., None], integers: Sequence[int], **constants: int) -> None:
    """Run the code of ``emit(step, *integers, **constants)``; the integers are sizes and addresses."""
    table = (ctypes.c_int64 * len(integers))(*integers)
    _compile(emit, len(integers), tuple(constants.items()))(ctypes.addressof(table))


@functools.cache
def _compile(emit: Callable[..., None], count: int, constants: tuple[tuple[str, int], ...]) -> Any:
    def emit_function(code: Code, table: Any) -> None:
        emit(StepCode(code, table, None), *map(Value(code, table).integer, range(count)), **dict(constants))

    return compile_function(emit_function, host())


def gelu(step: StepCode, size: Value, *arrays: Value, is_backward: bool) -> None:
    """Emit x Φ(x) for the arrays (x, out), or g (Φ(x) + x φ(x)) for (x, g, out)."""

    def one_vector(offset: Value, count: int) -> None:
        for array in arrays:
            (array + offset + _AHEAD_BYTES).prefetch(1)
        x = (arrays[0] + offset).floats(count)
        if not is_backward:
            (arrays[1] + offset).store(x * normal_cdf(step, x))
        else:
            slope = (x * (2 * math.pi) ** -0.5).times_plus((x * x * -0.5).exp(), normal_cdf(step, x))
            (arrays[2] + offset).store(slope * (arrays[1] + offset).floats(count))

    step.across(size, one_vector)


def attention(step: StepCode, *integers: Value, head_dim: int, is_backward: bool) -> None:
    """Emit a pass over all heads, given B, S, N, the memory of a ``_Head``, and arrays [B, S, N, D]."""
    batch_size, seq_len, num_heads, scratch, *arrays = integers
    head = _Head(step, seq_len, num_heads, scratch, head_dim)
    emit = head.backward if is_backward else head.forward

    def one_head(index: Value) -> None:
        offset = (index // num_heads * seq_len * num_heads + index % num_heads) * (4 * head_dim)
        emit(*(array + offset for array in arrays))

    step.loop((0, batch_size * num_heads, 1), one_head)


class _Head:
    """The passes of one head, in scratch memory of ``count_scratch_values`` floats."""

    def __init__(self, step: StepCode, seq_len: Value, num_heads: Value, scratch: Value, dim: int) -> None:
        self.step = step
        self.seq_len = seq_len
        self.dim = dim
        self.row_bytes = 4 * dim
        self.stride = num_heads * self.row_bytes
        self.weights = scratch
        self.grad_scores = scratch + seq_len * _TILE_BYTES
        self.copies = [
            scratch + seq_len * (2 * _TILE_BYTES + index * self.row_bytes) for index in range(_MAX_ARRAYS)
        ]
        self.transposed = step.stack(dim * _TILE_BYTES)

    def forward(self, *arrays: Value) -> None:
        """Read queries, keys and values, and write the output."""
        query, key, value, out = self.copies[:4]

        def one_tile(first: Value) -> None:
            self._softmax(query, key, first)
            self._sum_over_keys(out, self.weights, value, first)

        self._run_on_copies(arrays, 3, one_tile)

    def backward(self, *arrays: Value) -> None:
        """Read queries, keys, values and the output's gradient, and write the three gradients."""
        query, key, value, grad, grad_query, grad_key, grad_value = self.copies

        def one_tile(first: Value) -> None:
            self._softmax(query, key, first)
            self._dot_products(self.grad_scores, grad, value, first)
            self._softmax_backward(first)
            self._sum_over_keys(grad_query, self.grad_scores, key, first)
            self._sum_over_queries(grad_key, self.grad_scores, query, first)
            self._sum_over_queries(grad_value, self.weights, grad, first)

        self._run_on_copies(arrays, 4, one_tile)

    def _run_on_copies(self, arrays: Sequence[Value], num_inputs: int, one_tile: Callable[..., None]) -> None:
        """Work on dense copies: a head's rows are often a power of two apart, and would evict each other."""
        pairs = list(zip(arrays, self.copies, strict=False))

        def read(row: Value) -> None:
            for array in arrays:
                (array + (row + _AHEAD_ROWS) * self.stride).prefetch(self.row_bytes)
            for array, copy in pairs[:num_inputs]:
                (copy + row * self.row_bytes).store((array + row * self.stride).floats(self.dim))
            for _, copy in pairs[num_inputs:]:
                (copy + row * self.row_bytes).store(self.step.constant(0.0, self.dim))

        def write(row: Value) -> None:
            for array, copy in pairs[num_inputs:]:
                (array + row * self.stride).store((copy + row * self.row_bytes).floats(self.dim))

        self.step.loop((0, self.seq_len, 1), read)
        self.step.loop((0, self.seq_len, TILE), one_tile)
        self.step.loop((0, self.seq_len, 1), write)

    def _softmax(self, query: Value, key: Value, first: Value) -> None:
        step = self.step
        self._dot_products(self.weights, query, key, first)
        for row in range(1, TILE):  # the queries before a key
            (self.weights + (first + row) * _TILE_BYTES).store(step.constant(-math.inf, row))
        rows = (self.weights, self.weights + (first + TILE) * _TILE_BYTES, _TILE_BYTES)
        [top] = step.loop(rows, lambda at, top: [top.at_least(at.floats(TILE))], [self.weights.floats(TILE)])

        def exponentiate(at: Value, total: Value) -> list[Value]:
            exponent = at.floats(TILE) - top
            power = exponent.if_below(_MIN_EXPONENT, 0.0, exponent.exp())
            at.store(power)
            return [total + power]

        [total] = step.loop(rows, exponentiate, [step.constant(0.0, TILE)])
        inverse = step.constant(1.0) / total
        step.loop(rows, lambda at: at.store(at.floats(TILE) * inverse))

    def _softmax_backward(self, first: Value) -> None:
        def add(offset: Value, total: Value) -> list[Value]:
            grad = (self.grad_scores + offset).floats(TILE)
            return [grad.times_plus((self.weights + offset).floats(TILE), total)]

        def write(offset: Value) -> None:
            at = self.grad_scores + offset
            at.store((at.floats(TILE) - mean) * (self.weights + offset).floats(TILE))

        rows = (0, (first + TILE) * _TILE_BYTES, _TILE_BYTES)
        [mean] = self.step.loop(rows, add, [self.step.constant(0.0, TILE)])
        self.step.loop(rows, write)

    def _dot_products(self, out: Value, of_queries: Value, of_keys: Value, first: Value) -> None:
        """Write the products [keys, TILE] of rows of two matrices [S, D], divided by √D."""

        def transpose(row: Value, dim: Value) -> None:
            source = of_queries + (first + row) * self.row_bytes + dim * 4
            rows = [(source + index * self.row_bytes).floats(LANES) for index in range(LANES)]
            for index, column in enumerate(_transpose(rows)):
                (self.transposed + row * 4 + (dim + index) * _TILE_BYTES).store(column * self.dim**-0.5)

        loop = self.step.loop
        loop((0, TILE, LANES), lambda row: loop((0, self.dim, LANES), functools.partial(transpose, row)))
        sizes = (first + TILE, self.dim, TILE)
        self._matmul(out, (of_keys, self.row_bytes, 4), self.transposed, sizes, adds=False)

    def _sum_over_keys(self, out: Value, factors: Value, rows: Value, first: Value) -> None:
        sizes = (TILE, first + TILE, self.dim)
        self._matmul(out + first * self.row_bytes, (factors, 4, _TILE_BYTES), rows, sizes, adds=False)

    def _sum_over_queries(self, out: Value, factors: Value, rows: Value, first: Value) -> None:
        sizes = (first + TILE, TILE, self.dim)
        self._matmul(out, (factors, _TILE_BYTES, 4), rows + first * self.row_bytes, sizes, adds=True)

    def _matmul(
        self, out: Value, left: tuple[Value, int, int], right: Value, sizes: Sequence[Any], *, adds: bool
    ) -> None:
        """Multiply [M, K], an address with two strides, by a dense [K, N]; ``sizes`` are M, K and N."""
        step = self.step
        address, row_stride, inner_stride = left
        num_rows, num_inner, width = sizes
        height = 8 if step.code.processor.lanes == LANES else 2  # the sums fill half of the registers

        def one_block(row: Value, column: Value, count: int) -> None:
            def add(inner: Value, *sums: Value) -> list[Value]:
                values = (right + (inner * width + column) * 4).floats(count)
                at = address + row * row_stride + inner * inner_stride
                return [values.times_plus((at + n * row_stride).floats(), sums[n]) for n in range(height)]

            sums = step.loop((0, num_inner, 1), add, [step.constant(0.0, count)] * height)
            for index, total in enumerate(sums):
                at = out + ((row + index) * width + column) * 4
                at.store(total + at.floats(count) if adds else total)

        def one_band(row: Value) -> None:
            step.tiles(width, TILE, functools.partial(one_block, row))

        step.loop((0, num_rows, height), one_band)


def _transpose(rows: list[Value]) -> list[Value]:
    """Transpose a square of vectors: interleaving its halves moves one bit of the index at a time."""
    code = rows[0].code
    half = LANES // 2
    orders = [[first + lane // 2 + lane % 2 * LANES for lane in range(LANES)] for first in (0, half)]
    for _ in range(half.bit_length()):
        pairs = zip(rows[:half], rows[half:], strict=True)
        rows = [
            Value(code, code.shuffle(one.held, two.held, order)) for one, two in pairs for order in orders
        ]
    return rows


def count_scratch_values(seq_len: int, head_dim: int) -> int:
    """Return the floats of a tile's weights, of their gradient, and of a head's copy of each array."""
    return seq_len * (2 * TILE + _MAX_ARRAYS * head_dim)
