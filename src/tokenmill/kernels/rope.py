"""Rotary position embedding (RoFormer, arXiv:2104.09864, section 3.2.2).

The models build tables of cosines and sines here, and rotate their queries and keys with ``rotate_heads`` or
``apply_rope``. A GPU uses a Triton kernel. On a CPU, ``rotate_heads`` uses a Numba kernel or a hand-written
backward pass where they apply.

Tolerance of the Triton version: measured against float64, it has at most twice the error of the reference in
the same dtype.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.cpu.one_thread import find_training_kernels, numba_kernels, read_rows, rows_of
from tokenmill.kernels.jit import (
    Value,
    apply,
    constexpr,
    divide_up,
    jit,
    power_of_two,
    tl,
    use_manual_backward,
    use_triton,
)


def rope_frequencies(head_dim: int, theta: float, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return the frequencies θ^(-2i / D) as [D / 2], in radians per position for each pair of dims.

    Args:
        head_dim: D, which must be even.
        theta: θ, the base of the wavelengths.
        dtype: the dtype of the result, at least float32.
        device: the device of the result.
    """
    exponents = torch.arange(0, head_dim, 2, device=device).to(dtype) / head_dim
    return 1.0 / theta**exponents


def tables_of(
    positions: Tensor, frequencies: Tensor, dtype: torch.dtype, *, magnitude: float | Tensor = 1.0
) -> tuple[Tensor, Tensor]:
    """Return the tables of cosines and sines for the given positions and frequencies.

    Args:
        positions: [B, S] int64.
        frequencies: [D / 2] or [B, 1, S, D / 2], in at least float32. The angles are computed in this dtype.
        dtype: the dtype of the result.
        magnitude: a factor for both tables, as a scalar or [D].

    Returns:
        Two tensors [B, 1, S, D].
    """
    angles = positions[:, None, :, None].to(frequencies.dtype) * frequencies
    angles = torch.cat([angles, angles], dim=-1)
    return (angles.cos() * magnitude).to(dtype), (angles.sin() * magnitude).to(dtype)


def rope_tables(positions: Tensor, head_dim: int, theta: float, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Return the tables of cosines and sines for the standard frequencies of ``rope_frequencies``.

    The angles are computed in at least float32.

    Args:
        positions: [B, S] int64.
        head_dim: D, which must be even.
        theta: the base of the wavelengths.
        dtype: the dtype of the result.

    Returns:
        Two tensors [B, 1, S, D].
    """
    angle_dtype = torch.promote_types(dtype, torch.float32)
    return tables_of(positions, rope_frequencies(head_dim, theta, angle_dtype, positions.device), dtype)


def apply_rope_reference(inputs: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Compute ``apply_rope`` in plain torch operations."""
    first, second = inputs.chunk(2, dim=-1)
    return inputs * cos + torch.cat([-second, first], dim=-1) * sin


def apply_rope_triton(inputs: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Compute ``apply_rope`` with one Triton kernel, for any strides. The tables get no gradients."""
    rotated: Tensor = apply(_Rotation, inputs, cos, sin)
    return rotated


def apply_rope(inputs: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Apply the rotary position embedding to every head.

    Dim i is paired with dim i + D/2, as in Hugging Face's Llama, and not with its neighbour as in the paper.
    The weights of Meta's original release therefore need a permutation.

    Args:
        inputs: [B, H, S, D].
        cos: [B, 1, S, D].
        sin: [B, 1, S, D].

    Returns:
        [B, H, S, D].
    """
    if use_triton(inputs, cos, sin) and is_on("rope"):
        return apply_rope_triton(inputs, cos, sin)
    return apply_rope_reference(inputs, cos, sin)


def rotate_heads(query: Tensor, key: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
    """Apply the rotary position embedding to queries and keys, as ``apply_rope`` does.

    Args:
        query: [B, H, S, D].
        key: [B, KVH, S, D].
        cos: [B or 1, 1, S, D].
        sin: [B or 1, 1, S, D].

    Returns:
        The rotated queries and the rotated keys.
    """
    if kernels := numba_kernels(query.transpose(1, 2), key.transpose(1, 2), cos, sin):
        tables = rows_of(cos), rows_of(sin)
        query, key = (_rotate_with_numba(kernels, heads.transpose(1, 2), tables) for heads in (query, key))
        return query, key
    if not use_manual_backward(query, key, cos, sin):
        return apply_rope(query, cos, sin), apply_rope(key, cos, sin)
    query, key = apply(_RotationByHand, query, key, cos, sin)
    return query, key


def _rotate_with_numba(kernels: Any, heads: Tensor, tables: tuple[Any, Any]) -> Tensor:
    """Rotate heads [B, S, H, D] with a Numba kernel, and return them as [B, H, S, D]."""
    rotated = torch.empty_like(heads)
    shape = heads.shape[2:]
    kernels.rotate(rows_of(heads, *shape), *tables, rows_of(rotated, *shape))
    return rotated.transpose(1, 2)


@jit
def _rotate_kernel(
    inputs: Value,
    cos: Value,
    sin: Value,
    outputs: Value,
    in_batch: Value,
    in_head: Value,
    in_position: Value,
    out_batch: Value,
    out_head: Value,
    out_position: Value,
    table_batch: Value,
    table_position: Value,
    num_heads: Value,
    seq_len: Value,
    half: Value,
    SIGN: constexpr,
    HEADS: constexpr,
    HALF: constexpr,
) -> None:
    """Rotate up to ``HEADS`` heads of one token. ``SIGN`` is -1 to rotate backwards.

    The arguments that start with ``in_``, ``out_`` and ``table_`` are strides. ``half`` is head_dim / 2, and
    ``HALF`` is that number padded to a power of two.
    """
    row = tl.program_id(0).to(tl.int64)
    batch = row // seq_len
    position = row % seq_len
    columns = tl.arange(0, HALF)
    heads = tl.program_id(1) * HEADS + tl.arange(0, HEADS)
    table_offsets = batch * table_batch + position * table_position + columns
    cosine = tl.load(cos + table_offsets, mask=columns < half, other=0.0).to(tl.float32)[None, :]
    sine = tl.load(sin + table_offsets, mask=columns < half, other=0.0).to(tl.float32)[None, :] * SIGN
    inside = (heads[:, None] < num_heads) & (columns[None, :] < half)
    offsets = batch * in_batch + heads[:, None] * in_head + position * in_position + columns[None, :]
    first = tl.load(inputs + offsets, mask=inside, other=0.0).to(tl.float32)
    second = tl.load(inputs + offsets + half, mask=inside, other=0.0).to(tl.float32)
    offsets = batch * out_batch + heads[:, None] * out_head + position * out_position + columns[None, :]
    dtype = outputs.dtype.element_ty
    tl.store(outputs + offsets, (first * cosine - second * sine).to(dtype), mask=inside)
    tl.store(outputs + offsets + half, (second * cosine + first * sine).to(dtype), mask=inside)


def _rotate_with_triton(inputs: Tensor, cos: Tensor, sin: Tensor, sign: int) -> Tensor:
    """Launch the Triton kernel, which rotates forwards for ``sign`` 1 and backwards for -1."""
    if inputs.stride(-1) != 1:
        inputs = inputs.contiguous()
    outputs = torch.empty_like(inputs)
    batch_size, num_heads, seq_len, head_dim = inputs.shape
    cos, sin = (table.expand(batch_size, 1, -1, -1).contiguous() for table in (cos, sin))
    block_heads = min(32, power_of_two(num_heads))
    _rotate_kernel[(batch_size * seq_len, divide_up(num_heads, block_heads))](
        inputs, cos, sin, outputs, *inputs.stride()[:3], *outputs.stride()[:3], cos.stride(0), cos.stride(2),
        num_heads, seq_len, head_dim // 2, SIGN=sign, HEADS=block_heads, HALF=power_of_two(head_dim // 2),
    )  # fmt: skip
    return outputs


def _lay_out_table(table: Tensor, heads: Tensor) -> Tensor:
    """Lay out a table [B or 1, 1, S, D] as [B or 1, S, 1 or H, D], to match the heads' memory order.

    A table that all rows of a batch share is repeated for each head, which gives torch long inner loops.

    Args:
        table: cosines or sines.
        heads: the tensor to rotate, [B, H, S, D].
    """
    transposed = table.transpose(1, 2)
    batch_size, num_heads = heads.shape[:2]
    is_shared_by_rows = len(table) == 1 and batch_size > 1
    if is_shared_by_rows:
        return transposed.expand(-1, -1, num_heads, -1).contiguous()
    return transposed


def _rotate_with_torch(inputs: Tensor, cos: Tensor, signed_sin: Tensor) -> Tensor:
    """Rotate heads in the memory order [B, S, H, D], in which the projections produce them.

    Args:
        inputs: [B, H, S, D].
        cos: [B or 1, S, 1 or H, D].
        signed_sin: the sines with their first half negated, so that one copy can swap the halves of a head.
            Negate it to rotate backwards.
    """
    heads = inputs.transpose(1, 2).contiguous()
    swapped = heads.roll(heads.shape[-1] // 2, -1)
    # Do not use addcmul: it would round once, where the reference and transformers round twice.
    return swapped.mul_(signed_sin).add_(heads * cos).transpose(1, 2)


def _rotate_exactly(
    kernels: Any, query_and_key: Sequence[Tensor], cos: Tensor, sin: Tensor
) -> tuple[Tensor, Tensor]:
    """Rotate queries and keys with a CPU kernel, in one pass and bit for bit like torch's operations."""
    tables = read_rows(cos), read_rows(sin)
    results = []
    for inputs in query_and_key:
        heads = inputs.transpose(1, 2)
        rotated = heads.new_empty(heads.shape)
        halves_shape = heads.shape[2], 2, heads.shape[3] // 2
        kernels.rotate_exactly(read_rows(heads, *halves_shape), *tables, read_rows(rotated, *halves_shape))
        results.append(rotated.transpose(1, 2))
    return results[0], results[1]


class _RotationByHand(torch.autograd.Function):
    """RoPE for queries and keys on a CPU, with a hand-written backward pass.

    The backward pass rotates by the opposite angle, which works because both halves of a table are equal.
    """

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
        # The kernel checks no bounds, so tables of another shape are left to torch.
        tables_fit = cos.shape[1:] == (1, *query.shape[2:])
        ctx.kernels = find_training_kernels(query) if tables_fit and query.requires_grad else None
        if ctx.kernels:
            ctx.save_for_backward(cos, sin)
            return _rotate_exactly(ctx.kernels, (query, key), cos, sin)
        half = sin.shape[-1] // 2
        signed_sin = torch.cat([-sin[..., :half], sin[..., half:]], dim=-1)
        tables = _lay_out_table(cos, query), _lay_out_table(signed_sin, query)
        key_tables = tables
        if key.shape[1] != query.shape[1]:
            key_tables = _lay_out_table(cos, key), _lay_out_table(signed_sin, key)
        ctx.save_for_backward(*tables, *key_tables)
        return _rotate_with_torch(query, *tables), _rotate_with_torch(key, *key_tables)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, None, None]:
        if ctx.kernels:
            cos, sin = ctx.saved_tensors
            return *_rotate_exactly(ctx.kernels, grad_outputs, cos, -sin), None, None
        cos, signed_sin, key_cos, key_signed_sin = ctx.saved_tensors
        grad_query = _rotate_with_torch(grad_outputs[0], cos, -signed_sin)
        grad_key = _rotate_with_torch(grad_outputs[1], key_cos, -key_signed_sin)
        return grad_query, grad_key, None, None


class _Rotation(torch.autograd.Function):
    """RoPE with the Triton kernel.

    The backward pass rotates by the opposite angle, which works because both halves of a table are equal.
    """

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        ctx.save_for_backward(cos, sin)
        return _rotate_with_triton(inputs, cos, sin, 1)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None, None]:
        cos, sin = ctx.saved_tensors
        return _rotate_with_triton(grad_outputs[0], cos, sin, -1), None, None
