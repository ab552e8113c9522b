"""A model that reads parts of many texts in one pass and keeps their keys and values in pages."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from tokenmill.inference.compiled_decoder import CompiledDecoder
from tokenmill.inference.engine import Engine
from tokenmill.inference.paged_cache import PagedPass, PageMemory, Part
from tokenmill.inference.pages import PAGE_SIZE
from tokenmill.inference.plain_decoder import PlainDecoder, plain_decoder

MAX_TEXTS, MAX_GUESSES = 32, 8
"""Former limits of the plain decoder, kept for programs that import them."""


@dataclass(frozen=True, kw_only=True)
class Reading:
    """Tokens of a text that the model reads next."""

    pages: Sequence[int]
    """Pages of the text, those of the new tokens included."""
    start: int
    """Tokens that were read before."""
    ids: Sequence[int]
    """New tokens."""
    num_scored: int
    """Last tokens behind which scores are wanted."""
    parents: Sequence[int] = ()
    """As for ``Part``: the last tokens may be a tree."""
    text_len: int = 0
    """Tokens of the text, which LongRoPE asks for."""

    @property
    def part(self) -> Part:
        """Positions of the new tokens."""
        return Part(pages=self.pages, start=self.start, end=self.start + len(self.ids), parents=self.parents)


class Scores(NamedTuple):
    """Result for some tokens of a text."""

    logits: Tensor
    """Scores [S, V] of what follows."""
    states: Tensor
    """States [S, H] that gave them."""


class PagedModel:
    """Engine with its own memory for keys and values.

    Args:
        engine: the model.
        num_pages: number of pages.
    """

    def __init__(self, engine: Engine, num_pages: int) -> None:
        self.engine, self._memory = engine, PageMemory(num_pages)
        self._compiled = CompiledDecoder(engine.model, self._memory) if engine.config.compile else None
        self._plain = (
            None if self._compiled else plain_decoder(engine.model, self._memory, num_pages * PAGE_SIZE)
        )

    def read(self, readings: Sequence[Reading]) -> list[Scores]:
        """Read tokens; returns for every text the scores of its last ones."""
        if self._plain is not None:
            return self._read_plain(readings, self._plain)
        if self._compiled is not None and all(len(each.ids) == each.num_scored == 1 for each in readings):
            ids, lengths = [each.ids[0] for each in readings], [each.text_len for each in readings]
            logits_rv, states_rh = self._compiled.read(ids, [each.part for each in readings], lengths)
            return _divided(states_rh, logits_rv, readings)
        order = sorted(range(len(readings)), key=lambda place: len(readings[place].ids))
        found = dict(zip(order, self._read([readings[place] for place in order]), strict=True))
        return [found[place] for place in range(len(readings))]

    def forget(self, pages: Sequence[int]) -> None:
        """Free the states of Mamba-2 of a text that gives up its pages."""
        if pages:
            self._memory.states.pop(pages[0], None)

    def keep(self, pages: Sequence[int], start: int, kept: Sequence[int]) -> None:
        """Keep one path of a tree: its tokens, given by number from 1, lie one behind the other from then on.

        Args:
            pages: those of the text.
            start: place of the tree's first token in the text.
            kept: the path.
        """
        if list(kept) != list(range(1, len(kept) + 1)):
            slots = Part(pages=pages, start=0, end=start + max(kept)).slots[start:]
            self._memory.move([slots[number - 1] for number in kept], slots[: len(kept)])

    def _scores(self, states_rh: Tensor | None, readings: Sequence[Reading]) -> list[Scores]:
        """Scores of every text, of the states of all of them, which only the last stage has."""
        stage = self.engine.stage
        sizes = sum(each.num_scored for each in readings), self.engine.model.config.hidden_size
        logits_rv = None if states_rh is None else stage.logits(states_rh)
        states_rh = stage.everywhere(states_rh, torch.empty(sizes, dtype=stage.dtype, device=stage.device))
        logits_type = torch.promote_types(stage.dtype, torch.float32)
        like_rv = torch.empty(sizes[0], self.engine.vocab_size, dtype=logits_type, device=stage.device)
        return _divided(states_rh, stage.everywhere(logits_rv, like_rv), readings)

    def _read_plain(self, readings: Sequence[Reading], decoder: PlainDecoder) -> list[Scores]:
        """As ``read``, in machine code."""
        ids = [token for reading in readings for token in reading.ids]
        states_th = decoder.states(
            ids, [each.part for each in readings], [each.text_len for each in readings]
        )
        states_rh = torch.from_numpy(states_th[_wanted(readings)])
        return _divided(states_rh, decoder.logits(states_rh), readings)

    def _read(self, readings: Sequence[Reading]) -> list[Scores]:
        """As ``read``, texts with one new token first."""
        engine, device = self.engine, self.engine.stage.device
        parts, wanted = [reading.part for reading in readings], _wanted(readings)
        ids = [token for reading in readings for token in reading.ids]
        positions = [place for part in parts for place in part.places]
        call = PagedPass(self._memory, parts, device, engine.model.config.sliding_window)
        options: dict[str, Any] = {"cache": call, "attend": (call.attend, call.attend_near)}
        if engine.model.config.switch_len:
            lengths = [reading.text_len for reading in readings for _ in reading.ids]
            options["lengths"] = torch.tensor([lengths], device=device)
        hidden_bsh = engine.stage.hidden(
            torch.tensor([ids], device=device),
            positions=torch.tensor([positions], device=device),
            wanted=torch.tensor(wanted or [len(ids) - 1], device=device),
            **options,
        )
        return self._scores(None if hidden_bsh is None else hidden_bsh[0, : len(wanted)], readings)


def _wanted(readings: Sequence[Reading]) -> list[int]:
    """Places, among all new tokens, of those behind which scores are wanted."""
    wanted, total = list[int](), 0
    for reading in readings:
        total += len(reading.ids)
        wanted += range(total - reading.num_scored, total)
    return wanted


def _divided(states_rh: Tensor, logits_rv: Tensor, readings: Sequence[Reading]) -> list[Scores]:
    """States and scores of every text."""
    lengths = [each.num_scored for each in readings]
    pairs = zip(torch.split(logits_rv, lengths), torch.split(states_rh, lengths), strict=True)
    return [Scores(*pair) for pair in pairs]
