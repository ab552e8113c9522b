"""A gated short convolution in the place of attention: out(c · conv(b · x)), as in LFM2."""

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from tokenmill.models.layers.protocol import Mixer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout


class GatedConvolution(nn.Module):
    """Maps [batch, positions, width] to the same shape; ``state`` continues a sequence."""

    def __init__(self, width: int, size: int) -> None:
        super().__init__()
        self.reach = size - 1
        self.project = nn.Linear(width, 3 * width, bias=False)
        self.conv = nn.Conv1d(width, width, size, groups=width, bias=False)
        self.output = nn.Linear(width, width, bias=False)

    def forward(self, x: Tensor, state: dict[str, Tensor] | None = None) -> Tensor:
        """Mix each token with the ``reach`` tokens before it."""
        b, c, values = self.project(x).chunk(3, dim=-1)
        before = state["before"] if state else x.new_zeros(len(x), self.reach, x.shape[2])
        padded = torch.cat([before, b * values], dim=1)
        if state is not None:
            state["before"] = padded[:, x.shape[1] :].clone()
        mixed: Tensor = self.output(c * self.conv(padded.mT).mT)
        return mixed


@dataclass(frozen=True, kw_only=True)
class ShortConvolution(Mixer):
    """The class that a recipe names; its fields are the options."""

    size: int = 3
    """Tokens that the convolution reads."""

    keeps_state = True

    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        """Make the module of a block."""
        return GatedConvolution(config.hidden_size, self.size)
