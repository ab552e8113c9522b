"""The memory layout of quantized weights for CPU matmuls.

Sixteen rows of a weight are interleaved, so that each row takes one lane of a vector. A matmul then never has
to sum across lanes, and applies the scales of 16 rows at once. The layout has three levels:

    level    contents                             covers
    panel    span span span …                     16 rows, contiguous in memory
    span     scales, lows, block block …          the columns that share a scale
    block    factors, vectors of codes            32 columns

A *code* is a quantized integer, and a *low* is an offset that is added after scaling. *Factors* are optional
8-bit multipliers of a span's scale and low for smaller groups of columns. The layout holds the formats of
``packed_products`` and of GGUF files without rounding, in about the same number of bits. This module needs
only NumPy.

Shapes: N rows of a weight, K columns, S spans of a row, G groups of a row.
"""

import functools
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

PANEL_ROWS = 16
BLOCK_COLUMNS = 32
Array = npt.NDArray[Any]


@dataclass(frozen=True, kw_only=True)
class BlockFormat:
    """A quantization format in the panel layout.

    A weight's value is (code - zero) · scale · the scale's factor + low · the low's factor.
    """

    bits: int
    """Bits per code: 2 to 6, or 8."""
    span: int = BLOCK_COLUMNS
    """Number of columns that share a scale and a low (an offset that is added after scaling)."""
    scale_bytes: int = 2
    """Size of a stored scale or low: 2 for float16, or 4 for float32."""
    zero: int = 0
    """The zero point, which is subtracted from each code."""
    has_lows: bool = False
    """Whether each span has a low, an offset that is added after scaling."""
    group: int = 0
    """Number of columns that share their 8-bit factors, 16 or 32. 0 means that there are no factors."""
    table: tuple[float, ...] = ()
    """The value of each of the 16 codes, for formats whose values are not evenly spaced."""

    @property
    def planes(self) -> tuple[int, ...]:
        """Widths of the bit planes into which a code is split for storage, starting with its lowest bits.

        >>> BlockFormat(bits=5).planes
        (4, 1)
        """
        return tuple(width for width in (8, 4, 2, 1) if self.bits & width)

    @functools.cached_property
    def record(self) -> np.dtype[Any]:
        """The NumPy record type that holds 16 rows of one span, the columns that share a scale."""
        num_scale_kinds = 2 if self.has_lows else 1
        num_groups = BLOCK_COLUMNS // self.group if self.group else 0
        block = [
            ("factors", "i1", (num_groups, num_scale_kinds, PANEL_ROWS)),
            ("codes", "u1", (self.bits, PANEL_ROWS, 4)),
        ]
        scales = ("scales", f"f{self.scale_bytes}", (num_scale_kinds, PANEL_ROWS))
        return np.dtype([scales, ("blocks", block, (self.span // BLOCK_COLUMNS,))])


class QuantisedRows(NamedTuple):
    """Quantized rows of a weight [N, K] in plain row-major order, with K padded to a multiple of the span."""

    format: BlockFormat
    codes: Array
    """[N, K] uint8: one code per weight."""
    scales: Array
    """[N, S, 1]: the scale of each span. With lows it is [N, S, 2], and the low comes second."""
    factors: Array | None = None
    """[N, G, 1 or 2] int8: each group's factor for the scale, and for the low if there is one."""

    def values(self) -> npt.NDArray[np.float32]:
        """Return the dequantized weights [N, K]."""
        form = self.format
        scales = self.scales.astype(np.float32)
        if self.factors is not None:
            scales = scales.repeat(form.span // form.group, axis=1) * self.factors
        codes = self.codes.reshape(*scales.shape[:2], -1)
        values = np.array(form.table, np.float32)[codes] if form.table else codes - np.float32(form.zero)
        values *= scales[..., :1]
        dequantized: Array = values + scales[..., 1:] if form.has_lows else values
        return dequantized.reshape(self.codes.shape)


@dataclass(frozen=True, kw_only=True)
class PanelWeight:
    """A quantized weight [N, K] in the panel layout, padded to whole panels and spans."""

    format: BlockFormat
    data: Array
    """[panels, S]: the spans, as records of the type ``format.record``."""
    num_rows: int
    num_columns: int

    @classmethod
    def empty(cls, form: BlockFormat, num_rows: int, num_columns: int) -> "PanelWeight":
        """Allocate a zeroed weight, aligned to a cache line, for ``interleave`` to fill."""
        shape = -(-num_rows // PANEL_ROWS), -(-num_columns // form.span)
        num_bytes = shape[0] * shape[1] * form.record.itemsize
        memory = np.zeros(num_bytes + 64, np.uint8)
        start = -memory.ctypes.data % 64  # the distance to the next cache line
        data = memory[start : start + num_bytes].view(form.record).reshape(shape)
        return cls(format=form, data=data, num_rows=num_rows, num_columns=num_columns)

    def rows(self, numbers: Array) -> QuantisedRows:
        """Return the rows with the indices ``numbers``, in plain row-major order."""
        if numbers.size and not 0 <= numbers.min() <= numbers.max() < self.num_rows:
            raise IndexError(f"a row index is out of range for a weight of {self.num_rows} rows")
        form = self.format
        panel, lane = np.divmod(numbers, PANEL_ROWS)
        blocks = self.data["blocks"]
        stored = blocks["codes"][panel, :, :, :, lane]
        # A block's 32 columns are 8 quads of 4 adjacent columns. Reassemble each code from its bit planes.
        codes = np.zeros((*stored.shape[:3], 8, 4), np.uint8)
        first_bit = 0
        for plane_bits in form.planes:
            # A plane of n bits takes n vectors, and each of their bytes holds 8 / n quads' bits.
            shifts = np.arange(0, 8, plane_bits, dtype=np.uint8)[:, None]
            mask = (1 << plane_bits) - 1
            plane = (stored[..., first_bit : first_bit + plane_bits, None, :] >> shifts) & mask
            codes |= plane.reshape(codes.shape) << first_bit
            first_bit += plane_bits
        factors = blocks["factors"][panel, ..., lane]
        return QuantisedRows(
            form,
            codes.reshape(len(numbers), -1),
            self.data["scales"][panel, ..., lane],
            factors.reshape(len(numbers), -1, factors.shape[-1]) if form.group else None,
        )


def interleave(rows: QuantisedRows, weight: PanelWeight, first_row: int) -> None:
    """Write rows into a panel weight, starting at ``first_row``, the first row of a panel."""
    assert first_row % PANEL_ROWS == 0
    num_panels = -(-len(rows.codes) // PANEL_ROWS)
    panels = weight.data[first_row // PANEL_ROWS :][:num_panels]
    blocks = panels["blocks"]

    def by_panel(values: Array, *shape: int) -> Array:
        """Pad [N, …] to whole panels, and rearrange it as [panels, *shape, 16]."""
        padded = np.pad(values, [(0, -len(values) % PANEL_ROWS), *[(0, 0)] * (values.ndim - 1)])
        return np.moveaxis(padded.reshape(len(panels), PANEL_ROWS, *shape), 1, -1)

    panels["scales"] = by_panel(rows.scales, *rows.scales.shape[1:])
    if rows.factors is not None:
        blocks["factors"] = by_panel(rows.factors, *blocks["factors"].shape[1:-1])
    # A lane holds the codes of four adjacent columns (a quad), which are moved together as one uint32.
    quads = by_panel(np.ascontiguousarray(rows.codes).view(np.uint32), *blocks.shape[1:], 8)
    first_bit = 0
    for plane_bits in rows.format.planes:
        # Extract this plane's bits from each of the four bytes, and pack several quads into one lane.
        mask = 0x01010101 * ((1 << plane_bits) - 1)
        plane = (quads >> first_bit) & mask
        quads_per_lane = 8 // plane_bits
        shifted = (plane[..., i::quads_per_lane, :] << (i * plane_bits) for i in range(quads_per_lane))
        packed = functools.reduce(np.bitwise_or, shifted)
        blocks["codes"].view(np.uint32)[..., first_bit : first_bit + plane_bits, :, 0] = packed
        first_bit += plane_bits
