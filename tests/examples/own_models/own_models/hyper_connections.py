"""Dynamic hyper-connections (arXiv:2409.19606): several residual streams, which each block mixes."""

import torch
from torch import Tensor, nn

from own_models.blocks import Attend, Block, Decoder, norm
from tokenmill.models.transformer_config import TransformerConfig

NUM_STREAMS = 4


class HyperBlock(nn.Module):
    """Maps the streams [batch, positions, streams, width] to the same shape."""

    def __init__(self, config: TransformerConfig) -> None:
        super().__init__()
        self.block = Block(config)
        # For each stream: its share in the input, its factor of the output, and its way to all streams.
        shares = torch.rand(NUM_STREAMS, 1).softmax(0)
        self.static = nn.Parameter(
            torch.cat([shares, torch.ones_like(shares), torch.eye(NUM_STREAMS)], dim=1)
        )
        self.dynamic = nn.Parameter(torch.zeros(config.hidden_size, NUM_STREAMS + 2))

    def forward(self, streams: Tensor, attend: Attend) -> Tensor:
        weights = self.static + 0.01 * (norm(streams) @ self.dynamic).tanh()
        read, write, mix = weights.split([1, 1, NUM_STREAMS], dim=-1)
        added = self.block((read * streams).sum(dim=2), attend)
        return mix.mT @ streams + write * added[:, :, None]


class HyperConnections(Decoder):
    """All streams begin as the embedding, and are added up at the end."""

    def __init__(self, config: TransformerConfig) -> None:
        super().__init__(config, HyperBlock)

    def forward(self, ids: Tensor, positions: Tensor, attend: Attend) -> Tensor:
        x = self.embed(ids) + self.positions(positions)
        streams = x[:, :, None].expand(-1, -1, NUM_STREAMS, -1)
        for block in self.layers:
            streams = block(streams, attend)
        return norm(streams.sum(dim=2))
