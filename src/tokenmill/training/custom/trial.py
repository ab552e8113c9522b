"""The trial of a training's custom losses. Imports torch only if there are any."""

from collections.abc import Sequence

from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.custom.interfaces import NO_COPIES, Loss, LossCopies

__all__: list[str] = []


def measure_losses(losses: Sequence[Loss], model: TransformerConfig, *, cp: int) -> LossCopies:
    """Try losses on a few random tokens; raises ConfigError if one fails, or cannot have ``cp`` ranks."""
    if not losses:
        return NO_COPIES
    from tokenmill.training.custom.losses import probe_loss  # deferred: it imports torch

    copies = [probe_loss(loss, model, cp=cp) for loss in losses]
    return LossCopies(sum(each.logits for each in copies), sum(each.hidden for each in copies))
