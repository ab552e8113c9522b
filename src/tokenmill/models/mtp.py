"""The layers of multi-token prediction (MTP), as in DeepSeek-V3 (arXiv:2412.19437, section 2.2).

The decoder predicts token i + 1 at position i. The MTP layer of depth k, counted from 0, predicts token
i + k + 2 there. It reads token i + k + 1, and the hidden state of the decoder or of the previous depth:

    embedding of token i + k + 1 ──► embed_norm  ──┐
                                                   ├──► projection ──► block ──► norm ──► hidden state
    previous hidden state        ──► hidden_norm ──┘

Hidden states are passed on after their final norm, as in transformers. All depths use the decoder's embedding
and output layer. ``Transformer.forward_mtp`` runs one depth, for training and for drafting.

Shape letters are as in ``transformer``.
"""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from tokenmill.models.attention import BlockWrapper, ForwardContext
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.parts import DimSlice
from tokenmill.parallel.tensor_parallel import ColumnLinear, replicated


class MTPLayer(nn.Module):
    """One depth of multi-token prediction.

    Args:
        hidden_size: H.
        block: the layer's decoder block.
        build_norm: returns a new norm of the model's kind.
        layout: this rank's process groups.
    """

    def __init__(
        self, hidden_size: int, block: nn.Module, build_norm: Callable[[], nn.Module], layout: Layout
    ) -> None:
        super().__init__()
        self.embed_norm = build_norm()
        self.hidden_norm = build_norm()
        # The projection reads and writes the residual stream. Every tensor parallel rank holds all of it,
        # which needs no communication.
        self.projection = ColumnLinear(2 * hidden_size, DimSlice(size=hidden_size, start=0, end=hidden_size))
        self.projection.placements["weight"] = replicated((hidden_size, 2 * hidden_size), layout)
        self.block = block
        self.norm = build_norm()

    def forward(
        self,
        embedded_bph: Tensor,
        hidden_bph: Tensor,
        call: ForwardContext,
        through: BlockWrapper | None = None,
    ) -> Tensor:
        """Return this depth's hidden states, from the next tokens' embeddings and the previous states."""
        joined = torch.cat([self.embed_norm(embedded_bph), self.hidden_norm(hidden_bph)], dim=-1)
        x_bph = self.projection(joined)
        x_bph = self.block(x_bph, call) if through is None else through(self.block, x_bph, call)
        normed_bph: Tensor = self.norm(x_bph)
        return normed_bph
