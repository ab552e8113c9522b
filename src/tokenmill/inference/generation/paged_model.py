"""The model runner of continuous batching: one forward pass over many sequences with a paged KV cache.

``Batcher`` decides what runs, and ``PagedModel`` runs it on the best available path: the GPU decoder, the CPU
decoder, a compiled graph, or else torch's eager modules.
"""

import contextlib
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.compiled_decoder import CompiledDecoder
from tokenmill.inference.generation.cpu_decoder import CpuDecoder, cpu_decoder
from tokenmill.inference.generation.cpu_matmuls import CpuMatmuls
from tokenmill.inference.generation.paged_cache import PagedPass, PagedSpan, PageMemory
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.gpu.decoder import GpuDecoder
from tokenmill.inference.uploads import upload
from tokenmill.kernels.checking.fast_paths import is_on

GPU_TYPES = ("cuda",)
"""The device types that decode with the package ``inference.gpu``."""


@dataclass(frozen=True, kw_only=True)
class SequenceInput:
    """Input of one sequence to a forward pass."""

    pages: Sequence[int]
    """The sequence's KV cache pages, including those for the new tokens."""
    start: int
    """The number of tokens already in the KV cache."""
    ids: Sequence[int]
    """New tokens."""
    num_scored: int
    """Number of trailing tokens whose logits are needed."""
    parents: Sequence[int] = ()
    """If the last tokens are a tree of draft tokens, the parent of each, as in ``PagedSpan``."""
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
    """Logits [S, V] of the S scored tokens."""
    states: Tensor
    """Hidden states [S, H]."""


def uses_gpu(engine: EngineLike) -> bool:
    """Return whether an engine decodes and samples with the package ``inference.gpu``."""
    return engine.stage.device.type in GPU_TYPES


class PagedModel:
    """An engine together with a paged KV cache of ``num_pages`` pages.

    If ``observe`` is given, each forward pass calls it with the sequences' new positions and the hidden
    states [T, H] of all those positions. That needs a model without pipeline stages.
    """

    def __init__(
        self,
        engine: EngineLike,
        num_pages: int,
        *,
        observe: Callable[[Sequence[PagedSpan], Tensor], None] | None = None,
    ) -> None:
        self._observe = observe
        dtype = torch.bfloat16 if engine.config.cache_dtype == "bfloat16" else None
        self.engine = engine
        num_padding_pages = 1 if uses_gpu(engine) else 0  # the GPU decoder writes its padding to a spare page
        self._memory = PageMemory(num_pages + num_padding_pages, dtype)
        self._gpu = GpuDecoder(engine, self._memory) if uses_gpu(engine) else None
        self._compiled: CompiledDecoder | None = None
        self._cpu: CpuDecoder | None = None
        self._matmuls: CpuMatmuls | None = None
        if self._gpu is None and engine.config.compile and is_on("compile"):
            self._compiled = CompiledDecoder(engine.model, self._memory)
        elif self._gpu is None and is_on("cpu_kernels"):
            self._cpu = cpu_decoder(engine.model, self._memory, num_pages * PAGE_SIZE)
            self._matmuls = CpuMatmuls(engine.model) if engine.model.config.is_whole else None
        # The slot moves that ``keep`` has deferred to the next pass.
        self._sources: list[int] = []
        self._targets: list[int] = []

    def read(self, readings: Sequence[SequenceInput]) -> list[SequenceOutput]:
        """Run a forward pass, and return each sequence's output separately."""
        lengths = [reading.num_scored for reading in readings]
        logits, states = (torch.split(tensor, lengths) for tensor in self.forward(readings))
        return [SequenceOutput(*pair) for pair in zip(logits, states, strict=True)]

    def forward(self, inputs: Sequence[SequenceInput]) -> SequenceOutput:
        """Run a forward pass, and return the outputs of all sequences concatenated."""
        self.settled_memory()
        ids = [token for sequence in inputs for token in sequence.ids]
        parts = [sequence.part for sequence in inputs]
        lengths = [sequence.text_len for sequence in inputs]
        if self._gpu is not None:
            states = self._gpu.states(ids, parts, lengths, self._wanted_indices(inputs))
            return self._outputs(None if states is None else self._keep_scored(states, inputs, parts), inputs)
        if self._cpu is not None and self._cpu.suits(len(ids)):
            states_rh = torch.from_numpy(self._cpu.states(ids, parts, lengths, self._wanted_indices(inputs)))
            states_rh = self._keep_scored(states_rh, inputs, parts)
            return SequenceOutput(self._cpu.logits(states_rh), states_rh.to(self.engine.stage.dtype))
        if self._compiled is not None and all(len(item.ids) == item.num_scored == 1 for item in inputs):
            logits_rv, states_rh = self._compiled.read(ids, parts, lengths)
            return SequenceOutput(logits_rv, self._keep_scored(states_rh, inputs, parts))
        # The eager pass needs single-token sequences first, so sort by length and restore the order after it.
        order = sorted(range(len(inputs)), key=lambda index: len(inputs[index].ids))
        with self._matmuls.applied() if self._matmuls else contextlib.nullcontext():
            output = self._forward_eager([inputs[index] for index in order])
        input_of_row = [index for index in order for _ in range(inputs[index].num_scored)]
        if input_of_row == sorted(input_of_row):
            return output
        rows = sorted(range(len(input_of_row)), key=input_of_row.__getitem__)
        return SequenceOutput(output.logits[rows], output.states[rows])

    def _wanted_indices(self, inputs: Sequence[SequenceInput]) -> Sequence[int]:
        """Return the indices, among all new tokens, of the tokens whose hidden states are needed."""
        if self._observe is None:
            return _scored_indices(inputs)
        return range(sum(len(sequence.ids) for sequence in inputs))

    def _keep_scored(
        self, wanted_th: Tensor, inputs: Sequence[SequenceInput], parts: Sequence[PagedSpan]
    ) -> Tensor:
        """Pass the states of ``_wanted_indices`` to the observer, and return those of the scored tokens."""
        if self._observe is None:
            return wanted_th
        self._observe(parts, wanted_th)
        if all(sequence.num_scored == len(sequence.ids) for sequence in inputs):
            return wanted_th
        return wanted_th.index_select(0, upload([_scored_indices(inputs)], wanted_th.device)[0])

    def settled_memory(self) -> PageMemory:
        """Apply the slot moves that ``keep`` has deferred, and return the KV cache."""
        if self._sources:
            self._memory.move(self._sources, self._targets)
            self._sources = []
            self._targets = []
        return self._memory

    def forget(self, pages: Sequence[int]) -> None:
        """Free the recurrent states of a sequence that gives up its pages."""
        if pages:
            self._memory.states.pop(pages[0], None)

    def fork(self, source: Sequence[int], target: Sequence[int], length: int) -> None:
        """Copy a sequence of ``length`` tokens, with its recurrent states, from some pages to others."""
        spans = (PagedSpan(pages=pages, start=0, end=length) for pages in (source, target))
        self._memory.move(*(span.slots for span in spans))
        states = self._memory.states.get(source[0], {})
        # torch's modules replace the tensors of a state, so the copies can share them. The CPU decoder writes
        # into the tensors, and needs a deep copy.
        copy = dict if self._cpu is None else deepcopy
        self._memory.states[target[0]] = {layer: copy(state) for layer, state in states.items()}

    def keep(self, pages: Sequence[int], start: int, kept: Sequence[int]) -> None:
        """Move the accepted nodes ``kept`` of a draft tree into consecutive slots from ``start`` on.

        Nodes are numbered from 1. The move is deferred to the start of the next pass, which moves the slots
        of all sequences at once.
        """
        is_in_place = list(kept) == list(range(1, len(kept) + 1))
        if not is_in_place:
            end = start + max(kept)
            slots = PagedSpan(pages=pages, start=start, end=end).slots_between(start, end).tolist()
            self._sources += [slots[number - 1] for number in kept]
            self._targets += slots[: len(kept)]

    def close(self) -> None:
        """Free the KV cache and the CUDA graphs."""
        self._gpu = self._compiled = self._cpu = self._matmuls = None
        self._memory.clear()

    def _outputs(self, states_rh: Tensor | None, inputs: Sequence[SequenceInput]) -> SequenceOutput:
        """Compute the logits on the last stage, and broadcast them and the hidden states to all stages."""
        stage = self.engine.stage
        num_scored = sum(sequence.num_scored for sequence in inputs)
        logits_type = torch.promote_types(stage.dtype, torch.float32)
        if states_rh is not None and num_scored:
            logits_rv = stage.logits(states_rh)
        else:  # an earlier stage needs buffers for the broadcast, and a pass may score no token at all
            shape = num_scored, self.engine.model.config.hidden_size
            states_rh = torch.empty(shape, dtype=stage.dtype, device=stage.device)
            logits_rv = states_rh.new_empty(num_scored, self.engine.vocab_size, dtype=logits_type)
        if not num_scored:
            return SequenceOutput(logits_rv, states_rh)
        return SequenceOutput(stage.broadcast(logits_rv, logits_rv), stage.broadcast(states_rh, states_rh))

    def _forward_eager(self, inputs: Sequence[SequenceInput]) -> SequenceOutput:
        """Run a forward pass with torch's modules. Sequences with one new token must come first."""
        engine = self.engine
        device = engine.stage.device
        parts = [sequence.part for sequence in inputs]
        wanted = list(self._wanted_indices(inputs))
        ids = [token for sequence in inputs for token in sequence.ids]
        positions = [position for part in parts for position in part.places]
        paged_pass = PagedPass(self._memory, parts, device, engine.model.config.sliding_window)
        options: dict[str, Any] = {
            "cache": paged_pass,
            "attend": (paged_pass.attend, paged_pass.attend_window),
        }
        if engine.model.config.switch_len:
            lengths = [sequence.text_len for sequence in inputs for _ in sequence.ids]
            options["lengths"] = torch.tensor([lengths], device=device)
        hidden_bsh = engine.stage.hidden(
            torch.tensor([ids], device=device),
            positions=torch.tensor([positions], device=device),
            wanted=torch.tensor(wanted or [len(ids) - 1], device=device),
            **options,
        )
        if hidden_bsh is None:
            return self._outputs(None, inputs)
        return self._outputs(self._keep_scored(hidden_bsh[0, : len(wanted)], inputs, parts), inputs)


def _scored_indices(inputs: Sequence[SequenceInput]) -> list[int]:
    """Return the indices, among all new tokens, of the tokens whose logits are needed."""
    wanted = list[int]()
    total = 0
    for sequence in inputs:
        total += len(sequence.ids)
        wanted += range(total - sequence.num_scored, total)
    return wanted
