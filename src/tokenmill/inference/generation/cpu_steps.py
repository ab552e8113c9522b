"""Translate a model into the steps of the CPU decoder, mirroring ``models.transformer`` part by part.

    norm ─▶ q k v ─▶ RoPE, cache ─▶ attend ─▶ output, add ─▶ norm ─▶ gate up ─▶ activation ─▶ down, add

The methods here compute nothing while the model is translated. They append steps to a ``Program``, which
reads and writes fixed buffers each time it runs. ``cpu_decoder`` imports this module lazily, because it
needs Numba.

Shapes: T tokens of a pass, H hidden_size, V vocab_size, D head_dim.
"""

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill.inference.generation.paged_cache import PageMemory
from tokenmill.inference.quantization.quantised import QuantisedEmbedding, QuantisedLinear
from tokenmill.inference.speculative.mtp_decoder import MtpInput
from tokenmill.kernels.cpu.numba_ops import Floats
from tokenmill.kernels.cpu.panels import PanelWeight
from tokenmill.kernels.cpu.pass_program import AttentionOptions, Program
from tokenmill.kernels.gated_delta import UNIT_EPS
from tokenmill.models.norms import LayerNorm, RMSNorm
from tokenmill.models.rope import all_tables, query_factors
from tokenmill.models.transformer_config import TransformerConfig

_TABLE_POSITIONS = 256
"""Number of positions whose RoPE cosines and sines are computed at once, on first use."""


class Turns:
    """The RoPE cosines and sines for every kind of attention block in a model, in one table.

    Each kind has its own range of columns. A block without RoPE gets a rotation by zero.
    """

    def __init__(self, config: TransformerConfig) -> None:
        self._config = config
        # The first column of each kind. A kind is the number of rotated pairs, and whether the block uses
        # RoPE, has the RoPE base of sliding-window layers, and scales its queries by position.
        self._columns: dict[tuple[int, bool, bool, bool], int] = {}
        # The tables built so far, by their first position and by whether they use LongRoPE's long factors.
        self._tables: dict[tuple[int, bool], Floats] = {}

    def reserve(self, layer: int, head_dim: int, *, for_queries: bool) -> int:
        """Reserve the columns for a block's queries or keys, and return the first column's index."""
        config = self._config
        is_local = bool(config.window(layer) and config.window_rope_theta)
        scales_queries = for_queries and bool(config.query_growth)
        kind = head_dim // 2, config.rotates(layer), is_local, scales_queries
        num_columns = sum(num_pairs for num_pairs, *_ in self._columns)
        return self._columns.setdefault(kind, num_columns)

    def look_up(self, positions: Sequence[int], lengths: Sequence[int]) -> Floats | None:
        """Return the cosines and sines [T, 2, columns] for tokens at these positions.

        ``lengths`` gives the length of each token's sequence, for LongRoPE. Returns None if the model has no
        attention block.
        """
        if not self._columns:
            return None
        rows = []
        for position, length in zip(positions, lengths, strict=True):
            row = position % _TABLE_POSITIONS
            first_position = position - row
            uses_long_factors = 0 < self._config.switch_len < length
            key = first_position, uses_long_factors
            if key not in self._tables:
                self._tables[key] = self._build_table(first_position, length)
            rows.append(self._tables[key][row])
        return np.array(rows)

    def _build_table(self, first: int, length: int) -> Floats:
        positions = torch.arange(first, first + _TABLE_POSITIONS)[None]
        tables = all_tables(self._config, positions, torch.float32, torch.tensor([[length]]))
        factors = query_factors(self._config, positions, torch.float32)
        parts = []
        for num_pairs, rotates, is_local, scales_queries in self._columns:
            part = np.empty((_TABLE_POSITIONS, 2, num_pairs), np.float32)
            if rotates:
                cosines, sines = (table[0, 0, :, :num_pairs].numpy() for table in tables[is_local])
                part[:, 0] = cosines
                part[:, 1] = sines
            else:
                part[:, 0] = 1
                part[:, 1] = 0
            parts.append(
                part * factors.view(-1, 1, 1).numpy() if scales_queries and factors is not None else part
            )
        return np.concatenate(parts, axis=2)


class ModelSteps:
    """The kernel programs of a model, for passes of up to ``max_tokens`` tokens.

    Attributes:
        blocks: the program that turns the embeddings that ``embed`` wrote into ``normed`` [T, H], the
            input of the output layer.
        head: the program that turns ``normed`` into ``logits`` [T, V].
        turns: the RoPE cosines and sines to pass to ``blocks``.
    """

    def __init__(self, model: Any, memory: PageMemory, max_tokens: int) -> None:
        config: TransformerConfig = model.config
        self._config = config
        self._memory = memory
        self._dtype = next(model.parameters()).dtype
        # Blocks run one after another, so they share one buffer for each purpose and width.
        self._buffer = functools.cache(functools.partial(_make_buffer, max_tokens))
        self._stream = self._buffer("stream", config.hidden_size)
        self.normed = self._buffer("normed", config.hidden_size)
        self.logits = self._buffer("logits", config.vocab_size)
        self.turns = Turns(config)
        # A float32 model may keep matrices in bfloat16, and its inputs must then stay exact.
        may_round = self._dtype == torch.bfloat16
        self.blocks = Program(may_round_to_bfloat16=may_round)
        self.head = Program(may_round_to_bfloat16=may_round)
        # For each embedding table: the table, the factor of its rows, and the buffer that ``embed`` writes.
        self._embeddings: list[tuple[Any, float, Floats]] = []
        self._positions = None
        self._is_mtp = isinstance(model.embed, MtpInput)
        embedding = model.embed.tokens if self._is_mtp else model.embed
        if self._is_mtp:
            self._add_mtp_input(model.embed)
        else:
            self._embeddings.append((_table(embedding), config.embedding_factor, self._stream.numpy()))
            self._positions = _table(embedding.positions) if config.learned_positions else None
        per_layer = self._add_per_layer_inputs(model.embed.per_layer) if config.per_layer_size else ()
        for layer, block in enumerate(model.layers.values(), start=model.chunk.first_layer):
            self._add_block(block, layer)
            if per_layer:
                gate = self._project(block.per_layer.input_gate, self._stream, "gate")
                self.blocks.apply(config.activation, gate, gate, times=per_layer[layer])
                self._add_output(block.per_layer.projection, gate, block.per_layer.norm, 1.0)
            if block.scale is not None:
                self._scale(self._stream, float(block.scale))
        # The final norm and the output layer.
        self._normalise(model.norm, self._stream, self.normed)
        self._scale(self.normed, config.output_factor)
        self.head.multiply(self.normed, _weight(embedding if model.head is None else model.head), self.logits)
        if config.logit_soft_cap:
            self.head.apply("soft_cap", self.logits, self.logits, factor=config.logit_soft_cap)

    def embed(self, ids: list[int], positions: Sequence[int]) -> None:
        """Write the embeddings of the tokens of a pass."""
        # Copy with NumPy: torch would wake its own threads, which then compete with the threads of the pass.
        rows_by_table = [ids] * len(self._embeddings)
        if self._is_mtp:  # an input id names a token and the slot of a hidden state
            vocab_size = self._config.vocab_size
            rows_by_table = [[id % vocab_size for id in ids], [id // vocab_size for id in ids]]
        for (table, factor, buffer), rows in zip(self._embeddings, rows_by_table, strict=True):
            buffer[: len(ids)] = _look_up(table, rows) * np.float32(factor)
        if self._positions is not None:  # only draft tokens go beyond the table
            last = self._config.learned_positions - 1
            self._stream.numpy()[: len(ids)] += _look_up(
                self._positions, [min(position, last) for position in positions]
            )

    def _add_mtp_input(self, module: MtpInput) -> None:
        """Add the steps of ``MtpInput``, which normalise an embedding and a hidden state and project both."""
        config = self._config
        joined = self._buffer("joined", 2 * config.hidden_size)
        embedded, hidden = np.split(joined.numpy(), 2, axis=1)
        self._embeddings.append((_table(module.tokens), config.embedding_factor, embedded))
        self._embeddings.append((module.states, 1 / config.output_factor, hidden))
        # One step normalises both halves, each with its own weight.
        norms: list[Any] = [module.embed_norm, module.hidden_norm]
        weights = torch.stack([_norm_weight(norm) for norm in norms])
        biases = torch.stack([_floats(norm.bias) for norm in norms]) if config.norm_kind == "layer" else None
        self.blocks.normalise(joined, weights, config.norm_eps, joined, biases)
        self.blocks.multiply(joined, _weight(module.projection), self._stream)

    def _add_per_layer_inputs(self, module: Any) -> Sequence[Tensor]:
        """Add the steps of ``PerLayerEmbedding``, and return the per-layer input of each block."""
        config = self._config
        inputs = self._project(module.projection, self._stream, "per layer")
        embedded = self._buffer("embedded", inputs.shape[1])
        self._embeddings.append((_table(module.embed), (config.per_layer_size / 2) ** 0.5, embedded.numpy()))
        self._scale(inputs, config.hidden_size**-0.5)
        self._normalise(module.norm, inputs, inputs)
        self.blocks.apply("scale", inputs, inputs, factor=2**-0.5, added=embedded)
        return torch.split(inputs[:, None], config.per_layer_size, dim=2)

    def _add_block(self, block: Any, layer: int) -> None:
        """Add the steps of one transformer block: its attention or recurrent mixer, then its MLP."""
        config = self._config
        kind = config.mixer_of(layer)
        mixer = getattr(block, kind.module_name)
        inputs = self._normalise(getattr(block, kind.pre_norm_name), self._stream, self.normed)
        if config.attends(layer):
            mixer_result = self._add_attention(mixer, inputs, layer)
        elif config.mamba:
            mixer_result = self._add_mamba(mixer, inputs)
        else:
            mixer_result = self._add_delta_net(mixer, inputs)
        add_mixer_output = functools.partial(
            self._add_output, mixer.output, mixer_result, block.attention_end_norm, config.residual_factor
        )
        if block.mlp is None:
            add_mixer_output()
            return
        # With a parallel residual, the MLP reads the residual stream before the mixer's output is added.
        if not config.parallel_residual:
            add_mixer_output()
        inputs = self._normalise(block.mlp_norm, self._stream, self.normed)
        down = None if config.has_experts(layer) else block.mlp.down
        inner = self._add_experts(block.mlp, inputs) if down is None else self._add_mlp(block.mlp, inputs)
        if config.parallel_residual:
            add_mixer_output()
        self._add_output(down, inner, block.mlp_end_norm, config.residual_factor)

    def _add_attention(self, module: Any, inputs: Tensor, layer: int) -> Tensor:
        """Add the steps of ``Attention`` before its output projection, and return that projection's input.

        The methods for the recurrent mixers follow the same convention.
        """
        config = self._config
        head_dim = module.head_dim
        names = ("query", *config.kv_matrices(layer))
        # The buffers of queries, keys and values, as far as this layer has their matrices. A "scale" step
        # without a factor is a copy.
        qkv = [self._project(getattr(module, name), inputs, name) for name in names]
        attended = self._buffer("mixed", config.num_heads * head_dim)
        gates = None
        if config.attention_gate:
            # The query projection also gives the gates, interleaved by head. Separate the two.
            queries, gates = qkv[0].view(len(inputs), -1, 2, head_dim).unbind(2)
            qkv[0] = self._buffer("query", attended.shape[1])
            self.blocks.apply("scale", queries, qkv[0])
        if names[-1] == "key":  # there is no value matrix: the values are a copy of the keys before the norm
            qkv.append(self._buffer("value", qkv[1].shape[1]))
            self.blocks.apply("scale", qkv[1], qkv[2])
        for norm, outputs in zip((module.query_norm, module.key_norm), qkv, strict=False):
            self._normalise(norm, outputs, outputs)
        if config.value_norm and not config.shares_kv(layer):
            self.blocks.normalise(qkv[2], inputs.new_ones(head_dim), config.norm_eps, qkv[2])
        options = AttentionOptions(
            factor=config.of_layer(layer).score_factor,
            window=config.window(layer),
            soft_cap=config.attention_soft_cap,
            sinks=None if module.sinks is None else _floats(module.sinks),
            query_turns=self.turns.reserve(layer, head_dim, for_queries=True),
            key_turns=self.turns.reserve(layer, head_dim, for_queries=False),
        )
        template = inputs.new_empty(0, module.num_kv_heads, head_dim)
        self.blocks.attend(
            qkv, self._memory.of(module.layer, template, template, by_head=True), attended, options
        )
        if gates is not None:
            self.blocks.apply("sigmoid", gates, attended, times=attended)
        return attended

    def _add_mamba(self, module: Any, inputs: Tensor) -> Tensor:
        sizes = self._config.mamba
        assert sizes is not None
        gate, *heads = (
            self._project(getattr(module, name), inputs, name) for name in ("z", "c", "b", "x", "dt")
        )
        self._convolve((module.conv_c, module.conv_b, module.conv_x), heads)
        mixed = self._scan(module, heads, sizes.state_size, module.d)
        self.blocks.gate(gate, mixed)
        self.blocks.normalise(
            gate, _floats(module.norm).view(sizes.num_groups, -1), self._config.norm_eps, mixed
        )
        return mixed

    def _add_delta_net(self, module: Any, inputs: Tensor) -> Tensor:
        assert self._config.delta_net is not None
        key_dim = self._config.delta_net.key_dim
        names = ("z", "query", "key", "value", "a", "b")
        gate, *heads = (self._project(getattr(module, name), inputs, name) for name in names)
        self._convolve((module.conv_q, module.conv_k, module.conv_v), heads)
        # An RMS norm gives vectors of length √key_dim. Keys need length 1, and queries length 1 / √key_dim.
        for rows, factor in ((heads[0], 1 / key_dim), (heads[1], key_dim**-0.5)):
            self.blocks.normalise(rows, inputs.new_full((key_dim,), factor), UNIT_EPS / key_dim, rows)
        mixed = self._scan(module, heads, key_dim, torch.zeros_like(module.a_log))
        self.blocks.gate(gate, self._normalise(module.norm, mixed, mixed))
        return gate

    def _convolve(self, convolutions: Sequence[Any], heads: Sequence[Tensor]) -> None:
        """Add the causal convolutions of a recurrent mixer, each in place on its buffer in ``heads``."""
        for module, rows in zip(convolutions, heads, strict=False):
            taps = module.weight[:, 0].unbind(1)
            bias = torch.zeros_like(taps[0]) if module.bias is None else module.bias
            self.blocks.convolve(rows, _floats(torch.stack([*taps, bias])))

    def _scan(self, module: Any, heads: Sequence[Tensor], key_dim: int, skip: Tensor) -> Tensor:
        """Add the recurrence of a Mamba or DeltaNet mixer, and return the buffer of its outputs."""
        mixed = self._buffer("mixed", heads[2].shape[1])
        constants = torch.stack([-module.a_log.float().exp(), module.dt_bias, skip], dim=1)
        self.blocks.scan(heads, _floats(constants), key_dim, mixed)
        return mixed

    def _add_mlp(self, module: Any, inputs: Tensor) -> Tensor:
        """Add the steps of ``MLP`` before its down projection, and return that projection's input."""
        inner = self._project(module.gate or module.up, inputs, "gate")
        up = None if module.gate is None else self._project(module.up, inputs, "up")
        self.blocks.apply(self._config.activation, inner, inner, times=up)
        return inner

    def _add_experts(self, module: Any, inputs: Tensor) -> Tensor:
        """Add a step that calls the experts' torch module, since routing picks the matmuls at run time."""
        outputs = self._buffer("experts", inputs.shape[1])
        self.blocks.call(functools.partial(_run_module, module, self._dtype, inputs, outputs))
        return outputs

    def _add_output(self, linear: Any, inputs: Tensor, norm: Any, factor: float) -> None:
        """Add steps that add factor · norm(linear(inputs)) to the residual stream.

        ``linear`` and ``norm`` may each be None.
        """
        if linear is not None and linear.bias is None and norm is None and factor == 1:
            self.blocks.multiply(inputs, _weight(linear), self._stream, self._stream)
            return
        term = inputs if linear is None else self._project(linear, inputs, "term")
        self._normalise(norm, term, term)
        self.blocks.apply("scale", term, self._stream, factor=factor, added=self._stream)

    def _project(self, linear: Any, inputs: Tensor, purpose: str) -> Tensor:
        """Add the step of a linear layer, and return the buffer of its outputs."""
        weight = _weight(linear)
        if isinstance(weight, PanelWeight):
            outputs = self._buffer(purpose, weight.num_rows)
        else:
            outputs = self._buffer(
                purpose, (weight if isinstance(weight, Tensor) else weight.values).shape[0]
            )
        bias = getattr(linear, "bias", None)
        self.blocks.multiply(inputs, weight, outputs, None if bias is None else _floats(bias))
        return outputs

    def _normalise(self, norm: Any, inputs: Tensor, outputs: Tensor) -> Tensor:
        """Add the step of a norm and return ``outputs``, or return ``inputs`` if ``norm`` is None."""
        if norm is None:
            return inputs
        bias = _floats(norm.bias) if isinstance(norm, LayerNorm) else None
        self.blocks.normalise(inputs, _norm_weight(norm), self._config.norm_eps, outputs, bias)
        return outputs

    def _scale(self, rows: Tensor, factor: float) -> None:
        if factor != 1:
            self.blocks.apply("scale", rows, rows, factor=factor)


@torch.inference_mode()
def _run_module(module: Any, dtype: torch.dtype, inputs: Tensor, outputs: Tensor, num_tokens: int) -> None:
    outputs[:num_tokens] = module(inputs[None, :num_tokens].to(dtype))[0]


def _look_up(table: Tensor | PanelWeight, rows: list[int]) -> Floats:
    """Return rows of an embedding table as float32."""
    if isinstance(table, PanelWeight):
        return table.rows(np.array(rows)).values()
    if table.dtype == torch.float32:
        return table.numpy()[rows]
    # NumPy has no bfloat16. A bfloat16 value is the upper half of the bits of a float32.
    return (table.view(torch.int16).numpy()[rows].astype(np.int32) << 16).view(np.float32)


def _table(embedding: Any) -> Any:
    """Return the weight of an embedding, which may be quantized."""
    return _weight(embedding.quantised or embedding)


def _weight(layer: Any) -> Any:
    """Return a layer's weight as the kernels read it: in its quantized form, or as a contiguous tensor."""
    if isinstance(layer, QuantisedLinear | QuantisedEmbedding):
        return layer.stored
    return layer.weight.detach().contiguous()


def _norm_weight(norm: Any) -> Tensor:
    """Return the factors by which a norm multiplies its normalised values."""
    weight = _floats(norm.weight)
    return weight + 1 if isinstance(norm, RMSNorm) and norm.adds_one else weight


def _floats(values: Tensor) -> Tensor:
    return values.detach().float().contiguous()


def _make_buffer(num_tokens: int, purpose: str, width: int) -> Tensor:
    return torch.empty(num_tokens, width, dtype=torch.float32)
