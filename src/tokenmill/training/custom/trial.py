"""Try out a training run's custom losses before it starts, and measure the memory that they need.

``build_learner`` and the planning code call this module. It imports torch only if there are custom losses.
"""

from collections.abc import Sequence

from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.custom.interfaces import NO_COPIES, Loss, LossCopies


def measure_losses(losses: Sequence[Loss], model: TransformerConfig, *, cp: int) -> LossCopies:
    """Try out losses on a few random tokens, and return the memory that they keep for the backward pass.

    Raises ConfigError if a loss fails, or does not work with ``cp`` context parallel ranks.
    """
    if not losses:
        return NO_COPIES
    from tokenmill.training.custom.losses import probe_loss  # deferred: it imports torch

    copies = [probe_loss(loss, model, cp=cp) for loss in losses]
    return LossCopies(
        sum(loss_copies.logits for loss_copies in copies), sum(loss_copies.hidden for loss_copies in copies)
    )
