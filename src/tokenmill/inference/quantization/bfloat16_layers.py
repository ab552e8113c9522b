"""Layers of a float32 model whose weights stay in bfloat16, as its files hold them.

Every bfloat16 is a float32, so the results are those of the widened model. The CPU decoder reads these
weights directly, which halves the bytes for a token. They are no parameters, or an engine would cast them.
"""

from torch import Tensor, nn
from torch.nn import functional

__all__: list[str] = []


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
