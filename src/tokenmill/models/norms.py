"""Norms of a decoder: of the residual stream, and of queries and keys within attention.

Shape letters: B batch, S positions, H hidden_size, D head_dim, F channels of all heads here.

Norms of queries and keys keep scores from growing (arXiv:2302.05442, section 2). They are of each head, as in
Qwen3, or of all heads together, as in OLMo 2; tensor parallel ranks then add up their squares.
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

__all__: list[str] = []


class RMSNorm(nn.Module):
    """Root mean square norm; with ``adds_one`` it scales by 1 + weight, as in Gemma."""

    def __init__(self, hidden_size: int, eps: float, layout: Layout, *, adds_one: bool = False) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(hidden_size))
        self.eps, self.adds_one = eps, adds_one
        self.placements = {"weight": replicated((hidden_size,), layout)}
        self.draws: dict[str, Initialiser] = {"weight": constant(0.0 if adds_one else 1.0)}

    def forward(self, inputs: Tensor) -> Tensor:
        """Normalise [..., H]."""
        if not self.adds_one:
            return rms_norm(inputs, self.weight, self.eps)
        exact = torch.promote_types(inputs.dtype, torch.float32)  # low precision would round 1 + weight
        return rms_norm(inputs.to(exact), 1 + self.weight.to(exact), self.eps).to(inputs.dtype)

    def add(self, inputs: Tensor, stream: Tensor) -> tuple[Tensor, Tensor]:
        """Add [..., H] to the residual stream [..., H]; give the normalised sum and the sum."""
        if not self.adds_one:
            return add_rms_norm(inputs, stream, self.weight, self.eps)
        summed = inputs + stream
        return self.forward(summed), summed


class LayerNorm(nn.Module):
    """Layer normalisation with weight and bias (arXiv:1607.06450)."""

    def __init__(self, hidden_size: int, eps: float, layout: Layout) -> None:
        super().__init__()
        self.weight, self.bias = (nn.Parameter(torch.empty(hidden_size)) for _ in range(2))
        self.eps = eps
        self.placements = dict.fromkeys(("weight", "bias"), replicated((hidden_size,), layout))

    def forward(self, inputs: Tensor) -> Tensor:
        """Normalise [..., H]."""
        return functional.layer_norm(inputs, inputs.shape[-1:], self.weight, self.bias, self.eps)

    def add(self, inputs: Tensor, stream: Tensor) -> tuple[Tensor, Tensor]:
        """As ``RMSNorm.add``."""
        summed = inputs + stream
        return self.forward(summed), summed


class HeadNorm(RMSNorm):
    """Norm of each head by itself, with one weight [D] for all heads."""

    def __init__(self, head_dim: int, eps: float, layout: Layout, *, adds_one: bool = False) -> None:
        super().__init__(head_dim, eps, layout, adds_one=adds_one)
        self.placements["weight"] = replicated_in_region((head_dim,), layout)

    def forward(self, inputs: Tensor) -> Tensor:
        """Normalise [B, S, F]."""
        heads = inputs.view(*inputs.shape[:-1], -1, self.weight.shape[0])
        return super().forward(heads).flatten(-2)


class AllHeadsNorm(nn.Module):
    """Norm over the heads of all tensor parallel ranks; ``part`` is this rank's channels."""

    def __init__(self, part: DimSlice, eps: float, layout: Layout) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(part.length))
        self._eps, self._group = eps, layout.tp
        placement = Placement(
            shape=(part.size,), offset=(part.start,), sums=part.sums, is_owner=part.is_owner
        )
        self.placements = {"weight": placement}

    def forward(self, inputs: Tensor) -> Tensor:
        """Normalise [B, S, F]."""
        if self._group.size == 1:
            return rms_norm(inputs, self.weight, self._eps)
        # heads that ranks share count as often in the sum of squares as in its divisor
        return self.weight * norm_over_ranks(inputs, self._eps, self._group)


def norm_over_ranks(inputs: Tensor, eps: float, group: Group) -> Tensor:
    """Normalise vectors that are sharded evenly over a group, [..., F] on each rank."""
    exact = inputs.to(torch.promote_types(inputs.dtype, torch.float32))
    squares = exact.square().sum(dim=-1, keepdim=True)
    # the sum is used on every rank, so its gradients add up too
    whole = copy_in(sum_out(squares, group), group)
    return (exact * torch.rsqrt(whole / (group.size * inputs.shape[-1]) + eps)).to(inputs.dtype)


def head_norm(config: TransformerConfig, part: DimSlice, layout: Layout) -> HeadNorm | AllHeadsNorm:
    """Norm of queries or keys, of which this rank has a part."""
    if config.qk_norm == "all":
        return AllHeadsNorm(part, config.norm_eps, layout)
    return HeadNorm(config.head_dim, config.norm_eps, layout, adds_one=config.norm_adds_one)
