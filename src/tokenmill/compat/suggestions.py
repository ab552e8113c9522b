"""Learning rate and batch size from published scaling laws.

Deprecated: use the recipe ``mup-sweep``, which measures the learning rate.
"""

import math
from dataclasses import dataclass

from tokenmill.config.values import check_range


@dataclass(frozen=True, kw_only=True)
class Suggestion:
    """Starting point for a hyperparameter search."""

    source: str
    """The paper that published the fit."""
    learning_rate: float
    """Peak learning rate of AdamW."""
    batch_tokens: int
    """Tokens per optimizer step."""


def suggest(*, num_parameters: int, flops_per_token: float, num_tokens: int) -> tuple[Suggestion, ...]:
    """Estimate the learning rate and batch size of a dense decoder by two published fits.

    DeepSeek LLM (arXiv:2401.02954, section 3.1): η = 0.3118 C^-0.1250 and B = 0.2920 C^0.3271 tokens, where
    C is the compute without the embedding, in FLOPs. Step Law (arXiv:2503.04715, section 1):
    η = 1.79 N^-0.713 D^0.307 and B = 0.58 D^0.571 tokens, N parameters without embeddings, D tokens.

    The first law was fitted with a multi-step schedule, and the second with a cosine decay to a fixed small
    learning rate. Both were fitted on their authors' own data. Neither replaces a sweep on a small model.

    >>> [f"{fit.learning_rate:.2g}" for fit in suggest(
    ...     num_parameters=6_500_000_000, flops_per_token=4.3e10, num_tokens=2 * 10**12)]
    ['0.00042', '0.0011']

    Args:
        num_parameters: parameters without embeddings.
        flops_per_token: FLOPs per trained token, forward and backward, without embeddings.
        num_tokens: tokens of the run.

    Raises:
        ConfigError: a number is not positive.
    """
    sizes = {"num_parameters": num_parameters, "flops_per_token": flops_per_token, "num_tokens": num_tokens}
    check_range(sizes, above=0, finite=True)
    compute = flops_per_token * num_tokens
    return (
        Suggestion(
            source="DeepSeek LLM (arXiv:2401.02954)",
            learning_rate=0.3118 * compute**-0.1250,
            batch_tokens=round(0.2920 * compute**0.3271),
        ),
        Suggestion(
            source="Step Law (arXiv:2503.04715)",
            learning_rate=1.79 * num_parameters**-0.713 * num_tokens**0.307,
            batch_tokens=round(0.58 * num_tokens**0.571),
        ),
    )


def rescale(learning_rate: float, *, batch_tokens: int, new_batch_tokens: int) -> float:
    """Adapt a learning rate to another batch size by square-root scaling (arXiv:2205.10287, section 4).

    >>> rescale(1e-3, batch_tokens=1024, new_batch_tokens=4096)
    0.002
    """
    return learning_rate * math.sqrt(new_batch_tokens / batch_tokens)
