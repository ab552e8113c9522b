"""Converts GGUF's quantized blocks to the CPU layout of ``kernels.cpu.panels``, without rounding.

``gguf.reader`` uses this to run quantized weights without dequantizing them. Each format has a function that
splits its blocks into codes, scales and factors. The byte offsets follow the structs in src/ggml-common.h of
the ggml repository.

A *code* is the integer that is stored for a weight. A block's *scale* multiplies its codes, and its *low* is
an offset (ggml's "min"). In the formats that end in _K, each group of weights also has integer *factors* for
the scale and the low.

Shapes: N rows, B blocks of a row. A block has 32 weights, or 256 in the formats that end in _K.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.kernels.cpu.panels import PANEL_ROWS, BlockFormat, PanelWeight, QuantisedRows, interleave

Bytes = npt.NDArray[Any]
Parts = tuple[Bytes, Bytes, Bytes | None]
"""Quantized blocks, split into the codes, the bytes of scale and low, and the factors.

The factors are [N, B, groups, 1 or 2], or None if the format has none.
"""
_ROWS_PER_BATCH = 64 * PANEL_ROWS


def _fields(stored: Bytes, bits: int, run: int) -> Bytes:
    """Unpack bytes into numbers of ``bits`` bits each, as [N, B, …].

    For each group of ``run`` bytes, the lowest field of every byte comes first, then the next higher one.
    """
    runs = stored.reshape(*stored.shape[:2], -1, 1, run)
    shifts = np.arange(0, 8, bits, dtype=np.uint8)[:, None]
    mask = (1 << bits) - 1
    fields: Bytes = (runs >> shifts) & mask
    return fields.reshape(*stored.shape[:2], -1)


def _q4_or_q5(blocks: Bytes, form: BlockFormat) -> Parts:
    """Split Q4_0, Q4_1, Q5_0 or Q5_1 blocks: scale, optional low, optional fifth bits, low four bits."""
    header_bytes = 4 if form.has_lows else 2
    codes = _fields(blocks[..., -16:], 4, 16)
    if form.bits == 5:
        codes |= _fields(blocks[..., header_bytes : header_bytes + 4], 1, 1) << 4
    return codes, blocks[..., :header_bytes], None


def _q8_0(blocks: Bytes, _: BlockFormat) -> Parts:
    """Split Q8_0 blocks: a scale, then 32 signed bytes."""
    # Flipping the top bit turns a signed byte into an unsigned code with the zero point 128.
    return blocks[..., 2:] ^ 128, blocks[..., :2], None


def _q2_k(blocks: Bytes, _: BlockFormat) -> Parts:
    """Split Q2_K blocks: 16 bytes of 4-bit factor pairs, 64 bytes of codes, then scale and low."""
    factors = blocks[..., :16].astype(np.int8)
    return (
        _fields(blocks[..., 16:80], 2, 32),
        blocks[..., 80:],
        np.stack([factors & 15, -(factors >> 4 & 15)], -1),
    )


def _q3_k(blocks: Bytes, _: BlockFormat) -> Parts:
    """Split Q3_K blocks: the codes' third bits, their low two bits, 6-bit factors, then the scale."""
    codes = _fields(blocks[..., 32:96], 2, 32) | _fields(blocks[..., :32], 1, 32) << 2
    factors = _fields(blocks[..., 96:104], 4, 8) | _fields(blocks[..., 104:108], 2, 4) << 4
    return codes, blocks[..., 108:], factors.astype(np.int8)[..., None] - 32


def _q4_k(blocks: Bytes, form: BlockFormat) -> Parts:
    """Split Q4_K or Q5_K blocks: scale and low, factors, optional fifth bits, low four bits.

    Twelve bytes hold eight 6-bit factors for the scale and eight for the low.
    """
    codes = _fields(blocks[..., -128:], 4, 32)
    if form.bits == 5:
        codes |= _fields(blocks[..., 16:48], 1, 32) << 4
    # The first four factors are the low six bits of four bytes. Each of the last four has its low four bits
    # in `nibble_bytes`, and its high two bits at the top of those same four bytes.
    scale_bytes = blocks[..., 4:8]
    low_bytes = blocks[..., 8:12]
    nibble_bytes = blocks[..., 12:16]
    scales, lows = (
        np.concatenate([packed & 63, nibbles | ((packed >> 6) << 4)], axis=-1).astype(np.int8)
        for packed, nibbles in ((scale_bytes, nibble_bytes & 15), (low_bytes, nibble_bytes >> 4))
    )
    return codes, blocks[..., :4], np.stack([scales, -lows], axis=-1)


def _q6_k(blocks: Bytes, _: BlockFormat) -> Parts:
    """Split Q6_K blocks: the codes' low four bits, their high two bits, 8-bit factors, the scale."""
    codes = _fields(blocks[..., :128], 4, 64) | _fields(blocks[..., 128:192], 2, 32) << 4
    return codes, blocks[..., 208:], blocks[..., 192:208].astype(np.int8)[..., None]


BLOCK_FORMATS: dict[int, tuple[BlockFormat, Callable[[Bytes, BlockFormat], Parts]]] = {
    2: (BlockFormat(bits=4, zero=8), _q4_or_q5),
    3: (BlockFormat(bits=4, has_lows=True), _q4_or_q5),
    6: (BlockFormat(bits=5, zero=16), _q4_or_q5),
    7: (BlockFormat(bits=5, has_lows=True), _q4_or_q5),
    8: (BlockFormat(bits=8, zero=128), _q8_0),
    10: (BlockFormat(bits=2, span=256, group=16, has_lows=True), _q2_k),
    11: (BlockFormat(bits=3, span=256, group=16, zero=4), _q3_k),
    12: (BlockFormat(bits=4, span=256, group=32, has_lows=True), _q4_k),
    13: (BlockFormat(bits=5, span=256, group=32, has_lows=True), _q4_k),
    14: (BlockFormat(bits=6, span=256, group=16, zero=32), _q6_k),
}
"""The ``BlockFormat`` and the splitting function of each supported ``GGMLQuantizationType``."""


def block_panels(stored: Bytes, kind: int, num_columns: int) -> PanelWeight:
    """Convert GGUF rows [N, bytes] of the type ``kind`` in ``BLOCK_FORMATS`` to a ``PanelWeight``."""
    form, split_blocks = BLOCK_FORMATS[kind]
    weight = PanelWeight.empty(form, len(stored), num_columns)
    for first in range(0, len(stored), _ROWS_PER_BATCH):
        rows = stored[first : first + _ROWS_PER_BATCH]
        codes, scale_bytes, factors = split_blocks(
            rows.reshape(len(rows), num_columns // form.span, -1), form
        )
        factors = None if factors is None else factors.reshape(len(rows), -1, factors.shape[-1])
        floats = np.ascontiguousarray(scale_bytes).view(np.float16)
        interleave(QuantisedRows(form, codes.reshape(len(rows), -1), floats, factors), weight, first)
    return weight
