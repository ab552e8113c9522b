"""The state space layer of Mamba-2, "SSD" (arXiv:2405.21060), for ``models.mamba``.

    h_t = exp(Δ_t a) h_{t-1} + Δ_t x_t B_tᵀ      y_t = h_t C_t

Each head has one state h [P, D], in at least float32. There are four versions:

- The reference runs the recurrence token by token.
- The chunked scan (section 6, listing 1) uses matmuls within a chunk, and a recurrence between chunks.
- The Triton version runs the chunked scan's forward matmuls as kernels. Its backward pass reruns the
  chunked scan in plain torch.
- On a GPU, bfloat16 inputs go to the kernels of ``fla-core``, for both passes.

Tolerance of the Triton version: measured against float64, its outputs and gradients have at most twice the
error of the plain chunked scan in the same dtype.

Shape letters, which are also the suffixes of variable names:

    B batch   S positions   N heads   P head width   G groups of heads that share B_t and C_t   D state size
    Z chunks   L positions of a chunk   R heads of a group
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels import SSD_CHUNK
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.jit import Value, apply, constexpr, divide_up, jit, power_of_two, tl, use_triton
from tokenmill.kernels.libraries.checks import LibraryCheck
from tokenmill.kernels.libraries.fla_library import (
    CHECK_LENGTH,
    check_resets,
    has_fla,
    run_fla,
    use_fla,
    with_resets,
)

CHUNK = SSD_CHUNK
"""Positions per chunk. Longer chunks mean more work within chunks, and less between them."""

_BLOCK = 32  # positions that a kernel loads at once; it must divide CHUNK
_MAX_CHUNKS = 64  # chunks per matmul between chunks, whose cost is quadratic in their number


def ssd_reference(
    x: Tensor, dt: Tensor, a: Tensor, b: Tensor, c: Tensor, initial_state: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Compute ``ssd`` by its recurrence, token by token."""
    compute_dtype = torch.promote_types(x.dtype, torch.float32)
    repeats = x.shape[2] // b.shape[2]
    b_bsnd, c_bsnd = (tensor.to(compute_dtype).repeat_interleave(repeats, dim=2) for tensor in (b, c))
    state = _first_state(x, b, initial_state)
    outputs = []
    for position in range(x.shape[1]):
        delta = dt[:, position].to(compute_dtype)
        state_update = (delta[..., None] * x[:, position].to(compute_dtype))[..., None] * b_bsnd[
            :, position, :, None
        ]
        state = (delta * a.to(compute_dtype)).exp()[..., None, None] * state + state_update
        outputs.append((state @ c_bsnd[:, position, :, :, None])[..., 0])
    return torch.stack(outputs, dim=1).to(x.dtype), state


def ssd_chunked(
    x: Tensor,
    dt: Tensor,
    a: Tensor,
    b: Tensor,
    c: Tensor,
    initial_state: Tensor | None = None,
    resets: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Compute ``ssd`` with the chunked scan, in plain torch."""
    compute_dtype = torch.promote_types(x.dtype, torch.float32)
    seq_len = x.shape[1]
    num_groups = b.shape[2]
    x_bzlgrp = _grouped(_chunks(x.to(compute_dtype)), num_groups)
    dt_bzlgr = _grouped(_chunks(dt.to(compute_dtype)), num_groups)
    b_bzlgd = _chunks(b.to(compute_dtype))
    c_bzlgd = _chunks(c.to(compute_dtype))

    # The log of the decay from the start of the chunk to each position.
    log_bzlgr = (dt_bzlgr * a.to(compute_dtype).view(num_groups, -1)).cumsum(dim=2)
    # In the einsums and suffixes below, s is the position of an input within its chunk.
    scores_bzgls = torch.einsum("bzlgd,bzsgd->bzgls", c_bzlgd, b_bzlgd)
    log_bzgrl = log_bzlgr.movedim(2, -1)
    is_masked = torch.ones(CHUNK, CHUNK, dtype=torch.bool, device=x.device).triu(1)
    log_to_end = log_bzlgr[:, :, -1:] - log_bzlgr
    log_from_start = log_bzlgr
    if resets is not None:
        # Mask across document boundaries. An infinite decay step would ruin the running sum's differences.
        document_bzl = _chunks(resets).cumsum(dim=2)  # 0 for a document that began in an earlier chunk
        is_masked = is_masked | (document_bzl[..., :, None] != document_bzl[..., None, :])[:, :, None, None]
        is_before_last_reset = document_bzl != document_bzl[..., -1:]
        log_to_end = log_to_end.masked_fill(is_before_last_reset[..., None, None], float("-inf"))
        log_from_start = log_from_start.masked_fill((document_bzl > 0)[..., None, None], float("-inf"))

    # 1. The outputs that come from inputs in the same chunk.
    decay = (log_bzgrl[..., :, None] - log_bzgrl[..., None, :]).masked_fill(is_masked, float("-inf")).exp()
    weights_bzgrls = scores_bzgls[:, :, :, None] * decay * dt_bzlgr.movedim(2, -1)[..., None, :]
    y = torch.einsum("bzgrls,bzsgrp->bzlgrp", weights_bzgrls, x_bzlgrp)
    # 2. Each chunk's contribution to the state at its end.
    weights_bzlgr = log_to_end.exp() * dt_bzlgr
    chunk_states = torch.einsum("bzlgrp,bzlgr,bzlgd->bzgrpd", x_bzlgrp, weights_bzlgr, b_bzlgd).flatten(2, 3)
    # 3. The state at the start of each chunk.
    start_states, final_state = _between_chunks(
        chunk_states, log_from_start[:, :, -1].flatten(2), _first_state(x, b, initial_state)
    )
    starts_bzgrpd = start_states.unflatten(2, (num_groups, -1))  # type: ignore[no-untyped-call]  # torch's
    # 4. The outputs that come from that state.
    y = y + torch.einsum("bzlgd,bzgrpd,bzlgr->bzlgrp", c_bzlgd, starts_bzgrpd, log_from_start.exp())
    return y.flatten(3, 4).flatten(1, 2)[:, :seq_len].to(x.dtype), final_state


def ssd_triton(
    x: Tensor, dt: Tensor, a: Tensor, b: Tensor, c: Tensor, initial_state: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Compute ``ssd`` with the chunked scan, using Triton kernels for the forward pass."""
    y, final_state = apply(_Scan, x, dt, a, b, c, _first_state(x, b, initial_state), None)
    return y, final_state


def ssd_fla(
    x: Tensor,
    dt: Tensor,
    a: Tensor,
    b: Tensor,
    c: Tensor,
    initial_state: Tensor | None = None,
    resets: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Compute ``ssd`` with the kernels of ``fla-core``.

    The layer is linear attention with queries C, keys B, values Δ x and a decay for each head (section 5).
    """
    repeats = x.shape[2] // b.shape[2]
    c_bsnd, b_bsnd = (
        tensor[:, :, :, None].expand(-1, -1, -1, repeats, -1).flatten(2, 3) for tensor in (c, b)
    )
    y, final_state = run_fla(
        "chunk_simple_gla",
        c_bsnd,
        b_bsnd,
        x * dt.to(x.dtype)[..., None],
        g=with_resets(dt.float() * a.float(), resets),
        scale=1.0,
        initial_state=_first_state(x, b, initial_state).mT,
        output_final_state=True,
    )
    return y, final_state.mT.contiguous()


def ssd(
    x: Tensor,
    dt: Tensor,
    a: Tensor,
    b: Tensor,
    c: Tensor,
    initial_state: Tensor | None = None,
    resets: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Apply the SSD layer to whole sequences, or continue them from ``initial_state``.

    Args:
        x: [B, S, N, P].
        dt: [B, S, N], Δ, positive.
        a: [N], negative.
        b: [B, S, G, D], where N is a multiple of G.
        c: [B, S, G, D].
        initial_state: [B, N, P, D], the state after the earlier tokens. None means zeros.
        resets: [B, S] bool, True at the start of a document, where the earlier state is discarded.

    Returns:
        y [B, S, N, P] in the dtype of x, and the state after the last position [B, N, P, D] in at least
        float32.
    """
    # Leave the compiled graph, because ``use_triton`` is false inside it and ``fla-core`` would not be used.
    if torch.compiler.is_compiling() and x.is_cuda and x.dtype == torch.bfloat16:
        y, final_state = torch.compiler.disable(ssd)(x, dt, a, b, c, initial_state, resets)  # type: ignore[no-untyped-call]  # torch's
        return y, final_state
    if use_triton(x) and use_fla(_build_check(*x.shape[2:], b.shape[3]), x, b, c):
        return ssd_fla(x, dt, a, b, c, initial_state, resets)
    if use_triton(x, b, c) and x.dtype == b.dtype == c.dtype and is_on("ssd"):
        y, final_state = apply(_Scan, x, dt, a, b, c, _first_state(x, b, initial_state), resets)
        return y, final_state
    return ssd_chunked(x, dt, a, b, c, initial_state, resets)


def ssd_checks(device: torch.device) -> list[LibraryCheck]:
    """Return the self-check of ``fla-core``'s kernels, at the sizes of mamba2-130m.

    The list is empty if the device cannot use that library.
    """
    return [_build_check(24, 64, 128)] if device.type == "cuda" and has_fla() else []


@functools.cache
def _build_check(num_heads: int, head_dim: int, state_size: int) -> LibraryCheck:
    """Build the check that compares ``fla-core`` with the plain chunked scan at the given sizes.

    The kernels are compiled for specific sizes, so each combination has its own check.
    """

    def run(scan: Callable[..., Any], x: Tensor, dt: Tensor, *b_c_and_state: Tensor) -> Any:
        # Do not check the gradient of a, a sum whose terms may cancel. The gradient of Δ has the same terms
        # one by one.
        a = -torch.linspace(0.5, 4.0, num_heads, device=x.device)
        return scan(x, 0.05 * dt.float().sigmoid(), a, *b_c_and_state, check_resets(x))

    # The dims of x, Δ, b and c after the batch and the positions.
    token_dims = (num_heads, head_dim), (num_heads,), (1, state_size), (1, state_size)
    return LibraryCheck(
        name=f"fla-core's Mamba-2 scan (heads {num_heads} x {head_dim}, state {state_size})",
        kernel=functools.partial(run, ssd_fla),
        reference=functools.partial(run, ssd_chunked),
        shapes=[*((1, CHECK_LENGTH, *dims) for dims in token_dims), (1, num_heads, head_dim, state_size)],
    )


def add_skip(y: Tensor, x: Tensor, d: Tensor) -> Tensor:
    """Return y + d x, the skip connection around the scan.

    y and x are the scan's outputs and inputs [B, S, N, P]. d is [N], and may have a wider dtype.
    """
    if not use_triton(y, x) or not is_on("ssd"):
        return y + (d[:, None] * x).to(y.dtype)
    result: Tensor = apply(_Skip, y, x, d[:, None])
    return result


class _Skip(torch.autograd.Function):
    """The skip connection y + d x, without a temporary tensor in the wider dtype of d.

    With ``out``, a GPU computes in the dtype of d but stores the result in that of the output.
    """

    @staticmethod
    def forward(ctx: Any, y: Tensor, x: Tensor, d: Tensor) -> Tensor:
        ctx.save_for_backward(x, d)
        return torch.addcmul(y, x, d, out=torch.empty_like(y))

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        x, d = ctx.saved_tensors
        [grad] = grad_outputs
        grad_d = (grad * x).sum(dim=(0, 1, 3), dtype=d.dtype)[:, None]
        return grad, torch.mul(grad, d, out=torch.empty_like(x)), grad_d


def ssd_decay(dt: Tensor, a: Tensor) -> Tensor:
    """Return the total decay [B, N] of a state over the positions in ``dt``.

    With context parallelism, it is the factor for the state that a rank receives.
    """
    compute_dtype = torch.promote_types(dt.dtype, torch.float32)
    decay: Tensor = (dt.to(compute_dtype).sum(dim=1) * a.to(compute_dtype)).exp()
    return decay


def _first_state(x: Tensor, b: Tensor, initial_state: Tensor | None) -> Tensor:
    """Return the initial state in at least float32, or zeros if none is given."""
    state_dtype = torch.promote_types(x.dtype, torch.float32)
    if initial_state is not None:
        return initial_state.to(state_dtype)
    return x.new_zeros(x.shape[0], x.shape[2], x.shape[3], b.shape[3], dtype=state_dtype)


def _chunks(tensor: Tensor) -> Tensor:
    """Split [B, S, …] into chunks [B, Z, L, …], padding the last chunk with zeros.

    The padding does not change the state, because Δ is zero there.
    """
    num_chunks = divide_up(tensor.shape[1], CHUNK)
    if num_padding := num_chunks * CHUNK - tensor.shape[1]:
        tensor = torch.cat([tensor, tensor.new_zeros(len(tensor), num_padding, *tensor.shape[2:])], dim=1)
    return tensor.reshape(len(tensor), num_chunks, CHUNK, *tensor.shape[2:])


def _grouped(tensor: Tensor, num_groups: int) -> Tensor:
    """Split the heads into groups: view [B, Z, L, N, …] as [B, Z, L, G, R, …]."""
    return tensor.view(*tensor.shape[:3], num_groups, tensor.shape[3] // num_groups, *tensor.shape[4:])


def _between_chunks(chunk_states: Tensor, log_decay: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Return the state before each chunk [B, Z, N, P, D], and the state after the last chunk.

    ``chunk_states`` is each chunk's own contribution to the state, and ``log_decay`` is the log of its total
    decay.
    """
    if chunk_states.is_cuda:
        return _between_chunks_by_matmul(chunk_states, log_decay, state)
    starts = []
    decay = log_decay.exp()
    for index in range(chunk_states.shape[1]):
        starts.append(state)
        state = decay[:, index, :, None, None] * state + chunk_states[:, index]
    return torch.stack(starts, dim=1), state


def _between_chunks_by_matmul(
    chunk_states: Tensor, log_decay: Tensor, state: Tensor
) -> tuple[Tensor, Tensor]:
    """Compute ``_between_chunks`` with one matmul for many chunks (listing 1, step 3).

    A loop over single chunks would leave a GPU idle.
    """
    starts = []
    groups_of_chunks = (torch.split(tensor, _MAX_CHUNKS, dim=1) for tensor in (chunk_states, log_decay))
    for added_bznpd, log_bzn in zip(*groups_of_chunks, strict=True):
        # Treat the incoming state as the contribution of one more chunk in front.
        sources_bznpd = torch.cat([state[:, None], added_bznpd], dim=1)
        log_bnz = functional.pad(log_bzn.mT, (1, 0))
        # Sum each range of chunks separately. Differences of one running sum would lose precision.
        sums_bnzz = log_bnz[..., None].expand(*log_bnz.shape, log_bnz.shape[2]).tril(-1).cumsum(dim=2)
        states_bznpd = torch.einsum("bnzs,bsnpd->bznpd", sums_bnzz.exp().tril(), sources_bznpd)
        starts.append(states_bznpd[:, :-1])
        state = states_bznpd[:, -1]
    return torch.cat(starts, dim=1).contiguous(), state.clone(memory_format=torch.contiguous_format)


@jit
def _load_tile(
    base: Value, rows: Value, num_rows: Value, stride: Value, width: Value, WIDTH: constexpr,
) -> Any:  # fmt: skip
    """Load a tile [rows, WIDTH], with zeros outside the tensor."""
    columns = tl.arange(0, WIDTH)
    inside = (rows < num_rows)[:, None] & (columns < width)[None, :]
    return tl.load(base + rows[:, None].to(tl.int64) * stride + columns[None, :], mask=inside, other=0.0)


@jit
def _states_kernel(
    x: Value, dt: Value, log_decay: Value, b: Value, states: Value, seq_len: Value, num_heads: Value,
    num_groups: Value, head_dim: Value, state_dim: Value, CHUNK: constexpr, BLOCK: constexpr,
    HEAD: constexpr, STATE: constexpr, PRECISION: constexpr,
) -> None:  # fmt: skip
    """Compute one chunk's contribution to one head's state: Σ exp(log_last - log_l) Δ_l x_l B_lᵀ.

    ``log_decay`` holds log_l, the log of the decay from the start of the chunk to position l.
    """
    num_chunks = (seq_len + CHUNK - 1) // CHUNK
    batch = (tl.program_id(0) // num_chunks).to(tl.int64)
    chunk = tl.program_id(0) % num_chunks
    head = tl.program_id(1)
    group = head // (num_heads // num_groups)
    # Move the pointers to this sequence and head. The decays and Δ are padded to whole chunks.
    x += batch * seq_len * num_heads * head_dim + head * head_dim
    b += batch * seq_len * num_groups * state_dim + group * state_dim
    log_decay += batch * num_chunks * CHUNK * num_heads + head
    dt += batch * num_chunks * CHUNK * num_heads + head

    log_last = tl.load(log_decay + ((chunk + 1) * CHUNK - 1) * num_heads)
    acc = tl.zeros([HEAD, STATE], dtype=tl.float32)
    for start in range(0, CHUNK, BLOCK):
        rows = chunk * CHUNK + start + tl.arange(0, BLOCK)
        weight = tl.exp(log_last - tl.load(log_decay + rows * num_heads)) * tl.load(dt + rows * num_heads)
        values = _load_tile(x, rows, seq_len, num_heads * head_dim, head_dim, HEAD).to(tl.float32)
        keys = _load_tile(b, rows, seq_len, num_groups * state_dim, state_dim, STATE).to(tl.float32)
        # The state is kept in float32, so its terms are computed in float32 too.
        acc = tl.dot(tl.trans(values * weight[:, None]), keys, acc, input_precision=PRECISION)

    row = tl.arange(0, HEAD)
    column = tl.arange(0, STATE)
    base = states + (tl.program_id(0).to(tl.int64) * num_heads + head) * head_dim * state_dim
    inside = (row < head_dim)[:, None] & (column < state_dim)[None, :]
    tl.store(base + row[:, None] * state_dim + column[None, :], acc, mask=inside)


@jit
def _scan_kernel(
    x: Value, dt: Value, log_decay: Value, b: Value, c: Value, starts: Value, y: Value, seq_len: Value,
    num_heads: Value, num_groups: Value, head_dim: Value, state_dim: Value, CHUNK: constexpr,
    BLOCK: constexpr, HEAD: constexpr, STATE: constexpr,
) -> None:  # fmt: skip
    """Compute the outputs of one block of a chunk, from the chunk's start state and its inputs so far.

    As in linear attention, C acts as the queries, B as the keys, and x as the values.
    """
    num_chunks = (seq_len + CHUNK - 1) // CHUNK
    batch = (tl.program_id(0) // num_chunks).to(tl.int64)
    chunk = tl.program_id(0) % num_chunks
    head = tl.program_id(1)
    group = head // (num_heads // num_groups)
    # Move the pointers to this sequence and head.
    x += batch * seq_len * num_heads * head_dim + head * head_dim
    y += batch * seq_len * num_heads * head_dim + head * head_dim
    b += batch * seq_len * num_groups * state_dim + group * state_dim
    c += batch * seq_len * num_groups * state_dim + group * state_dim
    log_decay += batch * num_chunks * CHUNK * num_heads + head
    dt += batch * num_chunks * CHUNK * num_heads + head
    starts += (tl.program_id(0).to(tl.int64) * num_heads + head) * head_dim * state_dim

    # Begin with the outputs that come from the state at the start of the chunk.
    first_row = chunk * CHUNK + tl.program_id(2) * BLOCK
    rows = first_row + tl.arange(0, BLOCK)
    queries = _load_tile(c, rows, seq_len, num_groups * state_dim, state_dim, STATE)
    row_log = tl.load(log_decay + rows * num_heads)
    state = _load_tile(starts, tl.arange(0, HEAD), head_dim, state_dim, state_dim, STATE).to(queries.dtype)
    acc = tl.dot(queries, tl.trans(state), input_precision="ieee") * tl.exp(row_log)[:, None]

    # Add the outputs that come from the chunk's inputs, up to and including this block.
    for start in range(chunk * CHUNK, first_row + BLOCK, BLOCK):
        key_rows = start + tl.arange(0, BLOCK)
        keys = _load_tile(b, key_rows, seq_len, num_groups * state_dim, state_dim, STATE)
        scores = tl.dot(queries, tl.trans(keys), input_precision="ieee")
        decay = row_log[:, None] - tl.load(log_decay + key_rows * num_heads)[None, :]
        decay = tl.exp(tl.where(rows[:, None] >= key_rows[None, :], decay, float("-inf")))
        scores = scores * decay * tl.load(dt + key_rows * num_heads)[None, :]
        values = _load_tile(x, key_rows, seq_len, num_heads * head_dim, head_dim, HEAD)
        acc = tl.dot(scores.to(values.dtype), values, acc, input_precision="ieee")

    columns = tl.arange(0, HEAD)
    inside = (rows < seq_len)[:, None] & (columns < head_dim)[None, :]
    offsets = rows[:, None].to(tl.int64) * (num_heads * head_dim) + columns[None, :]
    tl.store(y + offsets, acc.to(y.dtype.element_ty), mask=inside)


def _forward(x: Tensor, dt: Tensor, a: Tensor, b: Tensor, c: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Run the forward pass of the chunked scan with the two Triton kernels."""
    x, b, c = (tensor.contiguous() for tensor in (x, b, c))
    dt_bzln = _chunks(dt.float())
    log_decay = (dt_bzln * a.float()).cumsum(dim=2)
    batch_size, num_chunks = dt_bzln.shape[:2]
    num_heads, head_dim, state_dim = state.shape[1:]
    chunk_states = torch.empty(batch_size, num_chunks, *state.shape[1:], device=x.device)
    y = torch.empty_like(x)
    sizes = (x.shape[1], num_heads, b.shape[2], head_dim, state_dim)
    blocks = {
        "CHUNK": CHUNK,
        "BLOCK": _BLOCK,
        "HEAD": max(16, power_of_two(head_dim)),
        "STATE": max(16, power_of_two(state_dim)),
    }
    grid = (batch_size * num_chunks, num_heads)
    precision = "ieee" if torch.version.hip else "tf32x3"  # Triton's AMD backend rejects tf32x3
    _states_kernel[grid](x, dt_bzln, log_decay, b, chunk_states, *sizes, **blocks, PRECISION=precision)
    starts, final_state = _between_chunks(chunk_states, log_decay[:, :, -1], state)
    _scan_kernel[(*grid, CHUNK // _BLOCK)](x, dt_bzln, log_decay, b, c, starts, y, *sizes, **blocks)
    return y, final_state


class _Scan(torch.autograd.Function):
    """The Triton scan, which saves only its inputs.

    The backward pass reruns the plain chunked scan. The forward pass also uses that scan if there are resets.
    """

    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> tuple[Tensor, Tensor]:
        *tensors, ctx.resets = inputs
        ctx.save_for_backward(*tensors)
        return _forward(*tensors) if ctx.resets is None else ssd_chunked(*inputs)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        leaves = [tensor.detach().requires_grad_() for tensor in ctx.saved_tensors]
        with torch.enable_grad():
            outputs = ssd_chunked(*[*leaves, ctx.resets])
        return *torch.autograd.grad(outputs, leaves, grad_outputs), None
