"""Table of the architectures of llama.cpp that are read and written here, and of the names of their tensors.

An entry holds what llama.cpp's own code gives a model beside the metadata of its file. Sources: the folders
src/models and conversion of llama.cpp.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

from torch import Tensor

from tokenmill.errors import FormatError
from tokenmill.models.family_table import Family, Names
from tokenmill.models.parameter_shapes import block_pieces
from tokenmill.models.tensor_names import Part, row_order
from tokenmill.models.transformer_config import TransformerConfig

_HALVES = Family(architecture="")
_PAIRS = Family(architecture="", rotates_neighbours=True)


@dataclass(frozen=True, kw_only=True)
class Architecture:
    """Names and values of one architecture."""

    options: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """Our fields that have one value in all its models."""
    keys: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """Key of the metadata -> our field that has its value."""
    names: Names = field(default_factory=lambda: MappingProxyType({}))
    """Modules of a block that have another meaning than in most architectures -> ours that make it up."""
    experts: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """Fields of ``ExpertsConfig`` that have one value in all its models."""
    order: Family = _HALVES
    """A family with the same order of dims in a head."""
    rotates_part: bool = False
    """A part of the dims of a head rotates."""
    has_longrope: bool = False
    """Rotary wave lengths may be stretched by LongRoPE."""
    has_latent: bool = False
    """Keys and values are made of a short vector for each position."""
    shifts_norms: bool = False
    """Files hold the weights of norms plus one."""
    window_every: int = 0
    """Of blocks with a sliding window every so many one has none."""
    window_theta: float | None = 0.0
    """Base of the rotation in blocks with a sliding window, not stretched; 0: as elsewhere; None: the same
    base."""
    still_every: int = 0
    """Every so many blocks one does not rotate."""
    has_root_factors: bool = False
    """The embedding is multiplied by √hidden_size."""
    num_layers_of_largest: int = 0
    """Blocks of its largest model, whose scores are divided by √(hidden_size / num_heads)."""


_GATED_IN_ONE = {"ffn_gate": (), "ffn_up": ("mlp.gate", "mlp.up")}
_GEMMA = {"norms": "both", "norm_adds_one": True, "activation": "gelu_tanh"}
_CAPS = {"attn_logit_softcapping": "attention_soft_cap", "final_logit_softcapping": "logit_soft_cap"}
ARCHITECTURES: Mapping[str, Architecture] = MappingProxyType(
    {
        "llama": Architecture(order=_PAIRS),
        "qwen2": Architecture(),
        "qwen3": Architecture(options={"qk_norm": "head"}),
        "qwen3moe": Architecture(options={"qk_norm": "head"}),
        "smollm3": Architecture(order=_PAIRS, still_every=4),
        "granite": Architecture(
            order=_PAIRS,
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
                **_GATED_IN_ONE,
            },
        ),
        "glm4": Architecture(options={"norms": "both"}, order=_PAIRS, rotates_part=True, names=_GATED_IN_ONE),
        "gemma2": Architecture(
            options=_GEMMA,
            keys=_CAPS,
            shifts_norms=True,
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
            window_every=2,
        ),
        "deepseek2": Architecture(order=_PAIRS, rotates_part=True, has_latent=True),
        "mamba2": Architecture(),
        "mistral3": Architecture(order=_PAIRS, keys={"attention.temperature_scale": "query_growth"}),
    }
)
"""Name of an architecture, ``general.architecture`` of its files -> names and values."""

_ENDS = {"token_embd.weight": "embed.weight", "output_norm.weight": "norm.weight"}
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
_TENSORS = {
    "attn_sinks.weight": "attention.sinks",
    "ffn_gate_inp.weight": "mlp.router.weight",
    "ffn_gate_inp.bias": "mlp.router.score_bias",
    "exp_probs_b.bias": "mlp.router.bias",
    **{f"ffn_{name}_exps.weight": f"mlp.{name}" for name in ("gate", "up", "down")},
    **{f"ffn_{name}_exps.bias": f"mlp.{name}_bias" for name in ("gate", "up", "down")},
    "ffn_down_shexp.weight": "mlp.shared.down",
    "ssm_a": "mamba.a_log",
    "ssm_d": "mamba.d",
    "ssm_dt.bias": "mamba.dt_bias",
    "ssm_norm.weight": "mamba.norm",
}
KEYS_AND_VALUES = "attn_kv_b.weight"
"""Tensor that newer files have in two: ``attn_k_b.weight``, its matrices transposed, ``attn_v_b.weight``."""


def tensor_table(config: TransformerConfig, architecture: Architecture) -> dict[str, tuple[Part, ...]]:
    """Name of each tensor of a file -> ours that make it up, one after the other."""
    table: dict[str, tuple[Part, ...]] = {theirs: (Part(name=ours),) for theirs, ours in _ENDS.items()}
    if not config.tied_embeddings:
        table["output.weight"] = (Part(name="head.weight"),)
    for layer in range(config.num_layers):
        for theirs, parts in _block(config, architecture, layer):
            table[f"blk.{layer}.{theirs}"] = tuple(
                Part(name=f"layers.{layer}.{name}", order=row_order(name, config, architecture.order))
                for name in parts
            )
    return table


def _block(
    config: TransformerConfig, architecture: Architecture, layer: int
) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Names within a block: all that it has."""
    known = {piece.name for piece in block_pieces(config, layer, tp=1, ep=1)}
    if config.experts is not None and config.has_experts(layer) and config.experts.score == "sigmoid":
        known.add("mlp.router.bias")
    names = {**_MODULES, **architecture.names}
    if config.mamba is not None:
        names["attn_norm"] = ("mamba_norm",)
    for module, ours in names.items():
        for end in ("weight", "bias"):
            if ours and f"{ours[0]}.{end}" in known:
                yield f"{module}.{end}", tuple(f"{name}.{end}" for name in ours)
    for theirs, name in _TENSORS.items():
        if name in known:
            yield theirs, (name,)


def from_file(name: str, value: Tensor, architecture: Architecture) -> Tensor:
    """A tensor as our modules have it, rows aside."""
    if architecture.shifts_norms and name.endswith("norm.weight"):
        return value - 1
    if name.endswith(".ssm_a"):
        return (-value).log().flatten()
    if name.endswith((".ssm_d", ".ssm_norm.weight")):
        return value.flatten()
    return value[:, None] if name.endswith(".ssm_conv1d.weight") else value


def to_file(
    name: str, value: Tensor, architecture: Architecture, config: TransformerConfig
) -> Iterator[tuple[str, Tensor]]:
    """Undo ``from_file``; gives name and value, of ``KEYS_AND_VALUES`` the newer two."""
    if architecture.shifts_norms and name.endswith("norm.weight"):
        value = value + 1
    elif name.endswith((".ssm_a", ".ssm_d")):
        value = (-value.exp() if name.endswith("a") else value)[:, None]
    elif name.endswith(".ssm_norm.weight") and config.mamba is not None:
        value = value.view(config.mamba.num_groups, -1)
    elif name.endswith(".ssm_conv1d.weight"):
        value = value[:, 0]
    elif name.endswith(KEYS_AND_VALUES) and config.latent is not None:
        heads, width = value.view(config.num_heads, -1, value.shape[-1]), config.latent.value_dim
        keys, values = heads[:, :-width], heads[:, -width:]
        yield name.replace("_kv_b", "_k_b"), keys.transpose(1, 2)
        yield name.replace("_kv_b", "_v_b"), values
        return
    yield name, value


def their_name(name: str) -> str:
    """Name in files of Llama and Qwen of one of our parameters.

    >>> their_name("layers.3.attention.query.weight"), their_name("embed.weight")
    ('blk.3.attn_q.weight', 'token_embd.weight')

    Raises:
        FormatError: there is none.
    """
    for theirs, ours in {**_ENDS, "output.weight": "head.weight"}.items():
        if name == ours:
            return theirs
    found = re.fullmatch(r"layers\.(\d+)\.(.+)\.(weight|bias)", name)
    modules = [theirs for theirs, ours in _MODULES.items() if found and ours == (found[2],)]
    if not found or not modules:
        raise FormatError("a parameter that GGUF files have no name for here", where=name)
    return f"blk.{found[1]}.{modules[0]}.{found[3]}"


def to_pairs(name: str, weight: Tensor, config: TransformerConfig) -> Tensor:
    """Rows of a matrix as files of Llama have them: what rotates together lies side by side.

    Args:
        name: in the file.
        weight: with the rows in our order.
        config: sizes of the model.
    """
    num_heads = {"attn_q": config.num_heads, "attn_k": config.num_kv_heads}.get(name.split(".")[-2])
    if num_heads is None:
        return weight
    return weight.reshape(num_heads, 2, -1, *weight.shape[1:]).transpose(1, 2).reshape(weight.shape)
