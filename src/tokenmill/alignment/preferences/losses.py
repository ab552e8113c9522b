"""The loss functions for one preference pair, used by DPO and by reward models.

Each function in ``LOSSES`` takes the chosen answer, the rejected answer and the loss's constants. In the
formulas, ρ = log π(y | x) - log π_ref(y | x) is the log-ratio of an answer, and h = ρ_chosen - ρ_rejected.
"""

from collections.abc import Callable, Mapping
from typing import Annotated, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.nn.functional import logsigmoid

from tokenmill.config.custom import Interface, blaming, name_of, source_of
from tokenmill.config.values import ByName
from tokenmill.errors import ConfigError


class Side(NamedTuple):
    """One answer of a preference."""

    logprobs: Tensor
    """The log-probability of each of the answer's tokens under the policy."""
    reference: float = 0.0
    """The log-probability of the whole answer under the reference model."""

    @property
    def ratio(self) -> Tensor:
        """The log-ratio ρ of the answer's probabilities under the policy and the reference."""
        return self.logprobs.sum() - self.reference


class LossOptions(NamedTuple):
    """The constants of a loss: β, the label smoothing ε, and SimPO's margin γ."""

    beta: float
    smoothing: float = 0.0
    gamma: float = 0.0


def _logistic(logit: Tensor, smoothing: float) -> Tensor:
    return -(1 - smoothing) * logsigmoid(logit) - smoothing * logsigmoid(-logit)


def sigmoid(chosen: Side, rejected: Side, constants: LossOptions) -> Tensor:
    """DPO, -log σ(β h) (arXiv:2305.18290, equation 7); with ε it is conservative DPO."""
    return _logistic(constants.beta * (chosen.ratio - rejected.ratio), constants.smoothing)


def hinge(chosen: Side, rejected: Side, constants: LossOptions) -> Tensor:
    """RSO, max(0, 1 - β h) (arXiv:2309.06657)."""
    return torch.relu(1 - constants.beta * (chosen.ratio - rejected.ratio))


def ipo(chosen: Side, rejected: Side, constants: LossOptions) -> Tensor:
    """IPO, (h - 1 / 2β)² (arXiv:2310.12036, equation 17), with each ρ a mean over tokens, as in TRL."""
    gap = chosen.ratio / len(chosen.logprobs) - rejected.ratio / len(rejected.logprobs)
    return (gap - 0.5 / constants.beta).square()


def ipo_sum(chosen: Side, rejected: Side, constants: LossOptions) -> Tensor:
    """IPO with each ρ a sum over tokens, as in OpenRLHF."""
    return (chosen.ratio - rejected.ratio - 0.5 / constants.beta).square()


def robust(chosen: Side, rejected: Side, constants: LossOptions) -> Tensor:
    """Robust DPO, unbiased when a share ε of the labels is flipped (arXiv:2403.00409)."""
    logit = constants.beta * (chosen.ratio - rejected.ratio)
    flipped = constants.smoothing
    return (flipped * logsigmoid(-logit) - (1 - flipped) * logsigmoid(logit)) / (1 - 2 * flipped)


def apo_zero(chosen: Side, rejected: Side, constants: LossOptions) -> Tensor:
    """APO-zero, σ(-β ρ_chosen) + σ(β ρ_rejected) (arXiv:2408.06266)."""
    return (-constants.beta * chosen.ratio).sigmoid() + (constants.beta * rejected.ratio).sigmoid()


def simpo(chosen: Side, rejected: Side, constants: LossOptions) -> Tensor:
    """SimPO, -log σ(β (mean log π_chosen - mean log π_rejected) - γ) (arXiv:2405.14734, equation 6)."""
    gap = chosen.logprobs.mean() - rejected.logprobs.mean()
    return _logistic(constants.beta * gap - constants.gamma, constants.smoothing)


def orpo(chosen: Side, rejected: Side, constants: LossOptions) -> Tensor:
    """ORPO's odds-ratio term, -β log σ(log odds ratio) (arXiv:2403.07691, equation 7)."""
    # Clamp below 0, since a probability that is rounded to 1 has infinite odds.
    means = torch.stack([chosen.logprobs.mean(), rejected.logprobs.mean()]).clamp(max=-1e-12)
    log_odds = means - (-means.expm1()).log()
    return -constants.beta * logsigmoid(log_odds[0] - log_odds[1])


LOSSES: Mapping[str, Callable[[Side, Side, LossOptions], Tensor]] = {
    loss.__name__: loss for loss in (sigmoid, hinge, ipo, ipo_sum, robust, apo_zero, simpo, orpo)
}


class PreferenceLoss(Protocol):
    """A custom loss of a pair: a frozen dataclass, whose fields are its options.

    With ``needs_reference = False`` in the class, the examples need no log-probabilities of a reference.
    """

    def loss(self, chosen: Side, rejected: Side) -> Tensor:
        """Return the loss of one pair as a scalar tensor."""


PREFERENCE_LOSS = Interface(what="preference loss", method="loss", parameters=("chosen", "rejected"))
CustomPreferenceLoss = Annotated[PreferenceLoss, ByName(PREFERENCE_LOSS.find)]


def custom_loss(loss: PreferenceLoss, chosen: Side, rejected: Side, during: str) -> Tensor:
    """Call a custom loss, and raise ConfigError if it fails or does not return a scalar tensor."""
    with blaming(loss, during, ConfigError):
        result: object = loss.loss(chosen, rejected)
    if not isinstance(result, Tensor) or result.dim():
        raise ConfigError(
            f"{name_of(loss)} does not return one number for a pair",
            where=f"{source_of(loss.loss)}, {during}",
            expected="a scalar tensor",
            got=f"a tensor {list(result.shape)}" if isinstance(result, Tensor) else repr(result)[:100],
            fix="sum or average over the tokens of logprobs",
        )
    return result


@torch.enable_grad()
def probe_loss(loss: PreferenceLoss) -> None:
    """Try a custom loss on a made-up pair.

    Raises:
        ConfigError: the loss fails, has no gradient or keeps state, or it reads the reference although it
            sets ``needs_reference = False``.
    """
    attributes = repr(vars(loss))
    during = "in a trial on a dummy pair"
    chosen, rejected = (
        Side(torch.linspace(-2, -1, size, requires_grad=True), -2.0 * size) for size in (3, 5)
    )
    first, second = (custom_loss(loss, chosen, rejected, during) for _ in range(2))

    def without_reference() -> Tensor:
        return custom_loss(loss, Side(chosen.logprobs), Side(rejected.logprobs), during)

    if not first.requires_grad:
        what = "has no gradient"
        fix = "compute it from logprobs or ratio, without detach() or item()"
    elif repr(vars(loss)) != attributes or not torch.allclose(first, second, rtol=0, atol=0, equal_nan=True):
        what = "keeps state or uses random numbers, which checkpoints do not save"
        fix = "make the loss depend only on its options and the two answers"
    elif not getattr(loss, "needs_reference", True) and not torch.equal(first, without_reference()):
        what = "declares needs_reference = False, but reads ratio or reference"
        fix = "compute it from logprobs alone, or remove needs_reference"
    else:
        return
    raise ConfigError(f"{name_of(loss)} {what}", where=source_of(loss.loss), fix=fix)


def kto(answer: Side, *, is_desirable: bool, kl: float, beta: float) -> Tensor:
    """KTO for one answer, 1 - σ(±β (ρ - KL)) (arXiv:2402.01306, section 4.1)."""
    gain = beta * (answer.ratio - kl)
    return (-gain if is_desirable else gain).sigmoid()


def bradley_terry(chosen: Tensor, rejected: Tensor, margin: float = 0.0) -> Tensor:
    """Loss of two rewards, -log σ(r_chosen - r_rejected - margin) (arXiv:2307.09288, equation 2)."""
    return -logsigmoid(chosen - rejected - margin)


def agreement(margin: Tensor) -> Tensor:
    """Return 1 if the chosen answer is ahead, 0 if it is behind, and ½ for a tie."""
    return (margin.sign() + 1) / 2
