"""The supported llama.cpp architectures, and the mapping of their tensors to tokenmill's parameters.

An ``Architecture`` holds what llama.cpp hard-codes instead of reading it from the metadata. The GGUF reader
and writer both use ``tensor_table`` for the names, and convert the values with ``from_file`` and ``to_file``.

Sources: the folders src/models and conversion of llama.cpp.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor

from tokenmill.models.huggingface.family import Family, Names
from tokenmill.models.huggingface.tensor_names import TensorPart, row_order
from tokenmill.models.layers.delta_net import DeltaNetConfig
from tokenmill.models.parameter_shapes import block_pieces
from tokenmill.models.transformer_config import TransformerConfig

# The two orders of a head's dims: RoPE pairs dim i with i + rope_dim / 2, or dim 2i with 2i + 1.
_HALVES = Family(architecture="")
_PAIRS = Family(architecture="", rotates_neighbours=True)


@dataclass(frozen=True, kw_only=True)
class Architecture:
    """Mapping between one llama.cpp architecture and tokenmill."""

    options: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """``TransformerConfig`` fields that are fixed for the architecture."""
    keys: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """The ``TransformerConfig`` field that each architecture-specific metadata key sets."""
    names: Names = field(default_factory=lambda: MappingProxyType({}))
    """Overrides of ``_MODULES``: the tokenmill modules that each GGUF module of a block concatenates.

    An empty tuple means that the architecture lacks the GGUF module.
    """
    tensors: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """Overrides of ``_TENSORS``: the parameter for each GGUF tensor that is mapped by its full name."""
    experts: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """``ExpertsConfig`` fields that are fixed for the architecture."""
    scores: tuple[str | None, ...] = (None,)
    """The values of ``ExpertsConfig.score`` that llama.cpp supports. None is a model without experts."""
    needs_shared_expert: bool = False
    optional_tensors: tuple[str, ...] = ()
    """The tensors, out of ``output_bias``, ``mlp_bias`` and ``rope_freqs``, that llama.cpp can load."""
    is_always_tied: bool = False
    """Whether llama.cpp always uses the embedding matrix as the output layer."""
    order: Family = _HALVES
    """A Hugging Face family that orders the dims of an attention head as this architecture does."""
    rotates_part: bool = False
    """Whether RoPE may cover only part of a head."""
    has_longrope: bool = False
    has_latent: bool = False
    """Whether the architecture uses multi-head latent attention."""
    has_delta_net: bool = False
    """Whether the architecture uses Gated DeltaNet.

    Its files hold the first value head of every key head, then the second value head, and so on.
    """
    shifts_norms: bool = False
    """Whether files store each norm weight with 1 added."""
    window_every: int = 0
    """In a model with a sliding window, every n-th block has full attention."""
    window_theta: float | None = 0.0
    """The default RoPE base of sliding-window blocks, which is used without scaling.

    0 means the same RoPE as in the other blocks. None means the base of the other blocks, without scaling.
    """
    still_every: int = 0
    """Every n-th block has no RoPE. 0 means that all blocks have RoPE."""
    has_root_factors: bool = False
    """Whether the embedding is multiplied by √hidden_size."""
    num_layers_of_largest: int = 0
    """The number of blocks by which llama.cpp recognises the architecture's largest model.

    That model divides its attention scores by √(hidden_size / num_heads).
    """


_FUSED_MLP = {"ffn_gate": (), "ffn_up": ("mlp.gate", "mlp.up")}
_GEMMA = {"norms": "both", "norm_adds_one": True, "activation": "gelu_tanh"}
_CAPS = {"attn_logit_softcapping": "attention_soft_cap", "final_logit_softcapping": "logit_soft_cap"}
_LLAMA = Architecture(
    order=_PAIRS, scores=(None, "softmax"), optional_tensors=("output_bias", "mlp_bias", "rope_freqs")
)
_QWEN35 = Architecture(
    options={"qk_norm": "head", "norm_adds_one": True, "attention_gate": True},
    names={
        "post_attention_norm": ("mlp_norm",),
        "ffn_norm": (),
        "attn_qkv": ("delta_net.query", "delta_net.key", "delta_net.value"),
        "attn_gate": ("delta_net.z",),
        "ssm_alpha": ("delta_net.a",),
        "ssm_beta": ("delta_net.b",),
        "ssm_conv1d": tuple(f"delta_net.conv_{name}" for name in "qkv"),
        "ssm_norm": ("delta_net.norm",),
        "ssm_out": ("delta_net.output",),
    },
    tensors={"ssm_a": "delta_net.a_log", "ssm_dt.bias": "delta_net.dt_bias"},
    rotates_part=True,
    has_delta_net=True,
    shifts_norms=True,
)
ARCHITECTURES: Mapping[str, Architecture] = MappingProxyType(
    {
        "llama": _LLAMA,
        "qwen2": Architecture(),
        "qwen3": Architecture(options={"qk_norm": "head"}),
        "qwen3moe": Architecture(options={"qk_norm": "head"}, scores=("softmax",)),
        "smollm3": Architecture(order=_PAIRS, still_every=4),
        "granite": replace(
            _LLAMA,
            keys={
                "attention.scale": "attention_scale",
                "embedding_scale": "embedding_factor",
                "residual_scale": "residual_factor",
                "logit_scale": "logit_divisor",
            },
        ),
        "olmo2": Architecture(
            options={"norms": "after", "qk_norm": "all"}, window_every=4, window_theta=None
        ),
        "phi3": Architecture(
            rotates_part=True,
            has_longrope=True,
            names={
                "attn_q": (),
                "attn_k": (),
                "attn_v": (),
                "attn_qkv": ("attention.query", "attention.key", "attention.value"),
                **_FUSED_MLP,
            },
        ),
        "glm4": Architecture(options={"norms": "both"}, order=_PAIRS, rotates_part=True, names=_FUSED_MLP),
        "gemma2": Architecture(
            options=_GEMMA,
            keys=_CAPS,
            shifts_norms=True,
            is_always_tied=True,
            window_every=2,
            has_root_factors=True,
            num_layers_of_largest=46,
        ),
        "gemma3": Architecture(
            options={**_GEMMA, "qk_norm": "head"},
            keys=_CAPS,
            shifts_norms=True,
            window_every=6,
            window_theta=10_000.0,
            has_root_factors=True,
            num_layers_of_largest=62,
        ),
        "gpt-oss": Architecture(
            options={"attention_sinks": True},
            names={"post_attention_norm": ("mlp_norm",), "ffn_norm": ()},
            experts={"has_biases": True, "swiglu_limit": 7.0},
            scores=("softmax",),
            optional_tensors=("output_bias",),
            window_every=2,
        ),
        "deepseek2": Architecture(
            order=_PAIRS, rotates_part=True, has_latent=True, scores=("sigmoid",), needs_shared_expert=True
        ),
        "mamba2": Architecture(),
        "mistral3": replace(_LLAMA, keys={"attention.temperature_scale": "query_growth"}),
        "qwen35": _QWEN35,
        "qwen35moe": replace(_QWEN35, experts={"has_shared_gate": True}, scores=("softmax",)),
    }
)
"""The supported architectures, by the value of the metadata key ``general.architecture``."""

_ENDS = {"token_embd.weight": "embed.weight", "output_norm.weight": "norm.weight"}
"""The parameter for each GGUF tensor that every model has outside its blocks."""
_MODULES: Names = {
    "attn_norm": ("attention_norm",),
    "attn_q": ("attention.query",),
    "attn_k": ("attention.key",),
    "attn_v": ("attention.value",),
    "attn_output": ("attention.output",),
    "attn_q_norm": ("attention.query_norm",),
    "attn_k_norm": ("attention.key_norm",),
    "post_attention_norm": ("attention_end_norm",),
    "attn_q_a": ("attention.query_down",),
    "attn_q_a_norm": ("attention.query_down_norm",),
    "attn_q_b": ("attention.query_up",),
    "attn_kv_a_mqa": ("attention.latent",),
    "attn_kv_a_norm": ("attention.latent_norm",),
    "attn_kv_b": ("attention.key_value",),
    "ffn_norm": ("mlp_norm",),
    "ffn_gate": ("mlp.gate",),
    "ffn_up": ("mlp.up",),
    "ffn_down": ("mlp.down",),
    "post_ffw_norm": ("mlp_end_norm",),
    "ffn_gate_shexp": ("mlp.shared.gate",),
    "ffn_up_shexp": ("mlp.shared.up",),
    "ssm_in": tuple(f"mamba.{name}" for name in ("z", "x", "b", "c", "dt")),
    "ssm_conv1d": tuple(f"mamba.conv_{name}" for name in "xbc"),
    "ssm_out": ("mamba.output",),
}
"""The tokenmill modules whose weights, or biases, each GGUF module of a block concatenates."""
_TENSORS = {
    "attn_sinks.weight": "attention.sinks",
    "ffn_gate_inp.weight": "mlp.router.weight",
    "ffn_gate_inp.bias": "mlp.router.score_bias",
    "exp_probs_b.bias": "mlp.router.bias",
    **{f"ffn_{name}_exps.weight": f"mlp.{name}" for name in ("gate", "up", "down")},
    **{f"ffn_{name}_exps.bias": f"mlp.{name}_bias" for name in ("gate", "up", "down")},
    "ffn_down_shexp.weight": "mlp.shared.down",
    "ffn_gate_inp_shexp.weight": "mlp.shared.score",
    "ssm_a": "mamba.a_log",
    "ssm_d": "mamba.d",
    "ssm_dt.bias": "mamba.dt_bias",
    "ssm_norm.weight": "mamba.norm",
}
"""The parameter for each GGUF tensor of a block that is mapped by its full name."""
_WITH_VALUE_HEADS = (
    "attn_qkv",
    "attn_gate",
    "ssm_conv1d",
    "ssm_alpha",
    "ssm_beta",
    "ssm_a",
    "ssm_dt",
    "ssm_out",
)
"""The GGUF modules of Gated DeltaNet whose tensors depend on the order of the value heads."""
KEYS_AND_VALUES = "attn_kv_b.weight"
"""Tensor that newer files split into ``attn_k_b.weight`` (transposed) and ``attn_v_b.weight``."""


def unsupported_options(config: TransformerConfig, architecture: Architecture) -> set[str]:
    """Return the config fields whose values llama.cpp refuses or ignores for this architecture."""
    experts = config.experts
    score = experts.score if experts else None
    lacks_shared = architecture.needs_shared_expert and not (experts and experts.shared_intermediate_size)
    lacks_scaling = {
        "longrope": not architecture.has_longrope,
        "llama3": "rope_freqs" not in architecture.optional_tensors,
    }
    is_unsupported = {
        "experts": score not in architecture.scores or lacks_shared,
        "output_bias": config.output_bias and "output_bias" not in architecture.optional_tensors,
        "mlp_bias": config.mlp_bias and "mlp_bias" not in architecture.optional_tensors,
        "rope_scaling": lacks_scaling.get(config.rope_scaling, False),
        "tied_embeddings": architecture.is_always_tied and not config.tied_embeddings,
    }
    return {name for name, value in is_unsupported.items() if value}


def tensor_table(config: TransformerConfig, architecture: Architecture) -> dict[str, tuple[TensorPart, ...]]:
    """Return the parameters that each GGUF tensor concatenates, by the tensor's name."""
    table: dict[str, tuple[TensorPart, ...]] = {
        stored: (TensorPart(name=parameter),) for stored, parameter in _ENDS.items()
    }
    if not config.tied_embeddings:
        table["output.weight"] = (TensorPart(name="head.weight"),)
    for layer in range(config.num_layers):
        for gguf_name, parts in _block(config, architecture, layer):
            table[f"blk.{layer}.{gguf_name}"] = tuple(
                TensorPart(name=f"layers.{layer}.{name}", order=row_order(name, config, architecture.order))
                for name in parts
            )
    return table


def _block(
    config: TransformerConfig, architecture: Architecture, layer: int
) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the name of each GGUF tensor of a block, with the names of the parameters that it holds."""
    parameters = {piece.name for piece in block_pieces(config, layer, tp=1, ep=1)}
    if config.experts is not None and config.has_experts(layer) and config.experts.score == "sigmoid":
        parameters.add("mlp.router.bias")
    modules = {**_MODULES, **architecture.names}
    if config.mamba is not None:
        modules["attn_norm"] = ("mamba_norm",)
    for gguf_module, source_modules in modules.items():
        for suffix in ("weight", "bias"):
            if source_modules and f"{source_modules[0]}.{suffix}" in parameters:
                yield f"{gguf_module}.{suffix}", tuple(f"{name}.{suffix}" for name in source_modules)
    for gguf_name, name in {**_TENSORS, **architecture.tensors}.items():
        if name in parameters:
            yield gguf_name, (name,)


def _is_shifted(name: str, architecture: Architecture) -> bool:
    """Return whether the GGUF tensor ``name`` is a norm weight that is stored with 1 added."""
    return architecture.shifts_norms and name.endswith("norm.weight") and ".ssm_norm." not in name


def _interleave_value_heads(name: str, value: Tensor, net: DeltaNetConfig, num_groups: int) -> Tensor:
    """Interleave the value heads in a tensor of Gated DeltaNet, which come in ``num_groups`` groups."""
    module = name.split(".")[2] if name.startswith("blk.") else ""
    if module not in _WITH_VALUE_HEADS or net.num_heads == net.num_key_heads:
        return value
    # The heads run along the columns of the output projection, and along the rows of the other tensors.
    dim = 1 if module == "ssm_out" else 0
    # In the fused tensors, the queries and keys come before the values and stay in place.
    start = net.num_channels - net.inner_size if module in ("attn_qkv", "ssm_conv1d") else 0
    leading_rows, heads = torch.tensor_split(value, [start], dim=dim)
    groups = torch.unflatten(heads, dim, (num_groups, net.num_heads // num_groups, -1))
    return torch.cat([leading_rows, groups.transpose(dim, dim + 1).flatten(dim, dim + 2)], dim=dim)


def in_head_order(name: str, value: Tensor, config: TransformerConfig) -> Tensor:
    """Return a GGUF tensor with the value heads of Gated DeltaNet in tokenmill's order.

    ``value`` may also be a packed tensor, viewed as rows of bytes.
    """
    net = config.delta_net
    return (
        value
        if net is None
        else _interleave_value_heads(name, value, net, net.num_heads // net.num_key_heads)
    )


def splits_blocks(name: str, span: int, config: TransformerConfig) -> bool:
    """Return whether reordering a tensor's value heads would cut through its quantisation blocks.

    ``span`` is the number of weights in one block. ``in_head_order`` does the reordering.
    """
    net = config.delta_net
    if net is None or net.num_heads == net.num_key_heads:
        return False
    return name.endswith(".ssm_out.weight") and net.value_dim % span > 0


def from_file(
    name: str, value: Tensor, architecture: Architecture, config: TransformerConfig | None = None
) -> Tensor:
    """Convert the value of a GGUF tensor to tokenmill's convention.

    The rows are not reordered for RoPE here. ``config`` is required for architectures with Gated DeltaNet.
    """
    assert config is not None or not architecture.has_delta_net
    value = value if config is None else in_head_order(name, value, config)
    if _is_shifted(name, architecture):
        return value - 1
    if name.endswith(".ffn_gate_inp_shexp.weight"):
        return value.reshape(1, -1)
    # GGUF stores -exp(a_log).
    if name.endswith(".ssm_a"):
        return (-value).log().flatten()
    if name.endswith((".ssm_d", ".ssm_norm.weight")):
        return value.flatten()
    return value[:, None] if name.endswith(".ssm_conv1d.weight") else value


def to_file(
    name: str, value: Tensor, architecture: Architecture, config: TransformerConfig
) -> Iterator[tuple[str, Tensor]]:
    """Convert a tensor to GGUF's convention, and yield its name and value.

    This is the inverse of ``from_file``. For ``KEYS_AND_VALUES`` it yields two tensors, the keys and the
    values.
    """
    if config.delta_net is not None:
        value = _interleave_value_heads(name, value, config.delta_net, config.delta_net.num_key_heads)
    if _is_shifted(name, architecture):
        value = value + 1
    elif name.endswith(".ffn_gate_inp_shexp.weight"):
        value = value[0]
    elif name.endswith(".ssm_a") and config.delta_net is not None:
        value = -value.exp()
    elif name.endswith(".ssm_a"):  # Mamba-2's values per head are stored as a column
        value = (-value.exp())[:, None]
    elif name.endswith(".ssm_d"):
        value = value[:, None]
    elif name.endswith(".ssm_norm.weight") and config.mamba is not None:
        value = value.view(config.mamba.num_groups, -1)
    elif name.endswith(".ssm_conv1d.weight"):
        value = value[:, 0]
    elif name.endswith(KEYS_AND_VALUES) and config.latent is not None:
        heads = value.view(config.num_heads, -1, value.shape[-1])
        width = config.latent.value_dim
        keys, values = heads[:, :-width], heads[:, -width:]
        yield name.replace("_kv_b", "_k_b"), keys.transpose(1, 2)
        yield name.replace("_kv_b", "_v_b"), values
        return
    yield name, value
