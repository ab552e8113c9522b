"""Sizes and options of a decoder, and which layouts it fits."""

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

__all__ = ["TransformerConfig", "check_tensor_parallel"]

_NESTED = {
    "experts": ExpertsConfig,
    "mamba": MambaConfig,
    "latent": LatentConfig,
    "delta_net": DeltaNetConfig,
    "transformers": TransformersModel,
}
_MIXER_FIELDS = ("delta_net", "mamba", "mixer")
_ATTENTION = AttentionMixer()
_LISTS = ("attention_layers", "full_layers", "no_rope_layers", "rope_short_factors", "rope_long_factors")


@dataclass(frozen=True, kw_only=True)
class TransformerConfig:
    """Sizes and options of a decoder; the defaults are Llama's, the options those of its relatives."""

    vocab_size: int
    """Number of token ids."""
    hidden_size: int
    """Width of the residual stream."""
    num_layers: int
    """Number of blocks."""
    num_heads: int
    """Query heads per block."""
    num_kv_heads: int
    """Key and value heads per block; divides num_heads."""
    head_dim: int
    """Width of a head; even."""
    intermediate_size: int
    """Width of the MLP; 0: there is none, as in a model of Mamba-2 alone."""
    norm_eps: float = 1e-5
    """Added to the mean of squares in each norm."""
    tied_embeddings: bool = True
    """The output layer uses the embedding's weight."""
    qkv_bias: bool = False
    """Queries, keys and values have a bias, as in Qwen2."""
    output_bias: bool = False
    """The output of attention has a bias."""
    mlp_bias: bool = False
    """The matrices of the MLP have a bias."""
    gated_mlp: bool = added(True)
    """The MLP is down(activation(gate(x)) · up(x)); else down(activation(up(x))), as in GPT-2."""
    norms: Literal["before", "after", "both"] = "before"
    """Position of norms: before attention and the MLP, after them, as in OLMo 2
    (arXiv:2501.00656, section 3.1), or both, as in Gemma 2."""
    norm_adds_one: bool = False
    """Norms scale by 1 + weight, as in Gemma."""
    norm_kind: Literal["rms", "layer"] = added("rms")
    """Norms of the residual stream: RMSNorm, or LayerNorm with a bias, as in GPT-2."""
    parallel_residual: bool = added(False)
    """Attention and the MLP both read the block's input, as in GPT-NeoX (arXiv:2204.06745, section 2.1.2)."""
    qk_norm: Literal["none", "head", "all"] = "none"
    """Norms of queries and keys: of each head by itself, as in Qwen3, or of all heads together, as in
    OLMo 2."""
    value_norm: bool = added(False)
    """Each value head is normalised, without a weight, as in Gemma 4."""
    activation: Literal["silu", "gelu_tanh", "gelu"] = "silu"
    """Activation of the MLP; gelu_tanh is the tanh approximation of GELU, as in Gemma."""
    attention_scale: float = 0.0
    """Scale of attention scores; 0: 1 / √head_dim."""
    attention_soft_cap: float = 0.0
    """c: attention scores s become c tanh(s / c), as in Gemma 2 (arXiv:2408.00118, section 2); 0: off."""
    attention_sinks: bool = False
    """Every head has one more key without a value, whose score is a parameter, as in gpt-oss."""
    attention_gate: bool = added(False)
    """Each query head is followed by as many scores, whose sigmoid scales its output, as in Qwen3.5."""
    latent: LatentConfig | None = None
    """Multi-head latent attention, as in DeepSeek-V3."""
    logit_soft_cap: float = 0.0
    """As attention_soft_cap, for the logits."""
    embedding_factor: float = 1.0
    """Scale of the embeddings."""
    residual_factor: float = 1.0
    """Scale of each layer's output before it is added to the residual stream."""
    block_scale: bool = added(False)
    """Each block ends by scaling the residual stream; the factor is stored, not trained, as in Gemma 4."""
    per_layer_size: int = added(0)
    """Width of each block's own embedding of the token (PLE), as in Gemma 4 E2B; 0: there is none."""
    logit_divisor: float = 1.0
    """Divisor of the logits."""
    sliding_window: int = 0
    """Keys that a query may attend, its own included; 0: all up to its own."""
    full_layers: tuple[int, ...] = ()
    """Blocks without the sliding window, numbered from 0."""
    full_head_dim: int = added(0)
    """Width of a head in full_layers, as in Gemma 4; 0: head_dim."""
    full_num_kv_heads: int = added(0)
    """Key and value heads in full_layers; 0: num_kv_heads."""
    full_keys_as_values: bool = added(False)
    """In full_layers the key projection also gives the values, as in Gemma 4 31B."""
    num_shared_kv_layers: int = added(0)
    """Last blocks that compute no keys and values, but share those of the last block before them that has
    the same window, and so its KV cache, as in Gemma 4 E2B."""
    shared_kv_mlp_factor: int = added(1)
    """Width of the MLP in those blocks, in multiples of intermediate_size."""
    no_rope_layers: tuple[int, ...] = ()
    """Blocks without RoPE, as in SmolLM3."""
    learned_positions: int = added(0)
    """Rows of a learned position embedding, which replaces RoPE and limits the sequence length, as in GPT-2;
    0: RoPE."""
    rope_dim: int = 0
    """Dims of a head with RoPE, the first ones of each half; 0: all."""
    window_rope_theta: float = 0.0
    """RoPE base of sliding-window blocks, used without scaling; 0: RoPE as in other blocks."""
    rope_theta: float = 10_000.0
    """RoPE base."""
    rope_scaling: str = "none"
    """RoPE scaling for sequences longer than in training: none, linear (all wavelengths alike), llama3 (only
    long ones), yarn (only long ones, and sharper attention), longrope (a factor for each, which depends on
    the sequence length), proportional (linear, and rope_dim keeps the first pairs of a whole head's
    wavelengths, as in Gemma 4)."""
    rope_factor: float = 1.0
    """Scaling factor of the longest wavelengths."""
    rope_original_seq_len: int = 0
    """Sequence length before RoPE scaling, for llama3, yarn and longrope."""
    rope_short_factors: tuple[float, ...] = ()
    """With longrope, scaling factor of each rotary pair in sequences up to rope_original_seq_len."""
    rope_long_factors: tuple[float, ...] = ()
    """The same in longer sequences, from their first position on."""
    rope_min_turns: float = 1.0
    """Wavelengths with fewer turns in rope_original_seq_len are scaled in full."""
    rope_max_turns: float = 4.0
    """Wavelengths with more turns in rope_original_seq_len stay as they are."""
    rope_magnitude: float = 0.0
    """Factor of cosines and sines; 0: with yarn 0.1 ln(rope_factor) + 1, with longrope
    √(1 + ln(rope_factor) / ln(rope_original_seq_len))."""
    rope_truncate: bool = True
    """With yarn the bounds of scaled wavelengths are rounded outwards to whole pairs of dims."""
    rope_score_mscale: float = 0.0
    """m: with yarn, attention scores times (0.1 m ln(rope_factor) + 1)², as in DeepSeek-V3; 0: off."""
    query_growth: float = added(0.0)
    """β: queries at position p times 1 + β ln(1 + ⌊p / rope_original_seq_len⌋), as in Ministral 3; 0: off."""
    experts: ExpertsConfig | None = None
    """A mixture of experts in place of the MLP."""
    num_dense_layers: int = 0
    """Leading blocks with a dense MLP instead of experts."""
    experts_beside_mlp: bool = added(False)
    """Blocks with experts keep their dense MLP; the two are normalised apart and added, as in Gemma 4 26B."""
    mamba: MambaConfig | None = None
    """Mamba-2 in the place of attention."""
    delta_net: DeltaNetConfig | None = added(None)  # noqa: RUF009 - it gives a field
    """Gated DeltaNet, a linear attention, in the place of attention, as in Qwen3.5."""
    mixer: Mapping[str, Any] | None = added(None)
    """A custom layer in the place of attention: {kind: MODULE.CLASS, OPTION: VALUE}, a ``Mixer``."""
    feed_forward: Mapping[str, Any] | None = added(None)
    """A custom layer in the place of the MLP, named in the same way: a ``FeedForward``."""
    norm: Mapping[str, Any] | None = added(None)
    """A custom norm of the residual stream, named in the same way: a ``Norm``."""
    module: Mapping[str, Any] | None = added(None)
    """A custom ``nn.Module`` as the whole model, named in the same way; its constructor gets these sizes."""
    transformers: TransformersModel | None = added(None)  # noqa: RUF009 - it gives a field
    """The library transformers runs the whole model. An import sets this, and the sizes with it."""
    attention_layers: tuple[int, ...] = ()
    """Attention blocks of a hybrid model with mamba, delta_net or mixer, numbered from 0."""
    mup_base_hidden_size: int = 0
    """Width at which muP (arXiv:2203.03466) equals the standard parametrisation, and from which tuned
    hyperparameters transfer; all inner widths are assumed to grow like hidden_size. 0: no muP."""
    mup_base_head_dim: int = 0
    """With muP, head_dim at that width; 0: that of this model, which then has more heads."""
    init: Literal["gpt2", "unscaled", "zero_outputs"] = added("gpt2")
    """Initial weights. gpt2: matrices of deviation init_std, divided by √(2·num_layers) if they write to the
    residual stream. unscaled: none is divided. zero_outputs: embeddings of unit variance, matrices by their
    fan-in, and zeros for the output layer and for all that writes to the residual stream; needs untied
    embeddings."""
    init_std: float | None = added(None)
    """Standard deviation of the normal distribution of initial matrices. None: 0.02, but cut at three
    deviations, which makes it 1.3 % narrower."""
    model_type: str = added("", compare=False)
    """The family in transformers that the model came from; an import sets it. Exports and adapters take its
    names while it can express the other options. It changes no computation, so comparisons ignore it."""

    def __post_init__(self) -> None:
        for name, kind in _NESTED.items():
            value: Any = getattr(self, name)
            if isinstance(value, Mapping):  # plain values, out of a checkpoint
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
        """Width multiplier k of muP; one without muP."""
        return self.hidden_size / self.mup_base_hidden_size if self.mup_base_hidden_size else 1.0

    @property
    def mup_score_factor(self) -> float:
        """Factor of attention's scores by muP: their divisor is D / √(base D) and not √D."""
        base = self.mup_base_head_dim if self.mup_base_hidden_size else 0
        return math.sqrt(base / self.head_dim) if base else 1.0

    @property
    def score_factor(self) -> float:
        """Factor of attention's scores beside 1 / √D."""
        own = self.attention_scale * math.sqrt(self.head_dim) if self.attention_scale else 1.0
        if self.rope_score_mscale:
            own *= (0.1 * self.rope_score_mscale * math.log(self.rope_factor) + 1) ** 2
        return self.mup_score_factor * own

    @property
    def has_score_options(self) -> bool:
        """Whether attention does more with its scores than scale them."""
        return self.attention_soft_cap > 0 or self.attention_sinks

    @property
    def output_factor(self) -> float:
        """Scale of the output layer's input."""
        return 1 / (self.width_factor * self.logit_divisor)

    def window(self, layer: int) -> int:
        """Keys that a query of a block may attend; 0: all up to its own."""
        return 0 if layer in self.full_layers else self.sliding_window

    def of_layer(self, layer: int) -> "TransformerConfig":
        """The config with a block's own head_dim, num_kv_heads and intermediate_size."""
        sizes: dict[str, Any] = {}
        if layer in self.full_layers:
            sizes = {"head_dim": self.full_head_dim, "num_kv_heads": self.full_num_kv_heads}
        if self.shared_kv_mlp_factor > 1 and self.shares_kv(layer):
            sizes["intermediate_size"] = self.shared_kv_mlp_factor * self.intermediate_size
            sizes["shared_kv_mlp_factor"] = 1
        sizes = {name: size for name, size in sizes.items() if size}
        return replace(self, **sizes) if sizes else self

    def block_kind(self, layer: int) -> tuple[int, ...]:
        """Key that is equal for blocks with the same parameter shapes."""
        if self.is_whole:
            return self.attends(layer), load_with_torch("whole.trace").list_block_kinds(self)[layer]
        has_own_sizes = self.full_head_dim or self.full_num_kv_heads or self.full_keys_as_values
        is_full = bool(has_own_sizes) and layer in self.full_layers
        more = (self.shares_kv(layer), is_full) if has_own_sizes or self.num_shared_kv_layers else ()
        return self.attends(layer), self.has_experts(layer), *more

    def shares_kv(self, layer: int) -> bool:
        """Whether a block takes its keys and values from an earlier one."""
        return layer >= self.num_layers - self.num_shared_kv_layers

    def kv_source(self, layer: int) -> int:
        """The block that computes a block's keys and values; -1: there is none."""
        if not self.shares_kv(layer):
            return layer
        earlier = range(self.num_layers - self.num_shared_kv_layers)
        return max([-1, *(each for each in earlier if self.window(each) == self.window(layer))])

    @property
    def kv_sources(self) -> list[int]:
        """Blocks whose keys and values later ones share."""
        return sorted(
            set(map(self.kv_source, range(self.num_layers - self.num_shared_kv_layers, self.num_layers)))
        )

    def kv_matrices(self, layer: int) -> tuple[str, ...]:
        """Projections of a block's attention beside query and output."""
        if self.shares_kv(layer):
            return ()
        return ("key",) if self.full_keys_as_values and layer in self.full_layers else ("key", "value")

    @property
    def boundary_size(self) -> int:
        """Values of a token that a pipeline stage sends to the next."""
        keys = sum(2 * each.num_kv_heads * each.head_dim for each in map(self.of_layer, self.kv_sources))
        return self.hidden_size + self.num_layers * self.per_layer_size + keys

    def rotates(self, layer: int) -> bool:
        """Whether a block has RoPE."""
        return not self.learned_positions and layer not in self.no_rope_layers

    @property
    def named_layers(self) -> dict[str, Mapping[str, Any]]:
        """Field -> class and options, for each custom layer. Nothing is imported."""
        return {name: values for name in BASES if (values := getattr(self, name)) is not None}

    def find_layer(self, name: str) -> Layer | None:
        """Return the custom layer of a field, if it has one; raises ConfigError as ``named.find_layer``."""
        values = getattr(self, name)
        return None if values is None else find_layer(name, values)

    @property
    def custom_layers(self) -> list[Layer]:
        """All custom layers; raises ConfigError if the class of one is missing or not allowed."""
        return [find_layer(name, values) for name, values in self.named_layers.items() if name != "module"]

    @property
    def is_whole(self) -> bool:
        """Whether a custom module or transformers computes the model. Nothing is imported."""
        return self.module is not None or self.transformers is not None

    @property
    def whole(self) -> WholeKind | None:
        """That whole model, if there is one; raises ConfigError as ``find_layer``."""
        return self.transformers or cast("WholeKind | None", self.find_layer("module"))

    @property
    def mixer_fields(self) -> list[str]:
        """The fields that put another mixer in the place of attention; a valid config has at most one."""
        return [name for name in _MIXER_FIELDS if getattr(self, name) is not None]

    @property
    def recurrent(self) -> Mixer | None:
        """The mixer that keeps a state for each sequence in the place of a KV cache, if there is one."""
        if (whole := self.whole) is not None:
            return None if whole.takes_attention else whole
        return self.mamba or self.delta_net or cast("Mixer | None", self.find_layer("mixer"))

    @property
    def attention_mixer(self) -> AttentionMixer:
        """The mixer of the blocks that attend."""
        return _ATTENTION if self.latent is None else LatentMixer(latent=self.latent)

    def mixer_of(self, layer: int) -> Mixer:
        """Return the mixer of a block."""
        if self.is_whole:
            return TracedBlock(layer=layer)
        return (None if self.attends(layer) else self.recurrent) or self.attention_mixer

    @property
    def all_layers(self) -> list[Layer]:
        """Attention, the other mixer, and the custom feed-forward and norm, as far as the model has them."""
        if self.is_whole:
            return [TracedBlock(layer=None)]
        found = (self.recurrent, self.find_layer("feed_forward"), self.find_layer("norm"))
        return [self.attention_mixer, *filter(None, found)]

    @property
    def is_quantisable(self) -> bool:
        """Whether the weights of all blocks can be quantised."""
        is_dense = self.experts is None and self.feed_forward is None and not self.is_whole
        return is_dense and (self.recurrent is None or self.recurrent.is_quantisable)

    def attends(self, layer: int) -> bool:
        """Whether a block has attention, and not a recurrent layer."""
        if self.is_whole:
            return self.recurrent is None
        return not self.mixer_fields or layer in self.attention_layers

    def has_experts(self, layer: int) -> bool:
        """Whether a block has a mixture of experts in place of the MLP."""
        return self.experts is not None and layer >= self.num_dense_layers

    def has_mlp(self, layer: int) -> bool:
        """Whether a block has an MLP or experts."""
        if self.is_whole:  # its blocks are not divided into parts
            return False
        return self.has_experts(layer) or self.intermediate_size > 0 or self.feed_forward is not None

    @property
    def switch_len(self) -> int:
        """Sequence length beyond which LongRoPE switches to its long factors; 0: no LongRoPE."""
        return self.rope_original_seq_len if self.rope_scaling == "longrope" else 0

    @property
    def num_parameters(self) -> int:
        """Number of parameters; a tied embedding counts once."""
        if self.is_whole:
            return int(load_with_torch("whole.trace").list_shapes(self).num_parameters)
        embeddings = self.vocab_size * self.hidden_size * (1 if self.tied_embeddings else 2)
        blocks = sum(self.of_layer(layer)._block_parameters(layer) for layer in range(self.num_layers))
        return embeddings + self.num_input_parameters + blocks + self._norm_parameters

    @property
    def num_input_parameters(self) -> int:
        """Parameters of the position embedding and of the per-layer embeddings."""
        per_layer = self.per_layer_size * (self.num_layers * (self.vocab_size + self.hidden_size) + 1)
        return self.learned_positions * self.hidden_size + per_layer

    @property
    def _norm_parameters(self) -> int:
        if norm := self.find_layer("norm"):
            return norm.count_parameters(self, 0)
        return self.hidden_size * (1 + (self.norm_kind == "layer"))

    def _block_parameters(self, layer: int) -> int:
        hidden_size = self.hidden_size
        total = self._norm_parameters * (1 + self.has_mlp(layer)) * (1 + (self.norms == "both"))
        total += hidden_size * (2 * self.per_layer_size + (self.per_layer_size > 0))
        total += self.mixer_of(layer).count_parameters(self, layer)
        if feed_forward := self.find_layer("feed_forward"):
            return total + feed_forward.count_parameters(self, layer)
        if self.experts is not None and self.has_experts(layer):
            total += self.experts.num_parameters(hidden_size)
            if not self.experts_beside_mlp:
                return total
            total += 4 * self._norm_parameters
        inputs = (1 + self.gated_mlp) * self.intermediate_size
        bias = self.mlp_bias * (inputs + hidden_size * (self.intermediate_size > 0))
        return total + hidden_size * (inputs + self.intermediate_size) + bias

    def active_matrices(self, layer: int) -> int:
        """Weights of a block that multiply a token."""
        sizes = self.of_layer(layer)
        hidden_size = self.hidden_size
        total = self.mixer_of(layer).count_active(sizes, layer)
        if self.is_whole:
            return total
        total += 3 * hidden_size * self.per_layer_size  # with its share of the projection before the blocks
        if feed_forward := self.find_layer("feed_forward"):
            return total + feed_forward.count_active(self, layer)
        if self.experts is not None and self.has_experts(layer):
            total += self.experts.num_active_parameters(hidden_size)
            if not self.experts_beside_mlp:
                return total
        return total + (2 + self.gated_mlp) * hidden_size * sizes.intermediate_size

    @property
    def num_active_parameters(self) -> int:
        """Weights that multiply a token: of experts the active ones, without the embedding's look-up."""
        blocks = sum(map(self.active_matrices, range(self.num_layers)))
        if self.is_whole:
            blocks += self.active_matrices(OUTSIDE_BLOCKS)
        return blocks + self.vocab_size * self.hidden_size

    def flops_per_token(self, seq_len: int, *, is_causal: bool = False) -> float:
        """Floating point operations per trained token, forward and backward.

        6 per weight that multiplies a token (the output layer, but not the embedding's look-up) and 12·N·D·S
        per attention for its scores: PaLM (arXiv:2204.02311), appendix B. With a sliding window S is at most
        the window. Recurrent layers add those of their recurrence.

        Args:
            seq_len: tokens of a sequence, S.
            is_causal: count of the scores only the half that a causal mask leaves, as Megatron-LM does.
        """
        total = 6.0 * self.num_active_parameters
        feed_forward = self.find_layer("feed_forward")
        for layer in range(self.num_layers):
            share = 0.5 if is_causal and self.attends(layer) else 1.0
            total += share * self.mixer_of(layer).other_flops(self.of_layer(layer), layer, seq_len)
            total += feed_forward.other_flops(self, layer, seq_len) if feed_forward else 0.0
        return total


def check_tensor_parallel(
    config: TransformerConfig, tp: int, *, seq_len: int, sequence_parallel: bool = False
) -> None:
    """Check that a model can be sharded over ``tp`` ranks; ``seq_len`` is the length on one rank.

    Raises:
        ConfigError: heads, channels, vocabulary or, with sequence parallelism, the sequence do not divide.
    """
    for layer in [config.whole] if config.whole else config.all_layers:
        layer.check_layout(tp=tp)
    group = RankOf(tp)
    equal_part(config.num_heads, group, what="num_heads")
    key_part(config.num_kv_heads, config.head_dim, group)
    key_part(config.full_num_kv_heads or config.num_kv_heads, config.head_dim, group)
    equal_part(config.per_layer_size, group, what="per_layer_size")
    equal_part(config.intermediate_size, group, what="intermediate_size")
    vocabulary_part(config.vocab_size, group)
    if sequence_parallel:
        equal_part(seq_len, group, what="seq_len")
