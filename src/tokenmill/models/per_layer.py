"""Per-layer embeddings (PLE) of Gemma 4, which give every block its own input, derived from the token.

``transformer`` uses these modules if the config sets ``per_layer_size``:

    e = (norm(projection(x₀) / √H) + table(token) √E) / √2        once, for all blocks
    x + norm(W_out (activation(W_gate x) · e of this block))      at the end of each block

Shape letters are as in ``transformer``, plus L for num_layers and E for per_layer_size. Source:
modeling_gemma4.py of transformers 5.
"""

from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.models.norms import RMSNorm
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.parts import equal_part
from tokenmill.parallel.tensor_parallel import (
    ColumnLinear,
    RowLinear,
    VocabularyEmbedding,
    columns,
    enter,
    replicated,
)


class PerLayerEmbedding(nn.Module):
    """Computes the per-layer inputs of all blocks. The embedding table is sharded by vocabulary."""

    def __init__(self, config: TransformerConfig, layout: Layout) -> None:
        super().__init__()
        self._size = config.per_layer_size
        width = config.num_layers * config.per_layer_size
        self.embed = VocabularyEmbedding(config.vocab_size, width, layout)
        self.projection = ReplicatedLinear(config.hidden_size, width, layout)
        self.norm = RMSNorm(self._size, config.norm_eps, layout)

    def forward(self, ids_bs: Tensor, x_bph: Tensor) -> Tensor:
        """Return the per-layer inputs [B, P, L · E] for token ids and their ordinary embeddings."""
        projected = self.projection(x_bph) * x_bph.shape[-1] ** -0.5
        projected_bple = torch.unflatten(projected, -1, (-1, self._size))
        total: Tensor = self.norm(projected_bple).flatten(-2) + self.embed(ids_bs) * self._size**0.5
        return total * 2**-0.5


class PerLayerInput(nn.Module):
    """Gates a block's per-layer input and projects it to the residual stream.

    Each tensor parallel rank holds some of the channels.
    """

    def __init__(
        self, config: TransformerConfig, layout: Layout, activation: Callable[[Tensor], Tensor]
    ) -> None:
        super().__init__()
        self._layout = layout
        self._activation = activation
        self._part = equal_part(config.per_layer_size, layout.tp, what="per_layer_size")
        self.input_gate = ColumnLinear(config.hidden_size, self._part)
        self.projection = RowLinear(self._part, config.hidden_size, layout)
        self.norm = RMSNorm(config.hidden_size, config.norm_eps, layout)

    def forward(self, x_bph: Tensor, input_bpe: Tensor) -> Tensor:
        """Return the term [B, P, H] that the block adds to the residual stream."""
        # Compute this rank's channels of the gate, and take the same channels of the input.
        [gate_bsf] = columns(x_bph, (self.input_gate,), entering=self._layout)
        input_bsf = enter(input_bpe.contiguous(), self._layout)[..., self._part.start : self._part.end]
        added_bph: Tensor = self.norm(self.projection(self._activation(gate_bsf) * input_bsf))
        return added_bph


class ReplicatedLinear(nn.Module):
    """A linear layer without bias, whose whole weight is on every tensor parallel rank."""

    def __init__(self, in_features: int, out_features: int, layout: Layout) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(out_features, in_features))
        self.placements = {"weight": replicated((out_features, in_features), layout)}

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [..., in_features] to [..., out_features]."""
        return functional.linear(inputs, self.weight)
