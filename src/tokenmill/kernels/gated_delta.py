"""The gated delta rule of Gated DeltaNet (arXiv:2412.06464, section 3), for ``models.delta_net``.

    S ← exp(g_t) S      u_t = β_t (v_t - Sᵀ k_t)      S ← S + k_t u_tᵀ      o_t = Sᵀ q_t / √K

Each value head has one state S [K, V], in at least float32. Queries and keys are first scaled to unit length.

There are two versions in plain torch. The reference runs the recurrence token by token. The chunked form gets
all u_t of a chunk by solving one triangular system, and passes only the state from chunk to chunk. In
float64, their outputs and gradients agree to 1e-12. On a GPU, bfloat16 inputs go to the chunked kernels of
``fla-core``.

Shape letters, which are also the suffixes of variable names:

    B batch   S positions   N value heads   G key heads   K key width   V value width
    Z chunks   L positions of a chunk
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels import DELTA_CHUNK
from tokenmill.kernels.jit import apply
from tokenmill.kernels.libraries.checks import LibraryCheck
from tokenmill.kernels.libraries.fla_library import (
    CHECK_LENGTH,
    check_resets,
    has_fla,
    run_fla,
    use_fla,
    with_resets,
)

UNIT_EPS = 1e-6
"""Epsilon that is added to the squared norm of queries and keys, as in flash-linear-attention."""


def gated_delta(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    beta: Tensor,
    initial_state: Tensor | None = None,
    resets: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Apply the gated delta rule to whole sequences, or continue them from ``initial_state``.

    The backward pass recomputes the chunks, so little more than the inputs is saved for it.

    Args:
        query: [B, S, G, K]. Each key head serves N / G consecutive value heads.
        key: [B, S, G, K].
        value: [B, S, N, V].
        log_decay: [B, S, N], g, at most zero.
        beta: [B, S, N], β, between zero and one.
        initial_state: [B, N, K, V], the state after the earlier tokens. None means zeros.
        resets: [B, S] bool, True at the start of a document, where the earlier state is discarded.

    Returns:
        The outputs [B, S, N, V] in the dtype of ``value``, and the state after the last position
        [B, N, K, V] in at least float32.
    """
    state = _first_state(key, value, initial_state)
    if value.shape[1] == 1 and resets is None:
        return gated_delta_reference(query, key, value, log_decay, beta, state)
    run = _run_chunks
    if torch.compiler.is_compiling():  # a graph would unroll the loop over chunks and keep its intermediates
        run = torch.compiler.disable(_run_chunks)  # type: ignore[no-untyped-call]  # torch's
    return run(query, key, value, log_decay, beta, state, resets)


def _run_chunks(query: Tensor, key: Tensor, value: Tensor, *other_inputs: Any) -> tuple[Tensor, Tensor]:
    """Run the chunked form with ``fla-core`` if it is usable, and in plain torch otherwise.

    ``other_inputs`` are the remaining arguments of ``gated_delta``, from ``log_decay`` on.
    """
    if use_fla(_build_check(key.shape[2:], value.shape[2:]), value, query, key):
        return gated_delta_fla(query, key, value, *other_inputs)
    output, final_state = apply(_Recomputed, query, key, value, *other_inputs)
    return output, final_state


def gated_delta_fla(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    beta: Tensor,
    initial_state: Tensor | None = None,
    resets: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Compute ``gated_delta`` with the chunked kernels of ``fla-core``."""
    # Always pass an initial state and ask for the final one. Each kernel is then compiled in only one
    # variant, the one that was checked.
    output, final_state = run_fla(
        "chunk_gated_delta_rule",
        query,
        key,
        value,
        g=with_resets(log_decay, resets),
        beta=beta.float(),
        initial_state=_first_state(key, value, initial_state),
        output_final_state=True,
        use_qk_l2norm_in_kernel=True,
    )
    return output, final_state


def gated_delta_checks(device: torch.device) -> list[LibraryCheck]:
    """Return the self-check of ``fla-core``'s kernels, at the sizes of Qwen3.5-9B.

    The list is empty if the device cannot use that library.
    """
    return [_build_check((16, 128), (32, 128))] if device.type == "cuda" and has_fla() else []


@functools.cache
def _build_check(keys: tuple[int, ...], values: tuple[int, ...]) -> LibraryCheck:
    """Build the check that compares ``fla-core`` with the chunked form in plain torch.

    The kernels are compiled for specific head shapes: ``keys`` is (G, K), and ``values`` is (N, V).
    """

    def run(rule: Callable[..., Any], *inputs: Tensor) -> Any:
        query, key, value, rate, beta, state = inputs
        log_decay = -0.03 * rate.float().sigmoid()  # decay slowly, so that the state outlasts a chunk
        return rule(query, key, value, log_decay, beta.float().sigmoid(), state, check_resets(value))

    # The shapes of query, key, value, rate and beta.
    token_shapes = [(1, CHECK_LENGTH, *dims) for dims in (keys, keys, values, values[:1], values[:1])]
    return LibraryCheck(
        name=f"fla-core's gated delta rule (keys {keys[0]} x {keys[1]}, values {values[0]} x {values[1]})",
        kernel=functools.partial(run, gated_delta_fla),
        reference=functools.partial(run, gated_delta_chunked),
        shapes=[*token_shapes, (1, values[0], keys[1], values[1])],
    )


def gated_delta_reference(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    beta: Tensor,
    initial_state: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Compute ``gated_delta`` by its recurrence, token by token."""
    state = _first_state(key, value, initial_state)
    q_bsnk, k_bsnk = _unit_heads(query, key, state)
    outputs = []
    for position in range(value.shape[1]):
        q_bn1k = q_bsnk[:, position, :, None]
        k_bn1k = k_bsnk[:, position, :, None]
        state = state * log_decay[:, position, :, None, None].to(state.dtype).exp()
        u_bn1v = beta[:, position, :, None, None] * (value[:, position, :, None] - k_bn1k @ state)
        state = state.addcmul(k_bn1k.mT, u_bn1v)
        outputs.append((q_bn1k @ state)[:, :, 0])
    return torch.stack(outputs, dim=1).to(value.dtype), state


def gated_delta_chunked(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    beta: Tensor,
    initial_state: Tensor | None = None,
    resets: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Compute ``gated_delta`` in its chunked form, in plain torch.

    Let Γ be the decay between two positions of a chunk, and γ the decay since the chunk's start. The updates
    U of a chunk, one row u per position, solve (I + strictly lower part of β K Kᵀ ⊙ Γ) U = β V - β γ K S.
    """
    state = _first_state(key, value, initial_state)
    q_bnzlk, k_bnzlk, v_bnzlv, log_bnzl, beta_bnzl1 = (
        _chunks(tensor.to(state.dtype))
        for tensor in (*_unit_heads(query, key, state), value, log_decay, beta[..., None])
    )
    between_bnzll, from_start_bnzl1 = _decays(log_bnzl, resets)  # Γ and γ

    # S is not known yet, so solve for β V and β γ K separately, in all chunks at once. The two solutions are
    # u0 and w, and then U = u0 - w S. The solver reads only the part of the matrix below the diagonal.
    system_bnzll = beta_bnzl1 * (k_bnzlk @ k_bnzlk.mT) * between_bnzll
    right_sides = beta_bnzl1 * torch.cat([v_bnzlv, from_start_bnzl1 * k_bnzlk], dim=-1)
    solved = torch.linalg.solve_triangular(system_bnzll, right_sides, upper=False, unitriangular=True)
    u0_bnzlv, w_bnzlk = solved.split([value.shape[3], key.shape[3]], dim=-1)
    decayed_keys_bnzkl = k_bnzlk.mT * between_bnzll[..., -1:, :]  # decayed up to the chunk's last position

    # Pass the state from chunk to chunk. This is the only loop over chunks.
    start_states = []
    updates = []
    per_chunk = u0_bnzlv, w_bnzlk, decayed_keys_bnzkl, from_start_bnzl1[..., -1:, :]
    for u0, w, decayed_keys, chunk_decay in zip(*(tensor.unbind(2) for tensor in per_chunk), strict=True):
        start_states.append(state)
        updates.append(u0 - w @ state)
        state = (decayed_keys @ updates[-1]).addcmul(chunk_decay, state)

    # Each output has one term from the updates within its chunk, and one from the state at the chunk's start.
    within_bnzlv = (q_bnzlk @ k_bnzlk.mT * between_bnzll) @ torch.stack(updates, dim=2)
    output_bnzlv = within_bnzlv + (from_start_bnzl1 * q_bnzlk) @ torch.stack(start_states, dim=2)
    output_bsnv = output_bnzlv.flatten(2, 3)[:, :, : value.shape[1]].transpose(1, 2)
    return output_bsnv.to(value.dtype).contiguous(), state


def _first_state(key: Tensor, value: Tensor, initial_state: Tensor | None) -> Tensor:
    """Return the initial state in at least float32, or zeros if none is given."""
    state_dtype = torch.promote_types(value.dtype, torch.float32)
    if initial_state is not None:
        return initial_state.to(state_dtype)
    return value.new_zeros(len(value), value.shape[2], key.shape[3], value.shape[3], dtype=state_dtype)


def _unit_heads(query: Tensor, key: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Scale the queries to length 1 / √K and the keys to length 1, and repeat them per value head.

    Both results are [B, S, N, K], in the dtype of the state.
    """

    def normalise_and_repeat(heads: Tensor) -> Tensor:
        heads = heads.to(state.dtype)
        heads = heads * torch.rsqrt(heads.square().sum(dim=-1, keepdim=True) + UNIT_EPS)
        num_repeats = state.shape[1] // key.shape[2]
        return heads[:, :, :, None].expand(-1, -1, -1, num_repeats, -1).flatten(2, 3)

    return normalise_and_repeat(query) * key.shape[3] ** -0.5, normalise_and_repeat(key)


def _chunks(tensor: Tensor) -> Tensor:
    """Split [B, S, N, …] into chunks [B, N, Z, L, …], padding the last chunk with zeros.

    The padding does not change the state, because g and β are zero there.
    """
    length = min(DELTA_CHUNK, tensor.shape[1])
    # ``pad`` lists the dims from the last one backwards. Only the dim of the positions is padded.
    padding = (0, 0) * (tensor.ndim - 3) + (0, -tensor.shape[1] % length)
    padded = functional.pad(tensor.transpose(1, 2), padding)
    return padded.contiguous().view(*padded.shape[:2], -1, length, *padded.shape[3:])


def _decays(log_bnzl: Tensor, resets: Tensor | None) -> tuple[Tensor, Tensor]:
    """Return the decay Γ between positions of a chunk, and the decay γ since the chunk's start.

    Γ is [B, N, Z, L, L], and is zero above the diagonal and between documents. γ is [B, N, Z, L, 1].
    """
    length = log_bnzl.shape[-1]
    # Sum each range of positions separately. Differences of one running sum would lose precision.
    between = log_bnzl[..., None].expand(*log_bnzl.shape, length).tril(-1).cumsum(dim=-2).exp().tril()
    from_start = log_bnzl.cumsum(dim=-1).exp()
    if resets is not None:
        # Two positions are in the same document if the count of resets up to each is the same.
        count_b1zl = _chunks(resets[..., None]).cumsum(dim=-1)
        between = between * (count_b1zl[..., :, None] == count_b1zl[..., None, :])
        from_start = from_start * (count_b1zl == 0)
    return between, from_start[..., None]


class _Recomputed(torch.autograd.Function):
    """The chunked form, recomputed in the backward pass instead of saving its intermediates.

    The intermediates are several times as large as the other activations of a block.
    """

    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> tuple[Tensor, Tensor]:
        *tensors, ctx.resets = inputs
        ctx.save_for_backward(*tensors)
        return gated_delta_chunked(*inputs)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        leaves = [tensor.detach().requires_grad_() for tensor in ctx.saved_tensors]
        with torch.enable_grad():
            outputs = gated_delta_chunked(*[*leaves, ctx.resets])
        return *torch.autograd.grad(outputs, leaves, grad_outputs), None
