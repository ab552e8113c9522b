"""Layers for a float32 model that keep their weights in bfloat16, as the model's files store them.

``stored_weights`` installs these layers. Every bfloat16 value is exact in float32, so the results equal those
of the converted model. The CPU decoder reads the weights directly, which halves the bytes read per token. The
weights are not registered as parameters, because the engine would cast those to float32.
"""

from torch import Tensor, nn
from torch.nn import functional


class Bfloat16Linear(nn.Module):
    """Linear layer with a weight [N, K]."""

    def __init__(self, weight: Tensor, bias: Tensor | None) -> None:
        super().__init__()
        self.weight = weight
        self.bias = bias

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [..., K] to [..., N]."""
        return functional.linear(inputs, self.weight.float(), self.bias)


class Bfloat16Embedding(nn.Module):
    """Embedding with a weight [V, H]."""

    def __init__(self, weight: Tensor) -> None:
        super().__init__()
        self.weight = weight

    def forward(self, ids: Tensor) -> Tensor:
        """Map [...] to [..., H]."""
        return functional.embedding(ids, self.weight).float()
