"""Gated DeltaNet, a linear attention layer (arXiv:2412.06464), in the form that Qwen3.5 uses.

A block of the decoder uses it in place of attention. ``kernels.gated_delta`` computes the delta rule.

    x ──┬──► z ─► silu ─────────────────────────────────────────────────────────────┐
        ├──► query, key, value ─► convolution ─► silu ─► delta rule ─► head norm ─► × ─► output
        ├──► a ─► g = -exp(a_log) softplus(a + dt_bias) ────┤
        └──► b ─► β = sigmoid(b) ───────────────────────────┘

With tensor parallelism, each rank holds some key heads and their value heads. If there are fewer key heads
than ranks, several ranks share one. With context parallelism, all ranks process their chunks at the same
time, as affine functions of the still unknown initial states, and then gather these functions.

Shape letters, used as suffixes:

    B batch   S positions   P positions of the residual stream   H hidden_size
    N value heads   G key heads   K key width   V value width   F channels of all heads
"""

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.kernels.gated_delta import gated_delta
from tokenmill.kernels.swiglu import swiglu
from tokenmill.models.layers.delta_net import EXACT_IN_DELTA_NET, DeltaNetConfig, delta_net_parts
from tokenmill.models.norms import HeadNorm
from tokenmill.models.parameters import Initialiser
from tokenmill.models.recurrent import (
    CachedSequences,
    CausalConvolution,
    chunk_ids,
    chunk_resets,
    continue_sequences,
    draw_dt_bias,
    draw_log_rates,
    gather_chunks,
    local_chunks,
    split_heads,
)
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, columns

# Bounds of the initial time steps, the same as in Mamba-2.
_MIN_DT = 1e-3
_MAX_DT = 0.1

_Inputs = tuple[Tensor, Tensor, Tensor, Tensor, Tensor]
"""Queries, keys, values, g and β, as ``gated_delta`` takes them."""


class GatedDeltaNet(nn.Module):
    """The Gated DeltaNet layer of one block, with this tensor parallel rank's heads.

    Raises:
        ConfigError: the heads cannot be divided among the ranks.

    Attributes:
        placements: how each parameter is sharded, by the parameter's name.
        draws: the initialiser of each parameter, by its name.
        exact: the names of the parameters that stay in at least float32.
    """

    exact = EXACT_IN_DELTA_NET

    def __init__(self, hidden_size: int, config: DeltaNetConfig, norm_eps: float, layout: Layout) -> None:
        super().__init__()
        self._config = config
        self._layout = layout
        keys, values, heads = delta_net_parts(config, layout.tp)
        self.query = ColumnLinear(hidden_size, keys)
        self.key = ColumnLinear(hidden_size, keys)
        self.value = ColumnLinear(hidden_size, values)
        self.z = ColumnLinear(hidden_size, values)
        self.a = ColumnLinear(hidden_size, heads)
        self.b = ColumnLinear(hidden_size, heads)
        self.conv_q = CausalConvolution("q", keys, config.conv_size, layout, bias=False)
        self.conv_k = CausalConvolution("k", keys, config.conv_size, layout, bias=False)
        self.conv_v = CausalConvolution("v", values, config.conv_size, layout, bias=False)
        self.a_log = nn.Parameter(torch.empty(heads.length))
        self.dt_bias = nn.Parameter(torch.empty(heads.length))
        self.norm = HeadNorm(config.value_dim, norm_eps, layout)
        self.output = RowLinear(values, hidden_size, layout)
        self.placements = dict.fromkeys(self.exact, Placement(shape=(heads.size,), offset=(heads.start,)))
        self.draws: dict[str, Initialiser] = {
            "a_log": draw_log_rates,
            "dt_bias": draw_dt_bias(_MIN_DT, _MAX_DT),
        }

    def forward(
        self, x_bph: Tensor, sequences: CachedSequences = (), positions: Tensor | None = None
    ) -> Tensor:
        """Apply the layer to the hidden states [B, P, H], and return the output [B, P, H].

        ``sequences`` are the sequences of a ``StateCache`` to continue. ``positions`` [B, S] holds each
        token's position in its document. If it is given, no state passes from one document to the next.
        """
        layers = self.query, self.key, self.value, self.z, self.a, self.b
        q_bsf, k_bsf, v_bsf, z_bsf, a_bsn, b_bsn = columns(x_bph, layers, entering=self._layout)
        exact_dtype = torch.promote_types(a_bsn.dtype, torch.float32)
        inputs = (
            split_heads(self.conv_q(q_bsf, sequences, positions), self._config.key_dim),
            split_heads(self.conv_k(k_bsf, sequences, positions), self._config.key_dim),
            split_heads(self.conv_v(v_bsf, sequences, positions), self._config.value_dim),
            -self.a_log.exp() * functional.softplus(a_bsn.to(exact_dtype) + self.dt_bias),
            b_bsn.to(exact_dtype).sigmoid(),
        )
        if sequences:
            o_bsnv = continue_sequences(_step, inputs, "scan", sequences)
        elif self._layout.cp.size == 1:
            o_bsnv, _ = gated_delta(*inputs, None, *chunk_resets(positions, self._layout))
        else:
            o_bsnv = _context_parallel_delta(inputs, positions, self._layout)
        result: Tensor = self.output(swiglu(z_bsf, self.norm(o_bsnv.flatten(2))))
        return result


def _step(
    state: Tensor | None, q: Tensor, k: Tensor, v: Tensor, g: Tensor, beta: Tensor
) -> tuple[Tensor, Tensor]:
    """Continue the delta rule from a cached state, with the argument order of ``continue_sequences``."""
    return gated_delta(q, k, v, g, beta, state)


def _context_parallel_delta(inputs: _Inputs, positions: Tensor | None, layout: Layout) -> Tensor:
    """Apply the delta rule under context parallelism, where this rank has some chunks of each sequence.

    The outputs and the final state of a chunk are affine in its initial state S: left + right · S. One run
    gives both terms, if it starts from the state [0 | I] and the values are padded with K columns of zeros.
    """
    _, keys, values, log_decays, _ = inputs
    batch, _, num_heads, value_dim = values.shape
    key_dim = keys.shape[3]

    # Run this rank's chunks from the state [0 | I]. In the results, the first V columns are the constant
    # term, and the last K columns are the factor of the initial state.
    identity = torch.eye(key_dim, dtype=log_decays.dtype, device=log_decays.device)
    probe_state = functional.pad(identity, (value_dim, 0)).expand(batch, num_heads, -1, -1)
    chunk_inputs = zip(*(local_chunks(tensor, layout) for tensor in inputs), strict=True)
    chunk_results = [
        gated_delta(q, k, functional.pad(v, (0, key_dim)), g, beta, probe_state, resets)
        for (q, k, v, g, beta), resets in zip(chunk_inputs, chunk_resets(positions, layout), strict=True)
    ]

    # Compute the true initial state of every chunk, by applying the chunks' affine functions in order. The
    # first chunk starts from zeros.
    initial_states = [probe_state[..., :value_dim]]
    final_states = gather_chunks(torch.stack([state for _, state in chunk_results]), layout)
    for final in final_states[:-1]:
        initial_states.append(final[..., :value_dim] + final[..., value_dim:] @ initial_states[-1])
    # Stack all states, so that every rank's graph uses the whole gather. All ranks must take part in its
    # backward pass.
    stacked_states = torch.stack(initial_states)

    # Add the contribution of its initial state to each chunk's outputs.
    outputs = []
    for chunk_id, (output, _) in zip(chunk_ids(layout), chunk_results, strict=True):
        state_factor_bsnk = output[..., value_dim:].to(probe_state.dtype)
        carried_bsnv = torch.einsum("bsnk,bnkv->bsnv", state_factor_bsnk, stacked_states[chunk_id])
        outputs.append((output[..., :value_dim] + carried_bsnv).to(output.dtype))
    return torch.cat(outputs, dim=1)
