"""The ``Family`` dataclass, which describes how one Hugging Face (HF) ``model_type`` maps to tokenmill.

``family_table`` has the instances. This module also defines Llama's config keys and module names, which most
families share.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Literal

Names = Mapping[str, tuple[str, ...]]
"""A mapping from one name to a tuple of names, such as from an HF module to tokenmill's modules."""

SIZES: Names = MappingProxyType(
    {
        "vocab_size": ("vocab_size",),
        "hidden_size": ("hidden_size",),
        "num_hidden_layers": ("num_layers",),
        "num_attention_heads": ("num_heads",),
        "num_key_value_heads": ("num_kv_heads",),
        "head_dim": ("head_dim",),
        "intermediate_size": ("intermediate_size",),
        "rms_norm_eps": ("norm_eps",),
        "tie_word_embeddings": ("tied_embeddings",),
    }
)
"""The ``TransformerConfig`` fields for the config keys that all families with attention share."""
BIAS_KEYS = {"attention_bias": ("qkv_bias", "output_bias")}
_QKV_MODULES = {
    f"self_attn.{letter}_proj": (f"attention.{name}",)
    for letter, name in zip("qkv", ("query", "key", "value"), strict=True)
}
HEAD_NORM_MODULES = {
    "self_attn.q_norm": ("attention.query_norm",),
    "self_attn.k_norm": ("attention.key_norm",),
}
ATTENTION_MODULES = {**_QKV_MODULES, "self_attn.o_proj": ("attention.output",)}
MLP_MODULES = {"mlp.gate_proj": ("mlp.gate",), "mlp.up_proj": ("mlp.up",), "mlp.down_proj": ("mlp.down",)}
FUSED_MLP_MODULES = {"mlp.gate_up_proj": ("mlp.gate", "mlp.up"), "mlp.down_proj": ("mlp.down",)}
NORM_MODULES = {"input_layernorm": ("attention_norm",), "post_attention_layernorm": ("mlp_norm",)}
LLAMA_MODULES = {**NORM_MODULES, **ATTENTION_MODULES, **MLP_MODULES}
EXPERT_MODULES = {f"mlp.experts.{{}}.{name}_proj": f"mlp.{name}" for name in ("gate", "up", "down")}
LLAMA_ENDS = {"model.embed_tokens": "embed", "model.norm": "norm", "lm_head": "head"}


@dataclass(frozen=True, kw_only=True)
class ExpertNames:
    """Config keys and module names of a family's MoE layer."""

    keys: Names
    """The config keys that may hold each ``ExpertsConfig`` field. An export writes the first key."""
    router: str
    """Name of the router's HF module."""
    experts: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """The tokenmill parameter for each HF module of an expert. ``{}`` stands in for the expert's index."""
    stacked: Names = field(default_factory=lambda: MappingProxyType({}))
    """The parameters in each HF tensor that holds the transposed weights of all experts.

    The tensor interleaves these parameters in its last dim.
    """
    fused: Names = field(default_factory=lambda: MappingProxyType({}))
    """The parameters in each HF tensor that holds the weights of all experts, concatenated per expert."""
    modules: Names = field(default_factory=lambda: MappingProxyType({}))
    """Additions to and overrides of ``Family.modules`` for a block with experts."""
    switch: str = ""
    """The config key that enables experts. Empty if every model of the family has experts."""
    shared: str = ""
    """Name of the shared expert's HF module."""
    shared_gate: str = ""
    """Name of the HF module that gates the shared expert."""
    shared_count: str = ""
    """The config key for the width of the shared expert, in multiples of a routed expert's width."""
    dense_count: str = ""
    """The config key for the number of leading dense blocks. Empty if ``mlp_only_layers`` lists them."""
    kinds_key: str = ""
    """The config key that marks each block as dense or sparse. It overrides ``dense_count``."""
    choice_bias: str = ""
    """Name of the HF tensor that is added to the router's scores when the experts are chosen."""
    options: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """``ExpertsConfig`` fields that are fixed for the family."""


@dataclass(frozen=True, kw_only=True)
class MixerKeys:
    """The ``config.json`` keys of a mixer, which is a layer that replaces attention in some blocks."""

    field: str
    """The ``TransformerConfig`` field that holds the mixer's config."""
    layer_type: str
    """The mixer's name in the config's ``layer_types``."""
    keys: Mapping[str, str]
    """The ``config.json`` key for each field of the mixer's config."""


_DELTA_NET = MixerKeys(
    field="delta_net",
    layer_type="linear_attention",
    keys={
        "num_heads": "linear_num_value_heads",
        "num_key_heads": "linear_num_key_heads",
        "key_dim": "linear_key_head_dim",
        "value_dim": "linear_value_head_dim",
        "conv_size": "linear_conv_kernel_dim",
    },
)


@dataclass(frozen=True, kw_only=True)
class Family:
    """The mapping between one HF ``model_type`` and tokenmill. The defaults describe Llama."""

    architecture: str
    """Name of the model class in transformers."""
    modules: Names = field(default_factory=lambda: MappingProxyType(LLAMA_MODULES))
    """The tokenmill modules that each HF module of a block concatenates."""
    ends: Mapping[str, str] = field(default_factory=lambda: MappingProxyType(LLAMA_ENDS))
    """The tokenmill module for each HF module outside the blocks. The token embedding comes first."""
    blocks: str = "model.layers"
    """Name of the HF module that holds the list of blocks."""
    is_transposed: bool = False
    """Whether the matrices of blocks are stored as [inputs, outputs]."""
    interleaves_heads: bool = False
    """Whether the fused attention matrix is ordered by head, with query, key and value for each head."""
    ignored: str = ""
    """A regular expression for the names of stored tensors that the model does not use."""
    renamed: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """The family's own name for each config key that Llama names differently.

    An empty name means that the family lacks the key. All other fields of this class use Llama's names.
    """
    activation_key: str = ""
    """The config key that chooses the MLP's activation. Empty if the activation is fixed."""
    vectors: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """The tokenmill parameter for each HF tensor of a block that is not a module's weight or bias."""
    keys: Names = field(default_factory=lambda: MappingProxyType({}))
    """The ``TransformerConfig`` fields that each config key sets, in addition to ``SIZES``."""
    options: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """``TransformerConfig`` fields that are fixed for the family."""
    defaults: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """The default values of config keys that a file omits."""
    neutral: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({"hidden_act": "silu"}))
    """The only value that tokenmill supports for each of these config keys."""
    written: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """Fixed ``config.json`` entries that an export of this family writes."""
    qk_norm_switch: str = ""
    """Config key that turns on the norms of each query head and key head."""
    window: Literal["none", "all", "by_layer"] = "none"
    """Blocks with a sliding window: none, all, or those that ``layer_types`` names."""
    has_window_switch: bool = False
    """Whether the sliding window applies only if ``use_sliding_window`` is set."""
    scalings: tuple[str, ...] = ("default", "linear", "llama3", "yarn")
    """Supported RoPE scaling types."""
    old_longrope: tuple[str, ...] = ()
    """Earlier names of the RoPE scaling type ``longrope``."""
    skips_rotation: bool = False
    """Whether blocks that have 0 in ``no_rope_layers`` go without RoPE."""
    rotates_part: bool = False
    """Whether RoPE covers only the share ``partial_rotary_factor`` of a head."""
    rope_dim_key: str = ""
    """The config key for the number of rotated dims, for files without ``partial_rotary_factor``."""
    rotates_neighbours: bool = False
    """Whether RoPE is interleaved: dim 2i pairs with 2i + 1, instead of i with i + rope_dim / 2."""
    has_window_theta: bool = False
    """Whether sliding-window blocks have their own RoPE base."""
    has_query_growth: bool = False
    """Whether queries are scaled by their position, as set by the RoPE key ``llama_4_scaling_beta``."""
    has_latent: bool = False
    """Whether the family uses multi-head latent attention."""
    has_delta_net: bool = False
    """Whether blocks that ``layer_types`` marks as ``linear_attention`` use Gated DeltaNet."""
    has_mrope: bool = False
    """Whether RoPE has sections for time, height and width. Text has the same position in all three."""
    has_layer_sizes: bool = False
    """Whether blocks differ in size (see ``layer_sizes``) and the embedding is scaled by √hidden_size."""
    has_root_factors: bool = False
    """Whether the embedding is scaled by √hidden_size, and the scores by 1 / √query_pre_attn_scalar."""
    has_mtp_copies: bool = False
    """Whether MTP blocks are published as further blocks, with copies of the embedding and output layer."""
    experts: ExpertNames | None = None

    @property
    def mixer(self) -> MixerKeys | None:
        """The config keys of the layer that replaces attention in a hybrid model, or None without one."""
        return _DELTA_NET if self.has_delta_net else None
