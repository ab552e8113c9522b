"""Advantages and losses of on-policy learning, after "Back to Basics" (arXiv:2402.14740, section 2).

    method       action   advantage                                          loss
    reinforce    answer   R minus the mean R of earlier steps                clipped ratio of the answer
    rloo         answer   R minus the mean R of the prompt's other answers   clipped ratio of the answer
    raft         answer   1 for the prompt's best answer by R, else 0        negative log-likelihood
    vanilla_pg   token    return minus a learned value: GAE with λ = 1       ratio of each token
    ppo          token    GAE                                                clipped ratio of each token
    grpo         token    r standardised among the prompt's answers          the same, plus β KL; or CISPO's
    distill      token    log π_teacher - log π                              clipped ratio of each token

R = r - β log(π / π_ref) is the reward r minus a penalty for moving away from the reference. In the first
update after sampling, every ratio π / π_old is 1, and its gradient is that of log π.

Shapes: P prompts, K answers of a prompt, T tokens of an answer.
"""

from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor
from torch.nn import functional

KlEstimator = Literal["k1", "k2", "k3"]
RewardScale = Literal["group", "batch", "none"]


def kl_estimate(logprobs_t: Tensor, reference_t: Tensor, estimator: KlEstimator) -> Tensor:
    """Estimate KL(π ‖ π_ref) from tokens sampled from π (Schulman, "Approximating KL divergence", 2020).

    The means of k1 and k3 are the KL. The KL's gradient comes from k1 in a reward, and from k2 in a loss. k3
    in a loss, as in GRPO's paper, gives the gradient of KL(π_ref ‖ π) instead.
    """
    ratio_t = logprobs_t - reference_t
    if estimator == "k1":
        return ratio_t
    return ratio_t.square() / 2 if estimator == "k2" else (-ratio_t).expm1() + ratio_t


def kl_loss(
    logprobs_t: Tensor, reference_t: Tensor, log_ratio_t: Tensor, estimator: KlEstimator | Literal["k3_ratio"]
) -> Tensor:
    """Return the per-token KL as a loss term.

    ``k3_ratio`` weights k3 by π / π_old, which gives it both the right value and the right gradient.
    """
    if estimator == "k3_ratio":
        return kl_estimate(logprobs_t, reference_t, "k3") * log_ratio_t.exp()
    return kl_estimate(logprobs_t, reference_t, estimator)


def token_rewards(reward: float, kl_t: Tensor, beta: float) -> Tensor:
    """Return per-token rewards: -β KL at every token, plus the reward at the last. Their sum is R."""
    rewards_t = -beta * kl_t
    rewards_t[-1] += reward
    return rewards_t


def leave_one_out(returns_pk: Tensor) -> Tensor:
    """Return RLOO's advantage: each return minus the mean of the prompt's other K - 1 returns."""
    others_pk = (returns_pk.sum(dim=1, keepdim=True) - returns_pk) / (returns_pk.shape[1] - 1)
    return returns_pk - others_pk


def above_average(returns_pk: Tensor, earlier_mean: float | None) -> Tensor:
    """Return REINFORCE's advantage: R minus the mean return of all earlier steps.

    In the first step, the baseline is the mean of the batch's other answers.
    """
    if earlier_mean is None:
        return leave_one_out(returns_pk.view(1, -1)).nan_to_num().view_as(returns_pk)
    return returns_pk - earlier_mean


def best_of_k(returns_pk: Tensor) -> Tensor:
    """RAFT (arXiv:2304.06767, section 3.2): 1 for the best answer of each prompt."""
    return functional.one_hot(returns_pk.argmax(dim=1), returns_pk.shape[1]).to(returns_pk.dtype)


def group_relative(rewards_pk: Tensor, scale: RewardScale = "group") -> Tensor:
    """GRPO (arXiv:2402.03300, section 4.1.2): (r - mean) / deviation among the answers of a prompt.

    The deviation may instead be that of the whole batch, or be left out, as in Dr. GRPO (arXiv:2503.20783).
    """
    centered_pk = rewards_pk - rewards_pk.mean(dim=1, keepdim=True)
    if scale == "none":
        return centered_pk
    deviation = rewards_pk.std() if scale == "batch" else rewards_pk.std(dim=1, keepdim=True)
    return centered_pk / (deviation + 1e-4)


def generalised_advantages(rewards_t: Tensor, values_t: Tensor, gamma: float, lam: float) -> Tensor:
    """GAE (arXiv:1506.02438, equation 16): Aₜ = Σ (γ λ)ˡ δₜ₊ₗ, δₜ = rₜ + γ Vₜ₊₁ - Vₜ, V = 0 after the end."""
    advantages = (rewards_t + gamma * functional.pad(values_t[1:], (0, 1)) - values_t).tolist()
    for position in reversed(range(len(advantages) - 1)):
        advantages[position] += gamma * lam * advantages[position + 1]
    return rewards_t.new_tensor(advantages)


def whitened(advantages: Sequence[Tensor]) -> list[Tensor]:
    """Normalize the advantages to mean 0 and variance 1 over all tokens."""
    variance, mean = torch.var_mean(torch.cat(list(advantages)))
    return [(advantage - mean) * (variance + 1e-8).rsqrt() for advantage in advantages]


def clipped_surrogate(
    log_ratio: Tensor, advantage: Tensor, clip: float, clip_high: float | None = None
) -> tuple[Tensor, Tensor]:
    """PPO's loss -min(ρ A, clip(ρ, 1 ± ε) A) (arXiv:1707.06347, equation 7), and where it is clipped.

    With ``clip_high`` the upper bound is 1 + that: DAPO's clip-higher (arXiv:2503.14476).
    """
    ratio = log_ratio.exp()
    high = clip if clip_high is None else clip_high
    plain = -advantage * ratio
    bounded = -advantage * ratio.clamp(1 - clip, 1 + high)
    return torch.maximum(plain, bounded), bounded > plain


def cispo(logprobs_t: Tensor, log_ratio_t: Tensor, advantage: Tensor, cap: float) -> tuple[Tensor, Tensor]:
    """CISPO's loss -min(ρ, cap) A log π (arXiv:2506.13585), and where a positive advantage is capped.

    The ratio is only a weight, so a token keeps its gradient however far it has moved.
    """
    ratio_t = log_ratio_t.detach().exp()
    return -ratio_t.clamp(max=cap) * advantage * logprobs_t, (ratio_t > cap) & (advantage > 0)


def importance_weights(trainer_t: Tensor, sampler_t: Tensor, cap: float) -> Tensor:
    """Return truncated importance weights min(π / μ, cap), for tokens sampled from μ instead of π."""
    return (trainer_t - sampler_t).exp().clamp(max=cap)


def with_weighted_gradient(logprobs_t: Tensor, weights_t: Tensor) -> Tensor:
    """Return the same log-probabilities, but with each token's gradient multiplied by its weight.

    For a per-token loss, this equals weighting its terms. It also works for a loss of whole answers, where
    the product of thousands of weights would be near 0 for almost every answer.
    """
    fixed_t = logprobs_t.detach()
    return fixed_t + weights_t * (logprobs_t - fixed_t)


def value_loss(values_t: Tensor, old_t: Tensor, returns_t: Tensor, clip: float) -> Tensor:
    """Return PPO's value loss: the larger of ½ (V - return)² for V, and for V clipped to old ± clip."""
    clipped_t = old_t + (values_t - old_t).clamp(-clip, clip)
    return torch.maximum((values_t - returns_t).square(), (clipped_t - returns_t).square()) / 2
