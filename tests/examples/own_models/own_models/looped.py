"""A looped transformer (arXiv:2502.05171): the same blocks run several times."""

from torch import Tensor

from own_models.blocks import Attend, Decoder, norm
from tokenmill.models.transformer_config import TransformerConfig


class Looped(Decoder):
    """The embedding is added again in every loop."""

    def __init__(self, config: TransformerConfig, num_loops: int = 3) -> None:
        super().__init__(config)
        self.num_loops = num_loops

    def forward(self, ids: Tensor, positions: Tensor, attend: Attend) -> Tensor:
        x = first = self.embed(ids) + self.positions(positions)
        for _ in range(self.num_loops):
            for block in self.layers:
                x = x + block(x, attend)
            x = norm(x + first)
        return x
