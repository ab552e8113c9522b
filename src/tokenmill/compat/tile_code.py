"""Emit the inner loops of a CPU forward pass as vector instructions, for Numba kernels.

A *tile* is a few rows of a weight times a few inputs, with all sums in registers. Every dot product is summed
in the same order, whatever the tile's shape. So a token's result is bitwise independent of the other tokens
in the pass. All arguments are integers: addresses, sizes, and strides in bytes.

Deprecated: use ``tokenmill.kernels.cpu.pass_program``.
"""

import inspect
from collections.abc import Callable, Sequence
from typing import Any

from tokenmill.kernels.cpu.atomics import cgutils, intrinsic, ir, types
from tokenmill.kernels.cpu.machine_code import Code, host

LANES = host().lanes
TILE_ROWS = 6
"""Rows in a tile. With two inputs, its sums and operands fill the 16 registers of AVX2."""
AHEAD_BYTES = 2048
"""Weights are prefetched this many bytes beyond the next tile."""
_FLOAT = ir.FloatType()
_INT = ir.IntType(32)
_LONG = ir.IntType(64)
_FLOATS = ir.VectorType(_FLOAT, LANES)
_INTS = ir.VectorType(_INT, LANES)
_WORD = ir.IntType(16)


class TileCode(Code):
    """Emits LLVM instructions for vectors that fill one register."""

    def load(self, pointer: Any, kind: Any = _FLOATS) -> Any:
        """Load a value of type ``kind``, by default a vector of floats."""
        return super().load(pointer, kind)

    def spread(self, pointer: Any) -> Any:
        """Load one float and broadcast it to all lanes."""
        first = self.first_lane(pointer)
        return self.shuffle(first, first, [0] * LANES)

    def first_lane(self, pointer: Any) -> Any:
        """Load one float into the first lane of a vector of zeros."""
        return self.builder.insert_element(_FLOATS(None), self.load(pointer, _FLOAT), _INT(0))

    def load_bfloat16(self, pointer: Any) -> Any:
        """Load a vector of bfloat16 values as float32."""
        halves = self.builder.zext(self.load(pointer, ir.VectorType(_WORD, LANES)), _INTS)
        return self.builder.bitcast(self.builder.shl(halves, _INTS([16] * LANES)), _FLOATS)

    def load_cached(self, row: Any, index: Any, item_bytes: int, *, is_single: bool = False) -> Any:
        """Load vector ``index`` of a KV cache row, whose items are float32 or bfloat16.

        With ``is_single``, load only item ``index``, into the first lane of a vector of zeros.
        """
        address = self.at(row, index, item_bytes * (1 if is_single else LANES))
        if item_bytes == 4:
            return self.first_lane(address) if is_single else self.load(address)
        if not is_single:
            return self.load_bfloat16(address)
        bits = self.builder.shl(self.builder.zext(self.load(address, _WORD), _INT), _INT(16))
        return self.builder.bitcast(self.builder.insert_element(_INTS(None), bits, _INT(0)), _FLOATS)

    def sums(self, count: int) -> list[Any]:
        """Allocate ``count`` vector accumulators that start at zero."""
        return [cgutils.alloca_once_value(self.builder, _FLOATS(None)) for _ in range(count)]

    def add(self, total: Any, one: Any, two: Any) -> None:
        """Add the product of two vectors to the accumulator ``total``."""
        self.builder.store(self.fused(one, two, self.builder.load(total)), total)

    def clamped(self, count: int, last: Any) -> list[Any]:
        """Return the indices below ``count``, clamped to ``last``. An edge tile repeats its last row."""
        return [self.call("llvm.smin.i64", _LONG, _LONG(index), last) for index in range(count)]

    def add_lanes(self, sums: Sequence[Any], outputs: Any) -> None:
        """Sum the lanes of each accumulator, and add the results to consecutive outputs.

        Outputs are written four at a time, and the last group is padded with zeros.
        """
        values = [*map(self.builder.load, sums), *[_FLOATS(None)] * (-len(sums) % 4)]
        for first in range(0, len(values), 4):
            total = self.lane_sums(values[first : first + 4])
            address = self.at(outputs, first, 4)
            self.store(address, self.builder.fadd(self.load(address, total.type), total))


def instructions(emit: Callable[..., None]) -> Callable[..., None]:
    """Turn ``emit(code, *integers)`` into a Numba intrinsic that takes integers and tuples of them."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        unpacked = [
            value if value.type == _LONG else cgutils.unpack_tuple(builder, value) for value in arguments
        ]
        emit(TileCode(builder, host()), *unpacked)
        return context.get_dummy_value()

    def typed(context: Any, *kinds: Any) -> Any:
        # Of these Numba types, the tuples have a ``count``.
        wanted = [
            types.UniTuple(types.int64, len(kind)) if hasattr(kind, "count") else types.int64
            for kind in kinds
        ]
        return types.void(*wanted), generate

    vars(typed)["__signature__"] = inspect.signature(emit)
    return intrinsic(typed)


def dot_lanes(
    code: TileCode,
    rows: Sequence[Any],
    inputs: Sequence[Any],
    width: Any,
    ahead: Any = None,
    item_bytes: int = 4,
) -> list[Any]:
    """Return accumulators with the lane-wise dot product of each input and each row.

    ``ahead`` describes memory to prefetch meanwhile: its address, and the bytes and cache lines per step.
    """
    builder = code.builder
    sums = code.sums(len(inputs) * len(rows))

    def add_all(index: Any, *, is_single: bool) -> None:
        input_vectors = [code.load_cached(address, index, 4, is_single=is_single) for address in inputs]
        for row_index, row in enumerate(rows):
            weights = code.load_cached(row, index, item_bytes, is_single=is_single)
            for total, vector in zip(sums[row_index :: len(rows)], input_vectors, strict=True):
                code.add(total, weights, vector)

    # Process whole vectors first, and then the remaining items one at a time.
    num_steps = builder.udiv(width, _LONG(LANES))
    with cgutils.for_range(builder, num_steps) as loop:
        if ahead:
            code.prefetch(code.at(ahead[0], loop.index, ahead[1]), ahead[2])
        add_all(loop.index, is_single=False)
    with cgutils.for_range(builder, width, start=builder.mul(num_steps, _LONG(LANES))) as loop:
        add_all(loop.index, is_single=True)
    return sums
