"""Machine code of products on a CPU with plain rows of float32 or bfloat16, and inputs of float32.

    for each tile of rows ─▶ for each run of columns ─▶ for each group of tokens: all sums in registers

The first group of tokens brings a tile's weights into the L1 cache, where the other groups find them, and all
groups fetch a share of the next weights meanwhile. So memory and arithmetic work at the same time.

                 wait for     rows of a tile                                bfloat16 is widened
    few tokens   memory       far apart: six streams come faster than one   in registers
    many tokens  arithmetic   neighbours, copied to aligned memory          by that copy

Every dot product is added up in one order, whatever the tile's shape: a token's result depends neither on the
other tokens nor on the threads, to the last bit.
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

__all__: list[str] = []

UNIT_ROWS = 6
"""Rows of a tile, which is the unit of work."""
_GROUP_TOKENS = {8: 2, 16: 4}
"""Lanes -> tokens of a group, whose sums and operands fill 16 registers, or the 32 of AVX-512."""
_MAX_FEW_TOKENS = 8
"""With more tokens, a copy of a tile saves more time than it takes."""
_RUN_COLUMNS = 768
"""Columns of a tile that stay in the L1 cache while they are multiplied by all tokens."""
_MAX_TOKENS = 64
"""Tokens whose sums are kept on the stack; more take several sweeps over the weight."""
_AHEAD_BYTES = 256
"""Each row is fetched at least so far ahead."""
_LINE_BYTES = 64


@functools.cache
def float_kernel(item_bytes: int, processor: Processor) -> Any:
    """Return ``multiply_floats`` as a C function of (address of ``OPERANDS``, first, end, tokens)."""
    return compile_function(functools.partial(multiply_floats, item_bytes=item_bytes), processor)


def multiply_floats(
    code: Code, address: Any, first: Any, end: Any, num_tokens: Any, *, item_bytes: int
) -> None:
    """Emit the outputs of the units first … end, for a weight of float32 (4 bytes) or bfloat16 (2)."""
    builder = code.builder
    given = {name: code.load(code.at(address, index, 8), LONG) for index, name in enumerate(OPERANDS)}
    first_row = builder.mul(first, LONG(UNIT_ROWS))
    end_row = code.least(builder.mul(end, LONG(UNIT_ROWS)), given["size"])

    def sweep(token: Any) -> None:
        count = code.least(builder.sub(num_tokens, token), _MAX_TOKENS)
        with builder.if_else(builder.icmp_signed("<=", count, LONG(_MAX_FEW_TOKENS))) as branches:
            for branch, is_few in zip(branches, (True, False), strict=True):
                with branch:
                    _Sweep(
                        code, given, item_bytes, (first_row, end_row), (token, count), is_few=is_few
                    ).emit()

    code.loop((0, num_tokens, _MAX_TOKENS), sweep)


class _Sweep:
    """Products of some rows (first, end) with some tokens (first, count)."""

    def __init__(
        self,
        code: Code,
        given: dict[str, Any],
        item_bytes: int,
        rows: Sequence[Any],
        tokens: Sequence[Any],
        *,
        is_few: bool,
    ) -> None:
        self._code = code
        self._given = given
        self._item_bytes = item_bytes
        self._first_row, self._end_row = rows
        self._first_token, self._num_tokens = tokens
        self._lanes = code.processor.lanes
        self._is_few = is_few
        self._group_tokens = _GROUP_TOKENS[self._lanes]
        self._sums = code.stack(4 * UNIT_ROWS * (_MAX_TOKENS + 1))  # lanes are added four sums at a time
        builder = code.builder
        self._num_tiles = self._divided_up(builder.sub(self._end_row, self._first_row), LONG(UNIT_ROWS))
        self._num_groups = self._divided_up(self._num_tokens, LONG(self._group_tokens))
        self._gap = self._num_tiles if is_few else LONG(1)
        # A step of the inner loop takes a cache line of each row, or a vector of each row of the copy.
        self._step_columns = _LINE_BYTES // item_bytes if is_few else self._lanes
        step_bytes = _LINE_BYTES if is_few else UNIT_ROWS * self._lanes * item_bytes
        self._pace = self._divided_up(LONG(step_bytes), self._num_groups)
        # The first group reads a whole run but fetches only its share, so the rest must have come before.
        # A short run keeps the lead of the longest, or some lines would never be fetched.
        run_bytes = builder.mul(code.least(given["width"], _RUN_COLUMNS), LONG(item_bytes))
        self._lead = builder.sub(run_bytes, builder.udiv(run_bytes, self._num_groups))

    def _divided_up(self, count: Any, size: Any) -> Any:
        builder = self._code.builder
        return builder.udiv(builder.add(count, builder.sub(size, LONG(1))), size)

    def emit(self) -> None:
        """Emit the loop over the tiles."""
        code = self._code
        builder = code.builder
        zeros = vector(FLOAT, UNIT_ROWS)(None)
        step = LONG(1 if self._is_few else UNIT_ROWS)

        def one_tile(tile: Any) -> None:
            row = builder.add(self._first_row, builder.mul(tile, step))
            code.loop((0, self._num_tokens, 1), lambda token: code.store(self._sums_at(token), zeros))
            code.loop((0, self._given["width"], _RUN_COLUMNS), functools.partial(self._add_run, row))
            self._write(row)

        code.loop((0, self._num_tiles, 1), one_tile)

    def _sums_at(self, token: Any) -> Any:
        return self._code.at(self._sums, token, 4 * UNIT_ROWS)

    def _item_at(self, matrix: str, row: Any, column: Any) -> Any:
        """Return the address of an item of the weight or of the inputs."""
        builder = self._code.builder
        index = builder.add(builder.mul(row, self._given["width"]), column)
        return self._code.at(self._given[matrix], index, self._item_bytes if matrix == "weight" else 4)

    def _add_run(self, row: Any, column: Any) -> None:
        """Add the products of a tile's run of columns to the sums of all tokens."""
        code = self._code
        builder = code.builder
        width = code.least(builder.sub(self._given["width"], column), _RUN_COLUMNS)
        last = builder.sub(self._end_row, LONG(1))  # a tile at the edge repeats this row
        numbers = [builder.add(row, builder.mul(self._gap, LONG(n))) for n in range(UNIT_ROWS)]
        rows = [self._item_at("weight", code.least(number, last), column) for number in numbers]
        share = builder.mul(builder.udiv(width, LONG(self._step_columns)), self._pace)
        if self._is_few:
            lead = self._lead
            streams = rows
        else:
            lead = builder.mul(column, LONG(UNIT_ROWS * self._item_bytes))
            streams = [self._item_at("weight", builder.add(row, LONG(UNIT_ROWS)), LONG(0))]
            rows = self._copy_rows(rows, width)

        def one_group(token: Any, ahead: Any) -> list[Any]:
            count = code.least(builder.sub(self._num_tokens, token), self._group_tokens)
            first = builder.add(self._first_token, token)
            for size in range(1, self._group_tokens + 1):
                with builder.if_then(builder.icmp_signed("==", count, LONG(size))):
                    inputs = [
                        self._item_at("inputs", builder.add(first, LONG(n)), column) for n in range(size)
                    ]
                    self._add_lanes(
                        self._dot_lanes(rows, inputs, width, streams, ahead), self._sums_at(token)
                    )
            return [builder.add(ahead, share)]

        code.loop(
            (0, self._num_tokens, self._group_tokens), one_group, [builder.add(lead, LONG(_AHEAD_BYTES))]
        )

    def _copy_rows(self, rows: Sequence[Any], width: Any) -> list[Any]:
        """Copy rows to the stack as float32, and return their new addresses."""
        code = self._code
        memory = code.stack(4 * UNIT_ROWS * _RUN_COLUMNS)
        copies = [code.at(memory, number, 4 * _RUN_COLUMNS) for number in range(UNIT_ROWS)]

        def copy(load: Any, column: Any) -> None:
            for row, target in zip(rows, copies, strict=True):
                values = load(code.at(row, column, self._item_bytes), self._item_bytes)
                code.store(code.at(target, column, 4), values)

        whole = code.builder.and_(width, LONG(-self._lanes))
        code.loop((0, whole, self._lanes), functools.partial(copy, self._load_vector))
        code.loop((whole, width, 1), functools.partial(copy, self._load_float))
        return copies

    def _dot_lanes(
        self, rows: Sequence[Any], inputs: Sequence[Any], width: Any, streams: Sequence[Any], ahead: Any
    ) -> list[Any]:
        """Return the sums, lane by lane, of each input with each row; fetch streams ``ahead`` bytes on."""
        code = self._code
        item_bytes = self._item_bytes if self._is_few else 4

        def add_columns(load: Any, column: Any, *before: Any) -> list[Any]:
            sums = list(before)
            numbers = [load(code.at(each, column, 4), 4) for each in inputs]
            for place, row in enumerate(rows):
                weights = load(code.at(row, column, item_bytes), item_bytes)
                for index, each in zip(range(place, len(sums), len(rows)), numbers, strict=True):
                    sums[index] = code.fused(weights, each, sums[index])
            return sums

        def one_step(column: Any, fetched: Any, *before: Any) -> list[Any]:
            sums = list(before)
            for stream in streams:
                code.prefetch(code.at(stream, fetched), 1)
            for offset in range(0, self._step_columns, self._lanes):
                sums = add_columns(self._load_vector, code.builder.add(column, LONG(offset)), *sums)
            return [code.builder.add(fetched, self._pace), *sums]

        stepped = code.builder.and_(width, LONG(-self._step_columns))
        whole = code.builder.and_(width, LONG(-self._lanes))
        zeros = [vector(FLOAT, self._lanes)(None)] * (len(rows) * len(inputs))
        _, *sums = code.loop((0, stepped, self._step_columns), one_step, [ahead, *zeros])
        if self._step_columns > self._lanes:
            sums = code.loop(
                (stepped, whole, self._lanes), functools.partial(add_columns, self._load_vector), sums
            )
        return code.loop((whole, width, 1), functools.partial(add_columns, self._load_single), sums)

    def _load_vector(self, pointer: Any, item_bytes: int) -> Any:
        """Load a register of floats."""
        code = self._code
        builder = code.builder
        floats = vector(FLOAT, self._lanes)
        if item_bytes == 4:
            return code.load(pointer, floats)
        if self._lanes == 8 and code.processor.has("avx2"):
            # A load into both halves of a register is free, so one shuffle replaces a widening and a shift.
            stored = code.load(pointer, vector(LONG, 2))
            twice = builder.bitcast(code.shuffle(stored, stored, [0, 1, 0, 1]), vector(BYTE, 32))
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
        """Add the lanes of each sum to an output."""
        code = self._code
        padded = [*sums, *[sums[0].type(None)] * (-len(sums) % 4)]
        for first in range(0, len(padded), 4):
            total = code.lane_sums(padded[first : first + 4])
            place = code.at(outputs, first, 4)
            code.store(place, code.builder.fadd(code.load(place, total.type), total))

    def _write(self, row: Any) -> None:
        """Copy a tile's sums to the outputs, with what is added to them."""
        code = self._code
        builder = code.builder
        given = self._given
        has_added = builder.icmp_signed("!=", given["added"], LONG(0))

        def copy(kind: Any, own: Any, place: Any) -> list[Any]:
            def one_token(number: Any) -> None:
                token = builder.add(self._first_token, number)
                source = code.at(self._sums_at(number), place, 4)
                target = code.at(given["outputs"], builder.add(builder.mul(token, given["size"]), own), 4)
                added = code.at(code.at(given["added"], token, given["added_stride"]), own, 4)
                value = code.load(source, kind)
                total = builder.fadd(value, code.load(builder.select(has_added, added, source), kind))
                code.store(target, builder.select(has_added, total, value))

            code.loop((0, self._num_tokens, 1), one_token)
            return [builder.add(place, LONG(1))]

        end = builder.add(row, builder.mul(self._gap, LONG(UNIT_ROWS)))
        is_whole = builder.and_(
            builder.icmp_signed("==", self._gap, LONG(1)), builder.icmp_signed("<=", end, self._end_row)
        )
        with builder.if_else(is_whole) as (together, singly):
            with together:
                copy(vector(FLOAT, UNIT_ROWS), row, LONG(0))
            with singly:
                code.loop(
                    (row, code.least(end, self._end_row), self._gap),
                    functools.partial(copy, FLOAT),
                    [LONG(0)],
                )
