"""Export a model to GGUF, the format of llama.cpp (ggml repository, docs/gguf.md).

The export of checkpoints calls ``write_gguf``. To choose an architecture, this module builds the metadata for
each candidate, reads them back with ``gguf.config``, and compares the result with the model's config. That
reader accepts more than llama.cpp does, so the limits of llama.cpp in ``gguf.table`` are checked too. If
every architecture loses an option of the model, no file is written.

The tensors are written one at a time, so the model need not fit into memory.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill.errors import ConfigError, FormatError
from tokenmill.models.gguf.config import FACTORS, LONGROPE_FACTORS, Metadata, read_sizes
from tokenmill.models.gguf.file import library
from tokenmill.models.gguf.mixers import mixer_fields, write_mixer
from tokenmill.models.gguf.table import (
    ARCHITECTURES,
    Architecture,
    tensor_table,
    to_file,
    unsupported_options,
)
from tokenmill.models.huggingface.convert import fold_mup_factors, join_parameters, shapes_of
from tokenmill.models.huggingface.families import without_training
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.rope import rotary_frequencies, rotary_magnitude
from tokenmill.models.transformer_config import TransformerConfig

PACKED = ("q8_0", "q5_0", "q4_1", "q4_0")
"""The block formats that ``write_gguf`` can quantise to, with 8.5, 5.5, 5 and 4.5 bits per weight."""
_FORMATS = {
    torch.float32: ("F32", 0),
    torch.float16: ("F16", 1),
    torch.bfloat16: ("BF16", 32),
    "q4_0": ("Q4_0", 2),
    "q4_1": ("Q4_1", 3),
    "q8_0": ("Q8_0", 7),
    "q5_0": ("Q5_0", 8),
}
"""The GGML type name and the ``general.file_type`` value for each dtype or block format."""
_FLOAT32_SUFFIXES = ("_norm.weight", "ffn_gate_inp.weight", "ssm_conv1d.weight")
"""Suffixes of matrices that llama.cpp keeps in float32."""
_GEMMA4_OPTIONS = ("block_scale", "per_layer_size", "num_shared_kv_layers", "full_keys_as_values")
"""Gemma 4's options that add or remove tensors. No architecture in ``gguf.table`` supports them."""


def write_gguf(
    path: Path,
    config: TransformerConfig,
    read: Callable[[str], Tensor],
    *,
    seq_len: int,
    dtype: torch.dtype | str,
    vocabulary: Mapping[str, Any],
) -> None:
    """Write a model as a single GGUF file.

    Args:
        path: the file to write, which is new or empty.
        config: the model's config.
        read: a function that returns a parameter by name.
        seq_len: the training sequence length.
        dtype: the dtype of the matrices, or one of ``PACKED``. Vectors stay in float32. As in llama.cpp,
            the output layer keeps at least eight bits, and matrices whose rows are not whole blocks use
            float16.
        vocabulary: the tokenizer's metadata (see ``tokens.gguf_vocabulary``), and optionally
            ``general.name``.

    Raises:
        FormatError: no supported architecture has all options of the model.
        MissingExtraError: the ``gguf`` package is not installed.
    """
    gguf = library()
    read = fold_mup_factors(config, read)
    architecture_name, metadata = choose_architecture(config, seq_len)
    config = _without_unused_window(without_training(config), seq_len)
    rope_factors = _rope_factors(config)
    architecture = ARCHITECTURES[architecture_name]
    table = tensor_table(config, architecture)
    shapes = _shapes(config, architecture, shapes_of(config))

    writer = gguf.GGUFWriter(None, architecture_name)
    _, file_type = _FORMATS[dtype]
    writer.add_file_type(file_type)
    if dtype in PACKED:
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    for key, value in {**metadata, **vocabulary}.items():
        _add(writer, key, value)

    # The header describes all tensors, so their shapes and sizes are declared before any weight is read.
    types = _tensor_types(shapes, dtype, gguf)
    for name, factors in rope_factors.items():
        writer.add_tensor_info(name, factors.shape, factors.dtype, factors.nbytes)
    for name, shape in shapes.items():
        weights_per_block, bytes_per_block = gguf.GGML_QUANT_SIZES[types[name]]
        num_bytes = prod(shape) // weights_per_block * bytes_per_block
        unused_dtype = np.dtype(np.float32)  # ignored, because raw_dtype is given
        writer.add_tensor_info(name, shape, unused_dtype, num_bytes, raw_dtype=types[name])
    writer.write_header_to_file(path)
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()

    # The data must follow in the order in which the tensors were declared.
    for factors in rope_factors.values():
        writer.write_tensor_data(factors)
    for gguf_name, parts in table.items():
        for name, value in to_file(gguf_name, join_parameters(parts, read).float(), architecture, config):
            writer.write_tensor_data(gguf.quants.quantize(value.contiguous().numpy(), types[name]))
    writer.close()


def _shapes(
    config: TransformerConfig, architecture: Architecture, shapes: Mapping[str, tuple[int, ...]]
) -> dict[str, tuple[int, ...]]:
    """Return the shape of every tensor of the file, given the ``shapes`` of the parameters."""

    def read(name: str) -> Tensor:
        return torch.empty(shapes[name], device="meta")

    table = tensor_table(config, architecture)
    return {
        name: tuple(value.shape)
        for stored, parts in table.items()
        for name, value in to_file(stored, join_parameters(parts, read), architecture, config)
    }


def _tensor_types(
    shapes: Mapping[str, tuple[int, ...]], dtype: torch.dtype | str, gguf: Any
) -> dict[str, Any]:
    """Return the ``GGMLQuantizationType`` in which each tensor is stored, by the tensor's name."""
    types = gguf.GGMLQuantizationType
    wanted = types[_FORMATS[dtype][0]]
    head = "output.weight" if "output.weight" in shapes else "token_embd.weight"

    def choose_type(name: str, shape: tuple[int, ...]) -> Any:
        if len(shape) < 2 or not name.endswith(".weight") or name.endswith(_FLOAT32_SUFFIXES):
            return types.F32
        chosen = types.Q8_0 if name == head and dtype in PACKED else wanted
        weights_per_block = gguf.GGML_QUANT_SIZES[chosen][0]
        has_whole_blocks = shape[-1] % weights_per_block == 0
        return chosen if has_whole_blocks else types.F16

    return {name: choose_type(name, shape) for name, shape in shapes.items()}


def choose_architecture(config: TransformerConfig, seq_len: int) -> tuple[str, dict[str, Any]]:
    """Return the name and metadata of the first llama.cpp architecture that can express the model.

    Raises:
        FormatError: no supported architecture has all options of the model.
    """
    if config.transformers is not None:
        raise FormatError(
            f"{config.transformers.title} cannot be written as GGUF",
            where="format",
            expected="a model of a family in docs/reference/models.md",
            fix="export a Hugging Face folder, and convert it with llama.cpp's convert_hf_to_gguf.py",
        )
    if config.named_layers:
        raise FormatError(
            "a model with a custom layer cannot be written as GGUF",
            where="format",
            got=", ".join(values["kind"] for values in config.named_layers.values()),
            fix="use the checkpoint itself, with tokenmill generate or tokenmill serve",
        )
    config = _without_unused_window(without_training(config), seq_len)
    if options := [key for key in _GEMMA4_OPTIONS if getattr(config, key)]:
        raise _refusal(config, options, "GGUF files of models like Gemma 4 are not supported")
    # Llama 3 scaling and LongRoPE are stored as tensors, so the metadata need not reproduce them.
    expected = _without_rope_scaling(config) if _rope_factors(config) else config
    shapes = shapes_of(config)
    fewest_lost: list[str] = []  # the options lost by the architecture that loses the fewest
    for name, architecture in ARCHITECTURES.items():
        if mixer_fields(name) != config.mixer_fields:
            continue
        # Write the metadata, read them back, and see which options did not survive the round trip.
        metadata = _metadata(expected, name, seq_len)
        try:
            stored_shapes = _shapes(expected, architecture, shapes)
            restored = without_training(
                read_sizes(Metadata(metadata, where="GGUF"), stored_shapes, where="GGUF")
            )
        except (ConfigError, FormatError):  # the architecture cannot express the model
            continue
        unsupported = unsupported_options(config, architecture)
        lost = [
            key for key, value in vars(expected).items() if vars(restored)[key] != value or key in unsupported
        ]
        if not lost:
            return name, metadata | _longrope_metadata(config, name)
        fewest_lost = min(fewest_lost or lost, lost, key=len)
    raise _refusal(config, fewest_lost, "no GGUF architecture supports the options of this model")


def _refusal(config: TransformerConfig, options: Sequence[str], what: str) -> FormatError:
    """Build the error for a model whose ``options`` GGUF cannot express."""
    return FormatError(
        what,
        where="format",
        expected=f"the options of one of {', '.join(ARCHITECTURES)}",
        got=", ".join(f"{name} {getattr(config, name)}" for name in options) or "other options",
        fix="export it with --format folder, and convert that with llama.cpp's convert_hf_to_gguf.py",
    )


def _metadata(config: TransformerConfig, name: str, seq_len: int) -> dict[str, Any]:
    """Return the GGUF metadata that describe the model as the architecture ``name``."""
    architecture = ARCHITECTURES[name]
    values: dict[str, Any] = {
        "context_length": seq_len,
        "embedding_length": config.hidden_size,
        "block_count": config.num_layers,
        "feed_forward_length": config.intermediate_size,
        "vocab_size": config.vocab_size,
        "attention.layer_norm_rms_epsilon": config.norm_eps,
        **(_attention_metadata(config, architecture) if config.mamba is None else {}),
        **{key: getattr(config, field) for key, field in architecture.keys.items()},
    }
    if config.experts is not None:
        values |= _experts_metadata(config.experts, config.num_dense_layers)
    values |= write_mixer(config)
    if config.rope_scaling in ("linear", "yarn"):
        values |= {"rope.scaling.type": config.rope_scaling, "rope.scaling.factor": config.rope_factor}
    if config.rope_scaling == "yarn":
        values |= {
            "rope.scaling.original_context_length": config.rope_original_seq_len,
            "rope.scaling.yarn_beta_slow": config.rope_min_turns,
            "rope.scaling.yarn_beta_fast": config.rope_max_turns,
        }
    if config.query_growth and config.rope_magnitude == 1:
        values["rope.scaling.yarn_log_multiplier"] = 1.0
    return {"general.architecture": name, **{f"{name}.{key}": value for key, value in values.items()}}


def _attention_metadata(config: TransformerConfig, architecture: Architecture) -> dict[str, Any]:
    values: dict[str, Any] = {
        "attention.head_count": config.num_heads,
        "attention.head_count_kv": config.num_kv_heads,
        "attention.key_length": config.head_dim,
        "attention.value_length": config.head_dim,
        "rope.dimension_count": config.rope_dim or config.head_dim,
        "rope.freq_base": config.rope_theta,
    }
    if config.sliding_window and architecture.window_every:  # other architectures have no sliding window
        layers = range(config.num_layers)
        values["attention.sliding_window"] = config.sliding_window
        values["attention.sliding_window_pattern"] = [config.window(layer) > 0 for layer in layers]
        if config.window_rope_theta:
            values["rope.freq_base_swa"] = config.window_rope_theta
    if (latent := config.latent) is None:
        return values
    values |= {  # llama.cpp attends to the latent vectors directly, as one KV head
        "attention.head_count_kv": 1,
        "attention.kv_lora_rank": latent.rank,
        "attention.key_length": latent.rank + config.rope_dim,
        "attention.value_length": latent.rank,
        "attention.key_length_mla": config.head_dim,
        "attention.value_length_mla": latent.value_dim,
    }
    values["attention.q_lora_rank"] = latent.query_rank  # llama.cpp requires the key even if it is 0
    if config.rope_score_mscale:
        values["rope.scaling.yarn_log_multiplier"] = 0.1 * config.rope_score_mscale
    return values


def _experts_metadata(experts: ExpertsConfig, num_dense_layers: int) -> dict[str, Any]:
    values: dict[str, Any] = {
        "expert_count": experts.num_experts,
        "expert_used_count": experts.num_active,
        "expert_feed_forward_length": experts.intermediate_size,
    }
    if experts.has_shared_gate:
        values["expert_shared_feed_forward_length"] = experts.shared_intermediate_size
    if experts.score == "sigmoid":
        values |= {
            "expert_gating_func": 2,
            "expert_shared_count": experts.shared_intermediate_size // experts.intermediate_size,
            "expert_weights_scale": experts.gate_scale,
            "expert_weights_norm": experts.normalise_gates,
            "expert_group_count": experts.num_groups,
            "expert_group_used_count": experts.num_active_groups,
            "leading_dense_block_count": num_dense_layers,
        }
    return values


def _without_unused_window(config: TransformerConfig, seq_len: int) -> TransformerConfig:
    """Remove a sliding window that is at least as long as the longest sequence, as in Phi-3.

    llama.cpp does not support a window that applies to all blocks.
    """
    longest = max(seq_len, round(config.rope_factor * config.switch_len))
    is_unused = config.sliding_window >= longest and not config.full_layers
    return replace(config, sliding_window=0, window_rope_theta=0.0) if is_unused else config


def _longrope_metadata(config: TransformerConfig, name: str) -> dict[str, Any]:
    """Return the metadata that accompany LongRoPE's factor tensors, or none without LongRoPE."""
    if config.rope_scaling != "longrope":
        return {}
    return {
        f"{name}.context_length": round(config.rope_factor * config.rope_original_seq_len),
        f"{name}.rope.scaling.type": "longrope",
        f"{name}.rope.scaling.original_context_length": config.rope_original_seq_len,
        f"{name}.rope.scaling.attn_factor": rotary_magnitude(config),
    }


def _rope_factors(config: TransformerConfig) -> "dict[str, np.ndarray[Any, Any]]":
    """Return the tensors of RoPE frequency divisors that store Llama 3 scaling or LongRoPE, by name."""
    if config.rope_scaling == "longrope":
        lists = config.rope_short_factors, config.rope_long_factors
        return {
            name: np.array(factors, np.float32) for name, factors in zip(LONGROPE_FACTORS, lists, strict=True)
        }
    if config.rope_scaling != "llama3":
        return {}
    device = torch.device("cpu")
    unscaled = rotary_frequencies(_without_rope_scaling(config), torch.float64, device)
    return {FACTORS: (unscaled / rotary_frequencies(config, torch.float64, device)).float().numpy()}


def _without_rope_scaling(config: TransformerConfig) -> TransformerConfig:
    return replace(
        config,
        rope_scaling="none",
        rope_factor=1.0,
        rope_original_seq_len=0,
        rope_magnitude=0.0,
        rope_short_factors=(),
        rope_long_factors=(),
    )


def _add(writer: Any, key: str, value: Any) -> None:
    """Add a value with the GGUF type that llama.cpp expects for its Python type."""
    if key == "general.architecture":  # the writer's constructor has added this key
        return
    # bool comes before int, because a bool is also an int.
    for kind, add in (
        (bool, writer.add_bool),
        (int, writer.add_uint32),
        (float, writer.add_float32),
        (str, writer.add_string),
        (list, writer.add_array),
    ):
        if isinstance(value, kind):
            add(key, value)
            return
    raise TypeError(f"cannot write a {type(value).__name__} as the GGUF metadata value {key}")
