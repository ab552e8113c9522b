"""CPU fast path: a whole forward pass is one program of Numba kernels, see ``kernels.cpu.pass_program``.

    norm ─▶ q k v ─▶ RoPE, cache ─▶ attend ─▶ output, add ─▶ norm ─▶ gate up ─▶ swiglu ─▶ down, add

A token's logits are bitwise independent of the rest of the batch and of the chunking of the prefill.
Activations are float32 between the steps, also for weights of bfloat16.
Shapes: T new tokens of any sequences, H hidden_size, V vocab_size.
"""

import importlib
from collections.abc import Callable, Sequence
from dataclasses import MISSING, fields
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from tokenmill.errors import MissingExtraError
from tokenmill.inference.generation.paged_cache import PagedSpan, PageMemory
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.quantization.quantised import QuantisedEmbedding, QuantisedLinear
from tokenmill.kernels.cpu.panels import PanelWeight
from tokenmill.models.rope import rotary_tables
from tokenmill.models.transformer import Transformer

__all__ = ["CpuDecoder", "cpu_decoder"]

MAX_TOKENS = 64
"""Tokens of a pass, whose activations stay in a processor's cache; more take several passes."""
Product = Callable[[Any, Any], object]
"""Multiplies rows [T, I] by a weight into rows [T, O]."""
_OPTIONS = ("norm_eps", "tied_embeddings", "qkv_bias", "qk_norm")
"""Supported model options, beside sizes and RoPE options."""
_PROGRAM = "tokenmill.kernels.cpu.pass_program"


def cpu_decoder(model: Transformer, memory: PageMemory, num_positions: int) -> "CpuDecoder | None":
    """Decoder for sequences of up to ``num_positions``, or None if the fast path does not apply.

    It needs Numba and an unsharded float32 or bfloat16 model on a CPU, with supported options only.
    """
    config, weight = model.config, next(model.parameters())
    changed = [
        field.name
        for field in fields(config)
        if field.compare and field.default is not MISSING and getattr(config, field.name) != field.default
    ]
    is_whole = model.layout.tp.size == model.layout.pp.size == 1
    if (
        not is_whole
        or not model.chunk.has_embedding
        or not (weight.is_cpu and weight.dtype in (torch.float32, torch.bfloat16))
        or config.score_factor != 1
        or not config.intermediate_size
        or any(name not in _OPTIONS and not name.startswith("rope_") for name in changed)
    ):
        return None
    try:
        importlib.import_module(_PROGRAM)
    except MissingExtraError:
        return None
    return CpuDecoder(model, memory, num_positions)


class CpuDecoder:
    """Forward passes over new tokens; arguments as for ``cpu_decoder``."""

    def __init__(self, model: Transformer, memory: PageMemory, num_positions: int) -> None:
        config = model.config
        self._embedding, self._num_positions = _weight(model.embed.quantised or model.embed), num_positions
        self._num_slots = memory.num_slots
        positions, half = torch.arange(num_positions)[None], config.head_dim // 2
        self._switch_len = config.switch_len
        lengths = [0, self._switch_len + 1] if self._switch_len else [0]  # LongRoPE: short, then long
        tables = [rotary_tables(config, positions, torch.float32, torch.tensor([[each]])) for each in lengths]
        self._rope = torch.cat([torch.stack(pair, dim=3)[0, 0, ..., :half] for pair in tables]).numpy()
        stream, normed, logits = map(_buffer, (config.hidden_size, config.hidden_size, config.vocab_size))
        self._stream, self._normed, self._logits = stream.numpy(), normed.numpy(), logits.numpy()
        self._blocks, self._head = (importlib.import_module(_PROGRAM).Program() for _ in range(2))
        _add_blocks(self._blocks, model, memory, stream, normed)
        self._head.multiply(normed, _weight(model.embed if model.head is None else model.head), logits)

    def read(
        self,
        ids: Sequence[int],
        places: Sequence[int],
        pages: Sequence[Sequence[int]],
        text_lens: Sequence[int],
    ) -> Tensor:
        """States [T, H] after the last norm.

        Args:
            ids: new tokens, in order within each sequence.
            places: position of each in its sequence.
            pages: pages of each one's sequence.
            text_lens: length of each one's sequence.
        """
        parts = [
            PagedSpan(pages=own, start=place, end=place + 1) for place, own in zip(places, pages, strict=True)
        ]
        return torch.from_numpy(self.states(ids, parts, text_lens))

    def states(
        self,
        ids: Sequence[int],
        parts: Sequence[PagedSpan],
        text_lens: Sequence[int],
        wanted: Sequence[int] | None = None,
    ) -> npt.NDArray[np.float32]:
        """States [T, H] after the last norm, given new tokens and each sequence's span and length.

        With ``wanted``, only the states at these indices; a pass without any skips most of the last block.
        """
        seen = [slots for part in parts for slots in part.seen]
        if any(page * PAGE_SIZE >= self._num_slots for part in parts for page in part.pages):
            raise IndexError("a page is outside the memory")  # the kernels do not check bounds
        positions = [
            position + self._num_positions * (0 < self._switch_len < length)
            for part, length in zip(parts, text_lens, strict=True)
            for position in part.places
        ]
        states_th, wanted = self._embed(list(ids)), range(len(ids)) if wanted is None else wanted
        whole_passes = {index // MAX_TOKENS for index in wanted}
        for start in range(0, len(ids), MAX_TOKENS):
            rows, count = slice(start, start + MAX_TOKENS), min(MAX_TOKENS, len(ids) - start)
            self._stream[:count] = states_th[rows]
            cache_only = start // MAX_TOKENS not in whole_passes
            self._blocks.run(count, seen[rows], self._rope[positions[rows]], cache_only=cache_only)
            states_th[rows] = self._normed[:count]
        return states_th[list(wanted)]

    def _embed(self, ids: list[int]) -> npt.NDArray[np.float32]:
        # copies are NumPy's: torch's would wake its own threads, which then compete with those of the pass
        if isinstance(self._embedding, PanelWeight):
            return self._embedding.rows(np.array(ids)).values()
        table: Tensor = self._embedding
        if table.dtype == torch.float32:
            return table.numpy()[ids]
        return (table.view(torch.int16).numpy()[ids].astype(np.int32) << 16).view(np.float32)

    def logits(self, states_rh: Tensor) -> Tensor:
        """Logits [R, V] of hidden states."""
        logits_rv = np.empty((len(states_rh), self._logits.shape[1]), np.float32)
        for start in range(0, len(logits_rv), MAX_TOKENS):
            rows = states_rh[start : start + MAX_TOKENS].float().numpy()
            self._normed[: len(rows)] = rows
            self._head.run(len(rows))
            logits_rv[start : start + MAX_TOKENS] = self._logits[: len(rows)]
        return torch.from_numpy(logits_rv)


def _add_blocks(program: Any, model: Any, memory: PageMemory, stream: Tensor, normed: Tensor) -> None:
    """Add the steps from embeddings in ``stream`` to last states in ``normed``."""
    config, eps = model.config, model.config.norm_eps
    queries, keys = config.num_heads * config.head_dim, config.num_kv_heads * config.head_dim
    mixed, *heads = map(_buffer, (queries, queries, keys, keys))
    gate, up = _buffer(config.intermediate_size), _buffer(config.intermediate_size)
    like = heads[1].view(MAX_TOKENS, -1, config.head_dim)
    for number, block in enumerate(model.layers.values()):
        attention, mlp = block.attention, block.mlp
        program.normalise(stream, _weight(block.attention_norm), eps, normed)
        for layer, outputs in zip((attention.query, attention.key, attention.value), heads, strict=True):
            bias = None if layer.bias is None else layer.bias.float()
            program.multiply(normed, _weight(layer), outputs, bias)
        if attention.query_norm is not None:
            for norm, outputs in ((attention.query_norm, heads[0]), (attention.key_norm, heads[1])):
                program.normalise(outputs, _weight(norm), eps, outputs)
        program.attend(heads, memory.of(number, like, like), mixed)
        program.multiply(mixed, _weight(attention.output), stream, stream)
        program.normalise(stream, _weight(block.mlp_norm), eps, normed)
        program.multiply(normed, _weight(mlp.gate), gate)
        program.multiply(normed, _weight(mlp.up), up)
        program.gate(gate, up)
        program.multiply(gate, _weight(mlp.down), stream, stream)
    program.normalise(stream, _weight(model.norm), eps, normed)


def _weight(layer: Any) -> Any:
    if isinstance(layer, QuantisedLinear | QuantisedEmbedding):
        return layer.stored
    weight = layer.weight.detach().contiguous()
    return weight.float() if weight.dim() == 1 else weight


def _buffer(width: int) -> Tensor:
    return torch.empty(MAX_TOKENS, width, dtype=torch.float32)
