"""Medusa: extra heads that predict the tokens after the next one (arXiv:2401.10774).

    state of the model at t ─┬─ output layer ──────────▶ t + 1
                             ├─ head 1 ─ output layer ─▶ t + 2      the most probable paths
                             └─ head 2 ─ output layer ─▶ t + 3      are verified as a tree

A head is x + SiLU(W x + b), as in section 2.1.1, but it uses the model's output layer instead of its own.
``medusa_training`` trains the heads, and ``drafts`` loads them for speculative decoding.
"""

import heapq
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.errors import ConfigError
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import ScheduledSequence
from tokenmill.inference.generation.cpu_decoder import cpu_decoder
from tokenmill.inference.generation.paged_cache import PageMemory
from tokenmill.inference.speculative.speculation import DraftTokens
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.parallel.devices import threads

PREFIX = "heads."
"""Prefix of the heads' tensors in a checkpoint."""
_MAX_BRANCHES = 10
"""The number of top tokens of each head that the draft tree may use."""


class MedusaHeads(nn.Module):
    """Residual heads, initialised to the identity."""

    def __init__(self, num_heads: int, hidden_size: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_heads, hidden_size, hidden_size))
        self.bias = nn.Parameter(torch.zeros(num_heads, 1, hidden_size))

    def forward(self, states_th: Tensor) -> Tensor:
        """Map the model's hidden states [T, H] to the N heads' inputs [N, T, H] for the output layer."""
        states_nth = states_th.expand(len(self.weight), *states_th.shape)
        return states_th + functional.silu(torch.baddbmm(self.bias, states_nth, self.weight))


def load_heads(checkpoint: Checkpoint, engine: Engine, *, where: str) -> MedusaHeads:
    """Load the Medusa heads of a checkpoint onto the device of their model.

    Raises:
        ConfigError: the heads were trained on a model of another hidden size.
    """
    tensors = checkpoint.tensors(PREFIX)
    num_heads, hidden_size, _ = tensors["weight"].shape
    expected = engine.model.config.hidden_size
    if hidden_size != expected:
        raise ConfigError(
            "the Medusa heads were trained on another model",
            where=where,
            expected=f"hidden_size {expected}",
            got=f"hidden_size {hidden_size}",
            fix="train heads on this model: tokenmill run medusa",
        )
    heads = MedusaHeads(num_heads, hidden_size)
    heads.load_state_dict(tensors)
    return heads.to(engine.stage.device, engine.stage.dtype).requires_grad_(False)


class MedusaDraft:
    """A proposer of a tree of ``num_tokens`` draft tokens, the most probable paths of the heads.

    ``is_typical`` selects typical acceptance, as in ``DraftTokens``.
    """

    def __init__(
        self, engine: Engine, heads: MedusaHeads, num_tokens: int, *, is_typical: bool = False
    ) -> None:
        self.num_tokens = num_tokens
        self._heads = heads
        self.is_typical = is_typical
        # Use the CPU decoder's output layer if it supports the model, and otherwise the stage's.
        self._logits = (cpu_decoder(engine.model, PageMemory(1), 1) or engine.stage).logits

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Nothing needs to be prepared."""

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        """Propose draft tokens for each sequence that has already generated a token."""
        drafts = [DraftTokens()] * len(planned)
        states = {
            index: entry.text.state
            for index, entry in enumerate(planned)
            if entry.num_guesses and entry.text.state is not None
        }
        if not states:
            return drafts
        with threads(1):  # torch's other threads would keep spinning during the next pass
            states_nth = self._heads(torch.stack([*states.values()]))
        logits_ntv = self._logits(states_nth.flatten(0, 1)).view(*states_nth.shape[:2], -1)
        with threads(1):
            probs_ntk, ids_ntk = logits_ntv.softmax(dim=-1).topk(min(_MAX_BRANCHES, logits_ntv.shape[-1]))
            # Stack probabilities and ids, so that they reach the host in one copy.
            both_t2nk = torch.stack([probs_ntk.double(), ids_ntk.double()]).permute(2, 0, 1, 3)
        for index, (probs, ids) in zip(states, both_t2nk.tolist(), strict=True):
            paths = likeliest_paths(probs, planned[index].num_guesses)
            drafts[index] = DraftTokens(
                ids=tuple(int(ids[len(path) - 1][path[-1]]) for path in paths),
                parents=_parents(paths),
                is_typical=self.is_typical,
            )
        return drafts


def likeliest_paths(shares: Sequence[Sequence[float]], count: int) -> list[tuple[int, ...]]:
    """Return the most probable paths of a tree by best-first search. Each path comes after its parent.

    Args:
        shares: token probabilities at each depth, largest first.
        count: number of paths.

    Returns:
        For each path, the index in ``shares`` of its token at each depth.

    >>> likeliest_paths([[0.6, 0.3], [0.7, 0.2]], 4)
    [(0,), (0, 0), (1,), (1, 0)]
    """
    paths: list[tuple[int, ...]] = []
    heap: list[tuple[float, tuple[int, ...]]] = [(-shares[0][0], (0,))]
    while heap and len(paths) < count:
        priority, path = heapq.heappop(heap)
        paths.append(path)
        # Queue the path's next sibling and its best child.
        level = shares[len(path) - 1]
        rank = path[-1]
        if rank + 1 < len(level) and level[rank]:
            heapq.heappush(heap, (priority / level[rank] * level[rank + 1], (*path[:-1], rank + 1)))
        if len(path) < len(shares):
            heapq.heappush(heap, (priority * shares[len(path)][0], (*path, 0)))
    return paths


def _parents(paths: Sequence[tuple[int, ...]]) -> tuple[int, ...]:
    """Return the parent node of each path, as in ``DraftTokens.parents``.

    The result is empty for a chain, which is verified faster than a tree.
    """
    numbers = {path: number for number, path in enumerate(((), *paths))}
    parents = tuple(numbers[path[:-1]] for path in paths)
    return () if parents == tuple(range(len(parents))) else parents
