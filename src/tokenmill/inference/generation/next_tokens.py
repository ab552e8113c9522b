"""Sample the next tokens of all sequences in a step: one by one on a CPU, all at once on a GPU.

``Batcher`` calls this module after each forward pass. With speculative decoding, a sequence's draft tokens
form a tree, and each *node* has a row of logits. Node 0 is the sequence's last token. Sampling starts there,
and moves to a child for as long as the sampled token matches a draft token.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Self

import numpy as np
import torch
from torch import Tensor

from tokenmill.inference.generation.paged_cache import depths
from tokenmill.inference.generation.sampling import Array, distribution, logits_error
from tokenmill.inference.generation.sequences import SequenceState, TokenScore
from tokenmill.inference.gpu.sampling import LogitsRow, sample_rows
from tokenmill.inference.speculative.speculation import DraftTokens, SeededSampler, greedy_tokens, new_tokens
from tokenmill.parallel.collectives import Group


class SequenceStep:
    """One sequence's walk through its tree of draft tokens during a step.

    Without draft tokens the tree has only node 0. Nodes are numbered as in ``speculation``.

    Attributes:
        first_row: the row of node 0 in the logits. The other nodes follow it.
        end: the sequence's number of tokens before the step.
        path: the nodes from whose logits a token was sampled.
        node: the next node to sample from, or None when the walk has ended.
    """

    def __init__(
        self, sequence: SequenceState, guesses: DraftTokens, first_row: int, max_tokens: int
    ) -> None:
        self.sequence = sequence
        self.guesses = guesses
        self.first_row = first_row
        self.end = sequence.num_tokens
        self._max_tokens = max_tokens
        self.path: list[int] = []
        self.node: int | None = 0

    @classmethod
    def of(cls, pairs: Sequence[tuple[SequenceState, DraftTokens]], max_tokens: int) -> list[Self]:
        """Make a step for each sequence with its draft tokens, in the order of the logits."""
        starts = itertools.accumulate((len(draft.ids) + 1 for _, draft in pairs), initial=0)
        return [
            cls(sequence, draft, start, max_tokens)
            for (sequence, draft), start in zip(pairs, starts, strict=False)
        ]

    def append(self, token: int, score: TokenScore | None) -> None:
        """Append the token of the current node, and move to the draft token that matches it."""
        assert self.node is not None
        if score is not None and math.isnan(score.logprob):  # a mask has hidden the NaN from the sampler
            raise logits_error(self.sequence.request.name)
        self.path.append(self.node)
        self.sequence.append(token, score, self._max_tokens)
        is_over = self.sequence.finish_reason or not self.guesses.ids
        self.node = None if is_over else self.guesses.after(self.node).get(token)


def sample_on_host(steps: Sequence[SequenceStep], logits_rv: Tensor) -> None:
    """Append each sequence's tokens, sampled with NumPy.

    Raises:
        InputError: the logits of a token are not finite.
    """
    for step in steps:
        _sample_sequence(step, logits_rv)


def _sample_sequence(step: SequenceStep, logits_rv: Tensor) -> None:
    """Sample and append one sequence's tokens for this step, verifying its draft tokens."""
    sequence = step.sequence
    request = sequence.request
    sampling = request.sampling

    def logits_of(node: int) -> Array:
        row = logits_rv[step.first_row + node].cpu()
        # Avoid converting float32, because a conversion by torch would wake its other threads.
        logits_v = (row if row.dtype == torch.float32 else row.double()).numpy()
        if request.penalties:
            logits_v = request.penalties.apply(logits_v, request.ids, sequence.ids)
        mask = request.allowed(sequence.ids) if request.allowed else None
        return logits_v if mask is None else np.where(mask, logits_v, -np.inf)

    if sampling.temperature:
        sampler = SeededSampler(seed=sampling.seed, name=request.name)
        tokens = new_tokens(
            lambda at: distribution(logits_of(at), sampling, request.name),
            step.guesses,
            len(sequence.ids),
            sampler,
        )
    else:
        tokens = greedy_tokens(logits_of, step.guesses, request.name)
    for node, token in tokens:
        score = None
        if request.num_top is not None:
            logits_v = logits_rv[step.first_row + node].cpu().double()
            logprobs = (logits_v / request.score_temperature).log_softmax(dim=-1)
            values, ids = logprobs.topk(request.num_top)
            top = tuple(zip(ids.tolist(), values.tolist(), strict=True))
            score = TokenScore(logprob=float(logprobs[token]), top=top)
        step.append(token, score)
        if step.node is None:
            break


def sample_on_device(steps: Sequence[SequenceStep], logits_rv: Tensor, group: Group) -> None:
    """Append each sequence's tokens, sampled on the device. All ranks of ``group`` get the same tokens.

    All nodes are sampled at once, and the host then follows the matching draft tokens. A sequence needs
    further rounds only if it has both draft tokens and masks or penalties, because those depend on the
    preceding tokens.

    Raises:
        InputError: the logits of a token are not finite.
    """
    while steps:
        rows = [row for step in steps for row in _rows(step)]
        sampled = dict(zip((row.index for row in rows), sample_rows(logits_rv, rows, group), strict=True))
        for step in steps:
            _follow(step, sampled)
        steps = [step for step in steps if step.node is not None]


def _rows(step: SequenceStep) -> list[LogitsRow]:
    """Return the rows of those nodes of a sequence that can be sampled now."""
    assert step.node is not None
    sequence = step.sequence
    request = sequence.request
    draft = step.guesses
    depth_of_node = {step.node: 0}  # each node's distance in tokens from the current node
    # Without masks and penalties, a node does not depend on the tokens sampled before it, so all draft nodes
    # can be sampled now.
    if draft.ids and not (request.allowed or request.penalties):
        depth_of_node |= enumerate(depths(draft.parents or range(len(draft.ids))), start=1)
    return [
        LogitsRow(
            index=step.first_row + node,
            request=request,
            step=len(sequence.ids) + depth,
            mask=request.allowed(sequence.ids) if request.allowed else None,
            generated=sequence.ids,
            drawn=draft.drawn[node] if draft.drawn else None,
            typical=tuple(draft.after(node)) if draft.is_typical else (),
        )
        for node, depth in depth_of_node.items()
    ]


def _follow(step: SequenceStep, sampled: Mapping[int, tuple[int, TokenScore | None]]) -> None:
    """Walk down a sequence's draft tree and append tokens, until a node has not been sampled yet."""
    while step.node is not None and step.first_row + step.node in sampled:
        token, score = sampled[step.first_row + step.node]
        if token < 0:  # the sampler's mark for logits that are not finite
            raise logits_error(step.sequence.request.name)
        step.append(token, score)
