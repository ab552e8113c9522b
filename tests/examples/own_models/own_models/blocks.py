"""The parts that the four models share."""

from collections.abc import Callable

from torch import Tensor, nn
from torch.nn import functional

from tokenmill.models.transformer_config import TransformerConfig

Attend = Callable[[Tensor, Tensor, Tensor], Tensor]
MAX_POSITIONS = 1024


def norm(x: Tensor) -> Tensor:
    return functional.rms_norm(x, x.shape[-1:], eps=1e-6)


class Block(nn.Module):
    """Returns what attention and an MLP add to their input."""

    def __init__(self, config: TransformerConfig) -> None:
        super().__init__()
        self.num_heads = config.num_heads
        self.qkv = nn.Linear(config.hidden_size, 3 * config.hidden_size, bias=False)
        self.output = nn.Linear(config.hidden_size, config.hidden_size, bias=False)
        self.up = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.down = nn.Linear(config.intermediate_size, config.hidden_size, bias=False)

    def forward(self, x: Tensor, attend: Attend, more_values: Tensor | float = 0.0) -> Tensor:
        query, key, value = self.qkv(norm(x)).chunk(3, dim=-1)
        heads = [
            each.unflatten(-1, (self.num_heads, -1)).transpose(1, 2)
            for each in (query, key, value + more_values)
        ]
        mixed = self.output(attend(*heads).transpose(1, 2).flatten(2))
        return mixed + self.down(functional.gelu(self.up(norm(x + mixed))))


class Decoder(nn.Module):
    """Has what every whole model needs: ``embed``, ``layers`` and ``head``."""

    def __init__(self, config: TransformerConfig, block: type[nn.Module] = Block) -> None:
        super().__init__()
        self.embed = nn.Embedding(config.vocab_size, config.hidden_size)
        self.positions = nn.Embedding(MAX_POSITIONS, config.hidden_size)
        self.layers = nn.ModuleList(block(config) for _ in range(config.num_layers))
        self.head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)
        for table in (self.embed, self.positions):
            nn.init.normal_(table.weight, std=0.02)
        if config.tied_embeddings:
            self.head.weight = self.embed.weight
