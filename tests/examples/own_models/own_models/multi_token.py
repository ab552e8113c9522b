"""Multi-token prediction (arXiv:2404.19737): one more block and head predict the token after the next."""

from torch import Tensor, nn
from torch.nn import functional

from own_models.blocks import Attend, Decoder, norm
from tokenmill.models.transformer_config import TransformerConfig


class MultiToken(Decoder):
    """The last of its blocks serves only the second prediction, and runs only in training."""

    def __init__(self, config: TransformerConfig, weight: float = 0.3) -> None:
        super().__init__(config)
        self.weight = weight
        self.second_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)

    def forward(self, ids: Tensor, positions: Tensor, attend: Attend) -> tuple[Tensor, dict[str, Tensor]]:
        x = self.embed(ids) + self.positions(positions)
        for block in self.layers[:-1]:
            x = x + block(x, attend)
        if not self.training:
            return norm(x), {}
        logits = self.second_head(norm(x + self.layers[-1](x, attend)))
        losses = functional.cross_entropy(logits[:, :-2].mT, ids[:, 2:], reduction="none")
        return norm(x), {"second_token": self.weight * losses}
