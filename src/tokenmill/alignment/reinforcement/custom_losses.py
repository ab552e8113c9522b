"""Support for a custom policy loss named by ``loss_type``: its interface, and checked calls to it."""

from typing import Annotated, NamedTuple, Protocol

import torch
from torch import Tensor

from tokenmill.config.custom import Interface, blaming, name_of, source_of
from tokenmill.config.values import ByName
from tokenmill.errors import ConfigError


class PolicySample(NamedTuple):
    """A sampled answer as a custom loss receives it. T is the number of its sampled tokens."""

    logprobs: Tensor
    """Log-probabilities [T] under the policy that is being trained. Only these have a gradient."""
    old_logprobs: Tensor
    """Log-probabilities [T] under the policy that sampled the answer."""
    advantage: Tensor
    """The answer's advantage, as a scalar tensor."""
    mean_length: float
    """Mean number of tokens with a loss per answer of the minibatch.

    Multiplying by mean_length / T turns the mean over all tokens into a mean over answers.
    """


class PolicyLoss(Protocol):
    """A custom policy loss: a frozen dataclass, whose fields are its options."""

    def loss(self, completion: PolicySample) -> Tensor:
        """Return the loss of each token, [T]. The trainer adds β KL, and averages over all tokens."""


POLICY_LOSS = Interface(what="policy loss", method="loss", parameters=("completion",))
CustomPolicyLoss = Annotated[PolicyLoss, ByName(POLICY_LOSS.find)]


def call_loss(loss: PolicyLoss, completion: PolicySample, during: str) -> Tensor:
    """Call a custom loss, and raise ConfigError if it fails or does not return one number per token.

    ``during`` gives error messages the time of the call, such as "in a trial on a dummy answer".
    """
    # A loss that changes its arguments in place must not change those of the next pass.
    copy = completion._replace(
        logprobs=completion.logprobs.clone(),
        old_logprobs=completion.old_logprobs.clone(),
        advantage=completion.advantage.clone(),
    )
    with blaming(loss, during, ConfigError):
        result: object = loss.loss(copy)
    if not isinstance(result, Tensor) or result.shape != completion.logprobs.shape:
        raise ConfigError(
            f"{name_of(loss)} does not return one number for each token",
            where=f"{source_of(loss.loss)}, {during}",
            expected=f"a tensor {list(completion.logprobs.shape)}",
            got=f"a tensor {list(result.shape)}" if isinstance(result, Tensor) else repr(result)[:100],
            fix="remove the sum or mean over tokens, or end with .expand_as(completion.logprobs)",
        )
    return result


@torch.enable_grad()
def probe_loss(loss: PolicyLoss) -> None:
    """Try a custom loss on a made-up answer.

    Raises:
        ConfigError: the loss fails, has no gradient, or keeps state.
    """
    # Call the loss twice. A loss without state returns the same result and keeps its attributes.
    attributes = repr(vars(loss))
    logprobs_t = torch.linspace(-2, -1, 5, requires_grad=True)
    completion = PolicySample(logprobs_t, torch.linspace(-2.1, -0.9, 5), torch.tensor(0.5), 4.0)
    first, second = (call_loss(loss, completion, "in a trial on a dummy answer") for _ in range(2))
    if not first.requires_grad:
        what = "has no gradient"
        fix = "compute it from logprobs, without detach() or item()"
    elif repr(vars(loss)) != attributes or not torch.allclose(first, second, rtol=0, atol=0, equal_nan=True):
        what = "keeps state or uses random numbers, which checkpoints do not save"
        fix = "make the loss depend only on its options and the completion"
    else:
        return
    raise ConfigError(f"{name_of(loss)} {what}", where=source_of(loss.loss), fix=fix)
