"""``TransformerConfig``, which describes a decoder's architecture, and the numbers derived from it.

All model families are expressed as values of this one config. It also counts parameters and FLOPs, and
``check_tensor_parallel`` checks whether a model can be sharded. Importing this module does not import torch,
so planning can use it.

A *mixer* is a block's attention layer, or the recurrent layer in its place. A *whole* model is not built from
tokenmill's blocks: it is a custom module, or is run by transformers.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, cast

from tokenmill.config.values import added
from tokenmill.errors import ConfigError
from tokenmill.models.config_checks import check_config
from tokenmill.models.layer_configs import ExpertsConfig, LatentConfig
from tokenmill.models.layers.attention import AttentionMixer, LatentMixer
from tokenmill.models.layers.delta_net import DeltaNetConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.layers.named import BASES, NamedLayer, find_layer
from tokenmill.models.layers.protocol import Layer, Mixer, load_with_torch
from tokenmill.models.whole.kinds import OUTSIDE_BLOCKS, TracedBlock, TransformersModel, WholeKind
from tokenmill.parallel.parts import RankOf, equal_part, key_part, vocabulary_part

_NESTED = {
    "experts": ExpertsConfig,
    "mamba": MambaConfig,
    "latent": LatentConfig,
    "delta_net": DeltaNetConfig,
    "transformers": TransformersModel,
}
"""The class of each field that holds a nested config."""
_MIXER_FIELDS = ("delta_net", "mamba", "mixer")
_ATTENTION = AttentionMixer()
_LISTS = ("attention_layers", "full_layers", "no_rope_layers", "rope_short_factors", "rope_long_factors")
"""The fields that hold tuples. They may be given as lists."""


@dataclass(frozen=True, kw_only=True)
class TransformerConfig:
    """The architecture of a decoder. The defaults give a Llama model, and the options other families."""

    vocab_size: int
    """Number of token ids."""
    hidden_size: int
    """Width of the residual stream."""
    num_layers: int
    """Number of blocks."""
    num_heads: int
    """Number of query heads in each block."""
    num_kv_heads: int
    """Number of key and value heads in each block. It must divide num_heads."""
    head_dim: int
    """Width of an attention head. It must be even."""
    intermediate_size: int
    """Hidden width of the MLP. 0 means no MLP, as in a pure Mamba-2 model."""
    norm_eps: float = 1e-5
    """Epsilon that each norm adds to the mean of squares."""
    tied_embeddings: bool = True
    """Whether the output layer uses the embedding's weight."""
    qkv_bias: bool = False
    """Whether the query, key and value projections have a bias, as in Qwen2."""
    output_bias: bool = False
    """Whether the output projection of attention has a bias."""
    mlp_bias: bool = False
    """Whether the linear layers of the MLP have a bias."""
    gated_mlp: bool = added(True)
    """Whether the MLP is down(activation(gate(x)) · up(x)), or down(activation(up(x))) as in GPT-2."""
    norms: Literal["before", "after", "both"] = "before"
    """Position of the norms relative to attention and the MLP.

    Llama has them before, OLMo 2 after (arXiv:2501.00656, section 3.1), and Gemma 2 both.
    """
    norm_adds_one: bool = False
    """Whether norms scale by 1 + weight, as in Gemma."""
    norm_kind: Literal["rms", "layer"] = added("rms")
    """The norm of the residual stream: RMSNorm, or LayerNorm with a bias as in GPT-2."""
    parallel_residual: bool = added(False)
    """Whether attention and the MLP both read the block's input.

    GPT-NeoX does this (arXiv:2204.06745, section 2.1.2).
    """
    qk_norm: Literal["none", "head", "all"] = "none"
    """Normalisation of queries and keys: of each head as in Qwen3, or of all heads together as in OLMo 2."""
    value_norm: bool = added(False)
    """Whether each value head is normalised, without a weight, as in Gemma 4."""
    activation: Literal["silu", "gelu_tanh", "gelu"] = "silu"
    """Activation of the MLP. gelu_tanh is the tanh approximation of GELU, as in Gemma."""
    attention_scale: float = 0.0
    """Factor of the attention scores. 0 means 1 / √head_dim."""
    attention_soft_cap: float = 0.0
    """Soft cap c of the attention scores, which turns s into c tanh(s / c). 0 means no cap.

    Gemma 2 uses this (arXiv:2408.00118, section 2).
    """
    attention_sinks: bool = False
    """Whether each head has an attention sink: an extra key with a learned score and no value (gpt-oss)."""
    attention_gate: bool = added(False)
    """Whether attention's output is scaled by a sigmoid gate from the query projection, as in Qwen3.5."""
    latent: LatentConfig | None = None
    """Sizes of multi-head latent attention, as in DeepSeek-V3. None means ordinary attention."""
    logit_soft_cap: float = 0.0
    """Soft cap c of the logits, which turns s into c tanh(s / c). 0 means no cap."""
    embedding_factor: float = 1.0
    """Factor by which the embeddings are multiplied."""
    residual_factor: float = 1.0
    """Factor by which each layer's output is multiplied before it is added to the residual stream."""
    block_scale: bool = added(False)
    """Whether each block ends by scaling the residual stream by a stored, untrained factor (Gemma 4)."""
    per_layer_size: int = added(0)
    """Width of each block's per-layer embedding (PLE), as in Gemma 4 E2B. 0 means none."""
    logit_divisor: float = 1.0
    """Divisor of the logits."""
    sliding_window: int = 0
    """Number of keys that a query may attend to, including its own. 0 means no sliding window."""
    full_layers: tuple[int, ...] = ()
    """The blocks that use full attention instead of the sliding window, numbered from 0."""
    full_head_dim: int = added(0)
    """Width of a head in full_layers, as in Gemma 4. 0 means head_dim."""
    full_num_kv_heads: int = added(0)
    """Number of key and value heads in full_layers. 0 means num_kv_heads."""
    full_keys_as_values: bool = added(False)
    """Whether the key projection also gives the values in full_layers, as in Gemma 4 31B."""
    num_shared_kv_layers: int = added(0)
    """Number of final blocks that reuse an earlier block's keys and values, as in Gemma 4 E2B.

    Each uses those of the last block before them that has the same window, and so shares its KV cache.
    """
    shared_kv_mlp_factor: int = added(1)
    """Width of the MLP in the blocks that reuse keys and values, in multiples of intermediate_size."""
    no_rope_layers: tuple[int, ...] = ()
    """The blocks that do not use RoPE, as in SmolLM3."""
    learned_positions: int = added(0)
    """Number of learned position embeddings, as in GPT-2. 0 means RoPE.

    Learned positions replace RoPE, and limit the sequence length.
    """
    rope_dim: int = 0
    """Number of a head's dims that RoPE rotates, taken from the start of each half. 0 means all."""
    window_rope_theta: float = 0.0
    """RoPE base of the sliding-window blocks, used without scaling. 0 means the same RoPE in all blocks."""
    rope_theta: float = 10_000.0
    """The base θ of RoPE's wavelengths."""
    rope_scaling: str = "none"
    """Method that scales RoPE for sequences longer than in training.

    none scales nothing. linear scales all wavelengths equally. llama3 scales only the long ones. yarn does so
    too, and also sharpens attention. longrope has a factor for each wavelength, which depends on the sequence
    length. proportional is like linear, but rope_dim keeps the first pairs of a whole head's wavelengths, as
    in Gemma 4.
    """
    rope_factor: float = 1.0
    """Factor by which RoPE scaling stretches the longest wavelengths."""
    rope_original_seq_len: int = 0
    """Sequence length before RoPE scaling, for llama3, yarn and longrope."""
    rope_short_factors: tuple[float, ...] = ()
    """With longrope, the scaling factor of each rotary pair in sequences up to rope_original_seq_len."""
    rope_long_factors: tuple[float, ...] = ()
    """With longrope, the scaling factor of each rotary pair at all positions of longer sequences."""
    rope_min_turns: float = 1.0
    """RoPE wavelengths that make fewer turns than this in rope_original_seq_len are fully scaled."""
    rope_max_turns: float = 4.0
    """RoPE wavelengths that make more turns than this in rope_original_seq_len are not scaled."""
    rope_magnitude: float = 0.0
    """Factor of RoPE's cosines and sines, with yarn or longrope.

    0 means 0.1 ln(rope_factor) + 1 with yarn, and √(1 + ln(rope_factor) / ln(rope_original_seq_len)) with
    longrope.
    """
    rope_truncate: bool = True
    """With yarn, whether the bounds of the scaled wavelengths are rounded outwards to whole pairs."""
    rope_score_mscale: float = 0.0
    """YaRN's m in DeepSeek-V3: attention scores are multiplied by (0.1 m ln(rope_factor) + 1)².

    0 turns this off.
    """
    query_growth: float = added(0.0)
    """Growth β of the queries with their position, as in Ministral 3. 0 turns it off.

    A query at position p is multiplied by 1 + β ln(1 + ⌊p / rope_original_seq_len⌋).
    """
    experts: ExpertsConfig | None = None
    """Options of a mixture of experts that replaces the MLP. None means a dense model."""
    num_dense_layers: int = 0
    """Number of first blocks that have a dense MLP instead of experts."""
    experts_beside_mlp: bool = added(False)
    """Whether blocks with experts also keep their dense MLP, as in Gemma 4 26B.

    The two outputs are normalised separately and added.
    """
    mamba: MambaConfig | None = None
    """Options of Mamba-2 layers that replace attention."""
    delta_net: DeltaNetConfig | None = added(None)  # noqa: RUF009 - it gives a field
    """Options of Gated DeltaNet layers, a linear attention that replaces attention, as in Qwen3.5."""
    mixer: Mapping[str, Any] | None = added(None)
    """A custom ``Mixer`` that replaces attention, written as {kind: MODULE.CLASS, OPTION: VALUE}."""
    feed_forward: Mapping[str, Any] | None = added(None)
    """A custom ``FeedForward`` that replaces the MLP, written as {kind: MODULE.CLASS, OPTION: VALUE}."""
    norm: Mapping[str, Any] | None = added(None)
    """A custom ``Norm`` for the residual stream, written as {kind: MODULE.CLASS, OPTION: VALUE}."""
    module: Mapping[str, Any] | None = added(None)
    """A custom ``nn.Module`` that is the whole model, written as {kind: MODULE.CLASS, OPTION: VALUE}.

    Its constructor gets the sizes of this config.
    """
    transformers: TransformersModel | None = added(None)  # noqa: RUF009 - it gives a field
    """Describes a model that the transformers library runs. An import sets this, along with the sizes."""
    attention_layers: tuple[int, ...] = ()
    """The blocks that keep attention in a hybrid model with mamba, delta_net or mixer, numbered from 0."""
    num_mtp_layers: int = added(0)
    """Depth of multi-token prediction (MTP), as in DeepSeek-V3. 0 means none.

    Each depth has one more block, which predicts one token further ahead. The block has full attention, and
    experts if the model's last block has them.
    """
    mup_base_hidden_size: int = 0
    """Base width of muP (arXiv:2203.03466), at which hyperparameters were tuned. 0 turns muP off.

    At this width, muP equals the standard parametrisation. All inner widths are assumed to grow in proportion
    to hidden_size.
    """
    mup_base_head_dim: int = 0
    """With muP, head_dim at the base width. 0 means this model's head_dim, so wider means more heads."""
    init: Literal["gpt2", "unscaled", "zero_outputs"] = added("gpt2")
    """Scheme for the initial weights.

    With gpt2, matrices have the standard deviation init_std, divided by √(2·num_layers) if they write to the
    residual stream. With unscaled, none is divided. With zero_outputs, embeddings have unit variance,
    matrices are scaled by their fan-in, and the output layer and all matrices that write to the residual
    stream are zero. zero_outputs needs untied embeddings.
    """
    init_std: float | None = added(None)
    """Standard deviation of the normal distribution of the initial matrices.

    None means 0.02, truncated at three standard deviations, which makes it 1.3 % narrower.
    """
    model_type: str = added("", compare=False)
    """The transformers family that the model came from. An import sets this.

    Exports and adapters use that family's names as long as it can express the other options. This changes no
    computation, so comparisons of configs ignore it.
    """

    def __post_init__(self) -> None:
        for name, kind in _NESTED.items():
            value: Any = getattr(self, name)
            if isinstance(value, Mapping):  # plain values, as a checkpoint stores them
                object.__setattr__(self, name, kind(**value))
        for name in _LISTS:
            object.__setattr__(self, name, tuple(getattr(self, name)))
        for name, values in self.named_layers.items():
            object.__setattr__(self, name, NamedLayer.checked(values, name))
        check_config(self)

    def check_seq_len(self, seq_len: int, *, where: str, fix: str) -> None:
        """Raise ConfigError if a sequence is longer than the learned position embedding."""
        if 0 < self.learned_positions < seq_len:
            raise ConfigError(
                "the model has no position embeddings for sequences of this length",
                where=where,
                expected=f"at most {self.learned_positions} tokens",
                got=str(seq_len),
                fix=fix,
            )

    @property
    def width_factor(self) -> float:
        """The width multiplier k of muP, or 1 without muP."""
        return self.hidden_size / self.mup_base_hidden_size if self.mup_base_hidden_size else 1.0

    @property
    def mup_score_factor(self) -> float:
        """The muP factor of the attention scores, which changes their divisor from √D to D / √(base D)."""
        base = self.mup_base_head_dim if self.mup_base_hidden_size else 0
        return math.sqrt(base / self.head_dim) if base else 1.0

    @property
    def score_factor(self) -> float:
        """The factor by which attention scores are multiplied, in addition to 1 / √D."""
        factor = self.attention_scale * math.sqrt(self.head_dim) if self.attention_scale else 1.0
        if self.rope_score_mscale:
            factor *= (0.1 * self.rope_score_mscale * math.log(self.rope_factor) + 1) ** 2
        return self.mup_score_factor * factor

    @property
    def has_score_options(self) -> bool:
        """Whether attention has a soft cap or sinks."""
        return self.attention_soft_cap > 0 or self.attention_sinks

    @property
    def output_factor(self) -> float:
        """The factor by which the output layer's input is multiplied."""
        return 1 / (self.width_factor * self.logit_divisor)

    def window(self, layer: int) -> int:
        """Return the size of a block's sliding window, or 0 if the block has full attention."""
        return 0 if layer in self.full_layers else self.sliding_window

    def of_layer(self, layer: int) -> "TransformerConfig":
        """Return this config with the head_dim, num_kv_heads and intermediate_size of one block."""
        sizes: dict[str, Any] = {}
        if layer in self.full_layers:
            sizes = {"head_dim": self.full_head_dim, "num_kv_heads": self.full_num_kv_heads}
        if self.shared_kv_mlp_factor > 1 and self.shares_kv(layer):
            sizes["intermediate_size"] = self.shared_kv_mlp_factor * self.intermediate_size
            sizes["shared_kv_mlp_factor"] = 1
        sizes = {name: size for name, size in sizes.items() if size}  # 0 means the model's ordinary size
        return replace(self, **sizes) if sizes else self

    def block_kind(self, layer: int) -> tuple[int, ...]:
        """Return a key that is equal for blocks whose parameters have the same shapes."""
        if self.is_whole:
            return self.attends(layer), load_with_torch("whole.trace").list_block_kinds(self)[layer]
        full_layers_differ = self.full_head_dim or self.full_num_kv_heads or self.full_keys_as_values
        kind = (self.attends(layer), self.has_experts(layer))
        if not (full_layers_differ or self.num_shared_kv_layers):
            return kind
        is_differing_full_layer = bool(full_layers_differ) and layer in self.full_layers
        return *kind, self.shares_kv(layer), is_differing_full_layer

    def shares_kv(self, layer: int) -> bool:
        """Return whether a block reuses the keys and values of an earlier block."""
        return layer >= self.num_layers - self.num_shared_kv_layers

    def kv_source(self, layer: int) -> int:
        """Return the index of the block that computes a block's keys and values, or -1 if none does."""
        if not self.shares_kv(layer):
            return layer
        computing_layers = range(self.num_layers - self.num_shared_kv_layers)
        same_window = (source for source in computing_layers if self.window(source) == self.window(layer))
        return max(same_window, default=-1)

    @property
    def kv_sources(self) -> list[int]:
        """The blocks whose keys and values are reused by later blocks."""
        sharing_layers = range(self.num_layers - self.num_shared_kv_layers, self.num_layers)
        return sorted(set(map(self.kv_source, sharing_layers)))

    def kv_matrices(self, layer: int) -> tuple[str, ...]:
        """Return which of the projections "key" and "value" a block's attention has."""
        if self.shares_kv(layer):
            return ()
        return ("key",) if self.full_keys_as_values and layer in self.full_layers else ("key", "value")

    @property
    def boundary_size(self) -> int:
        """Number of values per token that a pipeline stage sends to the next."""
        shared_kv_size = sum(
            2 * source.num_kv_heads * source.head_dim for source in map(self.of_layer, self.kv_sources)
        )
        return self.hidden_size + self.num_layers * self.per_layer_size + shared_kv_size

    def rotates(self, layer: int) -> bool:
        """Return whether a block uses RoPE."""
        return not self.learned_positions and layer not in self.no_rope_layers

    @property
    def mtp_layers(self) -> range:
        """The layer numbers of the MTP blocks, which follow those of the decoder's blocks."""
        return range(self.num_layers, self.num_layers + self.num_mtp_layers)

    @property
    def with_mtp_blocks(self) -> "TransformerConfig":
        """A config without MTP in which the blocks ``mtp_layers`` describe this model's MTP blocks.

        Use it only for questions about those blocks.
        """
        layers = self.mtp_layers
        uses_rope = any(self.rotates(layer) for layer in range(self.num_layers) if self.attends(layer))
        return replace(
            self,
            num_layers=layers.stop,
            num_mtp_layers=0,
            full_layers=(*self.full_layers, *layers) if self.sliding_window else (),
            attention_layers=(*self.attention_layers, *layers) if self.mixer_fields else (),
            no_rope_layers=() if uses_rope else tuple(layers),
            num_dense_layers=self.num_dense_layers if self.has_experts(self.num_layers - 1) else layers.stop,
            num_shared_kv_layers=0,
            per_layer_size=0,
        )

    @property
    def tied_copy(self) -> str | None:
        """The name of the parameter that is a copy of the embedding in a training run, if there is one."""
        if self.tied_embeddings:
            return "head.weight"
        return "mtp_embed.weight" if self.num_mtp_layers else None

    @property
    def named_layers(self) -> dict[str, Mapping[str, Any]]:
        """The class name and options of each custom layer, by config field. The classes are not imported."""
        return {name: values for name in BASES if (values := getattr(self, name)) is not None}

    def find_layer(self, name: str) -> Layer | None:
        """Return the custom layer that the field ``name`` describes, or None if it is not set.

        Raises:
            ConfigError: the layer's class is missing or not allowed.
        """
        values = getattr(self, name)
        return None if values is None else find_layer(name, values)

    @property
    def custom_layers(self) -> list[Layer]:
        """The custom mixer, feed-forward and norm, as far as they are set.

        Raises ConfigError if the class of one is missing or not allowed.
        """
        return [find_layer(name, values) for name, values in self.named_layers.items() if name != "module"]

    @property
    def is_whole(self) -> bool:
        """Whether a custom module or transformers computes the whole model. This imports neither."""
        return self.module is not None or self.transformers is not None

    @property
    def whole(self) -> WholeKind | None:
        """The custom module or transformers model, or None. Raises ConfigError like ``find_layer``."""
        return self.transformers or cast("WholeKind | None", self.find_layer("module"))

    @property
    def mixer_fields(self) -> list[str]:
        """The names of the set fields that replace attention by another mixer.

        A valid config has at most one.
        """
        return [name for name in _MIXER_FIELDS if getattr(self, name) is not None]

    @property
    def recurrent(self) -> Mixer | None:
        """The mixer that keeps a state per sequence instead of a KV cache, or None."""
        if (whole := self.whole) is not None:
            return None if whole.takes_attention else whole
        return self.mamba or self.delta_net or cast("Mixer | None", self.find_layer("mixer"))

    @property
    def attention_mixer(self) -> AttentionMixer:
        """The mixer of the blocks that have attention: ordinary or latent attention."""
        return _ATTENTION if self.latent is None else LatentMixer(latent=self.latent)

    def mixer_of(self, layer: int) -> Mixer:
        """Return the mixer of a block."""
        if self.is_whole:
            return TracedBlock(layer=layer)
        recurrent = None if self.attends(layer) else self.recurrent
        return recurrent or self.attention_mixer

    @property
    def all_layers(self) -> list[Layer]:
        """All kinds of layer: attention, and any recurrent mixer, custom feed-forward and custom norm."""
        if self.is_whole:
            return [TracedBlock(layer=None)]
        optional_layers = (self.recurrent, self.find_layer("feed_forward"), self.find_layer("norm"))
        return [self.attention_mixer, *filter(None, optional_layers)]

    @property
    def is_quantisable(self) -> bool:
        """Whether the weights of all blocks can be quantised."""
        is_dense = self.experts is None and self.feed_forward is None and not self.is_whole
        return is_dense and (self.recurrent is None or self.recurrent.is_quantisable)

    def attends(self, layer: int) -> bool:
        """Return whether a block has attention, and not a recurrent layer."""
        if self.is_whole:
            return self.recurrent is None
        return not self.mixer_fields or layer in self.attention_layers

    def has_experts(self, layer: int) -> bool:
        """Return whether a block has a mixture of experts in place of the MLP."""
        return self.experts is not None and layer >= self.num_dense_layers

    def has_mlp(self, layer: int) -> bool:
        """Return whether a block has an MLP or experts."""
        if self.is_whole:  # the blocks of a whole model are not split into a mixer and an MLP
            return False
        return self.has_experts(layer) or self.intermediate_size > 0 or self.feed_forward is not None

    @property
    def switch_len(self) -> int:
        """The sequence length beyond which LongRoPE uses its long factors, or 0 without LongRoPE."""
        return self.rope_original_seq_len if self.rope_scaling == "longrope" else 0

    @property
    def num_parameters(self) -> int:
        """The number of parameters. A tied embedding counts once."""
        if self.is_whole:
            return int(load_with_torch("whole.trace").list_shapes(self).num_parameters)
        embeddings = self.vocab_size * self.hidden_size * (1 if self.tied_embeddings else 2)
        blocks = sum(self.of_layer(layer)._block_parameters(layer) for layer in range(self.num_layers))
        others = self.num_input_parameters + self._norm_parameters + self.num_mtp_parameters
        return embeddings + blocks + others

    @property
    def num_mtp_parameters(self) -> int:
        """The number of parameters of the MTP layers: a block, a projection and three norms for each."""
        if not self.num_mtp_layers:
            return 0
        layer = self.num_layers
        block = self.with_mtp_blocks.of_layer(layer)._block_parameters(layer)
        return self.num_mtp_layers * (block + 2 * self.hidden_size**2 + 3 * self._norm_parameters)

    @property
    def num_input_parameters(self) -> int:
        """The number of parameters of the position embedding and the per-layer embeddings."""
        # Per channel: an embedding table and a projection for each block, and one norm weight.
        per_layer = self.per_layer_size * (self.num_layers * (self.vocab_size + self.hidden_size) + 1)
        return self.learned_positions * self.hidden_size + per_layer

    @property
    def _norm_parameters(self) -> int:
        if norm := self.find_layer("norm"):
            return norm.count_parameters(self, 0)
        return 2 * self.hidden_size if self.norm_kind == "layer" else self.hidden_size

    def _block_parameters(self, layer: int) -> int:
        """Count the parameters of one block. Call this on the config that ``of_layer`` returns."""
        hidden_size = self.hidden_size
        num_norms = 2 if self.has_mlp(layer) else 1
        if self.norms == "both":
            num_norms *= 2
        total = num_norms * self._norm_parameters
        if self.per_layer_size > 0:  # the gate, the projection and the norm of the per-layer input
            total += hidden_size * (2 * self.per_layer_size + 1)
        total += self.mixer_of(layer).count_parameters(self, layer)
        if feed_forward := self.find_layer("feed_forward"):
            return total + feed_forward.count_parameters(self, layer)
        if self.experts is not None and self.has_experts(layer):
            total += self.experts.num_parameters(hidden_size)
            if not self.experts_beside_mlp:
                return total
            total += 4 * self._norm_parameters  # the extra norms of a block with experts and a dense MLP

        # The dense MLP: the gate and up projections, and the down projection.
        gate_up_width = 2 * self.intermediate_size if self.gated_mlp else self.intermediate_size
        total += hidden_size * (gate_up_width + self.intermediate_size)
        if self.mlp_bias and self.intermediate_size > 0:
            total += gate_up_width + hidden_size
        return total

    def active_matrices(self, layer: int) -> int:
        """Return the number of a block's matrix weights that each token is multiplied by."""
        block_config = self.of_layer(layer)
        hidden_size = self.hidden_size
        total = self.mixer_of(layer).count_active(block_config, layer)
        if self.is_whole:
            return total
        # The per-layer input's two matrices, and this block's share of the projection before the blocks.
        total += 3 * hidden_size * self.per_layer_size
        if feed_forward := self.find_layer("feed_forward"):
            return total + feed_forward.count_active(self, layer)
        if self.experts is not None and self.has_experts(layer):
            total += self.experts.num_active_parameters(hidden_size)
            if not self.experts_beside_mlp:
                return total
        num_matrices = 3 if self.gated_mlp else 2
        return total + num_matrices * hidden_size * block_config.intermediate_size

    @property
    def num_active_parameters(self) -> int:
        """The number of weights that each token is multiplied by.

        Only a token's active experts count, and the embedding's look-up does not. Neither do MTP layers.
        """
        blocks = sum(map(self.active_matrices, range(self.num_layers)))
        if self.is_whole:
            blocks += self.active_matrices(OUTSIDE_BLOCKS)
        return blocks + self.vocab_size * self.hidden_size

    def flops_per_token(self, seq_len: int, *, is_causal: bool = False) -> float:
        """Return the floating point operations per trained token, for the forward and backward pass.

        Following PaLM (arXiv:2204.02311, appendix B), each active weight counts 6, including the output layer
        but not the embedding's look-up. Each attention layer adds 12·N·D·S for its scores, where S is at most
        the sliding window. Recurrent layers add the operations of their recurrence. Each MTP layer adds its
        block, its projection and another pass of the output layer.

        Args:
            seq_len: the sequence length, S.
            is_causal: whether to count only the half of the scores that a causal mask leaves, as in
                Megatron-LM.
        """
        total = 6.0 * self.num_active_parameters
        for layer in range(self.num_layers):
            total += self.other_flops(layer, seq_len, is_causal=is_causal)
        for layer in self.mtp_layers:
            projection_and_head = self.hidden_size * (2 * self.hidden_size + self.vocab_size)
            total += 6.0 * (self.with_mtp_blocks.active_matrices(layer) + projection_and_head)
            total += self.with_mtp_blocks.other_flops(layer, seq_len, is_causal=is_causal)
        return total

    def other_flops(self, layer: int, seq_len: int, *, is_causal: bool) -> float:
        """Return a block's operations per trained token, without the matmuls with its weights."""
        causal_factor = 0.5 if is_causal and self.attends(layer) else 1.0
        total = causal_factor * self.mixer_of(layer).other_flops(self.of_layer(layer), layer, seq_len)
        feed_forward = self.find_layer("feed_forward")
        return total + (feed_forward.other_flops(self, layer, seq_len) if feed_forward else 0.0)


def check_tensor_parallel(
    config: TransformerConfig, tp: int, *, seq_len: int, sequence_parallel: bool = False
) -> None:
    """Check that a model can be sharded over ``tp`` ranks. ``seq_len`` is the length on one rank.

    Raises:
        ConfigError: the heads, channels or vocabulary, or with sequence parallelism the sequence, cannot be
            divided among the ranks.
    """
    layers = [config.whole] if config.whole else config.all_layers
    for layer in layers:
        layer.check_layout(tp=tp)
    # Each of these calls raises if its size cannot be divided among the ranks.
    group = RankOf(tp)
    equal_part(config.num_heads, group, what="num_heads")
    key_part(config.num_kv_heads, config.head_dim, group)
    key_part(config.full_num_kv_heads or config.num_kv_heads, config.head_dim, group)
    equal_part(config.per_layer_size, group, what="per_layer_size")
    equal_part(config.intermediate_size, group, what="intermediate_size")
    vocabulary_part(config.vocab_size, group)
    if sequence_parallel:
        equal_part(seq_len, group, what="seq_len")
