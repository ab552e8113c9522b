"""Advantages and losses of sampled answers, which is where the on-policy methods differ.

``on_policy`` turns each sampled answer into an ``Experience``, and calls this module for its advantage and
loss. The formulas are in ``policy_gradients``. Shapes: T tokens, P prompts, K answers per prompt.
"""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example, shuffle_epoch
from tokenmill.alignment.model import Terms
from tokenmill.alignment.reinforcement import policy_gradients as formulas
from tokenmill.alignment.reinforcement.custom_losses import PolicySample, call_loss
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig

_CISPO_CAP = 5.0
"""Default cap of CISPO's importance weights. It is TRL's default, after ScaleRL (arXiv:2510.13786)."""


@dataclass(frozen=True)
class Experience:
    """One sampled answer with its reward. Each tensor has one value per sampled token."""

    reward: float
    old: Tensor
    """Log-probabilities under the policy that sampled the answer.

    If ``weights`` is set, they are the trainer's recomputation and not the sampler's own.
    """
    reference: Tensor
    """Log-probabilities under the reference model, or under the teacher in distillation."""
    values: Tensor
    """The value model's predictions before its update, or zeros if there is no value model."""
    weights: Tensor | None = None
    """Importance weights, if the sampler's distribution was not ``old``."""
    mean_length: float = 1.0
    """For the bnpo loss: the mean number of trained tokens over the set of answers that this is in."""

    @property
    def kl(self) -> Tensor:
        """The per-token KL estimate (k1) that is used as a penalty in the reward."""
        return formulas.kl_estimate(self.old, self.reference, "k1")

    def rewards(self, beta: float) -> Tensor:
        """Return the per-token rewards, including the KL penalty with the weight ``beta``."""
        return formulas.token_rewards(self.reward, self.kl, beta)

    def token_advantages(self, config: OnPolicyConfig) -> Tensor:
        """Return the per-token advantages relative to the value model's predictions (GAE)."""
        lam = config.gae_lambda if config.method == "ppo" else 1.0
        return formulas.generalised_advantages(self.rewards(config.beta), self.values, config.gamma, lam)


def correct_mismatch(
    batch: Sequence[Experience], examples: Sequence[Example], cap: float
) -> tuple[list[Experience], dict[str, float]]:
    """Add importance weights that correct for the difference between sampler and trainer.

    Returns the new batch, and metrics of the mismatch.
    """
    answers = [answer for example in examples for answer in example.answers]
    old_t = torch.cat([experience.old for experience in batch])
    sampler_t = old_t.new_tensor([logprob for answer in answers for logprob in answer.logprobs])
    weights_t = formulas.importance_weights(old_t, sampler_t, cap)
    metrics = {
        "sampler_mismatch": float((old_t - sampler_t).abs().mean()),
        "capped_weights": float((weights_t >= cap).float().mean()),
    }
    weights = torch.split(weights_t, [len(experience.old) for experience in batch])
    weighted = [replace(experience, weights=part) for experience, part in zip(batch, weights, strict=True)]
    return weighted, metrics


def with_mean_lengths(
    config: OnPolicyConfig, batch: Sequence[Experience], is_kept: Sequence[bool], step: int
) -> list[Experience]:
    """Assign a step's answers to random sets for bnpo, and give each its set's mean length."""
    size = config.bnpo_set_size
    result = list(batch)
    order = shuffle_epoch(len(batch), config.seed, step).tolist()
    # Shuffle only within each block of ``bnpo_shuffled_sets`` sets. The stable sort keeps the shuffled order.
    order.sort(key=lambda number: number // (size * config.bnpo_shuffled_sets))
    for first in range(0, len(order), size):
        numbers = order[first : first + size]
        num_tokens = sum(len(batch[number].old) for number in numbers if is_kept[number])
        for number in numbers:
            result[number] = replace(batch[number], mean_length=max(1, num_tokens) / len(numbers))
    return result


def advantages_of(
    config: OnPolicyConfig, batch: Sequence[Experience], earlier_mean: float | None
) -> list[Tensor]:
    """Return the advantage of each answer of a step, as a scalar or per token, depending on the method.

    ``earlier_mean`` is the mean return of the earlier steps, which REINFORCE uses as its baseline.
    """
    if config.method == "distill":
        return [-experience.kl for experience in batch]
    if config.has_values:
        return formulas.whitened([experience.token_advantages(config) for experience in batch])
    beta = 0.0 if config.method == "grpo" else config.beta  # GRPO has its KL term in the loss instead
    totals = [experience.rewards(beta).sum() for experience in batch]
    returns_pk = torch.stack(totals).view(-1, config.num_samples)
    estimates: dict[str, Callable[[Tensor], Tensor]] = {
        "reinforce": lambda returns: formulas.above_average(returns, earlier_mean),
        "rloo": formulas.leave_one_out,
        "raft": formulas.best_of_k,
        "grpo": functools.partial(formulas.group_relative, scale=config.scale_rewards),
    }
    return list(estimates[config.method](returns_pk).flatten())


def policy_loss(
    config: OnPolicyConfig, batch: Sequence[Experience], advantages: Sequence[Tensor], num_masked: int = 0
) -> Callable[[int, Tensor], Terms]:
    """Return the policy's loss function for a minibatch.

    The function takes an answer's index and log-probabilities, and returns the answer's share of the mean
    loss. Every divisor is that of the whole minibatch, so the gradient does not depend on ranks or
    microbatches. ``num_masked`` more answers carry no loss. As in TRL, they still count where GRPO divides by
    the number of answers.
    """
    num_tokens = sum(len(experience.old) for experience in batch)
    num_answers = len(batch) + num_masked
    clips = (math.inf, None) if config.method == "vanilla_pg" else (config.clip, config.clip_high)

    def loss(number: int, logprobs: Tensor) -> Terms:
        if (weights := batch[number].weights) is not None:
            logprobs = formulas.with_weighted_gradient(logprobs, _to_device(weights, logprobs))
        old = _to_device(batch[number].old, logprobs)
        advantage = _to_device(advantages[number], logprobs)
        log_ratio = logprobs - old
        terms = {"log_ratio": log_ratio.abs().sum() / num_tokens}
        # RAFT, REINFORCE and RLOO treat the answer as a whole. The other methods have a loss per token.
        if config.method == "raft":
            return terms | {"loss": -advantage * logprobs.sum() / num_tokens}
        if config.method in ("reinforce", "rloo"):
            answer_loss, is_clipped = formulas.clipped_surrogate(log_ratio.sum(), advantage, *clips)
            clipped_share = is_clipped * len(logprobs) / num_tokens
            return terms | {"loss": answer_loss / len(batch), "clipped": clipped_share}
        if isinstance(config.loss_type, str):
            losses_t, is_clipped = _token_losses(config, logprobs, log_ratio, advantage, clips)
            terms["clipped"] = is_clipped.sum() / num_tokens
        else:
            completion = PolicySample(logprobs, old, advantage, num_tokens / num_answers)
            losses_t = call_loss(config.loss_type, completion, f"on an answer of {len(logprobs)} tokens")
        if config.method == "grpo":
            reference = _to_device(batch[number].reference, logprobs)
            losses_t = losses_t + config.beta * formulas.kl_loss(
                logprobs, reference, log_ratio, config.kl_loss
            )
        # The variants of GRPO differ in what they divide the sum of the token losses by.
        divisor: float = num_tokens
        if config.loss_type == "grpo":
            divisor = num_answers * max(1, len(logprobs))
        elif config.loss_type == "dr_grpo":
            divisor = num_answers * config.max_new_tokens
        elif config.loss_type == "bnpo":
            divisor = num_answers * batch[number].mean_length
        return terms | {"loss": losses_t.sum() / divisor}

    return loss


def _token_losses(
    config: OnPolicyConfig,
    logprobs_t: Tensor,
    log_ratio_t: Tensor,
    advantage: Tensor,
    clips: tuple[float, float | None],
) -> tuple[Tensor, Tensor]:
    """Return the loss of each token of an answer, and whether it is clipped."""
    if config.importance_sampling_level == "sequence":  # GSPO (arXiv:2507.18071)
        log_ratio_t = log_ratio_t.mean().expand_as(log_ratio_t)
    if config.loss_type == "cispo":
        return formulas.cispo(logprobs_t, log_ratio_t, advantage, config.clip_high or _CISPO_CAP)
    return formulas.clipped_surrogate(log_ratio_t, advantage, *clips)


def _to_device(values: Tensor, like: Tensor) -> Tensor:
    """Copy host values to the device and dtype of ``like``.

    The copy is non-blocking, since a blocking one would wait for the whole forward pass.
    """
    return values.to(like, non_blocking=True)


def value_loss(config: OnPolicyConfig, batch: Sequence[Experience]) -> Callable[[int, Tensor], Terms]:
    """Return the value model's loss function for a minibatch, in the same form as ``policy_loss``."""
    num_tokens = sum(len(experience.old) for experience in batch)

    def loss(number: int, values: Tensor) -> Terms:
        old = _to_device(batch[number].values, values)
        returns = old + _to_device(batch[number].token_advantages(config), values)
        return {"loss": formulas.value_loss(values, old, returns, config.value_clip).sum() / num_tokens}

    return loss
