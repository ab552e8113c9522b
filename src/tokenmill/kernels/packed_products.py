"""Packing, unpacking and matmuls for weights that are quantized to four or eight bits.

Quantized inference and LoRA on a quantized base model use this module. Each row of a weight is split into
blocks of 64 values, and each block has its own scale. There are three formats ("kinds"):

    int8   integer · scale
    int4   integer · scale + minimum of the block
    nf4    one of 16 quantiles of a normal distribution · scale (arXiv:2305.14314, section 3)

The inputs are not quantized. On a GPU, a matmul is one Triton launch (see ``packed_triton``) for any number
of inputs. On other devices, the weight is unpacked some rows at a time. ``cpu.panel_products`` has faster
kernels for a CPU.

Shapes: N rows of a weight, K columns, B blocks of a row, T inputs.
"""

import functools
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.jit import divide_up, use_triton
from tokenmill.kernels.packed_triton import matmul_kernel, matmul_tiles, unpack_kernel, vector_kernel
from tokenmill.kernels.sizes import BLOCK

KINDS = ("int8", "int4", "nf4")
NF4 = (
    *(-1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453),
    *(-0.28444138169288635, -0.18477343022823334, -0.09105003625154495, 0.0),
    *(0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224),
    *(0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0),
)
"""The 16 values of the NF4 format, relative to the largest magnitude in a block."""
_MAX_VECTORS = 2
"""Maximum number of inputs that a GPU multiplies one by one, without tensor cores."""
_GPU_ROWS = 8
"""Rows of the weight per Triton program, in the vector and unpack kernels."""
_GPU_BLOCKS = 8
"""Blocks of each row that such a program reads at once."""
_PART_VALUES = 1 << 21
"""Number of weight values that a CPU packs or unpacks at once."""
_GPU_PART_VALUES = 1 << 26
"""Number of weight values that a GPU packs or unpacks at once.

It is larger than on a CPU, because each part costs kernel launches. The temporaries stay below 1 GB.
"""


@dataclass(frozen=True)
class PackedWeight:
    """A weight [N, K] that is quantized to four or eight bits."""

    kind: str
    """The quantization format, one of ``KINDS``."""
    values: Tensor
    """[N, bytes] uint8: each byte holds one 8-bit code or two 4-bit codes."""
    scales: Tensor
    """[N, B] float32: the scale of each block."""
    lows: Tensor
    """[N, B] float32: the minimum of each block, for int4. The other formats have [N, 0]."""
    num_columns: int
    """The number of columns K, without the padding of the last block."""


def nf4_places(values: Tensor) -> Tensor:
    """Return the uint8 index of the nearest ``NF4`` entry for each value from -1 to 1.

    A tie goes to the lower entry.
    """
    table = _nf4_table(values.device)
    return torch.bucketize(values, (table[1:] + table[:-1]) / 2, out_int32=True).to(torch.uint8)


def pack(weight: Tensor, kind: str) -> PackedWeight:
    """Quantize a weight [N, K] to one of the formats in ``KINDS``."""
    assert kind in KINDS
    num_rows, num_columns = weight.shape
    rows_per_part = _part_rows(weight, num_columns)
    if num_rows > rows_per_part:  # quantize a large weight in parts, because it takes several float32 copies
        parts = [pack(part, kind) for part in torch.split(weight, rows_per_part)]
        values = torch.cat([part.values for part in parts])
        scales = torch.cat([part.scales for part in parts])
        lows = torch.cat([part.lows for part in parts])
        return PackedWeight(kind, values, scales, lows, num_columns)
    padded = functional.pad(weight.detach().float(), (0, -num_columns % BLOCK))
    blocks = padded.view(num_rows, -1, BLOCK)
    lows = blocks.new_empty(num_rows, 0)
    if kind == "int4":
        lows = blocks.amin(-1)
        scales = (blocks.amax(-1) - lows) / 15
        codes = ((blocks - lows[..., None]) / _divisors(scales)).round().clamp(0, 15).to(torch.uint8)
        # The low four bits hold the first half of a block, and the high four bits the second half.
        values = codes[..., : BLOCK // 2] | codes[..., BLOCK // 2 :] << 4
    elif kind == "int8":
        scales = blocks.abs().amax(-1) / 127
        values = (blocks / _divisors(scales)).round().to(torch.int8).view(torch.uint8)
    else:
        scales = blocks.abs().amax(-1)
        codes = nf4_places(blocks / _divisors(scales))
        # The high four bits hold the even columns, and the low four bits the odd columns.
        values = codes[..., ::2] << 4 | codes[..., 1::2]
    return PackedWeight(kind, values.flatten(1).contiguous(), scales, lows, num_columns)


def _divisors(scales: Tensor) -> Tensor:
    """Return the blocks' scales for use as divisors, with 1 in place of 0."""
    return scales.where(scales > 0, 1.0)[..., None]


def _part_rows(stored: Tensor, num_columns: int) -> int:
    """Return how many rows of a weight to pack or unpack at once on the device of ``stored``."""
    return max((_PART_VALUES if stored.is_cpu else _GPU_PART_VALUES) // num_columns, 1)


def unpacked(
    packed: PackedWeight, first: int = 0, end: int | None = None, *, dtype: torch.dtype = torch.float32
) -> Tensor:
    """Dequantize the rows from ``first`` to ``end`` of a packed weight, and return [rows, K].

    The values are computed in float32 and rounded to ``dtype``. With Triton, this takes one launch.
    """
    values, scales, lows = (tensor[first:end] for tensor in (packed.values, packed.scales, packed.lows))
    selected = PackedWeight(packed.kind, values, scales, lows, packed.num_columns)
    if use_triton(selected.scales) and dtype != torch.float64 and is_on("quantized_matmul"):
        return unpacked_triton(selected, dtype)
    num_rows = len(selected.values)
    rows_per_part = _part_rows(selected.values, selected.num_columns)
    if num_rows <= rows_per_part:
        return unpacked_reference(selected).to(dtype)
    weight = selected.scales.new_empty(num_rows, selected.num_columns, dtype=dtype)
    for start in range(0, num_rows, rows_per_part):
        weight[start : start + rows_per_part] = unpacked(selected, start, start + rows_per_part)
    return weight


def unpacked_reference(packed: PackedWeight) -> Tensor:
    """Dequantize a whole weight to float32 [N, K], in plain torch operations."""
    blocks = packed.values.view(*packed.scales.shape, -1)
    scales = packed.scales[..., None]
    # See ``pack`` for the order of the two 4-bit codes in a byte.
    if packed.kind == "int8":
        dequantized = blocks.view(torch.int8) * scales
    elif packed.kind == "int4":
        dequantized = (torch.cat([blocks & 15, blocks >> 4], dim=-1) * scales).add_(packed.lows[..., None])
    else:
        codes = torch.stack([blocks >> 4, blocks & 15], dim=-1).flatten().int()
        quantiles = _nf4_table(blocks.device).index_select(0, codes)
        dequantized = quantiles.view(*blocks.shape[:2], -1).mul_(scales)
    return dequantized.flatten(1)[:, : packed.num_columns]


def unpacked_triton(packed: PackedWeight, dtype: torch.dtype) -> Tensor:
    """Dequantize a whole weight to [N, K] with one Triton kernel."""
    num_rows, num_blocks = packed.scales.shape
    weight = packed.scales.new_empty(num_rows, packed.num_columns, dtype=dtype)
    tensors, options = _kernel_arguments(packed)
    unpack_kernel[divide_up(num_rows, _GPU_ROWS), divide_up(num_blocks, _GPU_BLOCKS)](
        *tensors, weight, *weight.shape, ROWS=_GPU_ROWS, BLOCKS=_GPU_BLOCKS, **options
    )
    return weight


def product(inputs: Tensor, packed: PackedWeight) -> Tensor:
    """Multiply inputs [..., K] by a packed weight, and return x Wᵀ [..., N] in the inputs' dtype.

    Gradients are not supported.
    """
    num_rows = packed.values.shape[0]
    if torch.compiler.is_compiling():
        graph_outputs: Tensor = _product_in_graph(
            inputs, packed.kind, packed.values, packed.scales, packed.lows
        )
        return graph_outputs
    if use_triton(inputs) and is_on("quantized_matmul"):
        return product_triton(inputs, packed)
    flat_inputs = inputs.reshape(-1, packed.num_columns)
    outputs = flat_inputs.new_empty(flat_inputs.shape[0], num_rows)
    rows_per_part = _part_rows(packed.values, packed.num_columns)
    for first in range(0, num_rows, rows_per_part):
        weight = unpacked(packed, first, min(first + rows_per_part, num_rows))
        outputs[:, first : first + rows_per_part] = functional.linear(
            flat_inputs, weight.to(flat_inputs.dtype)
        )
    return outputs.view(*inputs.shape[:-1], num_rows)


@torch.library.custom_op("tokenmill::packed_product", mutates_args=())
def _product_in_graph(inputs: Tensor, kind: str, values: Tensor, scales: Tensor, lows: Tensor) -> Tensor:
    """Wrap ``product`` as one custom operator, so that a compiled graph does not unpack the weight."""
    return product(inputs, PackedWeight(kind, values, scales, lows, inputs.shape[-1]))


_product_in_graph.register_fake(
    lambda inputs, _, values, *__: inputs.new_empty(*inputs.shape[:-1], len(values))
)


def product_triton(inputs: Tensor, packed: PackedWeight) -> Tensor:
    """Compute ``product`` with one Triton kernel that unpacks in registers and sums in float32."""
    flat_inputs = inputs.reshape(-1, packed.num_columns).contiguous()
    num_inputs = len(flat_inputs)
    num_rows = len(packed.values)
    outputs = flat_inputs.new_empty(num_inputs, num_rows)
    tensors, options = _kernel_arguments(packed)
    if num_inputs > _MAX_VECTORS:
        tiles = matmul_tiles(num_inputs, is_float32=flat_inputs.dtype == torch.float32)
        matmul_kernel[divide_up(num_rows, tiles["ROWS"]), divide_up(num_inputs, tiles["INPUTS"])](
            flat_inputs, *tensors, outputs, num_inputs, num_rows, packed.num_columns, **tiles, **options
        )
    elif num_inputs:
        vector_kernel[num_inputs, divide_up(num_rows, _GPU_ROWS)](
            *(flat_inputs, *tensors, outputs, num_rows, packed.num_columns),
            ROWS=_GPU_ROWS,
            BLOCKS=_GPU_BLOCKS,
            **options,
        )
    return outputs.view(*inputs.shape[:-1], num_rows)


def _kernel_arguments(packed: PackedWeight) -> tuple[tuple[Tensor, ...], dict[str, Any]]:
    """Return the tensors and the constexpr arguments that describe a weight to the Triton kernels."""
    # nf4 has no block minimums, so its lookup table is passed in their place.
    lows = _nf4_table(packed.values.device) if packed.kind == "nf4" else packed.lows
    options = {"NUM_BLOCKS": packed.scales.shape[1], "KIND": packed.kind, "BLOCK": BLOCK}
    return (packed.values, packed.scales, lows), options


@functools.cache
def _nf4_table(device: torch.device) -> Tensor:
    """Return ``NF4`` as a tensor on a device. It is cached, because a CUDA graph cannot copy it there."""
    return torch.tensor(NF4, device=device)
