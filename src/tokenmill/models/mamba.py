"""Mamba-2, a state space layer that a block uses in place of attention (arXiv:2405.21060, section 7).

    x ──┬──► z ─────────────────────────────────┐
        ├──► x ─┐                               ▼
        ├──► b ─┼─► convolution ─► silu ─► scan ─► + d x ─► gated norm per group ──► output
        ├──► c ─┘                    ▲
        └──► dt ─────────────────────┘

``kernels.ssd`` computes the scan. With tensor parallelism, each rank holds some groups with their heads, so
that the norm needs no communication. If there are fewer groups than ranks, as in most published models,
several ranks share a group. Each then has all of the group's keys and queries (b and c) and some of its
heads, and the norm sums its squares across those ranks.

With context parallelism, every rank scans its chunks from a zero state. It then gathers the final states and
decays of all chunks, and adds the contribution of the earlier chunks to its outputs.

Shape letters, used as suffixes:

    B batch   S positions   H hidden_size   N heads   P head width   G groups   D state size
    F = N · P inner width   C channels of a convolution
"""

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.kernels.jit import use_triton
from tokenmill.kernels.norm import rms_norm
from tokenmill.kernels.ssd import add_skip, ssd, ssd_decay, ssd_reference
from tokenmill.kernels.swiglu import swiglu
from tokenmill.models.layers.mamba import EXACT_IN_MAMBA, MambaConfig
from tokenmill.models.norms import norm_over_ranks
from tokenmill.models.parameters import Initialiser, constant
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
from tokenmill.parallel.parts import equal_part, group_part
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, enter


class Mamba(nn.Module):
    """The Mamba-2 layer of one block, with this tensor parallel rank's groups of heads.

    Raises:
        ConfigError: the groups cannot be divided among the ranks.

    Attributes:
        placements: how each parameter is sharded, by the parameter's name.
        draws: the initialiser of each parameter, by its name.
        exact: the names of the parameters that stay in at least float32.
    """

    exact = EXACT_IN_MAMBA

    def __init__(self, hidden_size: int, config: MambaConfig, norm_eps: float, layout: Layout) -> None:
        super().__init__()
        self._config = config
        self._layout = layout
        self._norm_eps = norm_eps
        group_slice = group_part(config.num_groups, config.state_size, layout.tp)
        self._sharing = layout.group("mamba") if group_slice.sums else None  # the ranks that share a group
        head_slice = equal_part(config.num_heads, layout.tp, what="num_heads of Mamba")
        inner_slice = equal_part(config.num_heads, layout.tp, unit=config.head_dim, what="num_heads of Mamba")
        self.z = ColumnLinear(hidden_size, inner_slice)
        self.x = ColumnLinear(hidden_size, inner_slice)
        self.b = ColumnLinear(hidden_size, group_slice)
        self.c = ColumnLinear(hidden_size, group_slice)
        self.dt = ColumnLinear(hidden_size, head_slice)
        self.conv_x = CausalConvolution("x", inner_slice, config.conv_size, layout, bias=True)
        self.conv_b = CausalConvolution("b", group_slice, config.conv_size, layout, bias=True)
        self.conv_c = CausalConvolution("c", group_slice, config.conv_size, layout, bias=True)
        self.norm = nn.Parameter(torch.empty(inner_slice.length))
        self.output = RowLinear(inner_slice, hidden_size, layout)
        per_head = Placement(shape=(config.num_heads,), offset=(head_slice.start,))
        self.placements = {"norm": Placement(shape=(inner_slice.size,), offset=(inner_slice.start,))}
        for name in self.exact:
            self.register_parameter(name, nn.Parameter(torch.empty(head_slice.length)))
            self.placements[name] = per_head
        self.draws: dict[str, Initialiser] = {
            "a_log": draw_log_rates,
            "d": constant(1.0),
            "dt_bias": draw_dt_bias(config.min_dt, config.max_dt),
        }

    def forward(self, x_bph: Tensor, texts: CachedSequences = (), positions: Tensor | None = None) -> Tensor:
        """Apply the layer to the hidden states [B, positions, H], and return an output of that shape.

        ``texts`` are the sequences of a ``StateCache`` to continue. ``positions`` [B, S] holds each token's
        position in its document. If it is given, no state passes from one document to the next.
        """
        u_bsh = enter(x_bph, self._layout)
        x_bsf = self.conv_x(self.x(u_bsh), texts, positions)
        b_bsf = self.conv_b(self.b(u_bsh), texts, positions)
        c_bsf = self.conv_c(self.c(u_bsh), texts, positions)
        exact_dtype = torch.promote_types(u_bsh.dtype, torch.float32)
        dt_bsn = functional.softplus(self.dt(u_bsh).to(exact_dtype) + self.get_parameter("dt_bias"))
        x_bsnp = split_heads(x_bsf, self._config.head_dim)
        b_bsgd, c_bsgd = (split_heads(part, self._config.state_size) for part in (b_bsf, c_bsf))
        inputs = x_bsnp, dt_bsn, b_bsgd, c_bsgd
        y_bsnp = self._scan_cached(inputs, texts) if texts else self._scan(*inputs, positions)
        y_bsnp = add_skip(y_bsnp, x_bsnp, self.get_parameter("d"))
        result: Tensor = self.output(self._gated_norm(y_bsnp.flatten(2), self.z(u_bsh), b_bsgd.shape[2]))
        return result

    def _gated_norm(self, y_bsf: Tensor, z_bsf: Tensor, num_groups: int) -> Tensor:
        """Multiply the scan's output by silu(z), and apply RMSNorm to each of this rank's groups."""
        is_fused = use_triton(y_bsf, z_bsf)
        gated_bsf = swiglu(z_bsf, y_bsf) if is_fused else y_bsf * functional.silu(z_bsf)
        if is_fused and num_groups == 1 and self._sharing is None:
            return rms_norm(gated_bsf, self.norm, self._norm_eps)
        per_group = gated_bsf.view(*y_bsf.shape[:2], num_groups, -1)
        weight = self.norm.view(num_groups, -1)
        if self._sharing is None:
            normed_bsgf = weight * rms_norm(per_group, weight.new_ones(weight.shape[1]), self._norm_eps)
        else:
            normed_bsgf = weight * norm_over_ranks(per_group, self._norm_eps, self._sharing)
        return normed_bsgf.flatten(2)

    def _scan_cached(self, inputs: Sequence[Tensor], sequences: CachedSequences) -> Tensor:
        """Continue the scan of each sequence from its cached state, and update that state."""
        a_n = -self.get_parameter("a_log").exp()

        def step(state: Tensor | None, x: Tensor, dt: Tensor, b: Tensor, c: Tensor) -> tuple[Tensor, Tensor]:
            is_single_token = x.shape[1] <= 1
            scan = ssd_reference if is_single_token else ssd
            return scan(x, dt, a_n, b, c, state)

        return continue_sequences(step, inputs, "scan", sequences)

    def _scan(
        self, x_bsnp: Tensor, dt_bsn: Tensor, b_bsgd: Tensor, c_bsgd: Tensor, positions: Tensor | None
    ) -> Tensor:
        """Scan whole sequences. With context parallelism, this rank has only some of their chunks."""
        a_n = -self.get_parameter("a_log").exp()
        resets = chunk_resets(positions, self._layout)
        inputs = x_bsnp, dt_bsn, b_bsgd, c_bsgd
        chunk_inputs = list(zip(*(local_chunks(tensor, self._layout) for tensor in inputs), strict=True))
        chunks = list(zip(chunk_inputs, resets, strict=True))
        # Each scan is a pair of the chunk's outputs and its final state.
        scans = [ssd(x, dt, a_n, b, c, None, chunk_reset) for (x, dt, b, c), chunk_reset in chunks]
        if self._layout.cp.size == 1:
            y_bsnp, _ = scans[0]
            return y_bsnp

        # Each chunk was scanned from a zero state. Find its true initial state, and add that state's effect.
        position_decays = [_decay_by_position(dt * a_n, chunk_reset) for (_, dt, _, _), chunk_reset in chunks]
        final_states = gather_chunks(torch.stack([state for _, state in scans]), self._layout)
        local_decays = [_decay(dt, a_n, chunk_reset) for (_, dt, _, _), chunk_reset in chunks]
        chunk_decays = gather_chunks(torch.stack(local_decays), self._layout)
        initial_states = _initial_states(final_states, chunk_decays)
        outputs = []
        for chunk_id, (y_bsnp, _), (_, _, _, c), decay_bsn in zip(
            chunk_ids(self._layout), scans, chunk_inputs, position_decays, strict=True
        ):
            carried_bsnp = _carried_output(initial_states[chunk_id], decay_bsn, c)
            outputs.append(y_bsnp + carried_bsnp.to(y_bsnp.dtype))
        return torch.cat(outputs, dim=1)


def _initial_states(states: Tensor, decays: Tensor) -> Tensor:
    """Return the state before each chunk, from the chunks' final states and total decays.

    The final states are those of scans that started from zero.
    """
    starts = [torch.zeros_like(states[0])]
    for state, decay in zip(states[:-1], decays[:-1], strict=True):
        starts.append(decay[..., None, None] * starts[-1] + state)
    return torch.stack(starts)


def _decay(dt_bsn: Tensor, a_n: Tensor, resets_bs: Tensor | None) -> Tensor:
    """Return the fraction [B, N] of a chunk's initial state that remains at its end."""
    decay_bn = ssd_decay(dt_bsn, a_n)
    return decay_bn if resets_bs is None else decay_bn * ~resets_bs.any(dim=1, keepdim=True)


def _decay_by_position(log_decays_bsn: Tensor, resets_bs: Tensor | None) -> Tensor:
    """Return the fraction [B, S, N] of a chunk's initial state that remains at each position."""
    decay_bsn = log_decays_bsn.cumsum(dim=1).exp()
    # From the first document boundary on, nothing remains.
    return decay_bsn if resets_bs is None else decay_bsn * (resets_bs.cumsum(dim=1) == 0)[..., None]


def _carried_output(start_bnpd: Tensor, decay_bsn: Tensor, c_bsgd: Tensor) -> Tensor:
    """Return the contribution [B, S, N, P] of a chunk's initial state to its outputs."""
    heads_per_group = decay_bsn.shape[2] // c_bsgd.shape[2]
    c_bsnd = c_bsgd.to(start_bnpd.dtype).repeat_interleave(heads_per_group, dim=2)
    read_bsnp = torch.einsum("bsnd,bnpd->bsnp", c_bsnd, start_bnpd)
    return read_bsnp * decay_bsn[..., None]
