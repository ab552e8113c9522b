"""Code generator for CPU matmuls with quantized weights in ``panels``, or with bfloat16 weights.

``pass_program`` and ``panel_products`` call the compiled kernels. A matmul takes two kernels. The first
converts ("rounds") the float32 inputs to a type that suits the weight, in blocks of 32, and gives each block
of integers its own scale. The second multiplies:

    inputs ──round──▶ blocks of 32 ──multiply──▶ outputs

    weights                  inputs     AVX2          VNNI or AVX-512 BF16
    up to 6 bits             bytes      VPMADDUBSW    VPDPBUSD
    8 bits                   words      VPMADDWD      VPDPWSSD
    any, with exact inputs   floats     VFMADD
    bfloat16                 bfloat16                 VDPBF16PS

Integer sums are exact, and floats are always added in the same order. So a token's result depends neither on
the other tokens nor on the number of threads.

Shapes: T tokens, N rows of a weight, K columns. A *word* has 16 bits.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from tokenmill.kernels.cpu import machine_code
from tokenmill.kernels.cpu.machine_code import (
    BYTE,
    FLOAT,
    FLOATS,
    INT,
    INTS,
    LANES,
    LONG,
    WORD,
    Code,
    Processor,
    compile_function,
    vector,
)
from tokenmill.kernels.cpu.panels import BLOCK_COLUMNS, PANEL_ROWS, BlockFormat

OPERANDS = ("weight", "size", "width", "inputs", "stride", "outputs", "added", "added_stride")
"""Names of the int64 operands in the record whose address a kernel takes.

``weight`` is the address of a weight [size, width]. ``added`` is the address of rows to add to the outputs,
or 0. The rounded inputs of consecutive tokens are ``stride`` bytes apart.
"""
_ITEM_BYTES = {"bytes": 1, "words": 2, "floats": 4, "bfloat16": 2}
_AHEAD_BYTES = 1024
"""Prefetch distance for one or two tokens, where the matmul is memory-bound."""
_STREAMS = 4
"""Number of distant panels that are read at once for one token, and half as many for two tokens.

Memory delivers several streams faster than one.
"""
Operands = dict[str, Any]


class ProductKernel(NamedTuple):
    """The two C functions of a matmul. Both take (address of ``OPERANDS``, first, end, T)."""

    round: Any
    """Rounds the inputs of the tokens from ``first`` to ``end``."""
    multiply: Any
    """Computes the outputs of the panels from ``first`` to ``end``."""
    inputs: str
    """The type that the inputs are rounded to: "bytes", "words", "floats" or "bfloat16"."""
    span: int
    """Number of columns to whose multiple the inputs are padded."""

    def stride(self, width: int) -> int:
        """Return the size in bytes of one token's rounded inputs, padded to whole cache lines."""
        padded_width = -(-width // self.span) * self.span
        num_bytes = padded_width // BLOCK_COLUMNS * _block_bytes(self.inputs)
        return num_bytes + -num_bytes % 64


def product_kernel(form: BlockFormat | None, *, is_exact: bool = False) -> ProductKernel:
    """Return the compiled kernel for panels of a format.

    None selects the kernel for plain bfloat16 rows, whose length must be a multiple of 32. With ``is_exact``,
    the inputs of a panel weight stay float32.
    """
    return _kernel(form, _inputs_of(form, is_exact), machine_code.host())


@functools.cache
def _kernel(form: BlockFormat | None, inputs: str, processor: Processor) -> ProductKernel:
    span = form.span if form else BLOCK_COLUMNS
    multiply = compile_function(functools.partial(_multiply, form=form, inputs=inputs), processor)
    return ProductKernel(_rounding(inputs, span, processor), multiply, inputs, span)


def product_source(form: BlockFormat | None, *, is_exact: bool = False) -> Callable[..., None]:
    """Return the code generator that ``product_kernel`` compiles into ``multiply``."""
    return functools.partial(_multiply, form=form, inputs=_inputs_of(form, is_exact))


def _inputs_of(form: BlockFormat | None, is_exact: bool) -> str:
    """Return the type to which the inputs are rounded for a weight format."""
    if form is None:
        return "bfloat16"
    if is_exact or form.table:
        return "floats"
    return "words" if form.bits == 8 else "bytes"


def _block_bytes(inputs: str) -> int:
    """Return the size in bytes of one block of rounded inputs.

    A block of integers is followed by four floats: its scale, its sum, and the sums of its two halves.
    """
    trailer_bytes = 16 if inputs in ("bytes", "words") else 0
    return BLOCK_COLUMNS * _ITEM_BYTES[inputs] + trailer_bytes


def _operands(code: Code, address: Any) -> Operands:
    return {name: code.load(code.at(address, index, 8), LONG) for index, name in enumerate(OPERANDS)}


def _divide_up(code: Code, count: Any, size: int) -> Any:
    return code.builder.udiv(code.builder.add(count, LONG(size - 1)), LONG(size))


@functools.cache
def _rounding(inputs: str, span: int, processor: Processor) -> Any:
    """Compile the kernel that rounds float32 inputs to the type ``inputs``, padded to whole spans."""

    def emit(code: Code, address: Any, first: Any, end: Any, _: Any) -> None:
        builder = code.builder
        operands = _operands(code, address)
        block_type = vector(FLOAT, BLOCK_COLUMNS)
        width = operands["width"]
        padded = code.stack(4 * BLOCK_COLUMNS)
        num_blocks = builder.mul(_divide_up(code, width, span), LONG(span // BLOCK_COLUMNS))

        def one_block(token: Any, block: Any) -> None:
            column = builder.mul(block, LONG(BLOCK_COLUMNS))
            source = code.at(operands["inputs"], builder.add(builder.mul(token, width), column), 4)
            num_remaining = builder.sub(width, column)
            is_short = builder.icmp_signed("<", num_remaining, LONG(BLOCK_COLUMNS))
            # Copy a partial block to zeroed memory, so that nothing beyond the end of the row is read.
            with builder.if_then(is_short, likely=False):
                code.store(padded, block_type(None))
                code.loop(
                    (0, num_remaining, 1),
                    lambda at: code.store(code.at(padded, at, 4), code.load(code.at(source, at, 4), FLOAT)),
                )
            target = code.at(
                code.at(operands["outputs"], token, operands["stride"]), block, _block_bytes(inputs)
            )
            _round_block(
                code, code.load(builder.select(is_short, padded, source), block_type), target, inputs
            )

        def one_token(token: Any) -> None:
            code.loop((0, num_blocks, 1), functools.partial(one_block, token))

        code.loop((first, end, 1), one_token)

    return compile_function(emit, processor)


def _round_block(code: Code, values: Any, target: Any, inputs: str) -> None:
    """Round a block of 32 floats to the type ``inputs``, and store it in the layout of the matmul.

    A NaN in a block of integers makes its scale NaN.
    """
    builder = code.builder
    count = BLOCK_COLUMNS
    integers = vector(INT, BLOCK_COLUMNS)
    bits = builder.bitcast(values, integers)
    if inputs == "floats":
        code.store(target, values)
        return
    if inputs == "bfloat16":
        code.store(target, code.round_to_bfloat16(values))
        return
    item, limit = (BYTE, 127.0) if inputs == "bytes" else (WORD, 32767.0)
    # Scale the block so that its largest magnitude becomes ``limit``. Without their sign bits, floats sort
    # like integers, and a NaN sorts above everything else.
    magnitude_bits = builder.and_(bits, integers(0x7FFFFFFF))
    max_bits = code.call(f"llvm.vector.reduce.smax.v{count}i32", INT, magnitude_bits)
    max_magnitude = builder.bitcast(max_bits, FLOAT)
    factor = builder.fdiv(FLOAT(limit), code.call("llvm.maxnum.f32", FLOAT, max_magnitude, FLOAT(2.0**-100)))
    # Adding 1.5 · 2²³ (the bits 0x4B400000) rounds a float to an integer, which its low bits then hold.
    shifted = code.fused(values, code.repeated(factor, count), values.type(1.5 * 2**23))
    rounded = builder.sub(builder.bitcast(shifted, integers), integers(0x4B400000))

    # Words are reordered to match ``_PanelTile._codes``, which pairs the columns 0 and 2, then 1 and 3.
    order = [start + column for start in range(0, count, 4) for column in (0, 2, 1, 3)]
    narrowed = builder.trunc(rounded, vector(item, count))
    code.store(target, narrowed if item is BYTE else code.shuffle(narrowed, narrowed, order))

    # Store the four floats that follow the integers (see ``_block_bytes``).
    halves = (code.shuffle(rounded, rounded, range(start, start + LANES)) for start in (0, LANES))
    low, high = (code.call(f"llvm.vector.reduce.add.v{LANES}i32", INT, half) for half in halves)
    scale = builder.fmul(max_magnitude, FLOAT(float(np.float32(1 / limit))))
    sums = [
        builder.fmul(builder.sitofp(total, FLOAT), scale) for total in (builder.add(low, high), low, high)
    ]
    for index, value in enumerate([scale, *sums]):
        code.store(code.at(target, count * item.width // 8 + 4 * index), value)


def _multiply(
    code: Code, address: Any, first: Any, end: Any, num_tokens: Any, *, form: BlockFormat | None, inputs: str
) -> None:
    """Emit the kernel that multiplies the panels from ``first`` to ``end`` by all tokens."""
    builder = code.builder
    operands = _operands(code, address)
    max_tile_tokens = 8 if form and code.processor.lanes == LANES else 4
    results = code.stack(4 * PANEL_ROWS * max_tile_tokens)

    def tile(panels: Sequence[Any], first_token: Any, count: int) -> None:
        """Multiply some panels by ``count`` consecutive tokens, and write the outputs."""
        start = code.at(operands["inputs"], first_token, operands["stride"])
        tokens = [code.at(start, index, operands["stride"]) for index in range(count)]
        if form:
            for index, sums in enumerate(_PanelTile(code, form, inputs, operands, tokens).sums(panels)):
                code.store(code.at(results, index, 4 * PANEL_ROWS), sums)
        else:
            _bfloat16_tile(code, operands, panels[0], tokens, results)
        for index, panel in enumerate(panels):
            _write(code, operands, code.at(results, index, 4 * PANEL_ROWS * count), panel, first_token, count)

    def all_tokens(panel: Any) -> None:
        """Multiply one panel by all tokens, in the largest tiles first and then in halved ones."""
        first_token = LONG(0)
        count = max_tile_tokens
        while count:
            end_token = builder.and_(num_tokens, LONG(-count))  # rounded down to a multiple of count
            code.loop((first_token, end_token, count), lambda at, count=count: tile([panel], at, count))
            first_token = end_token
            count //= 2

    def in_streams(first_panel: Any, count: int) -> Any:
        """Multiply several distant panels at once, if the pass has exactly ``count`` tokens.

        Returns the first panel that remains to be multiplied.
        """
        num_streams = _STREAMS // count
        applies = builder.icmp_signed("==", num_tokens, LONG(count))
        # Each stream is a range of adjacent panels. With another number of tokens, the ranges are empty.
        panels_per_stream = builder.udiv(builder.sub(end, first_panel), LONG(num_streams))
        length = builder.select(applies, panels_per_stream, LONG(0))
        *starts, first_remaining = (
            builder.add(first_panel, builder.mul(length, LONG(stream))) for stream in range(num_streams + 1)
        )
        code.loop(
            (0, length, 1), lambda at: tile([builder.add(start, at) for start in starts], LONG(0), count)
        )
        return first_remaining

    if inputs in ("bytes", "words"):  # float inputs are bound by arithmetic, so streams would not help
        for count in (1, 2):
            first = in_streams(first, count)
    code.loop((first, end, 1), all_tokens)


def _write(code: Code, operands: Operands, results: Any, panel: Any, first_token: Any, count: int) -> None:
    """Write one panel's results [count, 16] to the outputs, plus the rows at ``added`` if it is set."""
    builder = code.builder
    row = code.builder.mul(panel, LONG(PANEL_ROWS))
    num_remaining = builder.sub(operands["size"], row)
    has_added = builder.icmp_signed("!=", operands["added"], LONG(0))

    def copy(token_index: Any, lane: Any, value_type: Any) -> None:
        token = builder.add(first_token, token_index)
        output_column = builder.add(row, lane)
        source = code.at(code.at(results, token_index, 4 * PANEL_ROWS), lane, 4)
        output_index = builder.add(builder.mul(token, operands["size"]), output_column)
        target = code.at(operands["outputs"], output_index, 4)
        added = code.at(code.at(operands["added"], token, operands["added_stride"]), output_column, 4)
        value = code.load(source, value_type)
        # Without ``added``, load from ``source`` instead of a null address, and discard that sum.
        total = builder.fadd(value, code.load(builder.select(has_added, added, source), value_type))
        code.store(target, builder.select(has_added, total, value))

    def one_token(token_index: Any) -> None:
        # The weight's last panel may have fewer than 16 rows, whose results are copied one by one.
        is_full = builder.icmp_signed(">=", num_remaining, LONG(PANEL_ROWS))
        with builder.if_else(is_full, likely=True) as (if_full, if_short):
            with if_full:
                copy(token_index, LONG(0), FLOATS)
            with if_short:
                code.loop((0, num_remaining, 1), lambda lane: copy(token_index, lane, FLOAT))

    code.loop((0, count, 1), one_token)


class _PanelTile:
    """Emits the products of a few panels (16 weight rows each) with the rounded inputs of a few tokens."""

    def __init__(
        self, code: Code, form: BlockFormat, inputs: str, operands: Operands, tokens: list[Any]
    ) -> None:
        self._code = code
        self._form = form
        self._inputs = inputs
        self._operands = operands
        self._tokens = tokens
        self._per_lane = 4 // _ITEM_BYTES[inputs]  # columns that one 32-bit lane multiplies in a step

    def sums(self, panels: Sequence[Any]) -> list[Any]:
        """Return one vector of 16 outputs for each panel and token, ordered by panel."""
        code = self._code
        form = self._form
        num_tokens = len(self._tokens)
        num_spans = _divide_up(code, self._operands["width"], form.span)
        blocks_per_span = form.span // BLOCK_COLUMNS
        panel_bytes = code.builder.mul(num_spans, LONG(form.record.itemsize))
        panel_starts = [code.at(self._operands["weight"], panel, panel_bytes) for panel in panels]
        block_bytes = form.record["blocks"].base.itemsize
        blocks_offset = form.record["scales"].itemsize
        # With more tokens than panels, prefetch the next panel. Otherwise, prefetch further along this one.
        prefetch_distance = panel_bytes if num_tokens > len(panels) else _AHEAD_BYTES
        lines_per_block = -(-form.record.itemsize // (64 * blocks_per_span))

        def one_span(span: Any, *sums: Any) -> list[Any]:
            records = [code.at(start, span, form.record.itemsize) for start in panel_starts]
            scales = [self._scales(record) for record in records]

            def one_block(block: Any, *sums_before: Any) -> list[Any]:
                block_in_row = code.builder.add(code.builder.mul(span, LONG(blocks_per_span)), block)
                sums_after = []
                for index, record in enumerate(records):
                    stored = code.at(code.at(record, blocks_offset), block, block_bytes)
                    code.prefetch(code.at(stored, prefetch_distance), lines_per_block)
                    panel_sums = sums_before[index * num_tokens : (index + 1) * num_tokens]
                    sums_after += self._block(stored, scales[index], block_in_row, panel_sums)
                return sums_after

            if blocks_per_span == 1:
                return one_block(LONG(0), *sums)
            return code.loop((0, blocks_per_span, 1), one_block, sums)

        return code.loop((0, num_spans, 1), one_span, [FLOATS(None)] * (len(panels) * num_tokens))

    def _scales(self, record: Any) -> list[Any]:
        """Load a span's scales, followed by its lows if the format has them."""
        code = self._code
        size = self._form.scale_bytes
        count = 2 if self._form.has_lows else 1
        pointers = [code.at(record, index, size * PANEL_ROWS) for index in range(count)]
        if size == 2:
            return [code.load_float16(pointer) for pointer in pointers]
        return [code.load(pointer, FLOATS) for pointer in pointers]

    def _block(self, stored: Any, scales: Sequence[Any], block_in_row: Any, sums: Sequence[Any]) -> list[Any]:
        """Multiply one block of 32 columns by each token, and return the updated sums."""
        code = self._code
        builder = code.builder
        form = self._form
        tokens = [code.at(token, block_in_row, _block_bytes(self._inputs)) for token in self._tokens]
        num_groups = BLOCK_COLUMNS // (form.group or BLOCK_COLUMNS)
        codes = code.at(stored, form.record["blocks"].base["factors"].itemsize)
        for group in range(num_groups):
            # If the format has 8-bit factors, multiply the span's scale and low by those of this group.
            group_scales = list(scales)
            num_factors = len(scales) if form.group else 0
            for index in range(num_factors):
                pointer = code.at(stored, group * num_factors + index, PANEL_ROWS)
                factors = code.load(pointer, vector(BYTE, LANES))
                group_scales[index] = builder.fmul(group_scales[index], builder.sitofp(factors, FLOATS))
            steps_per_group = BLOCK_COLUMNS // self._per_lane // num_groups
            steps = range(group * steps_per_group, (group + 1) * steps_per_group)
            if self._inputs == "floats":
                sums = self._add_floats(codes, steps, group_scales, tokens, sums)
            else:
                # The sum of the whole block of inputs, or of this group's half (see ``_block_bytes``).
                sum_index = 1 if num_groups == 1 else 2 + group
                sums = self._add_integers(codes, steps, group_scales, tokens, sums, sum_index)
        return list(sums)

    def _codes(self, stored: Any, step: int) -> Any:
        """Assemble from their bit planes the codes of 16 rows that one step multiplies.

        A step covers the columns that fit in 32 bits of the inputs.
        """
        code = self._code
        builder = code.builder
        # A stored lane holds a quad of four adjacent columns, one per byte. A quad takes 1, 2 or 4 steps.
        quad, byte = divmod(step, 4 // self._per_lane)
        ones = {4: 0x01010101, 2: 0x00010001, 1: 1}[self._per_lane]  # the lowest bit of each code in a lane
        first_bit = 0
        planes = []
        for plane_bits in self._form.planes:
            # Load the vector that holds this quad's bits, and shift them to their place in the code.
            vector_index, quad_in_vector = divmod(quad, 8 // plane_bits)
            bits = code.load(code.at(stored, first_bit + vector_index, 4 * PANEL_ROWS), INTS)
            shift = quad_in_vector * plane_bits + 8 * byte - first_bit
            moved = (builder.lshr if shift >= 0 else builder.shl)(bits, INTS(abs(shift)))
            mask = (ones * ((1 << plane_bits) - 1)) << first_bit
            planes.append(builder.and_(moved, INTS(mask)))
            first_bit += plane_bits
        return functools.reduce(builder.or_, planes)

    def _add_floats(
        self, stored: Any, steps: range, scales: Sequence[Any], tokens: Sequence[Any], sums: Sequence[Any]
    ) -> list[Any]:
        """Dequantize the weights of ``steps``, multiply them by float inputs, and add to ``sums``."""
        code = self._code
        builder = code.builder
        form = self._form
        offset = scales[1] if form.has_lows else builder.fmul(scales[0], FLOATS(-float(form.zero)))
        partial_sums = [FLOATS(None)] * len(tokens)  # starting from zero keeps the rounding errors small
        for step in steps:
            codes = self._codes(stored, step)
            values = code.look_up(form.table, codes) if form.table else builder.sitofp(codes, FLOATS)
            weights = code.fused(values, scales[0], offset)
            input_values = (code.repeated(code.load(code.at(token, step, 4), FLOAT)) for token in tokens)
            partial_sums = [
                code.pinned(code.fused(weights, *pair))
                for pair in zip(input_values, partial_sums, strict=True)
            ]
        return list(map(builder.fadd, sums, partial_sums))

    def _add_integers(
        self,
        stored: Any,
        steps: range,
        scales: Sequence[Any],
        tokens: Sequence[Any],
        sums: Sequence[Any],
        sum_index: int,
    ) -> list[Any]:
        """Multiply the codes of ``steps`` by integer inputs, scale the products, and add to ``sums``.

        ``sum_index`` says which of the four floats after a block of inputs is their sum over these steps. The
        weight's offset (its low or zero point) is multiplied by that sum.
        """
        code = self._code
        builder = code.builder
        form = self._form
        offset = scales[1] if form.has_lows else builder.fmul(scales[0], FLOATS(-float(form.zero)))
        codes = (self._codes(stored, step) for step in steps)
        products = code.dot_products(codes, tokens, steps, form.bits, BYTE if self._per_lane == 4 else WORD)
        new_sums = []
        for token, integers, old_sum in zip(tokens, products, sums, strict=True):
            trailer = code.at(token, BLOCK_COLUMNS * _ITEM_BYTES[self._inputs])
            input_scale, input_sum = (
                code.repeated(code.load(code.at(trailer, index, 4), FLOAT)) for index in (0, sum_index)
            )
            value = builder.fmul(builder.sitofp(integers, FLOATS), input_scale)
            new_sums.append(code.fused(value, scales[0], code.fused(offset, input_sum, old_sum)))
        return new_sums


def _bfloat16_tile(code: Code, operands: Operands, panel: Any, tokens: Sequence[Any], results: Any) -> None:
    """Multiply 16 bfloat16 rows by a few tokens, four rows at a time, into ``results`` [tokens, 16]."""
    builder = code.builder
    row_bytes = code.builder.mul(operands["width"], LONG(2))
    first_row = builder.mul(panel, LONG(PANEL_ROWS))
    last_row = builder.sub(operands["size"], LONG(1))
    prefetch_distance = builder.mul(row_bytes, LONG(PANEL_ROWS if len(tokens) > 1 else 4))

    def four_rows(start: Any) -> None:
        # Rows beyond the end of the weight repeat its last row.
        row_indices = (
            code.least(builder.add(builder.add(first_row, start), LONG(n)), last_row) for n in range(4)
        )
        rows = [code.at(operands["weight"], index, row_bytes) for index in row_indices]

        def one_step(offset: Any, *sums: Any) -> list[Any]:
            for row in rows:
                code.prefetch(code.at(code.at(row, offset), prefetch_distance), 1)
            weights = [code.load(code.at(row, offset), INTS) for row in rows]
            inputs = [code.load(code.at(token, offset), INTS) for token in tokens]
            pairs = [(weight, values) for values in inputs for weight in weights]
            return [code.add_bfloat16_products(total, *pair) for total, pair in zip(sums, pairs, strict=True)]

        sums = code.loop((0, row_bytes, 4 * LANES), one_step, [FLOATS(None)] * (4 * len(tokens)))
        for token in range(len(tokens)):
            target = code.at(code.at(results, token, 4 * PANEL_ROWS), start, 4)
            code.store(target, code.lane_sums(sums[4 * token : 4 * token + 4]))

    code.loop((0, PANEL_ROWS, 4), four_rows)
