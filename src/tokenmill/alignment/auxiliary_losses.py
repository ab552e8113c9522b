"""Add the auxiliary losses that a custom module returns to the loss of SFT."""

from collections.abc import Mapping

import torch
from torch import Tensor

from tokenmill.alignment.microbatches import Microbatch


class AuxiliaryLosses:
    """The auxiliary losses of one step on one rank, as means over the step's scored tokens.

    Args:
        num_tokens: the number of scored tokens in the whole batch.
        terms: receives each microbatch's share of a loss, under the loss's name in the metrics.
    """

    def __init__(self, num_tokens: int, terms: Mapping[str, list[Tensor]]) -> None:
        self._num_tokens = num_tokens
        self._terms = terms

    def add(self, total: Tensor, losses: Mapping[str, Tensor], batch: Microbatch) -> Tensor:
        """Return ``total`` plus a microbatch's share of ``losses``, each [rows, positions or fewer]."""
        num_positions = batch.ids.shape[1]
        num_following_t = (batch.text_lens - batch.positions - 1).flatten()[batch.scored]
        for name, loss in losses.items():
            # A loss with fewer positions reads that many later tokens, which must be in the same example.
            num_ahead = max(0, num_positions - loss.shape[1])
            loss_t = torch.nn.functional.pad(loss[:, :num_positions], (0, num_ahead)).flatten()[batch.scored]
            share = torch.where(num_following_t >= num_ahead, loss_t, 0).double().sum() / self._num_tokens
            self._terms[f"loss/{name}"].append(share.detach())
            total = total + share
        return total
