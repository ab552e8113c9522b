"""Value embeddings (arXiv:2410.17897) and learned skips from the embedding and from the first blocks."""

import torch
from torch import Tensor, nn

from own_models.blocks import Attend, Decoder, norm
from tokenmill.models.transformer_config import TransformerConfig


class ValueEmbeddings(Decoder):
    """Each block adds an embedding of the token to its values, and the second half mirrors the first."""

    def __init__(self, config: TransformerConfig) -> None:
        super().__init__(config)
        self.values = nn.ModuleList(nn.Embedding(config.vocab_size, config.hidden_size) for _ in self.layers)
        self.value_share = nn.Parameter(torch.tensor(0.1))
        self.from_embedding = nn.Parameter(torch.full((config.num_layers,), 0.1))
        self.from_mirror = nn.Parameter(torch.full((config.num_layers // 2,), 0.1))

    def forward(self, ids: Tensor, positions: Tensor, attend: Attend) -> Tensor:
        x = first = self.embed(ids) + self.positions(positions)
        outputs = []
        for number, block in enumerate(self.layers):
            mirror = len(self.layers) - 1 - number
            if mirror < len(self.from_mirror):
                x = x + self.from_mirror[mirror] * outputs[mirror]
            x = x + self.from_embedding[number] * first
            x = x + block(x, attend, self.value_share * self.values[number](ids))
            outputs.append(x)
        return norm(x)
