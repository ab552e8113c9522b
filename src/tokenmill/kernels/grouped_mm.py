"""Grouped matmul for mixture-of-experts layers (MegaBlocks, arXiv:2211.15841, section 4).

``models.experts`` sorts the tokens by expert, and ``grouped_mm`` multiplies each expert's consecutive rows by
that expert's matrix. The product is block-diagonal, so experts have no capacity limit and nothing is padded.
An expert without tokens is called *idle*. There are three versions: torch's kernel, Triton kernels, and a
reference that loops over the experts.

Tolerance of the Triton version: measured against float64, its outputs and gradients have at most twice the
error of the reference in the same dtype.
"""

import functools
import itertools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.checking.fast_paths import is_off, is_on
from tokenmill.kernels.jit import Value, apply, constexpr, divide_up, jit, power_of_two, tl, tuned, use_triton
from tokenmill.kernels.libraries.checks import LibraryCheck, passes

_CONFIGS = (
    {"BLOCK_M": 32, "BLOCK_N": 32, "BLOCK_K": 32, "num_warps": 4, "num_stages": 2},
    {"BLOCK_M": 64, "BLOCK_N": 128, "BLOCK_K": 64, "num_warps": 4, "num_stages": 3},
    {"BLOCK_M": 128, "BLOCK_N": 128, "BLOCK_K": 64, "num_warps": 8, "num_stages": 3},
)
_ZERO_PARTS = 32  # Triton programs that share the work of zeroing one expert's gradient
_ZERO_BLOCK = 2048  # values that such a program writes at once


def grouped_mm_reference(inputs: Tensor, weight: Tensor, ends: Tensor) -> Tensor:
    """Compute ``grouped_mm`` with one matmul per expert in a loop, in any floating dtype."""
    bounds = [0, *ends.tolist()[:-1], len(inputs)]
    # Use split. With slices, the backward pass would build a gradient as large as all inputs for each expert.
    rows_per_expert = torch.split(inputs, [end - start for start, end in itertools.pairwise(bounds)])
    return torch.cat(
        [functional.linear(rows, matrix) for rows, matrix in zip(rows_per_expert, weight, strict=True)]
    )


def grouped_mm_torch(inputs: Tensor, weight: Tensor, ends: Tensor) -> Tensor:
    """Compute ``grouped_mm`` with torch's kernel, which supports float32 and bfloat16."""
    if weight.is_cuda and weight.requires_grad:
        weight = apply(_ZeroIdleGradients, weight, ends)
    product = functional.grouped_mm(inputs, weight.transpose(-1, -2), offs=ends)
    result: Tensor = apply(_DenseGradient, product)
    return result


def grouped_mm_triton(inputs: Tensor, weight: Tensor, ends: Tensor) -> Tensor:
    """Compute ``grouped_mm`` with the Triton kernels."""
    result: Tensor = apply(_GroupedProduct, inputs, weight, ends)
    return result


def grouped_mm(inputs: Tensor, weight: Tensor, ends: Tensor) -> Tensor:
    """Multiply each expert's tokens by that expert's matrix: y = W x.

    Args:
        inputs: [T, K], sorted by expert.
        weight: [E, N, K].
        ends: [E] int32, the cumulative number of tokens per expert, so the last entry is T. An expert
            without tokens repeats the previous entry, and its gradient is zero.

    Returns:
        [T, N].
    """
    if inputs.dtype != weight.dtype or inputs.shape[0] == 0 or inputs.dtype == torch.float64:
        return grouped_mm_reference(inputs, weight, ends)
    suits_torch = _torch_supports(inputs, weight) and not _prefers_triton(inputs, weight)
    # On a GPU, torch's kernel must first pass a comparison with the reference.
    if suits_torch and is_on("torch_grouped_mm") and (not inputs.is_cuda or passes(_CHECK, inputs.device)):
        return grouped_mm_torch(inputs, weight, ends)
    if use_triton(inputs, weight) and is_on("grouped_mm"):
        return grouped_mm_triton(inputs, weight, ends)
    return grouped_mm_reference(inputs, weight, ends)


def _with_idle_experts(function: Callable[..., Tensor], inputs: Tensor, weight: Tensor) -> Tensor:
    """Run a grouped matmul twice with different idle experts, for the self-check.

    The gradient of an idle expert is then likely to reuse memory that holds old values, which exposes a
    kernel that leaves it unwritten.
    """
    layouts = [0, 70, 70, 71, len(inputs)], [9, 9, 80, len(inputs), len(inputs)]
    ends = torch.tensor(layouts, dtype=torch.int32, device=inputs.device)
    return torch.cat([function(inputs, weight.clone(), layout.clone()) for layout in ends])


_CHECK = LibraryCheck(
    name="torch's grouped matmul",
    kernel=functools.partial(_with_idle_experts, grouped_mm_torch),
    reference=functools.partial(_with_idle_experts, grouped_mm_reference),
    shapes=[(200, 128), (5, 96, 128)],
)


def grouped_mm_checks(device: torch.device) -> list[LibraryCheck]:
    """Return the self-check of torch's kernel, or no check if the GPU lacks bfloat16."""
    return [_CHECK] if torch.cuda.get_device_capability(device) >= (8, 0) else []


def _torch_supports(inputs: Tensor, weight: Tensor) -> bool:
    """Return whether torch's kernel supports these dtypes and shapes.

    It needs rows that are a multiple of 16 bytes. On a GPU, it supports only bfloat16.
    """
    dtypes = (torch.bfloat16,) if inputs.is_cuda else (torch.bfloat16, torch.float32)
    alignment = 16 // inputs.element_size()
    return inputs.dtype in dtypes and weight.shape[1] % alignment == 0 and weight.shape[2] % alignment == 0


def _prefers_triton(inputs: Tensor, weight: Tensor) -> bool:
    """Return whether to prefer the Triton kernel to torch's.

    Except on sm_90 and sm_100, torch reads ``ends`` on the host, and then launches one matmul for each expert
    (pytorch#186620). That stalls training, and is impossible inside the CUDA graph of a decode step.
    """
    if not use_triton(inputs, weight) or is_off("grouped_mm"):
        return False
    if torch.version.hip:  # AMD GPUs also report capabilities from 9 up, so the test below does not apply
        return True
    return torch.cuda.get_device_capability(inputs.device)[0] not in (9, 10)


class _DenseGradient(torch.autograd.Function):
    """An identity function that makes its gradient contiguous.

    The backward pass of torch's grouped matmul rejects gradients with equal strides, such as the gradient of
    a sum.
    """

    @staticmethod
    def forward(ctx: Any, product: Tensor) -> Tensor:
        return product.view_as(product)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> Tensor:
        return grad_outputs[0].contiguous()


class _ZeroIdleGradients(torch.autograd.Function):
    """Zeroes the gradients of experts without tokens, which torch may leave unwritten (pytorch#172439)."""

    @staticmethod
    def forward(ctx: Any, weight: Tensor, ends: Tensor) -> Tensor:
        ctx.save_for_backward(ends)
        return weight.view_as(weight)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None]:
        [ends] = ctx.saved_tensors
        [grad] = grad_outputs
        if not use_triton(grad) or not (grad.is_contiguous() or grad.mT.is_contiguous()):
            is_idle = ends.diff(prepend=ends.new_zeros(1)) == 0
            return grad.masked_fill(is_idle[:, None, None], 0), None
        _zero_idle_kernel[(len(grad), _ZERO_PARTS)](grad, ends, grad[0].numel(), BLOCK=_ZERO_BLOCK)
        return grad, None


@jit
def _zero_idle_kernel(grad: Value, ends: Value, size: Value, BLOCK: constexpr) -> None:
    """Zero a part of an idle expert's gradient.

    Unlike ``masked_fill``, this does not touch the gradients of the other experts.
    """
    expert = tl.program_id(0)
    if tl.load(ends + expert) == tl.load(ends + expert - 1, mask=expert > 0, other=0):
        for start in range(tl.program_id(1) * BLOCK, size, tl.num_programs(1) * BLOCK):
            offsets = start + tl.arange(0, BLOCK)
            tl.store(grad + expert.to(tl.int64) * size + offsets, 0.0, mask=offsets < size)


@jit
def _expert_of(ends: Value, tile: Value, num_experts: Value, EXPERTS: constexpr, BLOCK_M: constexpr) -> Any:
    """Return a tile's expert, the tile's first row, and the end of that expert's rows.

    Tiles are numbered expert by expert. For a tile beyond the last, the expert is at least ``num_experts``.
    """
    experts = tl.arange(0, EXPERTS)
    end = tl.load(ends + experts, mask=experts < num_experts, other=0)
    start = tl.load(ends + experts - 1, mask=(experts > 0) & (experts < num_experts), other=0)
    num_tiles = tl.where(experts < num_experts, (end - start + BLOCK_M - 1) // BLOCK_M, 0)
    tile_ends = tl.cumsum(num_tiles, axis=0)
    expert = tl.sum((tile_ends <= tile).to(tl.int32), axis=0)
    # A masked sum picks this expert's entry from a vector.
    is_expert = experts == expert
    first_row = tl.sum(tl.where(is_expert, start + (tile - (tile_ends - num_tiles)) * BLOCK_M, 0), axis=0)
    return expert, first_row, tl.sum(tl.where(is_expert, end, 0), axis=0)


@tuned(_CONFIGS, ("width", "inner"))
@jit
def _product_kernel(
    inputs: Value, weight: Value, outputs: Value, ends: Value, num_experts: Value, width: Value,
    inner: Value, by_expert: Value, by_column: Value, by_inner: Value, EXPERTS: constexpr, EXACT: constexpr,
    BLOCK_M: constexpr, BLOCK_N: constexpr, BLOCK_K: constexpr,
) -> None:  # fmt: skip
    """Compute one tile of outputs [T, width]: inputs [T, inner] times the expert's matrix.

    ``by_expert``, ``by_column`` and ``by_inner`` are the strides of the weight.
    """
    expert, first_row, end = _expert_of(ends, tl.program_id(0), num_experts, EXPERTS, BLOCK_M)
    if expert < num_experts:
        rows = first_row + tl.arange(0, BLOCK_M)
        columns = tl.program_id(1) * BLOCK_N + tl.arange(0, BLOCK_N)
        a_pointers = inputs + rows[:, None].to(tl.int64) * inner
        b_pointers = weight + expert.to(tl.int64) * by_expert + columns[None, :] * by_column
        acc = tl.zeros([BLOCK_M, BLOCK_N], dtype=tl.float32)
        for start in range(0, inner, BLOCK_K):
            k = start + tl.arange(0, BLOCK_K)
            a_mask = (rows < end)[:, None] & (k < inner)[None, :]
            b_mask = (k < inner)[:, None] & (columns < width)[None, :]
            a = tl.load(a_pointers + k[None, :], mask=a_mask, other=0.0)
            b = tl.load(b_pointers + k[:, None] * by_inner, mask=b_mask, other=0.0)
            acc = tl.dot(a, b, acc, input_precision="ieee")
        inside = (rows < end)[:, None] & (columns < width)[None, :]
        pointers = outputs + rows[:, None].to(tl.int64) * width + columns[None, :]
        tl.store(pointers, acc.to(outputs.dtype.element_ty), mask=inside)


@tuned(_CONFIGS, ("width", "inner"))
@jit
def _weight_kernel(
    grads: Value, inputs: Value, grad_weight: Value, ends: Value, width: Value, inner: Value,
    EXACT: constexpr, BLOCK_M: constexpr, BLOCK_N: constexpr, BLOCK_K: constexpr,
) -> None:  # fmt: skip
    """Compute one tile of an expert's weight gradient [width, inner].

    The gradient is summed over the expert's tokens, ``BLOCK_M`` tokens at a time.
    """
    expert = tl.program_id(0)
    start = tl.load(ends + expert - 1, mask=expert > 0, other=0)
    end = tl.load(ends + expert)
    columns = tl.program_id(1) * BLOCK_N + tl.arange(0, BLOCK_N)
    k = tl.program_id(2) * BLOCK_K + tl.arange(0, BLOCK_K)
    acc = tl.zeros([BLOCK_N, BLOCK_K], dtype=tl.float32)
    for first_row in range(start, end, BLOCK_M):
        rows = first_row + tl.arange(0, BLOCK_M)
        grad_mask = (columns < width)[:, None] & (rows < end)[None, :]
        x_mask = (rows < end)[:, None] & (k < inner)[None, :]
        grad = tl.load(
            grads + rows[None, :].to(tl.int64) * width + columns[:, None], mask=grad_mask, other=0.0
        )
        x = tl.load(inputs + rows[:, None].to(tl.int64) * inner + k[None, :], mask=x_mask, other=0.0)
        acc = tl.dot(grad, x, acc, input_precision="ieee")
    inside = (columns < width)[:, None] & (k < inner)[None, :]
    pointers = grad_weight + expert.to(tl.int64) * width * inner + columns[:, None] * inner + k[None, :]
    tl.store(pointers, acc.to(grad_weight.dtype.element_ty), mask=inside)


def _product(inputs: Tensor, weight: Tensor, ends: Tensor) -> Tensor:
    """Multiply inputs [T, K] by weights [E, N, K] with any strides, and return [T, N]."""
    inputs = inputs.contiguous()
    num_experts, width, inner = weight.shape
    outputs = inputs.new_empty(inputs.shape[0], width)

    def grid(blocks: Mapping[str, int]) -> tuple[int, int]:
        # The exact number of tiles depends on ``ends``, which is on the GPU. Each expert adds at most one
        # partial tile.
        max_tiles = divide_up(inputs.shape[0], blocks["BLOCK_M"]) + num_experts
        return max_tiles, divide_up(width, blocks["BLOCK_N"])

    _product_kernel[grid](
        inputs, weight, outputs, ends, num_experts, width, inner, *weight.stride(),
        EXPERTS=power_of_two(num_experts), EXACT=inputs.dtype == torch.float32,
    )  # fmt: skip
    return outputs


class _GroupedProduct(torch.autograd.Function):
    """Autograd function for the Triton grouped matmul."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, ends: Tensor) -> Tensor:
        ctx.save_for_backward(inputs, weight, ends)
        return _product(inputs, weight, ends)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, None]:
        inputs, weight, ends = ctx.saved_tensors
        grads = grad_outputs[0].contiguous()
        inputs = inputs.contiguous()
        grad_weight = torch.empty_like(weight, memory_format=torch.contiguous_format)
        num_experts, width, inner = weight.shape

        def grid(blocks: Mapping[str, int]) -> tuple[int, int, int]:
            return num_experts, divide_up(width, blocks["BLOCK_N"]), divide_up(inner, blocks["BLOCK_K"])

        is_float32 = inputs.dtype == torch.float32
        _weight_kernel[grid](grads, inputs, grad_weight, ends, width, inner, EXACT=is_float32)
        return _product(grads, weight.transpose(1, 2), ends), grad_weight, None
