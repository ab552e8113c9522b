"""A preference loss."""

from dataclasses import dataclass

import torch

from tokenmill.alignment.preferences.losses import Side


@dataclass(frozen=True, kw_only=True)
class Exponential:
    """DPO's margin under an exponential loss."""

    beta: float = 0.1

    def loss(self, chosen: Side, rejected: Side) -> torch.Tensor:
        return (self.beta * (rejected.ratio - chosen.ratio)).exp()
