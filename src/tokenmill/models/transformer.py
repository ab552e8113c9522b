"""The decoder that training, alignment and inference all use.

By default it is a Llama model (arXiv:2302.13971, section 2.2), with pre-norm, RoPE, grouped-query attention
and SwiGLU. Other families differ only by options of ``TransformerConfig``, and no code here branches on a
family. A block's *mixer* is its attention layer, or the recurrent layer in its place.

Shape letters, used as suffixes:

    B batch   S positions of this call   K positions that can be attended to   H hidden_size   V vocab_size
    N num_heads   KVH num_kv_heads   D head_dim   F intermediate_size

With pipeline parallelism, a ``Transformer`` holds one *chunk* of consecutive layers. With tensor parallelism,
it holds some of the heads, channels and vocabulary rows, and N, KVH, F and V are this rank's numbers. With
sequence parallelism, the residual stream holds S / tp positions, written P.
"""

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.errors import ConfigError, FormatError
from tokenmill.kernels.attention import ScoreOptions, attention
from tokenmill.kernels.attention_masks import SlidingWindow, causal_mask
from tokenmill.kernels.attention_tiled import soft_capped
from tokenmill.kernels.cpu.training_ops import gelu
from tokenmill.kernels.cross_entropy import VocabularyRows, cross_entropy
from tokenmill.kernels.swiglu import swiglu
from tokenmill.models.attention import (
    Attend,
    BlockWrapper,
    ForwardContext,
    KVCache,
    PartRunner,
    SharedKeys,
    WithinDocuments,
    run_part,
    times,
)
from tokenmill.models.experts import Experts
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.models.mtp import MTPLayer
from tokenmill.models.norms import LayerNorm, RMSNorm
from tokenmill.models.parameters import fill_buffers, initialise
from tokenmill.models.per_layer import PerLayerEmbedding, PerLayerInput
from tokenmill.models.recurrent import StateCache
from tokenmill.models.rope import RopeTables, all_tables, query_factors
from tokenmill.models.stage_boundary import StageBoundary
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import Group, World, all_reduce
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.linear import sink_of
from tokenmill.parallel.parts import Chunk, equal_part, vocabulary_part
from tokenmill.parallel.tensor_parallel import (
    ColumnLinear,
    RowLinear,
    VocabularyEmbedding,
    columns,
    enter,
    look_up,
    with_key_group,
    with_sharing,
)

_ACTIVATIONS: Mapping[str, Callable[[Tensor], Tensor]] = {
    "silu": functional.silu,
    "gelu": gelu,
    "gelu_tanh": functools.partial(functional.gelu, approximate="tanh"),
}


class MLP(nn.Module):
    """The MLP of one block, gated or plain. Each tensor parallel rank holds some of its channels."""

    def __init__(self, config: TransformerConfig, layout: Layout) -> None:
        super().__init__()
        self._layout = layout
        self._activation = config.activation
        hidden_size = config.hidden_size
        bias = config.mlp_bias
        channels = equal_part(config.intermediate_size, layout.tp, what="intermediate_size")
        self.gate = ColumnLinear(hidden_size, channels, bias=bias) if config.gated_mlp else None
        self.up = ColumnLinear(hidden_size, channels, bias=bias)
        self.down = RowLinear(channels, hidden_size, layout, bias=bias)

    def forward(self, x_bph: Tensor, *, recompute: PartRunner = run_part) -> Tensor:
        """Apply the MLP to [B, P, H], and return [B, P, H].

        ``recompute`` runs the activation and the down projection.
        """
        layers = (self.up,) if self.gate is None else (self.gate, self.up)
        return recompute(self._activate_and_project, *columns(x_bph, layers, entering=self._layout))

    def _activate_and_project(self, first_bsf: Tensor, up_bsf: Tensor | None = None) -> Tensor:
        """Apply the activation and the down projection. ``first_bsf`` is the gate, or ``up`` without one."""
        activation = _ACTIVATIONS[self._activation]
        if up_bsf is None:
            inner_bsf = activation(first_bsf)
        else:
            is_fused = self._activation == "silu"
            inner_bsf = swiglu(first_bsf, up_bsf) if is_fused else activation(first_bsf) * up_bsf
        result: Tensor = self.down(inner_bsf)
        return result


def _experts(config: TransformerConfig, layout: Layout) -> Experts:
    """Create a block's mixture-of-experts layer, with the factor of its router's logits."""
    assert config.experts is not None
    factor = (config.hidden_size**-0.5 if config.experts_beside_mlp else 1) / config.width_factor
    return Experts(config.hidden_size, config.experts, layout, score_factor=factor)


def _feed_forward(config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
    if custom := config.find_layer("feed_forward"):
        return custom.instantiate(config, layer, layout)
    return _experts(config, layout) if config.has_experts(layer) else MLP(config, layout)


def _add_and_norm(norm: nn.Module, added_bph: Tensor, x_bph: Tensor) -> tuple[Tensor, Tensor]:
    """Add a layer's output to the residual stream, and return the normalised sum and the sum.

    On a CPU, the built-in RMSNorm does both in one kernel.
    """
    if type(norm) is RMSNorm:
        return norm.add(added_bph, x_bph)
    summed_bph = added_bph + x_bph
    return norm(summed_bph), summed_bph


def _norm(config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
    """Create a norm of the residual stream: a custom one, LayerNorm or RMSNorm."""
    if custom := config.find_layer("norm"):
        return custom.instantiate(config, layer, layout)
    if config.norm_kind == "layer":
        return LayerNorm(config.hidden_size, config.norm_eps, layout)
    return RMSNorm(config.hidden_size, config.norm_eps, layout, adds_one=config.norm_adds_one)


class _Embedding(VocabularyEmbedding):
    """The token embedding, with learned position embeddings and per-layer embeddings if there are any."""

    def __init__(self, config: TransformerConfig, layout: Layout) -> None:
        super().__init__(config.vocab_size, config.hidden_size, layout)
        self._factor = config.embedding_factor
        self._num_positions = config.learned_positions
        if self._num_positions:
            self.positions = VocabularyEmbedding(self._num_positions, config.hidden_size, layout)
        self.per_layer = PerLayerEmbedding(config, layout) if config.per_layer_size else None
        self.backward_reads_weights = self.per_layer is not None

    def inputs(self, ids_bs: Tensor, positions_bs: Tensor) -> tuple[Tensor, Tensor | None]:
        """Return the first block's input [B, P, H], and the per-layer inputs of all blocks or None."""
        x_bph = times(self(ids_bs), self._factor)
        if self._num_positions:
            # Callers check the lengths, so the clamp affects only padding and draft tokens.
            x_bph = x_bph + self.positions(positions_bs.clamp(0, self._num_positions - 1))
        if self.per_layer is None:
            return x_bph, None
        per_layer = self.per_layer(ids_bs, x_bph)
        if per_layer.requires_grad and not x_bph.requires_grad:  # the token embedding is frozen, as in LoRA
            x_bph = x_bph.detach().requires_grad_()
        # The view makes the residual stream the last node that is created. Sharded weights are gathered when
        # the backward pass reaches it.
        return x_bph.view_as(x_bph), per_layer


class DecoderBlock(nn.Module):
    """One block: a mixer and then an MLP or experts, each with its norms and a residual connection."""

    scale: Tensor | None
    buffer_value = 1  # the initial value of ``scale`` (see ``models.parameters``)

    def __init__(self, config: TransformerConfig, layer: int, layout: Layout) -> None:
        super().__init__()
        config = config.of_layer(layer)
        mixer = config.mixer_of(layer)
        self._mixer = mixer
        self.mlp: nn.Module | None = None
        self._factor = config.residual_factor
        self._layer = layer
        self._is_parallel = config.parallel_residual
        has_pre_norm = config.norms != "after"
        has_post_norm = config.norms != "before"
        # The attribute names of the mixer and of its pre-norm depend on the kind of mixer.
        setattr(self, mixer.pre_norm_name, _norm(config, layer, layout) if has_pre_norm else None)
        self.add_module(mixer.module_name, mixer.instantiate(config, layer, layout))
        if not config.attends(layer):
            self.attention = None
        self.attention_end_norm = _norm(config, layer, layout) if has_post_norm else None
        if config.has_mlp(layer):
            self.mlp_norm = _norm(config, layer, layout) if has_pre_norm else None
            self.mlp = _feed_forward(config, layer, layout)
            self.mlp_end_norm = _norm(config, layer, layout) if has_post_norm else None
        self._add_extras(config, layer, layout)

    def _add_extras(self, config: TransformerConfig, layer: int, layout: Layout) -> None:
        """Add the optional parts: a dense MLP next to the experts, a per-layer input, and a block scale."""
        self.dense_mlp = (
            MLP(config, layout) if config.experts_beside_mlp and config.has_experts(layer) else None
        )
        if self.dense_mlp is not None:
            self.dense_end_norm = _norm(config, layer, layout)
            self.router_norm = _norm(config, layer, layout)
            self.experts_norm = _norm(config, layer, layout)
            self.experts_end_norm = _norm(config, layer, layout)
        activation = _ACTIVATIONS[config.activation]
        self.per_layer = PerLayerInput(config, layout, activation) if config.per_layer_size else None
        self.register_buffer("scale", torch.ones(1) if config.block_scale else None)

    def forward(self, x_bph: Tensor, call: ForwardContext) -> Tensor:
        """Apply the block to the residual stream [B, P, H].

        The result has the same shape, or is [B, R, H] if ``call.wanted`` selects R positions.
        """
        x_bph = self._add_layers(x_bph, call)
        if self.per_layer is not None:
            input_bpe = call.per_layer_input
            assert input_bpe is not None
            if call.wanted is not None:
                input_bpe = input_bpe[:, call.wanted]
            x_bph = x_bph + self.per_layer(x_bph, input_bpe)
        return x_bph if self.scale is None else x_bph * self.scale

    def _add_layers(self, x_bph: Tensor, call: ForwardContext) -> Tensor:
        """Add the outputs of the mixer and of the MLP or experts to the residual stream."""
        run_mixer = call.recompute_mixer or run_part
        mixed_bph = run_mixer(self._mix, x_bph, call)
        if call.wanted is not None:
            x_bph = x_bph[:, call.wanted]
            mixed_bph = mixed_bph[:, call.wanted]
        mixed_bph = times(mixed_bph, self._factor)
        if self.mlp is None:
            return x_bph + mixed_bph
        # Compute the MLP's input. With a parallel residual, it does not include the mixer's output.
        if self._is_parallel:
            normed_bph = x_bph if self.mlp_norm is None else self.mlp_norm(x_bph)
            x_bph = x_bph + mixed_bph
        elif self.mlp_norm is not None:
            normed_bph, x_bph = _add_and_norm(self.mlp_norm, mixed_bph, x_bph)
        else:
            x_bph = x_bph + mixed_bph
            normed_bph = x_bph

        # Run the MLP or the experts. A custom feed-forward layer does not take the option `recompute`.
        recomputes = call.recompute_activation is not None and isinstance(self.mlp, (MLP, Experts))
        options = {"recompute": call.recompute_activation} if recomputes else {}
        if self.dense_mlp is None:
            added_bph: Tensor = self.mlp(normed_bph, **options)
        else:  # the experts and a dense MLP run side by side, each with its own norms
            routed_bph = self.mlp(self.experts_norm(x_bph), self.router_norm(x_bph), **options)
            added_bph = self.dense_end_norm(self.dense_mlp(normed_bph)) + self.experts_end_norm(routed_bph)
        if self.mlp_end_norm is not None:
            added_bph = self.mlp_end_norm(added_bph)
        return x_bph + times(added_bph, self._factor)

    def _mix(self, x_bph: Tensor, call: ForwardContext) -> Tensor:
        """Return the mixer's output [B, P, H], including the norms before and after it."""
        mixer = self._mixer
        norm = getattr(self, mixer.pre_norm_name)
        normed_bph = x_bph if norm is None else norm(x_bph)
        mixed_bph = mixer.mix(getattr(self, mixer.module_name), normed_bph, call, self._layer)
        return mixed_bph if self.attention_end_norm is None else self.attention_end_norm(mixed_bph)


class Transformer(nn.Module):
    """The decoder, or one rank's shard of it.

    The weights are initialised from seed 0, except on the meta device. Call ``initialise`` for another seed.
    Parameters keep the names that they have in the whole model, whichever layers are local.

    For a config with ``module`` or ``transformers``, the constructor returns a ``whole.model.WholeModel``.

    Without a layout, a tied output layer uses the embedding's weight directly. With a layout, it is a
    separate parameter, ``head.weight``. The two gradients are then summed in the same order for any number of
    ranks, and the two parameters stay equal. For the same reason, the MTP layers of a model with untied
    embeddings read a tied copy of the embedding, ``mtp_embed.weight``. With tied embeddings they read
    ``head.weight``, so no model has more than one copy.

    Attributes:
        config: the model's config.
        layout: this rank's process groups. The default is a single process that does not need to train.
        chunk: the layers that this rank holds. The default is all.
        boundary: the format of the tensor that one chunk passes to the next.
        mtp: the layers of multi-token prediction by depth. Only the chunk with the output layer has any.
        tied: for each tied parameter, the name of the parameter that it copies, which may be on another rank.

    Raises:
        ConfigError: heads, channels or vocabulary cannot be divided among the tensor parallel ranks.
    """

    def __new__(cls, config: TransformerConfig | None = None, *_: object, **__: object) -> "Transformer":
        """Create a ``WholeModel`` instead if the config names a custom module or a transformers model."""
        is_whole = cls is Transformer and config is not None and config.is_whole
        model_class: type[Transformer] = load_with_torch("whole.model").WholeModel if is_whole else cls
        return super().__new__(model_class)

    def __init__(
        self, config: TransformerConfig, layout: Layout | None = None, chunk: Chunk | None = None
    ) -> None:
        super().__init__()
        has_own_head = layout is not None or not config.tied_embeddings
        self.config = config
        self.layout = layout or Layout.alone()
        self.chunk = chunk or Chunk.whole(config.num_layers)
        self.tied: dict[str, str] = {}
        self.boundary = StageBoundary(config, self.layout)
        if self.chunk.has_embedding:
            self.embed = _Embedding(config, self.layout)
        layers = range(self.chunk.first_layer, self.chunk.end_layer)
        self.layers = nn.ModuleDict(
            {str(layer): DecoderBlock(config, layer, self.layout) for layer in layers}
        )
        self.head: ColumnLinear | None = None
        if self.chunk.has_head:
            self.norm = _norm(config, config.num_layers, self.layout)
            self._rows = vocabulary_part(config.vocab_size, self.layout.tp)
        if self.chunk.has_head and (has_own_head or not self.chunk.has_embedding):
            self._add_head()
        self.mtp = nn.ModuleList()
        self.mtp_embed: VocabularyEmbedding | None = None
        if self.chunk.has_head and config.num_mtp_layers:
            self._add_mtp(has_own_embedding=layout is not None or not self.chunk.has_embedding)
        if not any(parameter.is_meta for parameter in self.parameters()):
            initialise(self, seed=0)

    def _add_head(self) -> None:
        self.head = ColumnLinear(self.config.hidden_size, self._rows)
        if self.config.tied_embeddings:
            self.tied["head.weight"] = "embed.weight"
            self.head.placements["weight"] = replace(self.head.placements["weight"], is_owner=False)

    def _add_mtp(self, *, has_own_embedding: bool) -> None:
        config = self.config
        for layer in config.mtp_layers:
            block = DecoderBlock(config.with_mtp_blocks, layer, self.layout)
            build_norm = functools.partial(_norm, config, layer, self.layout)
            self.mtp.append(MTPLayer(config.hidden_size, block, build_norm, self.layout))
        if has_own_embedding and not config.tied_embeddings:
            self.mtp_embed = VocabularyEmbedding(config.vocab_size, config.hidden_size, self.layout)
            self.tied["mtp_embed.weight"] = "embed.weight"
            placements = self.mtp_embed.placements
            placements["weight"] = replace(placements["weight"], is_owner=False)

    def share_tied(self) -> None:
        """Make a tied copy of the embedding share the embedding's memory, if this rank holds both.

        Call this once the model is on its device, because moving it gives every parameter its own memory.
        """
        if self.tied and self.chunk.has_embedding and self.head is not None:
            for name in self.tied:
                self.get_parameter(name).data = self.embed.weight.data

    @property
    def head_weight(self) -> Tensor:
        """Weight of the output layer, [V, H]."""
        return self.embed.weight if self.head is None else self.head.weight

    @property
    def head_rows(self) -> VocabularyRows | None:
        """This rank's rows of the output layer, or None if the vocabulary is not sharded."""
        if self.layout.tp.size == 1:
            return None
        reduce = functools.partial(_reduce, self.layout.tp)
        return VocabularyRows(first=self._rows.start, vocab_size=self.config.vocab_size, reduce=reduce)

    def forward(
        self,
        inputs: Tensor,
        *,
        positions: Tensor | None = None,
        mask: Tensor | None = None,
        attend: Attend | tuple[Attend, Attend] | None = None,
        cache: KVCache | None = None,
        rope: tuple[RopeTables, RopeTables] | None = None,
        through: BlockWrapper | None = None,
    ) -> Tensor:
        """Run the local blocks, and return their hidden states.

        In the chunk that has the output layer, the final norm and the logit scale are applied too. ``logits``
        and ``loss`` apply the output layer itself.

        Args:
            inputs: token ids [B, S] int64, or the output of the previous chunk.
            positions: [B, S] or [1, S] int64. None means 0 … S-1. Required with a cache or context
                parallelism.
            mask: [B, 1, S, K] bool, True where a query may attend. None means causal, with the last query
                aligned with the last key.
            attend: an attention function to use instead of ``mask``. Required with context parallelism,
                where keys are on other ranks. With a sliding window it is a pair: (full, windowed).
            cache: the keys and values of earlier positions.
            rope: the result of ``all_tables`` for the positions. If None, it is computed in every call.
            through: a wrapper for the call of each block.

        Returns:
            [B, P, H], or [B, P, boundary.width] in a chunk without the output layer.

        Raises:
            ConfigError: a model with recurrent layers got a plain KV cache or a mask, or the sequences are
                longer than the model's learned positions.
        """
        _check_recurrent(self.config, cache, mask)
        assert positions is not None or (cache is None and self.layout.cp.size == 1)
        assert attend is not None or self.layout.cp.size == 1
        assert attend is None or mask is None
        if attend is None:
            attend = self._attention_functions(positions, mask, is_cached=cache is not None)
        if positions is None:
            self.config.check_seq_len(self._seq_len(inputs), where="seq_len", fix="use shorter sequences")
            positions = torch.arange(self._seq_len(inputs), device=inputs.device)[None]

        # Embed the tokens, or unpack the output of the previous pipeline stage.
        shared_keys: SharedKeys = {}
        if self.chunk.has_embedding:
            x_bph, per_layer = self.embed.inputs(inputs, positions)
        else:
            x_bph, per_layer, shared_keys = self.boundary.unpack(inputs, self.chunk.first_layer)

        # Run the blocks, with the values that they all share.
        call = self.build_context(x_bph, positions=positions, attend=attend, cache=cache, rope=rope)
        call.shared_keys.update(shared_keys)
        layer_inputs = () if per_layer is None else torch.split(per_layer, self.config.per_layer_size, dim=-1)
        for layer, block in enumerate(self.layers.values(), start=self.chunk.first_layer):
            if layer_inputs:
                call = replace(call, per_layer_input=layer_inputs[layer])
            x_bph = block(x_bph, call) if through is None else through(block, x_bph, call)
        if not self.chunk.has_head:
            return self.boundary.pack(x_bph, per_layer, call.shared_keys)
        return times(self.norm(x_bph), self.config.output_factor)

    def build_context(
        self,
        x_bph: Tensor,
        *,
        positions: Tensor | None = None,
        mask: Tensor | None = None,
        attend: Attend | tuple[Attend, Attend] | None = None,
        cache: KVCache | None = None,
        rope: tuple[RopeTables, RopeTables] | None = None,
    ) -> ForwardContext:
        """Return the values that all blocks share in a pass over the residual stream ``x_bph``.

        The options are those of ``forward``.
        """
        if attend is None:
            attend = self._attention_functions(positions, mask, is_cached=cache is not None)
        if positions is None:
            seq_len = x_bph.shape[1] * (self.layout.tp.size if self.layout.sequence_parallel else 1)
            positions = torch.arange(seq_len, device=x_bph.device)[None]
        return ForwardContext(
            rope=rope or all_tables(self.config, positions, x_bph.dtype),
            attend=attend if isinstance(attend, tuple) else (attend, attend),
            cache=cache,
            query_factors=query_factors(self.config, positions, x_bph.dtype),
            document_positions=positions if isinstance(attend, WithinDocuments) else None,
        )

    def forward_mtp(
        self,
        depth: int,
        hidden: Tensor,
        next_ids: Tensor,
        call: ForwardContext,
        through: BlockWrapper | None = None,
    ) -> Tensor:
        """Run one MTP layer, in the chunk with the output layer.

        Args:
            depth: the index of the MTP layer, from 0. In a KV cache, its block is layer num_layers + depth.
            hidden: [B, P, H], the result of ``forward`` at depth 0, and otherwise of the previous depth.
            next_ids: [B, S] int64, the tokens that ``hidden`` predicts.
            call: the result of ``build_context``, with the positions of ``hidden``.
            through: a wrapper for the call of the block.

        Returns:
            [B, P, H], from which ``logits`` and ``loss`` predict the tokens that follow ``next_ids``.
        """
        factor = self.config.output_factor
        embedded = times(self._embed_for_mtp(next_ids), self.config.embedding_factor)
        return times(self.mtp[depth](embedded, times(hidden, 1 / factor), call, through), factor)

    def _embed_for_mtp(self, ids: Tensor) -> Tensor:
        """Look up tokens in this chunk's tied copy of the embedding, or else in the embedding itself."""
        if "head.weight" in self.tied:
            return look_up(ids, self.head_weight, self._rows, self.layout)
        embedded: Tensor = self.embed(ids) if self.mtp_embed is None else self.mtp_embed(ids)
        return embedded

    def _attention_functions(
        self, positions: Tensor | None, mask: Tensor | None, *, is_cached: bool
    ) -> tuple[Attend, Attend]:
        """Return the attention functions for full-attention blocks and for sliding-window blocks."""
        full = functools.partial(attention, mask=mask)
        window = self.config.sliding_window
        if not window:
            return full, full
        # With a cache, or without explicit positions, the window is measured by the order of the keys.
        # Otherwise it is measured by the given positions.
        uses_key_order = is_cached or positions is None
        if uses_key_order and mask is None:
            return full, functools.partial(attention, mask=SlidingWindow(window))
        if uses_key_order:
            return full, functools.partial(_attend_cached, mask=mask, window=window)
        assert positions is not None
        return full, functools.partial(attention, mask=_windowed(mask, positions, window))

    def _seq_len(self, inputs: Tensor) -> int:
        """Return the full sequence length S, even if ``inputs`` is sharded by sequence parallelism."""
        is_sharded = self.layout.sequence_parallel and not self.chunk.has_embedding
        return inputs.shape[1] * (self.layout.tp.size if is_sharded else 1)

    def loss(self, hidden: Tensor, labels: Tensor, *, z_loss: float = 0.0) -> Tensor:
        """Return the summed negative log-likelihood of the labels, in the chunk with the output layer.

        Args:
            hidden: [B, P, H], the result of ``forward``.
            labels: [B, S] int64, with ``IGNORED`` at positions that are excluded from the loss.
            z_loss: as in ``cross_entropy``.

        Returns:
            A scalar in at least float32, equal on all tensor parallel ranks.
        """
        return self.loss_of_rows(enter(hidden, self.layout).flatten(0, 1), labels.flatten(), z_loss=z_loss)

    def loss_of_rows(self, hidden_th: Tensor, labels_t: Tensor, *, z_loss: float = 0.0) -> Tensor:
        """Compute ``loss`` for hidden states [T, H] that have already entered the tensor parallel region."""
        hidden_th, weight = self.head_operands(hidden_th)
        sink = sink_of(weight)
        return cross_entropy(
            hidden_th,
            weight,
            labels_t,
            z_loss=z_loss,
            rows=self.head_rows,
            soft_cap=self.config.logit_soft_cap,
            claim_gradient=sink.claim if sink else None,
        )

    def head_operands(self, hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Return the hidden states and the weight whose matmul gives the logits, for fused losses."""
        return hidden, self.head_weight

    def take_own_losses(self) -> dict[str, Tensor]:
        """Return the auxiliary losses of the last pass that the trainer must add to its loss.

        This class has none, because its experts attach their losses to the backward pass themselves.
        """
        return {}

    def logits(self, hidden: Tensor) -> Tensor:
        """Return the logits [..., V] of hidden states [..., H], for this rank's part of the vocabulary.

        They have the model's dtype.
        """
        cap = self.config.logit_soft_cap
        logits = functional.linear(hidden, self.embed.weight) if self.head is None else self.head(hidden)
        return soft_capped(logits, cap) if cap else logits

    @classmethod
    def from_tensors(cls, config: TransformerConfig, tensors: Mapping[str, Tensor]) -> "Transformer":
        """Build a decoder that uses the given tensors as its weights, without copying them.

        Missing buffers get their initial values.

        Raises:
            FormatError: a name or a shape does not match the config.
        """
        with torch.device("meta"):
            model = cls(config)
        device = next((value.device for value in tensors.values()), torch.device("cpu"))
        fill_buffers(model, device)
        state_dict = model.state_dict()
        buffers = dict(model.named_buffers())
        missing_buffers = {
            name: buffers[name] for name in state_dict if name in buffers and name not in tensors
        }
        try:
            model.load_state_dict({**tensors, **missing_buffers}, assign=True)
        except RuntimeError as error:
            raise FormatError(
                "the weights do not match the model", where="Transformer", got=str(error)
            ) from error
        return model


def with_shared_parts(layout: Layout, world: World, config: TransformerConfig) -> Layout:
    """Add to a layout the groups of ranks that share a KV head or a recurrent layer's keys.

    This is a collective operation.
    """
    layout = with_key_group(layout, world, config.num_kv_heads)
    if config.full_num_kv_heads:
        layout = with_sharing(layout, world, "full_kv", config.full_num_kv_heads)
    if config.recurrent:
        for name, num_heads in config.recurrent.shared_heads.items():
            layout = with_sharing(layout, world, name, num_heads)
    return layout


def _reduce(group: Group, tensor: Tensor, operation: str) -> Tensor:
    return all_reduce(tensor, group, operation=operation)


def _windowed(mask: Tensor | None, positions: Tensor, window: int) -> Tensor | None:
    """Restrict a mask to the sliding window. A mask of None means causal."""
    seq_len = positions.shape[1]
    if not window or seq_len <= window:
        return mask
    mask = causal_mask(seq_len, seq_len, positions.device) if mask is None else mask
    return mask & (positions[:, None, :, None] - positions[:, None, None, :] < window)


def _check_recurrent(config: TransformerConfig, cache: KVCache | None, mask: Tensor | None) -> None:
    """Raise ConfigError if a model with recurrent layers gets a mask, or a cache without states."""
    if not config.mixer_fields:
        return
    if mask is None and (cache is None or isinstance(cache, StateCache)):
        return
    assert config.recurrent is not None
    raise ConfigError(
        f"{config.recurrent.title} supports neither an attention mask nor a plain KV cache",
        where=config.mixer_fields[0],
        expected="no mask, and either no cache or one that keeps recurrent states",
        got="a cache" if mask is None else "a mask",
        fix="score continuations of one token, or one sequence at a time",
    )


def _attend_cached(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    options: ScoreOptions | None = None,
    *,
    mask: Tensor | None,
    window: int,
) -> Tensor:
    """Compute sliding-window attention under a mask, for keys in order that end at the last query."""
    num_queries = query.shape[2]
    num_keys = key.shape[2]
    if num_keys > window:
        positions = torch.arange(num_keys, device=query.device)
        mask = causal_mask(num_queries, num_keys, query.device) if mask is None else mask
        mask = mask & (positions[-num_queries:, None] - positions < window)
    return attention(query, key, value, mask, options)
