"""Model runner of continuous batching: one forward pass over many sequences with a paged KV cache."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from tokenmill.inference.compiled_decoder import CompiledDecoder
from tokenmill.inference.cpu_decoder import CpuDecoder, cpu_decoder
from tokenmill.inference.engine import Engine
from tokenmill.inference.paged_cache import PagedPass, PagedSpan, PageMemory
from tokenmill.inference.pages import PAGE_SIZE

MAX_TEXTS, MAX_GUESSES = 32, 8
"""Former limits of the plain decoder, kept for programs that import them."""


@dataclass(frozen=True, kw_only=True)
class SequenceInput:
    """Input of one sequence to a forward pass."""

    pages: Sequence[int]
    """Pages of the sequence, those of the new tokens included."""
    start: int
    """Tokens already in the KV cache."""
    ids: Sequence[int]
    """New tokens."""
    num_scored: int
    """Number of trailing tokens whose logits are needed."""
    parents: Sequence[int] = ()
    """As for ``PagedSpan``: the last tokens may be a tree."""
    text_len: int = 0
    """Length of the sequence, for LongRoPE."""

    @property
    def part(self) -> PagedSpan:
        """Positions of the new tokens."""
        return PagedSpan(
            pages=self.pages, start=self.start, end=self.start + len(self.ids), parents=self.parents
        )


class SequenceOutput(NamedTuple):
    """Output for the scored tokens of one sequence."""

    logits: Tensor
    """[S, V]."""
    states: Tensor
    """Hidden states [S, H]."""


class PagedModel:
    """Engine with its own paged KV cache."""

    def __init__(self, engine: Engine, num_pages: int) -> None:
        self.engine, self._memory = engine, PageMemory(num_pages)
        self._compiled = CompiledDecoder(engine.model, self._memory) if engine.config.compile else None
        self._cpu = None if self._compiled else cpu_decoder(engine.model, self._memory, num_pages * PAGE_SIZE)

    def read(self, readings: Sequence[SequenceInput]) -> list[SequenceOutput]:
        """Run a forward pass; returns each sequence's output."""
        if self._cpu is not None:
            return self._forward_cpu(readings, self._cpu)
        if self._compiled is not None and all(len(each.ids) == each.num_scored == 1 for each in readings):
            ids, lengths = [each.ids[0] for each in readings], [each.text_len for each in readings]
            logits_rv, states_rh = self._compiled.read(ids, [each.part for each in readings], lengths)
            return _split_outputs(states_rh, logits_rv, readings)
        order = sorted(range(len(readings)), key=lambda index: len(readings[index].ids))
        outputs = dict(zip(order, self._forward_eager([readings[index] for index in order]), strict=True))
        return [outputs[index] for index in range(len(readings))]

    def forget(self, pages: Sequence[int]) -> None:
        """Free the states of Mamba-2 of a sequence that gives up its pages."""
        if pages:
            self._memory.states.pop(pages[0], None)

    def keep(self, pages: Sequence[int], start: int, kept: Sequence[int]) -> None:
        """Compact the accepted path of a draft tree that begins at ``start``; nodes are numbered from 1."""
        if list(kept) != list(range(1, len(kept) + 1)):
            slots = PagedSpan(pages=pages, start=0, end=start + max(kept)).slots[start:]
            self._memory.move([slots[number - 1] for number in kept], slots[: len(kept)])

    def _outputs(self, states_rh: Tensor | None, inputs: Sequence[SequenceInput]) -> list[SequenceOutput]:
        """Outputs on every rank, from the hidden states that only the last stage has."""
        stage = self.engine.stage
        sizes = sum(each.num_scored for each in inputs), self.engine.model.config.hidden_size
        logits_rv = None if states_rh is None else stage.logits(states_rh)
        states_rh = stage.broadcast(states_rh, torch.empty(sizes, dtype=stage.dtype, device=stage.device))
        logits_type = torch.promote_types(stage.dtype, torch.float32)
        like_rv = torch.empty(sizes[0], self.engine.vocab_size, dtype=logits_type, device=stage.device)
        return _split_outputs(states_rh, stage.broadcast(logits_rv, like_rv), inputs)

    def _forward_cpu(self, inputs: Sequence[SequenceInput], decoder: CpuDecoder) -> list[SequenceOutput]:
        """As ``read``, with Numba kernels."""
        ids = [token for sequence in inputs for token in sequence.ids]
        parts, lengths = [each.part for each in inputs], [each.text_len for each in inputs]
        states_rh = torch.from_numpy(decoder.states(ids, parts, lengths, _scored_indices(inputs)))
        return _split_outputs(states_rh.to(self.engine.stage.dtype), decoder.logits(states_rh), inputs)

    def _forward_eager(self, inputs: Sequence[SequenceInput]) -> list[SequenceOutput]:
        """As ``read``; sequences with one new token must come first."""
        engine, device = self.engine, self.engine.stage.device
        parts, wanted = [sequence.part for sequence in inputs], _scored_indices(inputs)
        ids = [token for sequence in inputs for token in sequence.ids]
        positions = [position for part in parts for position in part.places]
        call = PagedPass(self._memory, parts, device, engine.model.config.sliding_window)
        options: dict[str, Any] = {"cache": call, "attend": (call.attend, call.attend_window)}
        if engine.model.config.switch_len:
            lengths = [sequence.text_len for sequence in inputs for _ in sequence.ids]
            options["lengths"] = torch.tensor([lengths], device=device)
        hidden_bsh = engine.stage.hidden(
            torch.tensor([ids], device=device),
            positions=torch.tensor([positions], device=device),
            wanted=torch.tensor(wanted or [len(ids) - 1], device=device),
            **options,
        )
        return self._outputs(None if hidden_bsh is None else hidden_bsh[0, : len(wanted)], inputs)


def _scored_indices(inputs: Sequence[SequenceInput]) -> list[int]:
    """Indices, among all new tokens, of those whose logits are needed."""
    wanted, total = list[int](), 0
    for sequence in inputs:
        total += len(sequence.ids)
        wanted += range(total - sequence.num_scored, total)
    return wanted


def _split_outputs(
    states_rh: Tensor, logits_rv: Tensor, inputs: Sequence[SequenceInput]
) -> list[SequenceOutput]:
    lengths = [each.num_scored for each in inputs]
    pairs = zip(torch.split(logits_rv, lengths), torch.split(states_rh, lengths), strict=True)
    return [SequenceOutput(*pair) for pair in pairs]
