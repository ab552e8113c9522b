"""Build a ``TransformerConfig`` from the metadata of a GGUF file (ggml repository, docs/gguf.md).

``gguf.reader`` calls this module to load a model, and ``gguf.writer`` to check the metadata that it is about
to write.

An unknown key under the architecture's prefix is an error, because ignoring it might change what the model
computes. The metadata do not mention biases or the RoPE scaling of Llama 3.1 and later, so both are inferred
from the file's tensors.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from tokenmill.errors import FormatError
from tokenmill.models.gguf.mixers import read_mixer
from tokenmill.models.gguf.table import ARCHITECTURES, Architecture
from tokenmill.models.huggingface.value_types import MAX_LAYERS
from tokenmill.models.layer_configs import ExpertsConfig, LatentConfig
from tokenmill.models.rope import rotary_frequencies, rotary_magnitude
from tokenmill.models.transformer_config import TransformerConfig

FACTORS = "rope_freqs.weight"
"""Name of the tensor that holds a divisor for each RoPE frequency."""
LONGROPE_FACTORS = ("rope_factors_short.weight", "rope_factors_long.weight")
"""Names of the tensors that hold LongRoPE's divisors, for short and for long sequences."""
_IGNORED_KEYS = frozenset(("context_length", "vocab_size", "tensor_data_layout", "rope.scaling.finetuned"))
"""Keys that may stay unread, whatever their value."""
_NEUTRAL_VALUES: Mapping[str, Any] = {
    "attention.causal": True,
    "expert_used_count": 0,
    "expert_group_count": 0,
    "use_parallel_residual": False,
    "rope.scaling.yarn_ext_factor": 1.0,
}
"""Keys that may stay unread if they have this value, which has no effect on the model."""
_MAX_ORIGINAL_SEQ_LEN = 1 << 20
"""The longest original sequence length that ``with_factors`` tries."""
_SIGMOID = 2
"""The value of ``expert_gating_func`` for a router with sigmoid scores."""


class Metadata:
    """The metadata of a GGUF file, with a record of which keys were read.

    The public methods take keys without the architecture's prefix: ``block_count`` for ``llama.block_count``.

    Raises:
        FormatError: the architecture is unknown.
    """

    def __init__(self, values: Mapping[str, Any], *, where: str) -> None:
        self._values, self._where = values, where
        self._read: set[str] = set()
        self.architecture = str(self._required("general.architecture"))
        if self.architecture not in ARCHITECTURES:
            raise FormatError(
                "the GGUF model has an unknown architecture",
                where=where,
                expected=", ".join(ARCHITECTURES),
                got=self.architecture,
            )

    def _required(self, key: str) -> Any:
        if key not in self._values:
            raise FormatError("the GGUF file lacks a metadata key", where=self._where, expected=key)
        return self._values[key]

    def number(self, key: str, default: float | None = None) -> float:
        """Return the number stored under ``key``, or ``default`` if the file lacks the key.

        Raises:
            FormatError: the key is missing and there is no default, the value is not a single number (such as
                a list with a number for each block), or ``block_count`` exceeds ``MAX_LAYERS``.
        """
        name = f"{self.architecture}.{key}"
        self._read.add(name)
        value = self._required(name) if default is None else self._values.get(name, default)
        if not isinstance(value, (int, float)):
            raise FormatError(
                "per-block values are not supported",
                where=f"{self._where}, {name}",
                expected="a number",
                got=str(value)[:100],
            )
        if key == "block_count" and not value <= MAX_LAYERS:
            raise FormatError(
                "a GGUF file is damaged",
                where=f"{self._where}, {name}",
                expected=f"at most {MAX_LAYERS:,}",
                got=str(value),
                fix="download it again",
            )
        return value

    def word(self, key: str, default: str) -> str:
        """Return the string stored under ``key``, or ``default`` if the file lacks the key."""
        name = f"{self.architecture}.{key}"
        self._read.add(name)
        return str(self._values.get(name, default))

    def has(self, key: str) -> bool:
        """Return whether the file has ``key``, without marking the key as read."""
        return f"{self.architecture}.{key}" in self._values

    def items(self, key: str) -> list[Any] | None:
        """Return the list stored under ``key``, or None if the key is missing or not a list."""
        name = f"{self.architecture}.{key}"
        if not isinstance(self._values.get(name), list):
            return None
        self._read.add(name)
        return list(self._values[name])

    def check_all_read(self) -> None:
        """Raise FormatError if a key that was not read may change what the model computes."""
        prefix = f"{self.architecture}."
        for name, value in self._values.items():
            key = name.removeprefix(prefix)
            if not name.startswith(prefix) or name in self._read or key in _IGNORED_KEYS:
                continue
            if key in _NEUTRAL_VALUES and value == _NEUTRAL_VALUES[key]:
                continue
            raise FormatError(
                "unsupported GGUF option",
                where=f"{self._where}, {name}",
                expected=str(_NEUTRAL_VALUES.get(key, "no such value")),
                got=str(value)[:100],
            )


def read_sizes(metadata: Metadata, shapes: Mapping[str, tuple[int, ...]], *, where: str) -> TransformerConfig:
    """Build the model config from a GGUF file's metadata and tensor shapes.

    RoPE scaling that is stored in tensors is not included. ``with_factors`` and ``with_longrope`` add it.

    Raises:
        FormatError: a value is missing or not supported.
    """
    architecture = ARCHITECTURES[metadata.architecture]
    if "token_embd.weight" not in shapes:
        raise FormatError("a GGUF file lacks a tensor", where=where, expected="token_embd.weight")
    values: dict[str, Any] = {
        "vocab_size": shapes["token_embd.weight"][0],
        "hidden_size": int(metadata.number("embedding_length")),
        "num_layers": int(metadata.number("block_count")),
        "norm_eps": shortest_decimal(metadata.number("attention.layer_norm_rms_epsilon")),
        "tied_embeddings": "output.weight" not in shapes,
        "intermediate_size": int(metadata.number("feed_forward_length", 0 if architecture.experts else None)),
    }
    values |= read_mixer(metadata, values["num_layers"])
    if metadata.architecture != "mamba2":
        values |= _heads(metadata, shapes, values["hidden_size"], where)
        values |= _blocks(metadata, architecture, values["num_layers"])
        values |= _experts(metadata, architecture, values["intermediate_size"])
        values |= _read_rope_scaling(metadata, where, has_factors=LONGROPE_FACTORS[1] in shapes)
        values |= _gemma_scales(architecture, values)
    # Some architectures have extra keys, each of which sets one config field directly.
    for key, field_name in architecture.keys.items():
        if metadata.has(key):
            values[field_name] = shortest_decimal(metadata.number(key))
    config = TransformerConfig(**{**values, **architecture.options})
    metadata.check_all_read()
    return config


def _heads(
    metadata: Metadata, shapes: Mapping[str, tuple[int, ...]], hidden_size: int, where: str
) -> dict[str, Any]:
    """Return the config fields for the attention sizes, and for the biases found among the tensors."""
    architecture = ARCHITECTURES[metadata.architecture]
    num_heads = int(metadata.number("attention.head_count"))
    num_kv_heads = int(metadata.number("attention.head_count_kv", num_heads))
    head_dim = int(metadata.number("attention.key_length", hidden_size // num_heads))
    value_dim = int(metadata.number("attention.value_length", head_dim))
    latent_rank = int(metadata.number("attention.kv_lora_rank")) if architecture.has_latent else 0
    if latent_rank:
        head_dim = int(metadata.number("attention.key_length_mla", head_dim))
        value_dim = int(metadata.number("attention.value_length_mla", value_dim))
    rope_dim = int(metadata.number("rope.dimension_count", head_dim))
    for key, width in (("attention.value_length", value_dim), ("rope.dimension_count", rope_dim)):
        may_differ = latent_rank or (architecture.rotates_part and key.startswith("rope"))
        if width != head_dim and not may_differ:
            raise FormatError(
                "a value or RoPE width that differs from the head size is not supported",
                where=f"{where}, {key}",
                expected=str(head_dim),
                got=str(width),
            )
    if latent_rank:
        latent = LatentConfig(
            rank=latent_rank, value_dim=value_dim, query_rank=int(metadata.number("attention.q_lora_rank", 0))
        )
        # The file stores 0.1 × mscale.
        mscale = shortest_decimal(metadata.number("rope.scaling.yarn_log_multiplier", 0) / 0.1)
        heads = {
            "num_heads": num_heads,
            "num_kv_heads": num_heads,
            "head_dim": head_dim,
            "rope_dim": rope_dim,
        }
        return {**heads, "latent": latent, "rope_score_mscale": mscale}
    return {
        "num_heads": num_heads,
        "num_kv_heads": num_kv_heads,
        "head_dim": head_dim,
        "rope_dim": 0 if rope_dim == head_dim else rope_dim,
        "qkv_bias": any(f"blk.0.{name}.bias" in shapes for name in ("attn_q", "attn_qkv")),
        "output_bias": "blk.0.attn_output.bias" in shapes,
        "mlp_bias": "blk.0.ffn_up.bias" in shapes,
    }


def _blocks(metadata: Metadata, architecture: Architecture, num_layers: int) -> dict[str, Any]:
    """Return the config fields for the RoPE bases, the blocks without RoPE and the sliding window."""
    theta = float(metadata.number("rope.freq_base", 10_000.0))
    # By default, the last block of each period is the exception: it has no RoPE, or no sliding window.
    # Counted from 1, that is the block with ``number % period == 0``.
    block_numbers = range(1, num_layers + 1)
    options: dict[str, Any] = {"rope_theta": theta}
    if period := architecture.still_every:
        has_rope = metadata.items("attention.rope_pattern") or [number % period for number in block_numbers]
        options["no_rope_layers"] = tuple(layer for layer in range(num_layers) if not has_rope[layer])
    window = int(metadata.number("attention.sliding_window", 0))
    default_theta = architecture.window_theta
    window_theta = float(
        metadata.number("rope.freq_base_swa", theta if default_theta is None else default_theta)
    )
    if not window:
        return options
    options["sliding_window"] = window
    if period := architecture.window_every:
        stored_pattern = metadata.items("attention.sliding_window_pattern")
        has_window = stored_pattern or [number % period for number in block_numbers]
        options["full_layers"] = tuple(layer for layer in range(num_layers) if not has_window[layer])
    return options | {"window_rope_theta": window_theta}


def _experts(metadata: Metadata, architecture: Architecture, intermediate_size: int) -> dict[str, Any]:
    """Return the config fields for the mixture of experts, or no fields for a dense model."""
    num_experts = int(metadata.number("expert_count", 0))
    if not num_experts:
        return {}
    expert_size = int(metadata.number("expert_feed_forward_length", intermediate_size))
    shared_size = metadata.number("expert_shared_count", 0) * expert_size
    if architecture.experts.get("has_shared_gate"):
        shared_size = metadata.number("expert_shared_feed_forward_length")
    experts = ExpertsConfig(
        num_experts=num_experts,
        num_active=int(metadata.number("expert_used_count")),
        intermediate_size=expert_size,
        shared_intermediate_size=int(shared_size),
        score="sigmoid" if metadata.number("expert_gating_func", 1) == _SIGMOID else "softmax",
        normalise_gates=bool(metadata.number("expert_weights_norm", not architecture.has_latent)),
        gate_scale=shortest_decimal(metadata.number("expert_weights_scale", 1)) or 1.0,
        num_groups=int(metadata.number("expert_group_count", 1)) or 1,
        num_active_groups=int(metadata.number("expert_group_used_count", 1)) or 1,
        **architecture.experts,
    )
    num_dense = int(metadata.number("leading_dense_block_count", 0))
    return {
        "experts": experts,
        "num_dense_layers": num_dense,
        "intermediate_size": intermediate_size or expert_size,
    }


def _gemma_scales(architecture: Architecture, values: Mapping[str, Any]) -> dict[str, float]:
    """Return the embedding factor and attention scale that llama.cpp derives from Gemma's sizes."""
    if not architecture.has_root_factors:
        return {}
    options = {"embedding_factor": math.sqrt(values["hidden_size"])}
    if values["num_layers"] == architecture.num_layers_of_largest:
        options["attention_scale"] = (values["hidden_size"] // values["num_heads"]) ** -0.5
    return options


def _read_rope_scaling(metadata: Metadata, where: str, *, has_factors: bool) -> dict[str, Any]:
    """Return the config fields for linear or YaRN scaling of RoPE.

    A factor without a type means linear scaling, as in llama.cpp. ``has_factors`` says whether the file has
    LongRoPE's tensors.
    """
    # These keys are read before any early return, so that ``check_all_read`` does not reject them.
    factor = metadata.number("rope.scaling.factor", metadata.number("rope.scale_linear", 0))
    rope_type = metadata.word("rope.scaling.type", "linear")
    original_seq_len = metadata.number(
        "rope.scaling.original_context_length", metadata.number("context_length")
    )
    attn_factor = metadata.number("rope.scaling.attn_factor", 1)
    truncates = metadata.number("rope.scaling.yarn_truncate", metadata.architecture != "gpt-oss")
    beta_slow = metadata.number("rope.scaling.yarn_beta_slow", 1)
    beta_fast = metadata.number("rope.scaling.yarn_beta_fast", 32)
    if has_factors:  # ``with_longrope`` sets the scaling later
        return {}
    if rope_type not in ("none", "linear", "yarn"):
        raise FormatError(
            "unsupported RoPE scaling",
            where=f"{where}, rope.scaling.type",
            expected="none, linear, yarn",
            got=rope_type,
        )
    if rope_type == "none" or factor in (0, 1):
        return {}
    if rope_type == "linear":
        return {"rope_scaling": rope_type, "rope_factor": shortest_decimal(factor)}
    # 0.1 × ln(factor) + 1 is YaRN's default magnitude, and a magnitude of 0 selects that default.
    magnitude = 0.0 if attn_factor == 1 else attn_factor * (0.1 * math.log(factor) + 1)
    if metadata.architecture == "mistral3":
        if mscale := metadata.number("rope.scaling.yarn_log_multiplier", 0):
            magnitude = attn_factor * (0.1 * math.log(factor) + 1) / (0.1 * mscale * math.log(factor) + 1)
    elif metadata.has("rope.scaling.yarn_log_multiplier"):  # DeepSeek-V3 scales attention scores instead
        magnitude = 1.0
    return {
        "rope_scaling": rope_type,
        "rope_factor": shortest_decimal(factor),
        "rope_original_seq_len": int(original_seq_len),
        "rope_min_turns": float(beta_slow),
        "rope_max_turns": float(beta_fast),
        "rope_magnitude": magnitude,
        "rope_truncate": bool(truncates),
    }


def with_factors(
    config: TransformerConfig, factors: "np.ndarray[Any, Any]", *, where: str
) -> TransformerConfig:
    """Return the config with the Llama 3 RoPE scaling that reproduces ``rope_freqs.weight``.

    llama.cpp's converter stores the factors but not the original sequence length, so powers of two are tried.

    Raises:
        FormatError: no Llama 3 scaling gives these factors.
    """
    if np.all(factors == 1):
        return config
    base = rotary_frequencies(config, torch.float64, torch.device("cpu")).numpy()
    original_seq_len = 1024
    while (
        config.rope_scaling == "none"
        and factors.shape == base.shape
        and original_seq_len <= _MAX_ORIGINAL_SEQ_LEN
    ):
        scaled = replace(
            config,
            rope_scaling="llama3",
            rope_factor=shortest_decimal(float(factors.max())),
            rope_original_seq_len=original_seq_len,
        )
        frequencies = rotary_frequencies(scaled, torch.float64, torch.device("cpu")).numpy()
        if np.allclose(base / frequencies, factors, rtol=1e-4):
            return scaled
        original_seq_len *= 2
    raise FormatError(
        "the RoPE factors do not match Llama 3's RoPE scaling",
        where=f"{where}, {FACTORS}",
        expected=f"{len(base)} factors of 1 or more, computed with low_freq_factor 1 and high_freq_factor 4",
        got=", ".join(f"{value:g}" for value in factors.flatten()[:8]),
    )


def with_longrope(
    config: TransformerConfig, metadata: Metadata, factors: "Sequence[np.ndarray[Any, Any]]"
) -> TransformerConfig:
    """Return the config with LongRoPE scaling, given the values of the ``LONGROPE_FACTORS`` tensors.

    Raises:
        ConfigError: there is not one factor per rotary pair.
    """
    original_seq_len = int(metadata.number("rope.scaling.original_context_length"))
    short, long = (tuple(map(shortest_decimal, tensor.flatten().tolist())) for tensor in factors)
    scaled = replace(
        config,
        rope_scaling="longrope",
        rope_factor=metadata.number("context_length") / original_seq_len,
        rope_original_seq_len=original_seq_len,
        rope_short_factors=short,
        rope_long_factors=long,
    )
    magnitude = metadata.number("rope.scaling.attn_factor", 1)
    is_default = math.isclose(magnitude, rotary_magnitude(scaled), rel_tol=1e-6)
    return scaled if is_default else replace(scaled, rope_magnitude=shortest_decimal(magnitude))


def shortest_decimal(value: float) -> float:
    """Return the shortest decimal that rounds to the same float32 as ``value``.

    For example, 9.999999747378752e-06 becomes 1e-05.
    """
    return float(np.format_float_positional(np.float32(value), unique=True))
