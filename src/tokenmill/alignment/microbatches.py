"""Pack examples into microbatches, with no padding and no attention between them.

``alignment.model`` calls this module before each pass. A *text* is one answer together with its prompt. The
answers of an example share their prompt, which is computed once. Only its attention keys are repeated::

    tokens   p p p │ a a │ b b b │ q q │ c c
    keys     p p p   a a │ p p p   b b b │ q q   c c

An answer starts with the last token of its prompt, so every position has at most one label. In the same way,
the examples of a microbatch can share a common prefix, such as a system prompt.

Shapes: B rows, S positions of a row, N heads, D head_dim.
"""

import functools
import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from tokenmill.alignment.examples import Answer, CutAnswer, Example
from tokenmill.alignment.packing import Packing
from tokenmill.kernels.attention import ScoreOptions, attention
from tokenmill.kernels.attention_masks import PackedSequences, Spans, packed_sequences
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.training.loader import MTPTargets
from tokenmill.training.mtp_loss import shift_left, shift_targets

_MIN_SHARED_START = 16
"""Minimum tokens of a prefix that is shared. A shorter one does not pay for copying the keys."""


def num_tokens(example: Example, packing: Packing) -> int:
    """Return the number of positions that an example takes in a microbatch."""
    copies = 1 if packing == "shared" else len(example.answers)
    return copies * (len(example.prompt) - 1) + sum(len(answer.ids) for answer in example.answers)


def split_large(examples: Sequence[Example], packing: Packing, capacity: int) -> list[Example]:
    """Split examples with many answers into smaller examples that fit into a microbatch.

    The answers keep their order. An example may exceed ``capacity`` up to twice its prompt's length, and
    always has room for one answer.
    """
    smaller = []
    for example in examples:
        answers: list[Answer] = []
        limit = max(capacity, 2 * len(example.prompt))
        for answer in example.answers:
            if answers and num_tokens(replace(example, answers=[*answers, answer]), packing) > limit:
                smaller.append(replace(example, answers=answers))
                answers = []
            answers.append(answer)
        smaller.append(replace(example, answers=answers))
    return smaller


def padded_sizes(examples: Sequence[Example]) -> list[int]:
    """Return each example's size if every answer gets a row that is padded to the longest text."""
    lengths = (
        len(example.prompt) - 1 + len(answer.ids) for example in examples for answer in example.answers
    )
    longest = max(lengths, default=0)
    return [longest * len(example.answers) for example in examples]


def balanced(
    sizes: Sequence[int], capacity: int, multiple: int, *, is_limit: bool = False
) -> list[list[int]]:
    """Assign examples to microbatches of similar size, and return the example indices of each.

    Examples are placed longest first, each into the emptiest microbatch.

    Args:
        sizes: the number of tokens of each example.
        capacity: the average number of tokens of a microbatch.
        multiple: the number of microbatches is a multiple of this. Some may be empty.
        is_limit: no microbatch may exceed ``capacity``, or the longest example if that is larger.

    >>> balanced([5, 1, 4, 2], 6, 1)
    [[0, 1], [2, 3]]
    >>> balanced([4, 4, 4], 6, 1), balanced([4, 4, 4], 6, 1, is_limit=True)
    ([[0, 2], [1]], [[0], [1], [2]])
    """
    limit = max([capacity, *sizes])
    count = max(1, min(len(sizes), -(-sum(sizes) // capacity)))
    while True:
        count += -count % multiple  # round up
        members = _spread(sizes, count)
        if not is_limit or all(sum(sizes[number] for number in numbers) <= limit for numbers in members):
            return members
        count += 1 + count // 16  # a microbatch is too large, so try again with about 6 % more of them


def _spread(sizes: Sequence[int], count: int) -> list[list[int]]:
    """Distribute examples over ``count`` microbatches, always adding the longest to the emptiest."""
    loads = [(0, index) for index in range(count)]
    members: list[list[int]] = [[] for _ in loads]
    for number in sorted(range(len(sizes)), key=lambda number: -sizes[number]):
        load, emptiest = loads[0]
        heapq.heapreplace(loads, (load + sizes[number], emptiest))
        members[emptiest].append(number)
    return members


@dataclass
class MicrobatchRow:
    """One row of a microbatch: a concatenation of texts, each of which is an answer with its prompt."""

    ids: list[int] = field(default_factory=list)
    labels: list[int] = field(default_factory=list)
    positions: list[int] = field(default_factory=list)
    text_lens: list[int] = field(default_factory=list)
    ends: list[int] = field(default_factory=list)
    """For each token, the index just past its own key in ``keys``."""
    keys: list[int] = field(default_factory=list)
    """For each attention key, the index of the token that it comes from."""
    sizes: list[tuple[int, int]] = field(default_factory=list)
    """The number of tokens and the number of keys of each text."""

    def add(self, ids: Sequence[int], labels: Sequence[int], shared: Sequence[int] = ()) -> None:
        """Append a text's tokens, whose prefix is the row's existing tokens at the indices ``shared``."""
        length = len(shared) + len(ids)
        self.keys += [*shared, *range(len(self.ids), len(self.ids) + len(ids))]
        self.ends += range(len(self.keys) - len(ids) + 1, len(self.keys) + 1)
        self.ids += ids
        self.labels += labels
        self.positions += range(len(shared), length)
        self.text_lens += [length] * len(ids)
        self.sizes.append((len(ids), length))


def count_shared_start(examples: Sequence[Example]) -> int:
    """Return the length of the prompts' common prefix, or 0 if it is too short to be worth sharing."""
    count = 0
    for tokens in zip(*(example.prompt[:-1] for example in examples), strict=False):
        if len(set(tokens)) > 1:
            break
        count += 1
    return count if count >= _MIN_SHARED_START else 0


def rows_of(
    examples: Sequence[Example], packing: Packing, *, shares_start: bool = False
) -> list[MicrobatchRow]:
    """Pack examples into the rows of a microbatch. There is always at least one row.

    With ``shares_start``, the common prefix of all prompts is computed only once.
    """
    rows = [MicrobatchRow()]
    num_common = count_shared_start(examples) if shares_start and packing == "shared" else 0
    for example in examples:
        *context, last = example.prompt
        # ``common`` and ``shared`` are indices of tokens in the row: of the prefix that an earlier example
        # has added, and of this example's whole context. The first example computes the prefix for all.
        common = range(num_common if rows[-1].ids else 0)
        context = context[len(common) :]
        shared = [*common, *range(len(rows[-1].ids), len(rows[-1].ids) + len(context))]
        for answer_index, answer in enumerate(example.answers):
            ids = [last, *answer.ids[:-1]]
            labels = answer.ids
            if isinstance(answer, CutAnswer):
                ids[0] = answer.first_id
            if answer.mask:
                labels = [
                    label if is_scored else IGNORED
                    for label, is_scored in zip(labels, answer.mask, strict=True)
                ]
            if packing == "rows" and rows[-1].ids:
                rows.append(MicrobatchRow())
            if packing == "shared" and answer_index > 0:  # the first answer has added the context
                rows[-1].add(ids, labels, shared)
            else:
                rows[-1].add([*context, *ids], [*[IGNORED] * len(context), *labels], common)
    return rows


class Microbatch:
    """The rows of a microbatch as tensors on the model's device.

    Args:
        rows: the packed rows, which are padded in place.
        shape: B and S, large enough for the rows.
        device: the model's device.
        local: returns this rank's context parallel part of a tensor [B, S].

    Attributes:
        ids: [B, S], the token ids.
        labels: [B, S], ``IGNORED`` where nothing is scored.
        positions: [B, S], each token's position within its text.
        text_lens: [B, S], the length of the text that each token belongs to.
        scored: the flat indices of the scored positions in this rank's part.
        places: the index of each of those positions among the scored positions of all ranks.
        num_scored: the number of scored positions on all ranks.
    """

    def __init__(
        self,
        rows: Sequence[MicrobatchRow],
        shape: tuple[int, int],
        device: torch.device,
        local: Callable[[Tensor], Tensor] = lambda whole: whole,
    ) -> None:
        rows = [*rows, *(MicrobatchRow() for _ in range(shape[0] - len(rows)))]
        for row in rows:
            if missing := shape[1] - len(row.ids):
                row.add([0] * missing, [IGNORED] * missing)
        table = [[row.ids, row.labels, row.positions, row.text_lens, row.ends] for row in rows]
        on_host = torch.tensor(table)
        send = functools.partial(Tensor.to, device=device, non_blocking=True)
        self.ids, self.labels, self.positions, self.text_lens, self._ends = send(on_host).unbind(dim=1)
        self._on_host = on_host
        self._local = local
        self._sizes = rows[0].sizes
        self._masks: dict[int, PackedSequences] = {}
        # The keys need to be gathered only if some are repeated, which happens in shared packing.
        self._keys = send(torch.tensor(rows[0].keys)) if len(rows[0].keys) > shape[1] else None
        # Find the scored positions on the host. On a GPU, ``nonzero`` would force a synchronization.
        is_scored_bs = on_host[:, 1] != IGNORED
        scored = local(is_scored_bs).flatten().nonzero()[:, 0]
        places = local(is_scored_bs.flatten().cumsum(0).view(shape) - 1).flatten()[scored]
        self.scored = send(scored)
        self.places = send(places)
        self.num_scored = int(is_scored_bs.sum())

    def shift_targets(self, depth: int) -> MTPTargets:
        """Return this rank's targets for one depth of multi-token prediction, counted from 0.

        The texts must not share a prefix, since the tokens that follow it would differ between them.
        """
        assert self._keys is None
        ids, labels, positions = self._on_host[:, :3].unbind(dim=1)
        whole = shift_targets(ids, labels, None, depth)
        is_same_text = shift_left(positions, depth + 1, 0) == positions + depth + 1
        local_labels = self._local(whole.labels.where(is_same_text, IGNORED))
        send = functools.partial(Tensor.to, device=self.ids.device, non_blocking=True)
        return MTPTargets(
            next_ids=send(self._local(whole.next_ids)),
            labels=send(local_labels),
            scored=send((local_labels != IGNORED).flatten().nonzero()[:, 0]),
        )

    def spans(self, window: int) -> Spans:
        """Return the range of keys that each query attends to, within a sliding window unless that is 0."""
        seen = (self.positions + 1).clamp(max=window) if window else self.positions + 1
        return Spans((self._ends - seen).int(), self._ends.int())

    def sum_prefixes(self, values_bs: Tensor) -> Tensor:
        """Return the cumulative sum of integer values within each text, including any shared prefix."""
        by_key = values_bs if self._keys is None else values_bs.index_select(1, self._keys)
        sums = torch.nn.functional.pad(by_key.cumsum(1), (1, 0))
        return sums.gather(1, self._ends) - sums.gather(1, self._ends - self.positions - 1)

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None, *, window: int
    ) -> Tensor:
        """Compute attention in which each token sees only its own text. Returns [B, N, S, D]."""
        if self._keys is not None:
            key = key.index_select(2, self._keys)
            value = value.index_select(2, self._keys)
        if len(query) > 1:  # without a mask cuDNN might run, which builds a new plan for every shape
            return attention(query, key, value, self.spans(window), options)
        if window not in self._masks:
            num_queries, num_keys = zip(*self._sizes, strict=True)
            self._masks[window] = packed_sequences(num_queries, num_keys, window=window, device=query.device)
        return attention(query, key, value, self._masks[window], options)
