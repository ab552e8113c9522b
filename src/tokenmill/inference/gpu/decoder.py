"""Run the forward passes of continuous batching on a GPU, without synchronizing with the host.

``PagedModel`` calls ``GpuDecoder.states``. All inputs of a pass go to the GPU in one array. A pass without
prefill chunks is padded to a fixed size and replayed as a CUDA graph, if the model allows that.

Shapes: T new tokens, R scored tokens, P positions of the RoPE tables, H hidden_size, D head_dim.
"""

import functools
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.paged_cache import PagedSpan, PageMemory
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.gpu.attention import GpuPass, PassIndices, is_decode
from tokenmill.inference.gpu.cache import allocate_cache
from tokenmill.inference.gpu.graphs import MAX_GRAPH_TOKENS, Graphs, bucket
from tokenmill.inference.uploads import upload_array
from tokenmill.kernels.checking.fast_paths import is_off, is_on, off_now
from tokenmill.kernels.jit import use_triton
from tokenmill.models.rope import RopeTables, all_tables


class _Span(NamedTuple):
    """One sequence's new positions in a pass, with the length of that sequence."""

    part: PagedSpan
    first: int
    """The index of the span's first token in the caller's list of ids."""
    text_len: int


class GpuDecoder:
    """Runs forward passes over new tokens on a GPU.

    The last page of ``memory`` belongs to no sequence. Padding tokens write to it.

    Raises:
        ConfigError: the KV cache does not fit.
    """

    def __init__(self, engine: EngineLike, memory: PageMemory) -> None:
        self._stage = engine.stage
        self._config = engine.model.config
        self._memory = memory
        self._padding = PagedSpan(pages=[memory.num_slots // PAGE_SIZE - 1], start=0, end=1)
        like_h = torch.empty(self._config.hidden_size, dtype=self._stage.dtype, device=self._stage.device)
        self._graphs = Graphs(like_h) if _can_capture(engine) and use_triton(like_h) else None
        self._captured_without = off_now()
        self._make_rope(min(engine.seq_len, memory.num_slots))
        allocate_cache(engine, memory)

    def states(
        self, ids: Sequence[int], parts: Sequence[PagedSpan], text_lens: Sequence[int], wanted: Sequence[int]
    ) -> Tensor | None:
        """Run a forward pass, and return the final hidden states [R, H] of the ``wanted`` tokens.

        Returns None on all pipeline stages but the last.

        Args:
            ids: new tokens of all sequences.
            parts: each sequence's span of new positions.
            text_lens: length of each sequence, for LongRoPE.
            wanted: indices into ``ids``.
        """
        spans = _decodes_first(parts, text_lens)
        # For each token of the reordered pass, its index in ``ids``.
        order = np.array(
            [index for span in spans for index in range(span.first, span.first + span.part.length)]
        )
        # Decodes come first, so the pass has no prefill chunk if its last span is a decode.
        fits_graph = len(ids) <= MAX_GRAPH_TOKENS and is_decode(spans[-1].part)
        graphs = self._find_graphs() if fits_graph else None
        size = len(ids) if graphs is None else bucket(len(ids))
        # The four rows are token ids, positions, rows of the RoPE tables, and indices of the wanted tokens.
        tokens_4t = np.zeros((4, size), np.int64)
        tokens_4t[:3, : len(ids)] = np.asarray(ids)[order], *self._positions(spans)
        tokens_4t[3, : len(wanted)] = order.argsort()[list(wanted)]
        padded = [*(span.part for span in spans), *[self._padding] * (size - len(ids))]
        indices = PassIndices(padded, 0 if graphs is None else self._num_positions)
        inputs = np.concatenate([tokens_4t.ravel(), indices.array])
        if graphs is not None:
            forward = functools.partial(self._forward, indices, size, size)
            return graphs.run(size, inputs, forward)[: len(wanted)].clone()
        states_rh = self._forward(
            indices, size, max(len(wanted), 1), upload_array(inputs, self._stage.device)
        )
        return states_rh[: len(wanted)] if self._stage.model.chunk.has_head else None

    def _find_graphs(self) -> Graphs | None:
        """Return the CUDA graphs, or None if the fast paths that are on now do not allow graphs.

        Graphs that were captured with another set of fast paths are discarded.
        """
        # The fallbacks for these two kernels depend on values on the host, so they cannot be captured.
        needs_host = is_off("paged_attention") or (self._config.experts is not None and is_off("grouped_mm"))
        if self._graphs is None or needs_host or not is_on("cuda_graphs"):
            return None
        if self._captured_without != off_now():
            self._captured_without = off_now()
            self._graphs.clear()
        return self._graphs

    def _positions(self, spans: Sequence[_Span]) -> tuple[list[int], list[int]]:
        """Return each token's position, and its row in the RoPE tables."""
        longest = max(span.part.end for span in spans)
        if longest > self._num_positions:  # a draft model may be run beyond its own context length
            self._make_rope(min(2 * longest, self._memory.num_slots))
        positions = list[int]()
        rows = list[int]()
        switch_len = self._config.switch_len
        for span in spans:
            span_positions = span.part.places
            positions += span_positions
            if span.text_len > switch_len > 0:  # the rows with LongRoPE's long factors are the second half
                rows += [position + self._num_positions for position in span_positions]
            else:
                rows += span_positions
        return positions, rows

    def _make_rope(self, num_positions: int) -> None:
        """Precompute the RoPE tables, because some kinds of scaling would copy from the host in each pass.

        With LongRoPE, the rows with the short factors come first, followed by those with the long factors.
        """
        switch_len = self._config.switch_len
        device = self._stage.device
        rows = torch.arange(num_positions * (2 if switch_len else 1), device=device)[None]
        lengths = rows // num_positions * (switch_len + 1)
        self._rope = all_tables(self._config, rows % num_positions, self._stage.dtype, lengths)
        self._num_positions = num_positions
        if self._graphs is not None:
            self._graphs.clear()

    def _forward(self, indices: PassIndices, size: int, num_wanted: int, inputs: Tensor) -> Tensor:
        """Run the model on ``size`` tokens, and return the hidden states [R, H].

        The result is empty on all pipeline stages but the last.
        """
        ids_t, positions_t, rows_t, wanted_t = inputs[: 4 * size].view(4, size)
        gpu_pass = GpuPass(self._memory, indices, inputs[4 * size :], self._config.sliding_window)
        full_rope = _rows(self._rope[0], rows_t)
        hidden_bsh = self._stage.hidden(
            ids_t[None],
            positions=positions_t[None],
            wanted=wanted_t[:num_wanted],
            cache=gpu_pass,
            attend=(gpu_pass.attend, gpu_pass.attend_window),
            rope=(full_rope, full_rope if self._rope[0] is self._rope[1] else _rows(self._rope[1], rows_t)),
        )
        return inputs[:0] if hidden_bsh is None else hidden_bsh[0]


def _can_capture(engine: EngineLike) -> bool:
    """Return whether CUDA graphs are enabled and the model's forward pass can be captured.

    Capture is impossible with recurrent layers, which keep tensors per sequence, with pipeline stages, which
    poll their sends, and with experts that count their tokens on the host.
    """
    config = engine.model.config
    layout = engine.model.layout
    counts_on_host = config.experts and (config.experts.capacity_factor is not None or layout.expert.size > 1)
    if config.named_layers or config.is_whole:  # external code may do any of these
        return False
    is_enabled = engine.config.cuda_graphs or engine.config.compile
    return is_enabled and not counts_on_host and config.recurrent is None and layout.pp.size == 1


def _rows(tables: RopeTables, rows_t: Tensor) -> RopeTables:
    """Select the rows ``rows_t`` from the cosine and the sine table."""
    return tables[0].index_select(2, rows_t), tables[1].index_select(2, rows_t)


def _decodes_first(parts: Sequence[PagedSpan], text_lens: Sequence[int]) -> list[_Span]:
    """Order the spans for a pass, with decodes before prefill chunks.

    A span that ends in a draft tree is split in two, so that the tree is a separate span.
    """
    spans = []
    first = 0
    for part, text_len in zip(parts, text_lens, strict=True):
        if part.parents:
            fork = part.end - len(part.parents)
            spans.append(_Span(replace(part, end=fork, parents=()), first, text_len))
            spans.append(_Span(replace(part, start=fork), first + fork - part.start, text_len))
        else:
            spans.append(_Span(part, first, text_len))
        first += part.length
    return sorted(spans, key=lambda span: not is_decode(span.part))
