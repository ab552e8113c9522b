"""Code generator for CPU matmuls of float32 inputs with unquantized float32 or bfloat16 weights.

``pass_program`` runs the compiled kernel for linear layers. The code here emits LLVM instructions for these
nested loops, where a *run* is a range of columns that fits in the L1 cache:

    for each tile of rows ─▶ for each run of columns ─▶ for each group of tokens: all sums in registers

The first group of tokens loads a tile's weights into the L1 cache, where the other groups find them.
Meanwhile, each group prefetches a share of the next weights, so that memory and arithmetic work at the same
time. There are two variants:

                 bound by     rows of a tile                                 bfloat16 is converted
    few tokens   memory       far apart: six streams load faster than one    in registers
    many tokens  arithmetic   adjacent, and copied to aligned memory         during that copy

Every dot product is summed in the same order, whatever the tile's shape. So a token's result is bit for bit
independent of the other tokens and of the number of threads.
"""

import functools
from collections.abc import Sequence
from typing import Any

from tokenmill.kernels.cpu.machine_code import (
    BYTE,
    FLOAT,
    INT,
    LONG,
    WORD,
    Code,
    Processor,
    compile_function,
    vector,
)
from tokenmill.kernels.cpu.product_code import OPERANDS

UNIT_ROWS = 6
"""Number of weight rows in a tile. A tile is one unit of work."""
_GROUP_TOKENS = {8: 2, 16: 4}
"""Tokens per group, by the number of lanes in a register.

A group's sums and operands fill the 16 vector registers, or the 32 of AVX-512.
"""
_MAX_FEW_TOKENS = 8
"""Limit of the variant for few tokens. With more tokens, copying a tile saves more than it costs."""
_RUN_COLUMNS = 768
"""Number of a tile's columns that stay in the L1 cache while all tokens are multiplied by them."""
_MAX_TOKENS = 64
"""Maximum number of tokens whose sums are kept on the stack. More need several sweeps over the weight."""
_AHEAD_BYTES = 256
"""Minimum prefetch distance within each row."""
_LINE_BYTES = 64


@functools.cache
def float_kernel(item_bytes: int, processor: Processor) -> Any:
    """Compile ``multiply_floats`` to a C function of (address of ``OPERANDS``, first, end, tokens)."""
    return compile_function(functools.partial(multiply_floats, item_bytes=item_bytes), processor)


def multiply_floats(
    code: Code, address: Any, first: Any, end: Any, num_tokens: Any, *, item_bytes: int
) -> None:
    """Emit the matmul for the tiles from ``first`` to ``end``.

    ``item_bytes`` is 4 for a float32 weight, and 2 for a bfloat16 weight.
    """
    builder = code.builder
    operands = {name: code.load(code.at(address, index, 8), LONG) for index, name in enumerate(OPERANDS)}
    first_row = builder.mul(first, LONG(UNIT_ROWS))
    end_row = code.least(builder.mul(end, LONG(UNIT_ROWS)), operands["size"])

    def sweep(first_token: Any) -> None:
        count = code.least(builder.sub(num_tokens, first_token), _MAX_TOKENS)
        rows = first_row, end_row
        tokens = first_token, count
        # Emit both variants. The kernel chooses between them when it runs.
        with builder.if_else(builder.icmp_signed("<=", count, LONG(_MAX_FEW_TOKENS))) as (if_few, if_many):
            with if_few:
                _Sweep(code, operands, item_bytes, rows, tokens, is_few=True).emit()
            with if_many:
                _Sweep(code, operands, item_bytes, rows, tokens, is_few=False).emit()

    code.loop((0, num_tokens, _MAX_TOKENS), sweep)


class _Sweep:
    """Emits one pass over a range of the weight's rows, for up to ``_MAX_TOKENS`` tokens.

    ``rows`` is (first row, end row), and ``tokens`` is (first token, number of tokens). ``is_few`` selects
    the variant for few tokens. Among the ``operands``, ``width`` is the weight's number of columns, and
    ``size`` its number of rows.
    """

    def __init__(
        self,
        code: Code,
        operands: dict[str, Any],
        item_bytes: int,
        rows: Sequence[Any],
        tokens: Sequence[Any],
        *,
        is_few: bool,
    ) -> None:
        self._code = code
        self._operands = operands
        self._item_bytes = item_bytes
        self._first_row, self._end_row = rows
        self._first_token, self._num_tokens = tokens
        self._lanes = code.processor.lanes
        self._is_few = is_few
        self._group_tokens = _GROUP_TOKENS[self._lanes]
        # One spare token, because the sums are stored four at a time and may run past the last token.
        self._sums = code.stack(4 * UNIT_ROWS * (_MAX_TOKENS + 1))
        builder = code.builder
        self._num_tiles = self._divide_up(builder.sub(self._end_row, self._first_row), LONG(UNIT_ROWS))
        self._num_groups = self._divide_up(self._num_tokens, LONG(self._group_tokens))
        self._row_gap = self._num_tiles if is_few else LONG(1)  # distance between the rows of a tile
        # A step of the inner loop takes a cache line of each row, or a vector of each row of the copy.
        self._step_columns = _LINE_BYTES // item_bytes if is_few else self._lanes
        step_bytes = _LINE_BYTES if is_few else UNIT_ROWS * self._lanes * item_bytes
        # The number of bytes by which each group advances its prefetching in one step.
        self._prefetch_bytes_per_step = self._divide_up(LONG(step_bytes), self._num_groups)
        # The first group reads a whole run but prefetches only its own share, so prefetching must lead by the
        # rest of the run. A short run keeps the lead of the longest run, or some cache lines would never be
        # prefetched.
        run_bytes = builder.mul(code.least(operands["width"], _RUN_COLUMNS), LONG(item_bytes))
        self._prefetch_lead_bytes = builder.sub(run_bytes, builder.udiv(run_bytes, self._num_groups))

    def _divide_up(self, count: Any, size: Any) -> Any:
        builder = self._code.builder
        return builder.udiv(builder.add(count, builder.sub(size, LONG(1))), size)

    def emit(self) -> None:
        """Emit the loop over the tiles."""
        code = self._code
        builder = code.builder
        zeros = vector(FLOAT, UNIT_ROWS)(None)
        rows_between_tiles = LONG(1 if self._is_few else UNIT_ROWS)

        def one_tile(tile: Any) -> None:
            row = builder.add(self._first_row, builder.mul(tile, rows_between_tiles))
            code.loop((0, self._num_tokens, 1), lambda token: code.store(self._sums_at(token), zeros))
            code.loop((0, self._operands["width"], _RUN_COLUMNS), functools.partial(self._add_run, row))
            self._write(row)

        code.loop((0, self._num_tiles, 1), one_tile)

    def _sums_at(self, token: Any) -> Any:
        """Return the address of a token's sums on the stack, one float for each row of the tile."""
        return self._code.at(self._sums, token, 4 * UNIT_ROWS)

    def _item_at(self, matrix: str, row: Any, column: Any) -> Any:
        """Return the address of an element of ``matrix``, which is "weight" or "inputs"."""
        builder = self._code.builder
        index = builder.add(builder.mul(row, self._operands["width"]), column)
        return self._code.at(self._operands[matrix], index, self._item_bytes if matrix == "weight" else 4)

    def _add_run(self, row: Any, column: Any) -> None:
        """Multiply one run of a tile's columns by all tokens, and add the results to their sums."""
        code = self._code
        builder = code.builder
        num_columns = code.least(builder.sub(self._operands["width"], column), _RUN_COLUMNS)
        last_row = builder.sub(self._end_row, LONG(1))  # a tile that overruns the end repeats the last row
        row_indices = [builder.add(row, builder.mul(self._row_gap, LONG(n))) for n in range(UNIT_ROWS)]
        rows = [self._item_at("weight", code.least(index, last_row), column) for index in row_indices]
        num_steps = builder.udiv(num_columns, LONG(self._step_columns))
        prefetch_bytes_per_group = builder.mul(num_steps, self._prefetch_bytes_per_step)
        # With few tokens, prefetch further along the tile's own rows. With many, prefetch the next tile.
        if self._is_few:
            lead_bytes = self._prefetch_lead_bytes
            prefetch_bases = rows
        else:
            lead_bytes = builder.mul(column, LONG(UNIT_ROWS * self._item_bytes))
            prefetch_bases = [self._item_at("weight", builder.add(row, LONG(UNIT_ROWS)), LONG(0))]
            rows = self._copy_rows(rows, num_columns)

        def one_group(token: Any, prefetch_offset: Any) -> list[Any]:
            count = code.least(builder.sub(self._num_tokens, token), self._group_tokens)
            first_input = builder.add(self._first_token, token)
            # Emit one unrolled version for each possible size of the group.
            for size in range(1, self._group_tokens + 1):
                with builder.if_then(builder.icmp_signed("==", count, LONG(size))):
                    inputs = [
                        self._item_at("inputs", builder.add(first_input, LONG(n)), column)
                        for n in range(size)
                    ]
                    products = self._dot_lanes(rows, inputs, num_columns, prefetch_bases, prefetch_offset)
                    self._add_lanes(products, self._sums_at(token))
            return [builder.add(prefetch_offset, prefetch_bytes_per_group)]

        first_prefetch_offset = builder.add(lead_bytes, LONG(_AHEAD_BYTES))
        code.loop((0, self._num_tokens, self._group_tokens), one_group, [first_prefetch_offset])

    def _copy_rows(self, rows: Sequence[Any], width: Any) -> list[Any]:
        """Copy rows to the stack as float32, and return their new addresses."""
        code = self._code
        memory = code.stack(4 * UNIT_ROWS * _RUN_COLUMNS)
        copies = [code.at(memory, index, 4 * _RUN_COLUMNS) for index in range(UNIT_ROWS)]

        def copy(load: Any, column: Any) -> None:
            for row, target in zip(rows, copies, strict=True):
                values = load(code.at(row, column, self._item_bytes), self._item_bytes)
                code.store(code.at(target, column, 4), values)

        vectors_end = code.builder.and_(width, LONG(-self._lanes))  # the width, rounded down to whole vectors
        code.loop((0, vectors_end, self._lanes), functools.partial(copy, self._load_vector))
        code.loop((vectors_end, width, 1), functools.partial(copy, self._load_float))
        return copies

    def _dot_lanes(
        self,
        rows: Sequence[Any],
        inputs: Sequence[Any],
        width: Any,
        prefetch_bases: Sequence[Any],
        first_prefetch_offset: Any,
    ) -> list[Any]:
        """Return the products [inputs, rows] of inputs and rows, as vectors whose lanes are not yet summed.

        Meanwhile, prefetch from each address in ``prefetch_bases``, at an offset that grows with each step.
        """
        code = self._code
        item_bytes = self._item_bytes if self._is_few else 4  # with many tokens, the rows are float32 copies

        def add_columns(load: Any, column: Any, *sums_before: Any) -> list[Any]:
            sums = list(sums_before)
            input_values = [load(code.at(address, column, 4), 4) for address in inputs]
            for row_index, row in enumerate(rows):
                weights = load(code.at(row, column, item_bytes), item_bytes)
                for input_index, values in enumerate(input_values):
                    index = input_index * len(rows) + row_index
                    sums[index] = code.fused(weights, values, sums[index])
            return sums

        def one_step(column: Any, prefetch_offset: Any, *sums_before: Any) -> list[Any]:
            sums = list(sums_before)
            for base in prefetch_bases:
                code.prefetch(code.at(base, prefetch_offset), 1)
            for offset in range(0, self._step_columns, self._lanes):
                sums = add_columns(self._load_vector, code.builder.add(column, LONG(offset)), *sums)
            return [code.builder.add(prefetch_offset, self._prefetch_bytes_per_step), *sums]

        # Go through the columns in whole steps, then in whole vectors, and then one by one. For a power of
        # two n, ``width & -n`` rounds the width down to a multiple of n.
        steps_end = code.builder.and_(width, LONG(-self._step_columns))
        vectors_end = code.builder.and_(width, LONG(-self._lanes))
        zeros = [vector(FLOAT, self._lanes)(None)] * (len(rows) * len(inputs))
        _, *sums = code.loop((0, steps_end, self._step_columns), one_step, [first_prefetch_offset, *zeros])
        if self._step_columns > self._lanes:
            sums = code.loop(
                (steps_end, vectors_end, self._lanes), functools.partial(add_columns, self._load_vector), sums
            )
        return code.loop((vectors_end, width, 1), functools.partial(add_columns, self._load_single), sums)

    def _load_vector(self, pointer: Any, item_bytes: int) -> Any:
        """Load one vector register of float32 or bfloat16 values, as float32."""
        code = self._code
        builder = code.builder
        floats = vector(FLOAT, self._lanes)
        if item_bytes == 4:
            return code.load(pointer, floats)
        if self._lanes == 8 and code.processor.has("avx2"):
            # A load into both halves of a register is free, so one shuffle replaces a widening and a shift.
            stored = code.load(pointer, vector(LONG, 2))
            twice = builder.bitcast(code.shuffle(stored, stored, [0, 1, 0, 1]), vector(BYTE, 32))
            # Each bfloat16 becomes the upper half of a float32. The index -1 makes a byte zero.
            order = twice.type([byte for low in range(0, 16, 2) for byte in (-1, -1, low, low + 1)])
            return builder.bitcast(code.call("llvm.x86.avx2.pshuf.b", twice.type, twice, order), floats)
        bits = builder.zext(code.load(pointer, vector(WORD, self._lanes)), vector(INT, self._lanes))
        return builder.bitcast(builder.shl(bits, bits.type(16)), floats)

    def _load_single(self, pointer: Any, item_bytes: int) -> Any:
        """Load one float into the first lane, and zeros into the others."""
        zeros = vector(FLOAT, self._lanes)(None)
        return self._code.builder.insert_element(zeros, self._load_float(pointer, item_bytes), INT(0))

    def _load_float(self, pointer: Any, item_bytes: int) -> Any:
        code = self._code
        builder = code.builder
        if item_bytes == 4:
            return code.load(pointer, FLOAT)
        return builder.bitcast(builder.shl(builder.zext(code.load(pointer, WORD), INT), INT(16)), FLOAT)

    def _add_lanes(self, sums: Sequence[Any], outputs: Any) -> None:
        """Sum the lanes of each vector in ``sums``, and add the totals to consecutive outputs."""
        code = self._code
        padded = [*sums, *[sums[0].type(None)] * (-len(sums) % 4)]
        for first in range(0, len(padded), 4):
            total = code.lane_sums(padded[first : first + 4])
            pointer = code.at(outputs, first, 4)
            code.store(pointer, code.builder.fadd(code.load(pointer, total.type), total))

    def _write(self, row: Any) -> None:
        """Write a tile's sums to the outputs, plus the rows at ``added`` if that address is not 0."""
        code = self._code
        builder = code.builder
        operands = self._operands
        has_added = builder.icmp_signed("!=", operands["added"], LONG(0))

        def write_rows(value_type: Any, output_row: Any, index_in_tile: Any) -> list[Any]:
            """Write the sums of one row or a whole tile for all tokens. Return the next index in the tile."""

            def one_token(index: Any) -> None:
                token = builder.add(self._first_token, index)
                source = code.at(self._sums_at(index), index_in_tile, 4)
                output_index = builder.add(builder.mul(token, operands["size"]), output_row)
                target = code.at(operands["outputs"], output_index, 4)
                added = code.at(code.at(operands["added"], token, operands["added_stride"]), output_row, 4)
                value = code.load(source, value_type)
                # Without ``added``, load from ``source`` instead of a null address, and discard that sum.
                total = builder.fadd(value, code.load(builder.select(has_added, added, source), value_type))
                code.store(target, builder.select(has_added, total, value))

            code.loop((0, self._num_tokens, 1), one_token)
            return [builder.add(index_in_tile, LONG(1))]

        # A full tile of adjacent rows is written as one vector, and any other tile row by row.
        tile_end = builder.add(row, builder.mul(self._row_gap, LONG(UNIT_ROWS)))
        is_adjacent = builder.icmp_signed("==", self._row_gap, LONG(1))
        is_full = builder.icmp_signed("<=", tile_end, self._end_row)
        with builder.if_else(builder.and_(is_adjacent, is_full)) as (as_vector, row_by_row):
            with as_vector:
                write_rows(vector(FLOAT, UNIT_ROWS), row, LONG(0))
            with row_by_row:
                tile_rows = (row, code.least(tile_end, self._end_row), self._row_gap)
                code.loop(tile_rows, functools.partial(write_rows, FLOAT), [LONG(0)])
