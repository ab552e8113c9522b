"""The decoder's normalisation layers, for the residual stream and for attention's queries and keys.

Normalising queries and keys (QK-norm) keeps the attention scores from growing (arXiv:2302.05442, section 2).
It applies either to each head separately, as in Qwen3, or to all heads together, as in OLMo 2. In the second
case, the tensor parallel ranks add up their sums of squares.

Shape letters: B batch, S positions, H hidden_size, D head_dim, F channels of all heads on this rank.
"""

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.kernels.norm import add_rms_norm, rms_norm
from tokenmill.models.parameters import Initialiser, constant, replicated_in_region
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.autograd_collectives import copy_in, sum_out
from tokenmill.parallel.collectives import Group
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import DimSlice
from tokenmill.parallel.tensor_parallel import replicated


class RMSNorm(nn.Module):
    """RMSNorm. With ``adds_one``, it scales by 1 + weight, as in Gemma."""

    def __init__(self, hidden_size: int, eps: float, layout: Layout, *, adds_one: bool = False) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(hidden_size))
        self.eps = eps
        self.adds_one = adds_one
        self.placements = {"weight": replicated((hidden_size,), layout)}
        self.draws: dict[str, Initialiser] = {"weight": constant(0.0 if adds_one else 1.0)}

    def forward(self, inputs: Tensor) -> Tensor:
        """Normalise the last dim of ``inputs`` [..., H]."""
        if not self.adds_one:
            return rms_norm(inputs, self.weight, self.eps)
        exact_dtype = torch.promote_types(inputs.dtype, torch.float32)  # low precision would round 1 + weight
        return rms_norm(inputs.to(exact_dtype), 1 + self.weight.to(exact_dtype), self.eps).to(inputs.dtype)

    def add(self, inputs: Tensor, stream: Tensor) -> tuple[Tensor, Tensor]:
        """Add ``inputs`` to the residual stream [..., H], and return the normalised sum and the sum."""
        if not self.adds_one:
            return add_rms_norm(inputs, stream, self.weight, self.eps)
        summed = inputs + stream
        return self.forward(summed), summed


class LayerNorm(nn.Module):
    """Layer normalisation with weight and bias (arXiv:1607.06450)."""

    def __init__(self, hidden_size: int, eps: float, layout: Layout) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(hidden_size))
        self.bias = nn.Parameter(torch.empty(hidden_size))
        self.eps = eps
        self.placements = dict.fromkeys(("weight", "bias"), replicated((hidden_size,), layout))

    def forward(self, inputs: Tensor) -> Tensor:
        """Normalise the last dim of ``inputs`` [..., H]."""
        return functional.layer_norm(inputs, inputs.shape[-1:], self.weight, self.bias, self.eps)

    def add(self, inputs: Tensor, stream: Tensor) -> tuple[Tensor, Tensor]:
        """Add ``inputs`` to the residual stream [..., H], and return the normalised sum and the sum."""
        summed = inputs + stream
        return self.forward(summed), summed


class HeadNorm(RMSNorm):
    """RMSNorm of each head separately, with one weight [D] that all heads share."""

    def __init__(self, head_dim: int, eps: float, layout: Layout, *, adds_one: bool = False) -> None:
        super().__init__(head_dim, eps, layout, adds_one=adds_one)
        self.placements["weight"] = replicated_in_region((head_dim,), layout)

    def forward(self, inputs: Tensor) -> Tensor:
        """Normalise each head of ``inputs`` [B, S, F]."""
        heads = inputs.view(*inputs.shape[:-1], -1, self.weight.shape[0])
        return super().forward(heads).flatten(-2)


class AllHeadsNorm(nn.Module):
    """RMSNorm over the heads of all tensor parallel ranks together. ``part`` is this rank's channels."""

    def __init__(self, part: DimSlice, eps: float, layout: Layout) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(part.length))
        self._eps = eps
        self._group = layout.tp
        placement = Placement(
            shape=(part.size,), offset=(part.start,), sums=part.sums, is_owner=part.is_owner
        )
        self.placements = {"weight": placement}

    def forward(self, inputs: Tensor) -> Tensor:
        """Normalise this rank's channels [B, S, F] by the root mean square of all ranks' channels."""
        if self._group.size == 1:
            return rms_norm(inputs, self.weight, self._eps)
        # A head that several ranks share is counted equally often in the sum of squares and in its divisor,
        # so the mean is still correct.
        return self.weight * norm_over_ranks(inputs, self._eps, self._group)


def norm_over_ranks(inputs: Tensor, eps: float, group: Group) -> Tensor:
    """Divide vectors that are sharded evenly over a group by their root mean square.

    Each rank passes and gets its own shard [..., F].
    """
    exact_inputs = inputs.to(torch.promote_types(inputs.dtype, torch.float32))
    squares = exact_inputs.square().sum(dim=-1, keepdim=True)
    # Every rank uses the sum, so the backward pass must add up its gradients over the ranks too.
    total_squares = copy_in(sum_out(squares, group), group)
    return (exact_inputs * torch.rsqrt(total_squares / (group.size * inputs.shape[-1]) + eps)).to(
        inputs.dtype
    )


def head_norm(config: TransformerConfig, part: DimSlice, layout: Layout) -> HeadNorm | AllHeadsNorm:
    """Create the norm for queries or keys, of which this rank has the channels ``part``."""
    if config.qk_norm == "all":
        return AllHeadsNorm(part, config.norm_eps, layout)
    return HeadNorm(config.head_dim, config.norm_eps, layout, adds_one=config.norm_adds_one)
