"""Let a draft's KV cache fall behind that of the target model, and catch up later.

A draft model and an MTP layer use the same page numbers as their target. While drafting is paused, only the
target writes to these pages. Other sequences may then find the pages in the prefix cache, so the missing
positions are recorded by page, not by sequence.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch

from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput, SequenceOutput
from tokenmill.inference.generation.pages import PAGE_SIZE

_MAX_PASS_TOKENS = 2048
"""Limit on the tokens of one pass, since the tokens that a whole batch has missed may not fit into memory."""


class CacheGaps:
    """The positions that are in the target's KV cache, but not in the draft's."""

    def __init__(self) -> None:
        self._offsets: dict[int, int] = {}  # for each incomplete page, the offset of its first missing slot
        self._claims: list[tuple[Sequence[int], int, int]] = []

    def add(self, pages: Sequence[int], start: int, end: int) -> None:
        """Record that the draft lacks a sequence's positions from ``start`` up to ``end``."""
        if start >= end:
            return
        for index in range(start // PAGE_SIZE, -(-end // PAGE_SIZE)):
            offset = max(start - index * PAGE_SIZE, 0)
            self._offsets[pages[index]] = min(offset, self._offsets.get(pages[index], offset))

    def claim(self, pages: Sequence[int], start: int, end: int) -> int:
        """Return a sequence's first missing position, or ``start`` if no earlier position is missing.

        Call this inside ``filling``, and compute all positions from the result up to ``end`` there. They
        count as present at once, so that sequences with a common prefix compute it only once.
        """
        used_pages = pages[: -(-end // PAGE_SIZE)]
        for page in self._offsets.keys() & used_pages:
            start = min(start, used_pages.index(page) * PAGE_SIZE + self._offsets.pop(page))
        self._claims.append((pages, start, end))
        return start

    @contextlib.contextmanager
    def filling(self) -> Iterator[None]:
        """Undo the claims of the block if it fails, since a server continues after a failed step."""
        try:
            yield
        except BaseException:
            for claim in self._claims:
                self.add(*claim)
            raise
        finally:
            self._claims.clear()


def forward_in_passes(model: PagedModel, inputs: Sequence[SequenceInput]) -> SequenceOutput:
    """Run ``PagedModel.forward`` on any number of tokens. Each input may score only its last token."""
    max_tokens = min(model.engine.batch_tokens, _MAX_PASS_TOKENS)
    if sum(len(given.ids) for given in inputs) <= max_tokens:
        return model.forward(inputs)
    passes: list[list[SequenceInput]] = []
    num_free = 0
    for given in inputs:
        for offset in range(0, len(given.ids), max_tokens):
            ids = given.ids[offset : offset + max_tokens]
            if len(ids) > num_free:
                passes.append([])
                num_free = max_tokens
            num_scored = given.num_scored if offset + len(ids) == len(given.ids) else 0
            passes[-1].append(replace(given, start=given.start + offset, ids=ids, num_scored=num_scored))
            num_free -= len(ids)
    logits, states = zip(*map(model.forward, passes), strict=True)
    return SequenceOutput(torch.cat(logits), torch.cat(states))
