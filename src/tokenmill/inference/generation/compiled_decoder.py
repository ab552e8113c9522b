"""Decode steps on a CPU as one ``torch.compile`` graph. A GPU uses ``gpu.graphs`` instead.

``PagedModel`` uses this decoder when the engine option ``compile`` is set. In a pass, each of B sequences
gets one token, which attends to K slots of the KV cache. The graph is compiled once, for any B and K. The
batch is padded by repeating the last sequence, which only writes the same keys to the same slot again.

Shapes: N heads, KVH KV heads, D head_dim, H hidden_size, V vocab_size.
"""

import functools
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from tokenmill.base.internals import require_internal
from tokenmill.errors import ConfigError
from tokenmill.inference.generation.paged_cache import PagedSpan, PageMemory
from tokenmill.kernels.attention import ScoreOptions, attention
from tokenmill.kernels.jit import power_of_two
from tokenmill.models.rope import all_tables
from tokenmill.models.transformer import Transformer

# The smallest shapes that a pass is padded to. torch would compile a separate graph for a size of one.
MIN_SEQUENCES = 2
MIN_SLOTS = 64


class CompiledDecoder:
    """A compiled decode step of one token per sequence.

    The constructor compiles the graph with a trial step, so ``memory`` must not be in use yet.

    Raises:
        ConfigError: the model cannot be compiled as one graph, or the compiler fails.
    """

    def __init__(self, model: Transformer, memory: PageMemory) -> None:
        config = model.config
        if config.experts or config.recurrent or config.is_whole or model.layout.model.size > 1:
            raise ConfigError(
                "compiled decoding does not support a model with experts, with recurrent layers or on "
                "several ranks",
                where="compile",
                expected="a dense model of tokenmill's own blocks, on one rank",
                fix="omit the option compile",
            )
        self._model = model
        self._memory = memory
        self._device = model.embed.weight.device
        # Allocate the KV cache of every layer before the graph is traced.
        for layer in range(config.num_layers - config.num_shared_kv_layers):
            layer_config = config.of_layer(layer)
            template = model.embed.weight.new_empty(0, layer_config.num_kv_heads, layer_config.head_dim)
            memory.of(layer, template, template)
        self._mark_dynamic = require_internal("torch._dynamo.mark_dynamic", "compiled decoding")
        compiler_error = require_internal("torch._dynamo.exc.BackendCompilerFailed", "compiled decoding")
        self._graph = torch.compile(self._forward, fullgraph=True)
        try:
            self.read([0], [PagedSpan(pages=[0], start=0, end=1)], [1])
        except compiler_error as error:
            raise ConfigError(
                "torch cannot compile the model on this machine",
                where="compile",
                got=str(error).partition("\n\n")[0],
                fix="install a compiler (Debian: apt-get install g++ python3-dev), or omit the option",
            ) from error

    @torch.inference_mode()
    def read(
        self, ids: Sequence[int], parts: Sequence[PagedSpan], text_lens: Sequence[int]
    ) -> tuple[Tensor, Tensor]:
        """Run one decode step, and return the logits [B, V] and the hidden states [B, H].

        The arguments give each sequence's new token, its span of the KV cache, and its length.
        """
        # Pad the batch and the slots to powers of two. The padding rows repeat the last sequence.
        num_rows = max(power_of_two(len(ids)), MIN_SEQUENCES)
        rows = [min(row, len(ids) - 1) for row in range(num_rows)]
        num_slots = max(power_of_two(max(span.end for span in parts)), MIN_SLOTS)
        slots_bk = np.empty((len(ids), num_slots), np.int64)
        for row_slots, span in zip(slots_bk, parts, strict=True):
            [visible_slots] = span.seen
            row_slots[: len(visible_slots)] = visible_slots
            # Pad with a used slot, since an unused one may hold NaNs.
            row_slots[len(visible_slots) :] = visible_slots[-1]
        tokens_b3 = np.array([ids, [span.start for span in parts], text_lens]).T  # id, position, length
        padded_tokens, padded_slots = (
            torch.tensor(np.ascontiguousarray(array[rows]), device=self._device)
            for array in (tokens_b3, slots_bk)
        )
        self._mark_dynamic(padded_tokens, 0)
        self._mark_dynamic(padded_slots, (0, 1))
        logits_bv, states_bh = self._graph(padded_tokens, padded_slots)
        return logits_bv[: len(ids)], states_bh[: len(ids)]

    def _forward(self, tokens_b3: Tensor, slots_bk: Tensor) -> tuple[Tensor, Tensor]:
        model = self._model
        ids_b1, positions_b1, lengths_b1 = torch.split(tokens_b3, 1, dim=1)
        distance_bk = positions_b1 - torch.arange(slots_bk.shape[1], device=self._device)
        # One mask for the layers with full attention, and one for those with a sliding window.
        masks = distance_bk >= 0, (distance_bk >= 0) & (distance_bk < model.config.sliding_window)
        states_bh = model(
            ids_b1,
            positions=positions_b1,
            attend=tuple(functools.partial(_attend, mask[:, None, None]) for mask in masks),
            cache=_Cache(self._memory, slots_bk),
            rope=all_tables(model.config, positions_b1, model.embed.weight.dtype, lengths_b1),
        )[:, 0]
        logits_bv = model.logits(states_bh)
        return logits_bv.to(torch.promote_types(logits_bv.dtype, torch.float32)), states_bh


class _Cache:
    """The KV cache for one decode step.

    ``slots_bk`` [B, K] holds the cache slots that each sequence attends to. The last slot of a row is that of
    its new token.
    """

    def __init__(self, memory: PageMemory, slots_bk: Tensor) -> None:
        self._memory = memory
        self._slots_bk = slots_bk

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        self._memory.write(layer, self._slots_bk[:, -1], key.transpose(0, 2), value.transpose(0, 2))
        return self._memory.read(layer, self._slots_bk)


def _attend(
    mask: Tensor, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
) -> Tensor:
    """Compute attention for queries [B, N, 1, D].

    Without score options, the query heads that share a KV head are treated as several queries of one head.
    """
    if options is not None:
        return attention(query, key, value, mask, options)
    grouped = query.reshape(query.shape[0], key.shape[1], -1, query.shape[3])
    return attention(grouped, key, value, mask).reshape(query.shape)
