"""Medusa: heads on a model that guess the tokens behind the next one (arXiv:2401.10774).

    state of the model at t ─┬─ output layer ──────────▶ t + 1
                             ├─ head 1 ─ output layer ─▶ t + 2      the likeliest paths are read as a tree
                             └─ head 2 ─ output layer ─▶ t + 3

A head is x + SiLU(W x + b), as in section 2.1.1, but has the model's output layer in place of one of its own.
"""

import heapq
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.checkpoint import Checkpoint
from tokenmill.errors import ConfigError
from tokenmill.inference.batching import Planned
from tokenmill.inference.engine import Engine, threads
from tokenmill.inference.paged_cache import PageMemory
from tokenmill.inference.plain_decoder import plain_decoder
from tokenmill.inference.speculation import Guesses

PREFIX = "heads."
"""Before the names of their tensors in a checkpoint."""
_MAX_BRANCHES = 10


class MedusaHeads(nn.Module):
    """Heads that at first guess what the model says of the next token.

    Args:
        num_heads: number of heads.
        hidden_size: width of the model.
    """

    def __init__(self, num_heads: int, hidden_size: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_heads, hidden_size, hidden_size))
        self.bias = nn.Parameter(torch.zeros(num_heads, 1, hidden_size))

    def forward(self, states_th: Tensor) -> Tensor:
        """States [N, T, H] that the output layer takes, of the model's own [T, H]."""
        return states_th + functional.silu(torch.baddbmm(self.bias, _repeated(states_th, self), self.weight))


def _repeated(states_th: Tensor, heads: MedusaHeads) -> Tensor:
    return states_th.expand(len(heads.weight), *states_th.shape)


def load_heads(checkpoint: Checkpoint, engine: Engine, *, where: str) -> MedusaHeads:
    """Heads of a checkpoint, on the device of their model.

    Raises:
        ConfigError: they were trained on a model of another size.
    """
    tensors = checkpoint.tensors(PREFIX)
    num_heads, hidden_size, _ = tensors["weight"].shape
    expected = engine.model.config.hidden_size
    if hidden_size != expected:
        raise ConfigError(
            "heads of another model",
            where=where,
            expected=f"hidden_size {expected}",
            got=f"hidden_size {hidden_size}",
            fix="train heads on this model: tokenmill run medusa",
        )
    heads = MedusaHeads(num_heads, hidden_size)
    heads.load_state_dict(tensors)
    return heads.to(engine.stage.device, engine.stage.dtype).requires_grad_(False)


class MedusaDraft:
    """Guesses the likeliest paths of heads.

    Args:
        engine: the model.
        heads: its heads.
        num_tokens: number of guesses, over all paths.
        is_typical: as in ``Guesses``.
    """

    def __init__(
        self, engine: Engine, heads: MedusaHeads, num_tokens: int, *, is_typical: bool = False
    ) -> None:
        self.num_tokens = num_tokens
        self._heads, self._is_typical = heads, is_typical
        self._logits = (plain_decoder(engine.model, PageMemory(1), 1) or engine.stage).logits

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Nothing needs to be prepared."""

    def guess(self, planned: Sequence[Planned]) -> list[Guesses]:
        """Guesses for every text that has a new token already."""
        found = [Guesses()] * len(planned)
        states = {
            place: each.text.state
            for place, each in enumerate(planned)
            if each.num_guesses and each.text.state is not None
        }
        if not states:
            return found
        with threads(1):  # torch's other threads would go on spinning, beside those of the next pass
            states_nth = self._heads(torch.stack([*states.values()]))
        logits_ntv = self._logits(states_nth.flatten(0, 1)).view(*states_nth.shape[:2], -1)
        with threads(1):
            share_ntk, ids_ntk = logits_ntv.softmax(dim=-1).topk(min(_MAX_BRANCHES, logits_ntv.shape[-1]))
        for place, shares, ids in zip(
            states, share_ntk.transpose(0, 1).tolist(), ids_ntk.transpose(0, 1).tolist(), strict=True
        ):
            paths = likeliest_paths(shares, planned[place].num_guesses)
            found[place] = Guesses(
                ids=tuple(ids[len(path) - 1][path[-1]] for path in paths),
                parents=_parents(paths),
                is_typical=self._is_typical,
            )
        return found


def likeliest_paths(shares: Sequence[Sequence[float]], count: int) -> list[tuple[int, ...]]:
    """The most probable paths of a tree, each behind the path that it goes on from.

    Args:
        shares: for every place probabilities of the tokens there, the largest first.
        count: number of paths.

    Returns:
        ranks of the tokens of each path.

    >>> likeliest_paths([[0.6, 0.3], [0.7, 0.2]], 4)
    [(0,), (0, 0), (1,), (1, 0)]
    """
    found: list[tuple[int, ...]] = []
    waiting: list[tuple[float, tuple[int, ...]]] = [(-shares[0][0], (0,))]
    while waiting and len(found) < count:
        share, path = heapq.heappop(waiting)
        found.append(path)
        here, rank = shares[len(path) - 1], path[-1]
        if rank + 1 < len(here) and here[rank]:
            heapq.heappush(waiting, (share / here[rank] * here[rank + 1], (*path[:-1], rank + 1)))
        if len(path) < len(shares):
            heapq.heappush(waiting, (share * shares[len(path)][0], (*path, 0)))
    return found


def _parents(paths: Sequence[tuple[int, ...]]) -> tuple[int, ...]:
    """As in ``Guesses``; empty for a single path, which the model reads faster than a tree."""
    numbers = {path: number for number, path in enumerate(((), *paths))}
    parents = tuple(numbers[path[:-1]] for path in paths)
    return () if parents == tuple(range(len(parents))) else parents
