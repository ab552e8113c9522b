"""Multi-head latent attention, MLA (arXiv:2405.04434, section 2.1), as in DeepSeek's models.

A block of the decoder uses it in place of ``Attention`` if the config has ``latent``. Keys and values are
computed from one low-rank latent vector per token. RoPE applies only to some dims of each head.

    x ─► query_down ─► norm ─► query_up ─► query heads: NoPE dims, RoPE dims
    x ─► latent ─┬─► norm ─► key_value ──► heads: NoPE dims of the key, value
                 └─► RoPE dims of the key, shared by all heads

Shape letters are as in ``attention``. A head has R dims without RoPE (NoPE) and T dims with it, so D = R + T.
L is the width of the latent vector, and V that of a head's values.
"""

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.kernels.rope import rotate_heads
from tokenmill.models.attention import ForwardContext, times
from tokenmill.models.norms import HeadNorm
from tokenmill.models.parameters import replicated_in_region
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.parts import equal_part
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, enter

_NORM_EPS = 1e-6
"""Epsilon of the latent norms, regardless of ``norm_eps``, as in DeepSeek-V3's code."""


class SharedLinear(nn.Module):
    """A linear layer that is replicated on all tensor parallel ranks, each using it for its own heads."""

    def __init__(self, in_features: int, out_features: int, layout: Layout) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(out_features, in_features))
        self.placements = {"weight": replicated_in_region((out_features, in_features), layout)}

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [..., in_features] to [..., out_features]."""
        return functional.linear(inputs, self.weight)


class LatentAttention(nn.Module):
    """The causal latent attention of one block.

    Each tensor parallel rank holds some of the heads, and computes the whole latent vectors.
    """

    def __init__(self, config: TransformerConfig, layer: int, layout: Layout) -> None:
        super().__init__()
        latent = config.latent
        assert latent is not None
        self.layer = layer
        self._layout = layout
        self._score_factor = config.score_factor
        self._rope_dim = config.rope_dim
        self._value_dim = latent.value_dim
        self._nope_dim = config.head_dim - config.rope_dim
        self._rank = latent.rank
        width = config.hidden_size
        tp = layout.tp
        query_slice = equal_part(config.num_heads, tp, unit=config.head_dim, what="num_heads")
        key_value_dim = self._nope_dim + latent.value_dim
        key_value_slice = equal_part(config.num_heads, tp, unit=key_value_dim, what="num_heads")
        value_slice = equal_part(config.num_heads, tp, unit=latent.value_dim, what="num_heads")
        self.num_kv_heads = config.num_heads // tp.size  # heads in this rank's KV cache, as in ``Attention``
        self.head_dim = config.head_dim
        self.query: ColumnLinear | None = None
        self.query_down: SharedLinear | None = None
        if latent.query_rank:
            self.query_down = SharedLinear(width, latent.query_rank, layout)
            self.query_down_norm = HeadNorm(latent.query_rank, _NORM_EPS, layout)
            self.query_up = ColumnLinear(latent.query_rank, query_slice)
        else:
            self.query = ColumnLinear(width, query_slice)
        self.latent = SharedLinear(width, latent.rank + config.rope_dim, layout)
        self.latent_norm = HeadNorm(latent.rank, _NORM_EPS, layout)
        self.key_value = ColumnLinear(latent.rank, key_value_slice)
        self.output = RowLinear(value_slice, width, layout)

    def forward(self, x_bph: Tensor, call: ForwardContext) -> Tensor:
        """Apply attention to the hidden states [B, P, H], and return the output [B, P, H]."""
        x_bsh = enter(x_bph, self._layout)
        q_bnsd = self._heads(times(self._queries(x_bsh), self._score_factor), self._nope_dim + self._rope_dim)

        # Project to the latent vector and the shared RoPE key, then expand the latent to keys and values.
        latent_bsl, k_rope_bst = torch.split(self.latent(x_bsh), [self._rank, self._rope_dim], dim=-1)
        kv_heads = self._heads(self.key_value(self.latent_norm(latent_bsl)), self._nope_dim + self._value_dim)
        k_bnsr, v_bnsv = torch.split(kv_heads, [self._nope_dim, self._value_dim], dim=-1)

        # Rotate only the RoPE dims, and join them with the NoPE dims.
        q_bnsr, q_bnst = torch.split(q_bnsd, [self._nope_dim, self._rope_dim], dim=-1)
        q_bnst, k_b1st = rotate_heads(q_bnst, k_rope_bst[:, None], *call.rope[0])
        q_bnsd = torch.cat([q_bnsr, q_bnst], dim=-1)
        k_bnsd = torch.cat([k_bnsr, k_b1st.expand(*k_bnsr.shape[:-1], -1)], dim=-1)
        # The attention kernels need values as wide as the keys. The padding is removed from their output.
        v_bnsd = functional.pad(v_bnsv, (0, q_bnsd.shape[-1] - self._value_dim))
        if call.cache is not None:
            k_bnsd, v_bnsd = call.cache.update(self.layer, k_bnsd, v_bnsd)
        attended_bnsv = call.attend[0](q_bnsd, k_bnsd, v_bnsd)[..., : self._value_dim]
        output_bph: Tensor = self.output(attended_bnsv.transpose(1, 2).flatten(2))
        return output_bph

    def _queries(self, x_bsh: Tensor) -> Tensor:
        q_bsf: Tensor
        if self.query is not None:
            q_bsf = self.query(x_bsh)
            return q_bsf
        assert self.query_down is not None
        q_bsf = self.query_up(self.query_down_norm(self.query_down(x_bsh)))
        return q_bsf

    @staticmethod
    def _heads(x_bsf: Tensor, width: int) -> Tensor:
        return x_bsf.view(*x_bsf.shape[:2], -1, width).transpose(1, 2)
