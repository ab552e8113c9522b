"""Form of an entry of ``family_table``, and Llama's Hugging Face (HF) names, which most families share."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Literal

__all__ = [
    "ATTENTION_MODULES",
    "BIAS_KEYS",
    "EXPERT_MODULES",
    "FUSED_MLP_MODULES",
    "HEAD_NORM_MODULES",
    "LLAMA_ENDS",
    "LLAMA_MODULES",
    "MLP_MODULES",
    "NORM_MODULES",
    "SIZES",
    "ExpertNames",
    "Family",
    "Names",
]

Names = Mapping[str, tuple[str, ...]]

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
"""Keys common to all families with attention -> ``TransformerConfig`` fields."""
BIAS_KEYS = {"attention_bias": ("qkv_bias", "output_bias")}
_HEADS = {
    f"self_attn.{letter}_proj": (f"attention.{name}",)
    for letter, name in zip("qkv", ("query", "key", "value"), strict=True)
}
HEAD_NORM_MODULES = {
    "self_attn.q_norm": ("attention.query_norm",),
    "self_attn.k_norm": ("attention.key_norm",),
}
ATTENTION_MODULES = {**_HEADS, "self_attn.o_proj": ("attention.output",)}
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
    """Field of ``ExpertsConfig`` -> keys of the config that may hold it, the one to write first."""
    router: str
    """Module of the router."""
    experts: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """HF module of an expert, with {} for its index -> tokenmill parameter."""
    stacked: Names = field(default_factory=lambda: MappingProxyType({}))
    """HF tensor of all experts, transposed -> the parameters interleaved in its last dim."""
    fused: Names = field(default_factory=lambda: MappingProxyType({}))
    """HF tensor of all experts -> the parameters that it concatenates within each expert."""
    modules: Names = field(default_factory=lambda: MappingProxyType({}))
    """Further or other ``Family.modules`` of a block with experts."""
    switch: str = ""
    """Config key without which a model has no experts; empty: all have them."""
    shared: str = ""
    """Module of the shared expert."""
    shared_gate: str = ""
    """Module of the shared expert's gate."""
    shared_count: str = ""
    """Config key: width of the shared expert, in multiples of a routed one."""
    dense_count: str = ""
    """Config key: number of leading dense blocks; empty: ``mlp_only_layers`` lists them."""
    kinds_key: str = ""
    """Config key that calls each block dense or sparse, and overrides ``dense_count``."""
    choice_bias: str = ""
    """Tensor added to the scores for the choice of experts."""
    options: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """Fields of ``ExpertsConfig`` that have one value in all models of the family."""


@dataclass(frozen=True, kw_only=True)
class MixerKeys:
    """Keys of ``config.json`` for a mixer that takes the place of attention in some blocks."""

    field: str
    """Its field of ``TransformerConfig``."""
    layer_type: str
    """Its name in ``layer_types``."""
    keys: Mapping[str, str]
    """Size of the mixer -> its key."""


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
    """Mapping between one HF ``model_type`` and tokenmill; the defaults describe Llama."""

    architecture: str
    """Model class in transformers."""
    modules: Names = field(default_factory=lambda: MappingProxyType(LLAMA_MODULES))
    """HF module of a block -> the tokenmill modules that it concatenates."""
    ends: Mapping[str, str] = field(default_factory=lambda: MappingProxyType(LLAMA_ENDS))
    """HF module outside the blocks -> tokenmill module; the token embedding first."""
    blocks: str = "model.layers"
    """HF module that lists the blocks."""
    is_transposed: bool = False
    """Matrices of blocks are stored as [inputs, outputs]."""
    interleaves_heads: bool = False
    """The fused matrix of attention holds query, key and value of one head after those of another."""
    ignored: str = ""
    """Regular expression for the names of stored tensors that no computation reads."""
    renamed: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """Config key as Llama has it -> the family's own; all other fields use Llama's. Empty: it has none."""
    activation_key: str = ""
    """Config key that chooses the activation of the MLP; empty: it is fixed."""
    vectors: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """HF tensor of a block that is not a module's weight or bias -> tokenmill parameter."""
    keys: Names = field(default_factory=lambda: MappingProxyType({}))
    """Config keys beyond ``SIZES`` -> the ``TransformerConfig`` fields they set."""
    options: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """``TransformerConfig`` fields that are fixed for the family."""
    defaults: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """Values of missing config keys."""
    neutral: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({"hidden_act": "silu"}))
    """Config key -> its only supported value."""
    written: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """Config keys that every export states, whatever an import found."""
    qk_norm_switch: str = ""
    """Config key that turns on the norms of each query head and key head."""
    window: Literal["none", "all", "by_layer"] = "none"
    """Blocks with a sliding window: none, all, or those that ``layer_types`` names."""
    has_window_switch: bool = False
    """There is no window without ``use_sliding_window``."""
    scalings: tuple[str, ...] = ("default", "linear", "llama3", "yarn")
    """Supported RoPE scaling types."""
    old_longrope: tuple[str, ...] = ()
    """Earlier names of longrope."""
    skips_rotation: bool = False
    """Blocks with 0 in ``no_rope_layers`` have no RoPE."""
    rotates_part: bool = False
    """RoPE covers only ``partial_rotary_factor`` of a head."""
    rope_dim_key: str = ""
    """Config key with the number of those dims, for files without that factor."""
    rotates_neighbours: bool = False
    """Interleaved RoPE: dim 2i pairs with 2i + 1, instead of i with i + rope_dim / 2."""
    has_window_theta: bool = False
    """Sliding-window blocks have their own RoPE base."""
    has_query_growth: bool = False
    """Queries are scaled by position, by the RoPE key ``llama_4_scaling_beta``."""
    has_latent: bool = False
    """Multi-head latent attention."""
    has_delta_net: bool = False
    """Blocks that ``layer_types`` calls linear_attention have Gated DeltaNet."""
    has_mrope: bool = False
    """RoPE has sections for time, height and width, which text gives the same position."""
    has_layer_sizes: bool = False
    """Blocks differ in size, by the keys of ``layer_sizes``, and the embedding is scaled by √hidden_size."""
    has_root_factors: bool = False
    """The embedding is multiplied by √hidden_size, and scores are divided by √query_pre_attn_scalar."""
    experts: ExpertNames | None = None

    @property
    def mixer(self) -> MixerKeys | None:
        """The mixer of the blocks that do not attend, in a family of hybrid models."""
        return _DELTA_NET if self.has_delta_net else None
