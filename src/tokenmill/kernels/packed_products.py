"""Products with weights of four or eight bits, in blocks of 64 values of a row.

    int8   integer · scale
    int4   integer · scale + least value of the block
    nf4    one of 16 values that divide a normal distribution evenly · scale (arXiv:2305.14314, section 3)

Inputs keep their precision. Few inputs at a time are multiplied by Numba kernels on a CPU and by Triton on a
GPU, which read a quarter or less of the bytes that float32 needs; for more the weight is unpacked in parts.

Shapes: N rows of a weight, K columns, B blocks of a row, T inputs.
"""

import functools
import importlib
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.errors import MissingExtraError
from tokenmill.kernels.jit import Value, constexpr, divide_up, jit, tl, use_triton

KINDS = ("int8", "int4", "nf4")
BLOCK = 64
NF4 = (
    *(-1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453),
    *(-0.28444138169288635, -0.18477343022823334, -0.09105003625154495, 0.0),
    *(0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224),
    *(0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0),
)
"""Values of a block, over the largest of it."""
_MAX_INPUTS = 16
"""Limit of inputs for the packed kernels; more are faster with an unpacked weight."""
_GPU_ROWS, _GPU_BLOCKS = 8, 8
"""Rows of a program of Triton, and blocks of each that it reads at once."""
_PART_VALUES = 1 << 21
"""Values of a weight that are unpacked at once."""
_THREAD_PRODUCTS = 1 << 22
"""Multiplications that are worth a thread."""


@dataclass(frozen=True)
class PackedWeight:
    """A weight [N, K]."""

    kind: str
    """One of ``KINDS``."""
    values: Tensor
    """[N, bytes] uint8: an integer each, or two of four bits."""
    scales: Tensor
    """[N, B] float32."""
    lows: Tensor
    """[N, B] float32 with int4: least value of each block; else [N, 0]."""
    num_columns: int
    """K."""

    @functools.cached_property
    def arrays(self) -> Any:
        """Views of the weight for Numba kernels; None without Numba or off the CPU."""
        kernels = _numba_kernels() if self.values.is_cpu else None
        if kernels is None:
            return None
        parts = (part.numpy() for part in (self.values, self.scales, self.lows))
        table = torch.tensor(NF4)
        return kernels.PackedArrays(
            KINDS.index(self.kind), *parts, torch.cartesian_prod(table, table).numpy()
        )


def nf4_places(values: Tensor) -> Tensor:
    """Indices into ``NF4``, uint8, of values from -1 to 1: the nearest, the lower one on a tie."""
    table = _nf4_table(values.device)
    return torch.bucketize(values, (table[1:] + table[:-1]) / 2).to(torch.uint8)


def pack(weight: Tensor, kind: str) -> PackedWeight:
    """Round a weight [N, K] to one of ``KINDS``."""
    assert kind in KINDS
    num_rows, num_columns = weight.shape
    if num_rows > 1 and weight.numel() > _PART_VALUES:  # rounding needs several copies in float32
        parts = [pack(part, kind) for part in torch.split(weight, max(_PART_VALUES // num_columns, 1))]
        values, scales, lows = map(
            torch.cat, zip(*((p.values, p.scales, p.lows) for p in parts), strict=True)
        )
        return PackedWeight(kind, values, scales, lows, num_columns)
    padded = functional.pad(weight.detach().float(), (0, -num_columns % BLOCK))
    blocks = padded.view(num_rows, -1, BLOCK)
    lows = blocks.new_empty(num_rows, 0)
    if kind == "int4":
        lows = blocks.amin(-1)
        scales = (blocks.amax(-1) - lows) / 15
        places = ((blocks - lows[..., None]) / _divisors(scales)).round().clamp(0, 15).to(torch.uint8)
        values = places[..., : BLOCK // 2] | places[..., BLOCK // 2 :] << 4
    elif kind == "int8":
        scales = blocks.abs().amax(-1) / 127
        values = (blocks / _divisors(scales)).round().to(torch.int8).view(torch.uint8)
    else:
        scales = blocks.abs().amax(-1)
        places = nf4_places(blocks / _divisors(scales))
        values = places[..., ::2] << 4 | places[..., 1::2]
    return PackedWeight(kind, values.flatten(1).contiguous(), scales, lows, num_columns)


def _divisors(scales: Tensor) -> Tensor:
    """Scales of blocks, one in the place of zero."""
    return scales.where(scales > 0, 1.0)[..., None]


def unpacked(packed: PackedWeight, first: int = 0, end: int | None = None) -> Tensor:
    """Rows of a weight in float32, [rows, K]."""
    values, scales, lows = (part[first:end] for part in (packed.values, packed.scales, packed.lows))
    blocks = values.view(*scales.shape, -1)
    if packed.kind == "int8":
        found = blocks.view(torch.int8).float() * scales[..., None]
    elif packed.kind == "int4":
        found = torch.cat([blocks & 15, blocks >> 4], dim=-1).float() * scales[..., None] + lows[..., None]
    else:
        places = torch.stack([blocks >> 4, blocks & 15], dim=-1).flatten(-2)
        found = _nf4_table(values.device)[places.long()] * scales[..., None]
    return found.flatten(1)[:, : packed.num_columns]


def product(inputs: Tensor, packed: PackedWeight) -> Tensor:
    """Inputs [..., K] by a packed weight: x Wᵀ, [..., N] in the dtype of the inputs; without gradients."""
    num_rows = packed.values.shape[0]
    if torch.compiler.is_compiling():
        found: Tensor = _product_in_graph(inputs, packed.kind, packed.values, packed.scales, packed.lows)
        return found
    is_few = inputs.numel() <= _MAX_INPUTS * packed.num_columns
    if is_few and use_triton(inputs):
        return product_triton(inputs, packed)
    if is_few and packed.arrays is not None:
        outputs = torch.empty(*inputs.shape[:-1], num_rows)
        multiply(inputs.detach().float().contiguous(), packed, outputs)
        return outputs.to(inputs.dtype)
    rows = inputs.reshape(-1, packed.num_columns)
    outputs = rows.new_empty(rows.shape[0], num_rows)
    step = max(_PART_VALUES // packed.num_columns, 1)
    for first in range(0, num_rows, step):
        weight = _part(packed, first, min(first + step, num_rows))
        outputs[:, first : first + step] = functional.linear(rows, weight.to(rows.dtype))
    return outputs.view(*inputs.shape[:-1], num_rows)


@torch.library.custom_op("tokenmill::packed_product", mutates_args=())
def _product_in_graph(inputs: Tensor, kind: str, values: Tensor, scales: Tensor, lows: Tensor) -> Tensor:
    """``product`` as one operation of a compiled graph, which would else unpack the weight."""
    return product(inputs, PackedWeight(kind, values, scales, lows, inputs.shape[-1]))


_product_in_graph.register_fake(
    lambda inputs, _, values, *__: inputs.new_empty(*inputs.shape[:-1], len(values))
)


def product_triton(inputs: Tensor, packed: PackedWeight) -> Tensor:
    """``product`` by one kernel that unpacks in registers and adds up in float32, each input by itself."""
    rows, (num_rows, num_blocks) = inputs.reshape(-1, packed.num_columns).contiguous(), packed.scales.shape
    outputs = rows.new_empty(len(rows), num_rows)
    lows = _nf4_table(rows.device) if packed.kind == "nf4" else packed.lows
    _product_kernel[len(rows), divide_up(num_rows, _GPU_ROWS)](
        *(rows, packed.values, packed.scales, lows, outputs, num_rows, packed.num_columns),
        NUM_BLOCKS=num_blocks,
        KIND=packed.kind,
        ROWS=_GPU_ROWS,
        BLOCKS=_GPU_BLOCKS,
        HALF=BLOCK // 2,
    )
    return outputs.view(*inputs.shape[:-1], num_rows)


@jit
def _product_kernel(
    inputs: Value,
    values: Value,
    scales: Value,
    lows: Value,
    outputs: Value,
    num_rows: Value,
    width: Value,
    NUM_BLOCKS: constexpr,
    KIND: constexpr,
    ROWS: constexpr,
    BLOCKS: constexpr,
    HALF: constexpr,
) -> None:
    token, rows = tl.program_id(0), tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    places = tl.arange(0, HALF)[None, None, :]
    starts = tl.minimum(rows, num_rows - 1).to(tl.int64)[:, None, None] * NUM_BLOCKS
    total = tl.zeros((ROWS, BLOCKS, HALF), tl.float32)
    for first in range(0, NUM_BLOCKS, BLOCKS):
        numbers = first + tl.arange(0, BLOCKS)[None, :, None]
        blocks = starts + tl.minimum(numbers, NUM_BLOCKS - 1)  # beyond a row's end inputs are zero
        scale = tl.load(scales + blocks)
        for half in tl.static_range(2):
            columns = (2 * numbers + half) * HALF + places
            if KIND == "int8":
                found = tl.load(values + (2 * blocks + half) * HALF + places)
                weights = found.to(tl.int8, bitcast=True).to(tl.float32) * scale
            elif KIND == "int4":
                found = tl.load(values + blocks * HALF + places).to(tl.int32) >> 4 * half
                weights = (found & 15).to(tl.float32) * scale + tl.load(lows + blocks)
            else:
                found = tl.load(values + blocks * HALF + places).to(tl.int32) >> 4 * (1 - half)
                weights = tl.load(lows + (found & 15)) * scale
                columns = 2 * (numbers * HALF + places) + half
            given = tl.load(inputs + token * width + columns, mask=columns < width, other=0.0)
            total += weights * given.to(tl.float32)
    sums = tl.sum(tl.sum(total, axis=2), axis=1).to(outputs.dtype.element_ty)
    tl.store(outputs + token * num_rows + rows, sums, mask=rows < num_rows)


@functools.cache
def _nf4_table(device: torch.device) -> Tensor:
    """``NF4`` on a device; kept, for a CUDA graph cannot copy it there."""
    return torch.tensor(NF4, device=device)


def multiply(inputs: Tensor, packed: PackedWeight, outputs: Tensor) -> None:
    """``product`` of a few inputs by a Numba kernel, into existing outputs.

    Args:
        inputs: [..., K] float32, contiguous.
        packed: a weight with ``arrays``.
        outputs: [..., N], as the inputs.
    """
    num_rows = packed.values.shape[0]
    rows = inputs.numpy().reshape(-1, packed.num_columns)
    multiply_rows(packed.arrays, rows, outputs.numpy().reshape(-1, num_rows))


def multiply_rows(arrays: Any, inputs: Any, outputs: Any) -> None:
    """As ``multiply``, for ``PackedWeight.arrays`` and arrays [T, K] and [T, N] of float32."""
    num_helpers = torch.get_num_threads() - 1
    if num_helpers == 0 or not _helpers(num_helpers).multiply(arrays, inputs, outputs):
        num_rows, num_blocks = arrays.scales.shape
        pair = np.empty((2, num_blocks * BLOCK), np.float32)
        _numba_kernels().multiply(arrays, inputs, outputs, pair, 0, num_rows)


def _part(packed: PackedWeight, first: int, end: int) -> Tensor:
    """As ``unpacked``, with Numba if it is installed."""
    if packed.arrays is None:
        return unpacked(packed, first, end)
    weight = np.empty((end - first, packed.scales.shape[1] * BLOCK), np.float32)

    def unpack(start: int, stop: int) -> None:
        _numba_kernels().unpack(packed.arrays, first + start, weight[start:stop])

    _divided(unpack, *weight.shape)
    return torch.from_numpy(weight)[:, : packed.num_columns]


def _divided(work: Callable[[int, int], None], num_rows: int, num_products: int) -> None:
    """Do something for all rows of a weight, in as many threads as torch uses and as are worth it."""
    num_parts = min(torch.get_num_threads(), num_rows * num_products // _THREAD_PRODUCTS)
    if num_parts < 2:
        work(0, num_rows)
        return
    step = -(-num_rows // num_parts)
    parts = [(first, min(first + step, num_rows)) for first in range(0, num_rows, step)]
    others = [_threads().submit(work, *part) for part in parts[1:]]
    work(*parts[0])
    for other in others:
        other.result()


@functools.cache
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(thread_name_prefix="packed-product")


@functools.cache
def _helpers(number: int) -> Any:
    """Threads that share products; a process that is forked has none of them, and starts its own."""
    os.register_at_fork(after_in_child=_helpers.cache_clear)
    return importlib.import_module("tokenmill.kernels.shared_products").Helpers(number)


@functools.cache
def _numba_kernels() -> Any:
    try:
        return importlib.import_module("tokenmill.kernels.numba_packed")
    except MissingExtraError:
        return None
