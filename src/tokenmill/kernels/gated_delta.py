"""The gated delta rule of Gated DeltaNet (arXiv:2412.06464, section 3).

    S ← exp(g_t) S      u_t = β_t (v_t - Sᵀ k_t)      S ← S + k_t u_tᵀ      o_t = Sᵀ q_t / √K

One state S [K, V] per value head, in at least float32; queries and keys are first scaled to unit length.
Two versions are in plain torch: the recurrence, token by token, and the chunked form, in which the u_t of
a chunk solve one triangular system and only the states are passed from chunk to chunk. In float64 they agree
to 1e-12, outputs and gradients. On a GPU, bfloat16 goes to the chunked kernels of ``fla-core``.

Shape letters:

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

__all__ = ["gated_delta", "gated_delta_checks", "gated_delta_chunked", "gated_delta_reference"]

UNIT_EPS = 1e-6
"""Added to the squared length of queries and keys, as in flash-linear-attention."""


def gated_delta(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    beta: Tensor,
    initial_state: Tensor | None = None,
    resets: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Run the rule over sequences, or over a further piece of them.

    Little but the inputs is kept for the backward pass, which computes the chunks again.

    Args:
        query: [B, S, G, K]; a key head serves N / G consecutive value heads.
        key: [B, S, G, K].
        value: [B, S, N, V].
        log_decay: [B, S, N], g, at most zero.
        beta: [B, S, N], β, between zero and one.
        initial_state: [B, N, K, V], from the piece before; None: zeros.
        resets: [B, S] bool, True where a document begins and the state before it is forgotten.

    Returns:
        Outputs [B, S, N, V] in the dtype of ``value``, and the state after the last position [B, N, K, V] in
        at least float32.
    """
    state = _first_state(key, value, initial_state)
    if value.shape[1] == 1 and resets is None:
        return gated_delta_reference(query, key, value, log_decay, beta, state)
    run = _run_chunks
    if torch.compiler.is_compiling():  # a graph would unroll the loop over chunks and keep its intermediates
        run = torch.compiler.disable(_run_chunks)  # type: ignore[no-untyped-call]  # torch's
    return run(query, key, value, log_decay, beta, state, resets)


def _run_chunks(query: Tensor, key: Tensor, value: Tensor, *others: Any) -> tuple[Tensor, Tensor]:
    if use_fla(_build_check(key.shape[2:], value.shape[2:]), value, query, key):
        return gated_delta_fla(query, key, value, *others)
    output, final = apply(_Recomputed, query, key, value, *others)
    return output, final


def gated_delta_fla(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    beta: Tensor,
    initial_state: Tensor | None = None,
    resets: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """The chunked form by the kernels of ``fla-core``; arguments as in ``gated_delta``."""
    # With both states in every call there is one variant of each kernel, which is the one that was checked.
    output, final = run_fla(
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
    return output, final


def gated_delta_checks(device: torch.device) -> list[LibraryCheck]:
    """Return the check of ``fla-core`` at the sizes of Qwen3.5-9B, if a device can use that library."""
    return [_build_check((16, 128), (32, 128))] if device.type == "cuda" and has_fla() else []


@functools.cache
def _build_check(keys: tuple[int, ...], values: tuple[int, ...]) -> LibraryCheck:
    """Return the check for key heads (G, K) and value heads (N, V), for which kernels are compiled."""

    def run(rule: Callable[..., Any], *inputs: Tensor) -> Any:
        query, key, value, rate, beta, state = inputs
        log_decay = -0.03 * rate.float().sigmoid()  # so slow that a state outlasts a chunk
        return rule(query, key, value, log_decay, beta.float().sigmoid(), state, check_resets(value))

    of_token = [(1, CHECK_LENGTH, *each) for each in (keys, keys, values, values[:1], values[:1])]
    return LibraryCheck(
        name=f"fla-core's gated delta rule (keys {keys[0]} x {keys[1]}, values {values[0]} x {values[1]})",
        kernel=functools.partial(run, gated_delta_fla),
        reference=functools.partial(run, gated_delta_chunked),
        shapes=[*of_token, (1, values[0], keys[1], values[1])],
    )


def gated_delta_reference(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    beta: Tensor,
    initial_state: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """The recurrence; arguments as in ``gated_delta``."""
    state = _first_state(key, value, initial_state)
    q_bsnk, k_bsnk = _unit_heads(query, key, state)
    outputs = []
    for place in range(value.shape[1]):
        q_bn1k, k_bn1k = q_bsnk[:, place, :, None], k_bsnk[:, place, :, None]
        state = state * log_decay[:, place, :, None, None].to(state.dtype).exp()
        u_bn1v = beta[:, place, :, None, None] * (value[:, place, :, None] - k_bn1k @ state)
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
    """The chunked form; arguments as in ``gated_delta``.

    With Γ the decay between two positions of a chunk and γ that since its start, the rows u of a chunk solve
    (I + strictly lower part of β K Kᵀ ⊙ Γ) U = β V - β γ K S.
    """
    state = _first_state(key, value, initial_state)
    q_bnzlk, k_bnzlk, v_bnzlv, log_bnzl, beta_bnzl1 = (
        _chunks(part.to(state.dtype))
        for part in (*_unit_heads(query, key, state), value, log_decay, beta[..., None])
    )
    between_bnzll, from_start_bnzl1 = _decays(log_bnzl, resets)
    system_bnzll = beta_bnzl1 * (k_bnzlk @ k_bnzlk.mT) * between_bnzll  # the solver reads below the diagonal
    sides = beta_bnzl1 * torch.cat([v_bnzlv, from_start_bnzl1 * k_bnzlk], dim=-1)
    solved = torch.linalg.solve_triangular(system_bnzll, sides, upper=False, unitriangular=True)
    own_bnzlv, reads_bnzlk = solved.split([value.shape[3], key.shape[3]], dim=-1)
    writes_bnzkl = k_bnzlk.mT * between_bnzll[..., -1:, :]
    starts, updates = [], []
    parts = own_bnzlv, reads_bnzlk, writes_bnzkl, from_start_bnzl1[..., -1:, :]
    for own, reads, writes, left in zip(*(part.unbind(2) for part in parts), strict=True):
        starts.append(state)
        updates.append(own - reads @ state)
        state = (writes @ updates[-1]).addcmul(left, state)
    within_bnzlv = (q_bnzlk @ k_bnzlk.mT * between_bnzll) @ torch.stack(updates, dim=2)
    output_bnzlv = within_bnzlv + (from_start_bnzl1 * q_bnzlk) @ torch.stack(starts, dim=2)
    output_bsnv = output_bnzlv.flatten(2, 3)[:, :, : value.shape[1]].transpose(1, 2)
    return output_bsnv.to(value.dtype).contiguous(), state


def _first_state(key: Tensor, value: Tensor, initial_state: Tensor | None) -> Tensor:
    exact = torch.promote_types(value.dtype, torch.float32)
    if initial_state is not None:
        return initial_state.to(exact)
    return value.new_zeros(len(value), value.shape[2], key.shape[3], value.shape[3], dtype=exact)


def _unit_heads(query: Tensor, key: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Queries of length 1 / √K and keys of length one, [B, S, N, K] each, in the dtype of the state."""

    def unit(part: Tensor) -> Tensor:
        part = part.to(state.dtype)
        part = part * torch.rsqrt(part.square().sum(dim=-1, keepdim=True) + UNIT_EPS)
        return part[:, :, :, None].expand(-1, -1, -1, state.shape[1] // key.shape[2], -1).flatten(2, 3)

    return unit(query) * key.shape[3] ** -0.5, unit(key)


def _chunks(part: Tensor) -> Tensor:
    """[B, S, N, …] as [B, N, Z, L, …], with zeros at the end: where g and β are zero the state stays."""
    length = min(DELTA_CHUNK, part.shape[1])
    padded = functional.pad(part.transpose(1, 2), (0, 0) * (part.ndim - 3) + (0, -part.shape[1] % length))
    return padded.contiguous().view(*padded.shape[:2], -1, length, *padded.shape[3:])


def _decays(log_bnzl: Tensor, resets: Tensor | None) -> tuple[Tensor, Tensor]:
    """Γ [B, N, Z, L, L], zero above the diagonal and between documents, and γ [B, N, Z, L, 1]."""
    length = log_bnzl.shape[-1]
    # sums over each stretch, since differences of one running sum would cancel
    between = log_bnzl[..., None].expand(*log_bnzl.shape, length).tril(-1).cumsum(dim=-2).exp().tril()
    from_start = log_bnzl.cumsum(dim=-1).exp()
    if resets is not None:
        count_b1zl = _chunks(resets[..., None]).cumsum(dim=-1)
        between = between * (count_b1zl[..., :, None] == count_b1zl[..., None, :])
        from_start = from_start * (count_b1zl == 0)
    return between, from_start[..., None]


class _Recomputed(torch.autograd.Function):
    """The chunked form, without its intermediates: they are several times as large as a block's others."""

    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> tuple[Tensor, Tensor]:
        *tensors, ctx.resets = inputs
        ctx.save_for_backward(*tensors)
        return gated_delta_chunked(*inputs)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        leaves = [part.detach().requires_grad_() for part in ctx.saved_tensors]
        with torch.enable_grad():
            outputs = gated_delta_chunked(*[*leaves, ctx.resets])
        return *torch.autograd.grad(outputs, leaves, grad_outputs), None
