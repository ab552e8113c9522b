"""The torch interface to quantized weights in the CPU layout of ``panels``.

A *panel* is 16 rows of a weight, interleaved so that each row takes one vector lane. The inference engine
uses this module to convert a ``PackedWeight`` to that layout and back, and to multiply by it. Unlike the
matmuls of ``pass_program``, ``panel_product`` does not round its inputs to integers.

Shapes: N rows of a weight, K columns, T inputs.
"""

import functools
import importlib
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.errors import MissingExtraError
from tokenmill.kernels.checking.fast_paths import is_off
from tokenmill.kernels.cpu.panels import PANEL_ROWS, BlockFormat, PanelWeight, QuantisedRows, interleave
from tokenmill.kernels.packed_products import NF4, PackedWeight
from tokenmill.kernels.sizes import BLOCK

_FORMATS = {
    "int8": BlockFormat(bits=8, span=BLOCK, scale_bytes=4, zero=128),
    "int4": BlockFormat(bits=4, span=BLOCK, scale_bytes=4, has_lows=True),
    "nf4": BlockFormat(bits=4, span=BLOCK, scale_bytes=4, table=NF4),
}
INT6 = "int6"
"""A 6-bit format for draft models, which exists only in the panel layout.

Six bits are the most for which the kernels multiply bytes instead of 16-bit words.
"""
_INT6_FORMAT = BlockFormat(bits=6, zero=32)
_PART_ROWS = 64 * PANEL_ROWS
"""Number of rows that are converted to panels at once."""
_MAX_INPUTS = 64
"""Maximum number of inputs per kernel call, so that they stay in the processor's cache."""
_THREAD_PRODUCTS = 1 << 20
"""Minimum number of multiplications per thread."""


def has_panel_kernels() -> bool:
    """Return whether the panel kernels can be used: Numba is installed and they are not turned off."""
    return not is_off("cpu_kernels") and _code() is not None


def as_panels(packed: PackedWeight) -> PanelWeight:
    """Convert a packed weight to the panel layout, without changing its values."""
    weight = PanelWeight.empty(_FORMATS[packed.kind], len(packed.values), packed.num_columns)
    for first_row in range(0, weight.num_rows, _PART_ROWS):
        tensors = (packed.values, packed.scales, packed.lows)
        values, scales, lows = (tensor[first_row : first_row + _PART_ROWS].numpy() for tensor in tensors)
        blocks = values.reshape(*scales.shape, -1)
        # Panels hold one unsigned code per column. So shift signed bytes by 128, and unpack 4-bit pairs.
        if packed.kind == "int8":
            codes = blocks ^ 128
        elif packed.kind == "int4":
            codes = np.concatenate([blocks & 15, blocks >> 4], axis=-1)
        else:
            codes = np.stack([blocks >> 4, blocks & 15], axis=-1)
        scales_and_lows = np.stack([scales, lows] if lows.size else [scales], axis=-1)
        interleave(
            QuantisedRows(weight.format, codes.reshape(len(values), -1), scales_and_lows), weight, first_row
        )
    return weight


def round_to_int6(weight: Tensor) -> PanelWeight:
    """Quantize a weight [N, K] to six bits, in the panel layout.

    Each block's scale is chosen so that its value of largest magnitude gets the code 0.
    """
    form = _INT6_FORMAT
    panels = PanelWeight.empty(form, *weight.shape)
    for first in range(0, len(weight), _PART_ROWS):
        rows = weight[first : first + _PART_ROWS].detach().float()
        blocks = functional.pad(rows, (0, -rows.shape[1] % form.span)).view(len(rows), -1, form.span)
        low = blocks.amin(-1, keepdim=True)
        high = blocks.amax(-1, keepdim=True)
        extremes = high.where(high > -low, low)  # each block's value of largest magnitude, with its sign
        scales = (extremes / -form.zero).half()
        signed_codes = (blocks / scales.float().where(scales != 0, 1.0)).round_()
        codes = signed_codes.add_(form.zero).clamp_(0, 2 * form.zero - 1).to(torch.uint8)
        interleave(QuantisedRows(form, codes.flatten(1).numpy(), scales.numpy()), panels, first)
    return panels


def as_packed(weight: PanelWeight) -> PackedWeight:
    """Convert a weight from the panel layout back to a ``PackedWeight``.

    Raises:
        ValueError: the weight has a GGUF format or int6, which ``PackedWeight`` does not support.
    """
    [kind] = [kind for kind, form in _FORMATS.items() if form == weight.format]
    rows = weight.rows(np.arange(weight.num_rows))
    codes = rows.codes.reshape(weight.num_rows, -1, BLOCK)
    # Undo the conversion of the codes in ``as_panels``.
    if kind == "int8":
        values = codes ^ 128
    elif kind == "int4":
        values = codes[..., : BLOCK // 2] | codes[..., BLOCK // 2 :] << 4
    else:
        values = codes[..., ::2] << 4 | codes[..., 1::2]
    arrays = values, rows.scales[..., 0], rows.scales[..., 1:]
    values_nb, scales, lows = (torch.tensor(array).flatten(1) for array in arrays)
    return PackedWeight(kind, values_nb, scales, lows, weight.num_columns)


def panel_product(inputs: Tensor, stored: Tensor, form: BlockFormat, num_rows: int) -> Tensor:
    """Multiply inputs [..., K] by a panel weight, and return x Wᵀ [..., N] in the inputs' dtype.

    The product is computed in float32.

    Args:
        inputs: a CPU tensor. It gets no gradient.
        stored: the bytes of ``PanelWeight.data``.
        form: the weight's format.
        num_rows: N.
    """
    if torch.compiler.is_compiling():
        # A custom operator cannot take a dataclass, so the format is passed as numbers.
        options = [form.bits, form.span, form.scale_bytes, form.zero, int(form.has_lows), form.group]
        graph_outputs: Tensor = _product_in_graph(inputs, stored, options, len(form.table) > 0, num_rows)
        return graph_outputs
    kernel = _code().product_kernel(form, is_exact=True)
    width = inputs.shape[-1]
    flat_inputs = inputs.detach().float().contiguous().view(-1, width)
    num_inputs = len(flat_inputs)
    outputs = flat_inputs.new_empty(num_inputs, num_rows)
    stride = kernel.stride(width)
    padded = torch.empty(min(num_inputs, _MAX_INPUTS), stride, dtype=torch.uint8)
    for start in range(0, num_inputs, _MAX_INPUTS):
        count = min(num_inputs - start, _MAX_INPUTS)
        source = flat_inputs.data_ptr() + 4 * start * width
        target = outputs.data_ptr() + 4 * start * num_rows
        # Both arrays hold ``product_code.OPERANDS``: weight, size, width, inputs, stride, outputs, added and
        # added_stride. With ``is_exact``, ``round`` only copies and pads the inputs.
        copy_operands = np.array([0, 0, width, source, stride, padded.data_ptr(), 0, 0])
        kernel.round(copy_operands.ctypes.data, 0, count, count)
        operands = np.array([stored.data_ptr(), num_rows, width, padded.data_ptr(), stride, target, 0, 0])
        _multiply(kernel, operands.ctypes.data, len(stored), count, count * num_rows * width)
    return outputs.view(*inputs.shape[:-1], num_rows).to(inputs.dtype)


def _multiply(kernel: Any, operands: int, num_panels: int, num_inputs: int, num_products: int) -> None:
    """Split the panels among threads and run the kernel, using at most torch's number of threads."""
    num_threads = max(min(torch.get_num_threads(), num_products // _THREAD_PRODUCTS), 1)
    # The arguments of each thread's call. The calling thread makes the first call itself.
    bounds = [num_panels * thread // num_threads for thread in range(num_threads + 1)]
    calls = [(operands, bounds[thread], bounds[thread + 1], num_inputs) for thread in range(num_threads)]
    futures = [_threads().submit(kernel.multiply, *call) for call in calls[1:]]
    try:
        kernel.multiply(*calls[0])
    finally:  # even after Ctrl-C, no thread may still be working on the buffers
        for future in futures:
            future.result()


@torch.library.custom_op("tokenmill::panel_product", mutates_args=())
def _product_in_graph(
    inputs: Tensor, stored: Tensor, options: list[int], is_nf4: bool, num_rows: int
) -> Tensor:
    """Wrap ``panel_product`` as one custom operator for torch.compile."""
    bits, span, scale_bytes, zero, has_lows, group = options
    form = BlockFormat(
        bits=bits, span=span, scale_bytes=scale_bytes, zero=zero, has_lows=bool(has_lows), group=group
    )
    return panel_product(inputs, stored, _FORMATS["nf4"] if is_nf4 else form, num_rows)


_product_in_graph.register_fake(lambda inputs, *others: inputs.new_empty(*inputs.shape[:-1], others[-1]))


@functools.cache
def _threads() -> ThreadPoolExecutor:
    """Return the thread pool. A forked child has none of its threads, so it creates a new pool."""
    os.register_at_fork(after_in_child=_threads.cache_clear)
    return ThreadPoolExecutor(thread_name_prefix="panel-product")


@functools.cache
def _code() -> Any:
    """Import and return ``product_code``, or return None if Numba is not installed."""
    try:
        return importlib.import_module("tokenmill.kernels.cpu.product_code")
    except MissingExtraError:
        return None
