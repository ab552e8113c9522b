"""An optimizer, a loss, a schedule and a callback."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch

from tokenmill.training.custom.callbacks import FinishedStep, PendingStep
from tokenmill.training.custom.losses import Outputs


class Lion(torch.optim.Optimizer):
    """Steps by the sign of the momentum (arXiv:2302.06675)."""

    is_elementwise = True

    def __init__(
        self, params: Iterable[Any], lr: float, weight_decay: float, betas: tuple[float, float] = (0.9, 0.99)
    ) -> None:
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay, "betas": betas})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            for weight in group["params"]:
                if not (state := self.state[weight]):
                    state["momentum"] = torch.zeros_like(weight)
                direction = state["momentum"].lerp(weight.grad, 1 - beta1).sign_()
                weight.mul_(1 - group["lr"] * group["weight_decay"]).sub_(direction, alpha=group["lr"])
                state["momentum"].lerp_(weight.grad, 1 - beta2)


@dataclass(frozen=True, kw_only=True)
class ConfidencePenalty:
    """Rewards the entropy of the predictions (arXiv:1701.06548)."""

    weight: float = 0.1
    """Factor of the negative entropy."""

    def loss(self, outputs: Outputs) -> torch.Tensor:
        logprobs = outputs.logits.log_softmax(dim=-1)
        return self.weight * (logprobs.exp() * logprobs).sum(dim=-1)


@dataclass(frozen=True, kw_only=True)
class PowerDecay:
    """After the warm-up, the rate falls like a power of the tokens."""

    power: float = 0.5

    def factor(self, done: float, warmup: float) -> float:
        return float((warmup / done) ** self.power)


@dataclass(frozen=True, kw_only=True)
class Progress:
    """Logs a moving average of the loss, and the norm of the weights."""

    smoothing: float = 0.9

    def after_step(self, step: FinishedStep, state: dict[str, Any]) -> dict[str, float] | None:
        if math.isfinite(step.loss):  # else the step was skipped
            state["loss"] = self.smoothing * state.get("loss", step.loss) + (1 - self.smoothing) * step.loss
        if not step.is_logged:
            return None
        squares = step.sum_over_weights(lambda _name, values: values.square().sum())
        return {"smooth_loss": state.get("loss", math.nan), "weight_norm": squares**0.5}


@dataclass(frozen=True, kw_only=True)
class UnitRows:
    """Logs the norm of each parameter's gradient, and keeps the rows of the MLPs at length 1."""

    def before_update(self, step: PendingStep, state: dict[str, Any]) -> dict[str, float] | None:
        if not step.is_logged:
            return None
        squares = step.gradient_sums(lambda _name, values: values.square().sum())
        return {name: total**0.5 for name, total in squares.items()}

    def after_step(self, step: FinishedStep, state: dict[str, Any]) -> None:
        step.edit_weights(lambda _name, values: torch.nn.functional.normalize(values, dim=-1), names=r"mlp\.")
