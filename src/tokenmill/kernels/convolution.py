"""The short convolution of recurrent layers: causal, depthwise, and followed by SiLU.

    y_t = silu(bias + Σ_j weight_j x_{t - (W - 1 - j)})

``models.recurrent`` calls ``causal_convolution``, which chooses between Triton kernels and a reference in
plain torch. The Triton version finds document boundaries from the tokens' positions on the GPU. The kernel of
``fla-core`` needs the document lengths on the host, which would have to wait for the GPU.

Shape letters: B batch, S positions, C channels, W taps (the kernel size), K = W - 1 inputs before the first
position. The Triton kernels see the input as B · S rows and C columns.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.jit import Value, apply, constexpr, divide_up, jit, tl, use_triton

# Size of the tile that one Triton program computes.
_ROWS = 64
_COLUMNS = 64


def causal_convolution(
    x: Tensor, weight: Tensor, bias: Tensor | None, before: Tensor | None, positions: Tensor | None
) -> Tensor:
    """Apply the causal convolution and SiLU to whole sequences, or to their next chunk.

    Args:
        x: [B, S, C].
        weight: [C, 1, W].
        bias: [C].
        before: [B, K, C], the last inputs of the previous chunk. None means zeros.
        positions: [B, S] or [1, S], the position of each token within its document. A token gets no input
            from other documents.

    Returns:
        [B, S, C].
    """
    is_fused = use_triton(x, weight) and is_on("convolution")
    run = causal_convolution_triton if is_fused else causal_convolution_reference
    return run(x, weight, bias, before, positions)


def causal_convolution_reference(
    x: Tensor, weight: Tensor, bias: Tensor | None, before: Tensor | None, positions: Tensor | None
) -> Tensor:
    """Compute ``causal_convolution`` in plain torch."""
    num_earlier = weight.shape[2] - 1
    before = x.new_zeros(len(x), num_earlier, x.shape[2]) if before is None else before
    padded_bsc = torch.cat([before, x], dim=1)
    if positions is None:
        return functional.silu(functional.conv1d(padded_bsc.mT, weight, bias, groups=len(weight))).mT
    compute_dtype = torch.promote_types(x.dtype, torch.float32)
    total_bsc = x.new_zeros(1, dtype=compute_dtype) if bias is None else bias.to(compute_dtype)
    # conv1d cannot stop at document boundaries, so add up the taps one by one, and mask the inputs that come
    # before the start of the token's document.
    for tap, weight_c in enumerate(weight[:, 0].T):
        is_inside = (positions >= num_earlier - tap)[..., None]
        total_bsc = total_bsc.addcmul(padded_bsc[:, tap : tap + x.shape[1]] * is_inside, weight_c)
    return functional.silu(total_bsc.to(x.dtype))


def causal_convolution_triton(
    x: Tensor, weight: Tensor, bias: Tensor | None, before: Tensor | None, positions: Tensor | None
) -> Tensor:
    """Compute ``causal_convolution`` with Triton kernels that save only their inputs for backward."""
    # The kernels have no argument for earlier inputs. Prepend those inputs, then drop their outputs.
    if before is not None:
        num_earlier = before.shape[1]
        positions = None if positions is None else functional.pad(positions, (num_earlier, 0))
        with_earlier = causal_convolution_triton(torch.cat([before, x], dim=1), weight, bias, None, positions)
        return with_earlier[:, num_earlier:].contiguous()
    if positions is not None:
        positions = positions.expand(x.shape[:2]).contiguous()
    result: Tensor = apply(_Convolution, x.contiguous(), weight.contiguous(), bias, positions)
    return result


@jit
def _reach_of(positions: Value, rows: Value, num_rows: Value, length: Value) -> Any:
    """Return each row's reach: the number of earlier inputs in the same sequence and document.

    Rows beyond the last one get -1.
    """
    reach = rows % length
    if positions is not None:
        reach = tl.minimum(reach, tl.load(positions + rows, mask=rows < num_rows, other=0))
    return tl.where(rows < num_rows, reach, -1)


@jit
def _load_rows(base: Value, rows: Value, is_read: Value, columns: Value, width: Value) -> Any:
    """Load a tile in float32, with zeros in the rows where ``is_read`` is false."""
    inside = is_read[:, None] & (columns < width)[None, :]
    return tl.load(base + rows[:, None] * width + columns[None, :], mask=inside, other=0.0).to(tl.float32)


@jit
def _store_rows(base: Value, tile: Value, rows: Value, num_rows: Value, columns: Value, width: Value) -> None:
    inside = (rows < num_rows)[:, None] & (columns < width)[None, :]
    tl.store(base + rows[:, None] * width + columns[None, :], tile.to(base.dtype.element_ty), mask=inside)


@jit
def _sum_taps(
    x: Value, weight: Value, bias: Value, rows: Value, reach: Value, columns: Value, width: Value,
    TAPS: constexpr, ROWS: constexpr, COLUMNS: constexpr,
) -> Any:  # fmt: skip
    """Compute one tile of the convolution, before SiLU."""
    total = tl.zeros([ROWS, COLUMNS], dtype=tl.float32)
    if bias is not None:
        total += tl.load(bias + columns, mask=columns < width, other=0.0).to(tl.float32)[None, :]
    # The tap ``TAPS - 1 - back`` multiplies the input that is ``back`` rows earlier.
    for back in tl.static_range(TAPS):
        tap = tl.load(weight + columns * TAPS + (TAPS - 1 - back), mask=columns < width, other=0.0)
        total += _load_rows(x, rows - back, reach >= back, columns, width) * tap.to(tl.float32)[None, :]
    return total


@jit
def _forward_kernel(
    x: Value, weight: Value, bias: Value, positions: Value, y: Value, num_rows: Value, length: Value,
    width: Value, TAPS: constexpr, ROWS: constexpr, COLUMNS: constexpr,
) -> None:  # fmt: skip
    rows = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    columns = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    reach = _reach_of(positions, rows, num_rows, length)
    total = _sum_taps(x, weight, bias, rows, reach, columns, width, TAPS, ROWS, COLUMNS)
    _store_rows(y, total * tl.sigmoid(total), rows, num_rows, columns, width)


@jit
def _taps_kernel(
    x: Value, weight: Value, bias: Value, positions: Value, grad_y: Value, grad_total: Value, sums: Value,
    num_rows: Value, length: Value, width: Value, TAPS: constexpr, ROWS: constexpr, COLUMNS: constexpr,
) -> None:  # fmt: skip
    """First backward kernel: compute one tile of the gradient before SiLU, into ``grad_total``.

    It also stores the tile's partial sums [W + 1, C] for the gradients of the W taps and the bias.
    """
    tile = tl.program_id(0).to(tl.int64)
    rows = tile * ROWS + tl.arange(0, ROWS)
    columns = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    reach = _reach_of(positions, rows, num_rows, length)
    total = _sum_taps(x, weight, bias, rows, reach, columns, width, TAPS, ROWS, COLUMNS)
    sigmoid = tl.sigmoid(total)
    # The derivative of SiLU is σ(z) (1 + z (1 - σ(z))).
    grad = _load_rows(grad_y, rows, reach >= 0, columns, width) * sigmoid * (1.0 + total * (1.0 - sigmoid))
    _store_rows(grad_total, grad, rows, num_rows, columns, width)
    tile_sums = sums + tile * (TAPS + 1) * width + columns
    tl.store(tile_sums + TAPS * width, tl.sum(grad, axis=0), mask=columns < width)
    for back in tl.static_range(TAPS):
        terms = grad * _load_rows(x, rows - back, reach >= back, columns, width)
        tl.store(tile_sums + (TAPS - 1 - back) * width, tl.sum(terms, axis=0), mask=columns < width)


@jit
def _inputs_kernel(
    grad_total: Value, weight: Value, positions: Value, grad_x: Value, num_rows: Value, length: Value,
    width: Value, TAPS: constexpr, ROWS: constexpr, COLUMNS: constexpr,
) -> None:  # fmt: skip
    """Second backward kernel: compute one tile of the input gradient.

    The gradient of an input comes from its own row and from the later rows whose taps read it.
    """
    rows = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    columns = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    total = tl.zeros([ROWS, COLUMNS], dtype=tl.float32)
    for back in tl.static_range(TAPS):
        tap = tl.load(weight + columns * TAPS + (TAPS - 1 - back), mask=columns < width, other=0.0)
        reach = _reach_of(positions, rows + back, num_rows, length)
        grad = _load_rows(grad_total, rows + back, reach >= back, columns, width)
        total += grad * tap.to(tl.float32)[None, :]
    _store_rows(grad_x, total, rows, num_rows, columns, width)


def _plan_launch(x: Tensor, weight: Tensor) -> tuple[tuple[int, int], dict[str, int]]:
    """Return the grid and the sizes that all three kernels take."""
    batch, length, width = x.shape
    sizes = {"num_rows": batch * length, "length": length, "width": width}
    sizes |= {"TAPS": weight.shape[2], "ROWS": _ROWS, "COLUMNS": _COLUMNS, "num_warps": 8}
    return (divide_up(batch * length, _ROWS), divide_up(width, _COLUMNS)), sizes


class _Convolution(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, positions: Tensor | None) -> Tensor:
        ctx.save_for_backward(x, weight, bias, positions)
        grid, sizes = _plan_launch(x, weight)
        y = torch.empty_like(x)
        _forward_kernel[grid](x, weight, bias, positions, y, **sizes)
        return y

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, Tensor | None, None]:
        x, weight, bias, positions = ctx.saved_tensors
        grid, sizes = _plan_launch(x, weight)
        grad_total = torch.empty_like(x)
        grad_x = torch.empty_like(x)
        # Each tile of rows writes its own partial sums for the taps and the bias. They are added up below.
        sums = x.new_empty(grid[0], weight.shape[2] + 1, len(weight), dtype=torch.float32)
        _taps_kernel[grid](
            x, weight, bias, positions, grad_outputs[0].contiguous(), grad_total, sums, **sizes
        )
        _inputs_kernel[grid](grad_total, weight, positions, grad_x, **sizes)
        summed = sums.sum(dim=0).to(weight.dtype)  # [W + 1, C]: one row per tap, then the bias
        grad_weight = summed[:-1].T[:, None].contiguous()
        grad_bias = None if bias is None else summed[-1]
        return grad_x, grad_weight, grad_bias, None
