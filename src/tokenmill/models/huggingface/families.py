"""Convert between a Hugging Face (HF) ``config.json`` and a ``TransformerConfig``.

The import and export of models call ``read_config`` and ``write_config``. A family describes one HF
``model_type``, such as ``llama``. ``family_table`` has each family's keys and fixed values, and
``family_options`` converts the options that span several keys, such as RoPE, sliding windows and experts.

On reading, an unsupported value is rejected if it would change what the model computes. On writing, a family
fits a model if writing its config and reading it back preserves all options.
"""

import functools
import math
from collections.abc import Mapping
from dataclasses import MISSING, fields, replace
from typing import Any

from tokenmill.errors import ConfigError, FormatError
from tokenmill.models.huggingface import tensor_names
from tokenmill.models.huggingface.family import SIZES, Family
from tokenmill.models.huggingface.family_options import (
    read_activation,
    read_experts,
    read_factors,
    read_latent,
    read_layers,
    read_mixer,
    read_rope,
    write_activation,
    write_experts,
    write_factors,
    write_latent,
    write_layers,
    write_mixer,
    write_rope,
    write_window_rope,
)
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.layer_sizes import read_layer_sizes, write_layer_sizes
from tokenmill.models.huggingface.mtp_layouts import choose_layout
from tokenmill.models.huggingface.tensor_names import TensorPart
from tokenmill.models.huggingface.value_types import check_types, reading_values
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.models.transformer_config import TransformerConfig

THROUGH_TRANSFORMERS = "let transformers run the model: add #implementation=transformers to its path or name"
"""The fix that errors suggest for a model that tokenmill does not implement."""
_MAMBA_NEUTRAL = {"hidden_act": "silu", "use_bias": False, "use_conv_bias": True}
"""The only supported value of each of these keys of a Mamba-2 config."""
_NULL_IS_OFF = ("attn_logit_softcapping", "final_logit_softcapping")
"""Keys for which null means off, while a missing key means the family's default."""
_MAMBA_SEQ_LEN = 2048
"""Training sequence length of the published Mamba-2 models, which their configs omit."""


def read_config(theirs: Mapping[str, Any], *, where: str) -> tuple[TransformerConfig, int]:
    """Return the model config and the training sequence length that an HF config describes.

    Args:
        theirs: the content of a ``config.json``.
        where: the file's location, for error messages.

    Raises:
        FormatError: the family is unknown, or a value is missing or not supported.
    """
    name = theirs.get("model_type")
    if str(name) not in FAMILIES:
        raise FormatError(
            "the model belongs to an unknown family",
            where=where,
            expected=", ".join(FAMILIES),
            got=str(name),
            fix=THROUGH_TRANSFORMERS,
        )
    family = FAMILIES[str(name)]
    is_mamba = name == "mamba2"
    hf_config = _normalise(theirs, family)
    supported_values = _MAMBA_NEUTRAL if is_mamba else family.neutral
    for key, supported in supported_values.items():
        if hf_config.get(key, supported) != supported:
            raise FormatError(
                "unsupported model option",
                where=f"{where}, {key}",
                expected=str(supported),
                got=str(hf_config[key]),
                fix=THROUGH_TRANSFORMERS,
            )
    with reading_values(where):
        check_types(hf_config, family, where)
        if is_mamba:
            hf_config = {"max_position_embeddings": _MAMBA_SEQ_LEN, **hf_config}
            config = _read_mamba(hf_config, where)
        else:
            config = _read_attention(hf_config, family, where)
        return replace(config, model_type=str(name)), int(hf_config["max_position_embeddings"])


def _normalise(hf_config: Mapping[str, Any], family: Family) -> dict[str, Any]:
    """Return an HF config with Llama's key names, and the family's defaults for missing and null values."""
    normalised = dict(family.defaults)
    for key, value in _with_llama_keys(hf_config, family).items():
        if value is not None:
            normalised[key] = value
        elif key in _NULL_IS_OFF:
            normalised[key] = 0.0
    return normalised


def _with_llama_keys(hf_config: Mapping[str, Any], family: Family) -> dict[str, Any]:
    """Return an HF config with Llama's key names, and without the keys that the family does not have."""
    # ``family.renamed`` has an empty name for a key that the family does not have.
    kept = {key: value for key, value in hf_config.items() if family.renamed.get(key, key)}
    renamed = {
        llama_key: hf_config[family_key]
        for llama_key, family_key in family.renamed.items()
        if family_key in hf_config
    }
    return kept | renamed


def _read_attention(hf_config: Mapping[str, Any], family: Family, where: str) -> TransformerConfig:
    """Build the config of a model of any family except Mamba-2."""
    num_heads = int(hf_config["num_attention_heads"])
    defaults = {
        "num_key_value_heads": num_heads,
        "head_dim": int(hf_config["hidden_size"]) // num_heads,
        "tie_word_embeddings": False,
    }
    if not family.options.get("gated_mlp", True):
        defaults["intermediate_size"] = 4 * int(hf_config["hidden_size"])
    # A model with experts in every block may omit the size of the dense MLP.
    if family.experts is not None and "moe_intermediate_size" in hf_config:
        defaults["intermediate_size"] = hf_config["moe_intermediate_size"]
    hf_config = {**defaults, **hf_config}
    options = {name: hf_config[key] for key, names in SIZES.items() for name in names}
    for key, names in family.keys.items():
        if key in hf_config:
            options |= dict.fromkeys(names, hf_config[key])
    if family.qk_norm_switch and hf_config.get(family.qk_norm_switch):
        options["qk_norm"] = "head"
    if options.get("learned_positions") == 0:
        raise FormatError(
            "the learned position embedding has no positions", where=where, expected="1 or more", got="0"
        )
    return TransformerConfig(
        **{
            **options,
            **read_activation(hf_config, family, where),
            **family.options,
            **read_rope(hf_config, family, where),
            **read_layers(hf_config, family, where),
            **read_experts(hf_config, family, where),
            **read_factors(hf_config, family),
            **read_latent(hf_config, family),
            **read_layer_sizes(hf_config, family, where),
            **read_mixer(hf_config, family, where),
        }
    )


def _read_mamba(hf_config: Mapping[str, Any], where: str) -> TransformerConfig:
    low, high = hf_config.get("time_step_limit", (0.0, math.inf))
    high = math.inf if isinstance(high, Mapping) else high  # newer files encode infinity as a JSON object
    if (low, high) != (0.0, math.inf):
        raise FormatError(
            "time step limits of Mamba are not supported",
            where=f"{where}, time_step_limit",
            expected="0 and infinity",
            got=f"{low} and {high}",
        )
    mamba = MambaConfig(
        num_heads=int(hf_config["num_heads"]),
        head_dim=int(hf_config["head_dim"]),
        state_size=int(hf_config["state_size"]),
        num_groups=int(hf_config["n_groups"]),
        conv_size=int(hf_config["conv_kernel"]),
        min_dt=float(hf_config["time_step_min"]),
        max_dt=float(hf_config["time_step_max"]),
    )
    return TransformerConfig(
        vocab_size=int(hf_config["vocab_size"]),
        hidden_size=int(hf_config["hidden_size"]),
        num_layers=int(hf_config["num_hidden_layers"]),
        num_heads=mamba.num_heads,  # the attention sizes are arbitrary, since no block has attention
        num_kv_heads=mamba.num_heads,
        head_dim=64,
        intermediate_size=0,
        norm_eps=float(hf_config["layer_norm_epsilon"]),
        tied_embeddings=bool(hf_config.get("tie_word_embeddings", False)),
        mamba=mamba,
    )


def write_config(config: TransformerConfig, *, seq_len: int, dtype: str) -> dict[str, Any]:
    """Return the content of a model's ``config.json``, in the family that ``family_of`` picks.

    Raises:
        FormatError: no family has the model's options, or transformers would refuse its sizes.
    """
    if config.transformers is not None:
        return dict(load_with_torch("whole.published_files").describe_export(config, dtype))
    if config.module is not None:
        raise FormatError(
            "a custom module cannot be exported as a Hugging Face folder",
            where="format",
            got=config.module["kind"],
            fix="use the checkpoint itself, with tokenmill generate or tokenmill serve",
        )
    # This check is not in ``family_of``, because reading calls that too and must accept such sizes.
    if config.mamba is not None and config.mamba.inner_size % config.hidden_size:
        raise FormatError(
            "transformers loads Mamba-2 only if its inner width is a multiple of the hidden size",
            where="config.json, expand",
            expected=f"mamba.num_heads times mamba.head_dim to be a multiple of {config.hidden_size}",
            got=f"{config.mamba.num_heads} times {config.mamba.head_dim}",
            fix="train it with other values of mamba.num_heads or mamba.head_dim",
        )
    family_name = family_of(config)
    content = _write(config, family_name, seq_len=seq_len, dtype=dtype)
    if config.num_mtp_layers:
        content[choose_layout(config, FAMILIES[family_name]).count_key] = config.num_mtp_layers
    # In tokenmill, 0 means the default attention scale, but Granite would multiply the scores by 0.
    if content.get("attention_multiplier") == 0:
        content["attention_multiplier"] = config.head_dim**-0.5
    return content


def _write(config: TransformerConfig, name: str, *, seq_len: int, dtype: str) -> dict[str, Any]:
    """Return the ``config.json`` of the family ``name``, leaving out options that it cannot express."""
    hf_config: dict[str, Any] = {
        "architectures": [FAMILIES[name].architecture],
        "model_type": name,
        "dtype": dtype,
        "torch_dtype": dtype,  # for transformers before 4.56
        "vocab_size": config.vocab_size,
        "hidden_size": config.hidden_size,
        "num_hidden_layers": config.num_layers,
        **FAMILIES[name].neutral,
        **FAMILIES[name].written,
        "max_position_embeddings": seq_len,
        "tie_word_embeddings": config.tied_embeddings,
        "pad_token_id": None,  # a family's default may be outside the vocabulary
    }
    hf_config |= _write_mamba(config) if name == "mamba2" else _write_attention(config, FAMILIES[name])
    # Use the family's own key names, and drop the keys that it lacks.
    renamed = FAMILIES[name].renamed
    return {renamed.get(key, key): value for key, value in hf_config.items() if renamed.get(key, key)}


def _write_attention(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Return the ``config.json`` entries of a model of any family except Mamba-2."""
    keys = {**SIZES, **family.keys}
    rope_dim = config.rope_dim or config.head_dim
    rope = write_rope(config)
    values = {key: getattr(config, names[0]) for key, names in keys.items()}
    if family.qk_norm_switch:
        values[family.qk_norm_switch] = config.qk_norm == "head"
    if family.rope_dim_key:
        values[family.rope_dim_key] = rope_dim
    return {
        **{key: None if key in _NULL_IS_OFF and not value else value for key, value in values.items()},
        **(write_window_rope(config, rope) if family.has_window_theta else rope),
        **write_factors(config, family),
        **write_activation(config, family),
        **({"partial_rotary_factor": rope_dim / config.head_dim} if family.rotates_part else {}),
        **write_layers(config, family),
        **write_experts(config, family),
        **write_latent(config, family),
        **write_layer_sizes(config, family),
        **write_mixer(config, family),
    }


def _write_mamba(config: TransformerConfig) -> dict[str, Any]:
    mamba = config.mamba
    assert mamba is not None
    return {
        "num_heads": mamba.num_heads,
        "head_dim": mamba.head_dim,
        "state_size": mamba.state_size,
        "n_groups": mamba.num_groups,
        "conv_kernel": mamba.conv_size,
        "expand": mamba.inner_size // config.hidden_size,
        "time_step_min": mamba.min_dt,
        "time_step_max": mamba.max_dt,
        "layer_norm_epsilon": config.norm_eps,
        "use_bias": False,
        "use_conv_bias": True,
    }


def family_of(config: TransformerConfig) -> str:
    """Return a family whose ``config.json`` preserves all options of a model in a round trip.

    The family that the model was imported from is tried first, and then the others in the order of
    ``FAMILIES``.

    Raises:
        FormatError: no family supports this combination of options.
    """
    # Configs that differ only in ``model_type`` compare equal, so the cache needs it as a separate argument.
    return _find_family(config, config.model_type)


@functools.lru_cache(maxsize=64)
def _find_family(config: TransformerConfig, preferred: str) -> str:
    wanted = without_training(config)
    preferred_first = sorted(FAMILIES, key=lambda name: name != preferred)
    has_mamba = config.mamba is not None
    for name in preferred_first:
        is_mamba_family = name == "mamba2"
        if is_mamba_family != has_mamba:
            continue
        try:
            restored, _ = read_config(_write(config, name, seq_len=1, dtype=""), where=name)
        except (ConfigError, FormatError):  # the family cannot express it
            continue
        if without_training(restored) == wanted:
            return name
    # No family fits. List the options that differ from their defaults in the error.
    options = [field for field in fields(config) if field.compare]
    defaults = {field.name: field.default for field in options if field.default is not MISSING}
    differing = [name for name, value in defaults.items() if getattr(config, name) != value]
    raise FormatError(
        "no Hugging Face model family supports this combination of options",
        where="config.json",
        expected=f"the options of one of {', '.join(FAMILIES)}",
        got=", ".join(f"{name} {getattr(config, name)}" for name in differing),
        fix="change these options before training, or use the checkpoint without export and without lora: "
        "tokenmill evaluates, fine-tunes and serves it as it is",
    )


def without_training(config: TransformerConfig) -> TransformerConfig:
    """Normalise a config for comparison: reset training-only options and unused sizes."""
    config = replace(
        config, mup_base_hidden_size=0, mup_base_head_dim=0, init="gpt2", init_std=None, model_type=""
    )
    config = replace(config, num_mtp_layers=0)  # the MTP layers do not decide a model's family
    if config.experts is not None:
        experts = replace(config.experts, balance_loss=0.0, z_loss=0.0)
        if config.latent is not None or experts.score == "sigmoid":  # only such families store the bias
            experts = replace(experts, bias_rate=0.0)
        has_dense = config.num_dense_layers or config.experts_beside_mlp
        width = config.intermediate_size if has_dense else experts.intermediate_size
        config = replace(config, experts=experts, intermediate_size=width)
    # No block has attention, so the attention sizes have no effect.
    if config.mamba is not None and not config.attention_layers:
        config = replace(config, num_heads=1, num_kv_heads=1, head_dim=2, rope_theta=1.0)
    return config


def tensor_table(config: TransformerConfig) -> dict[str, tuple[TensorPart, ...]]:
    """Return the parameters that each HF tensor holds, in order, by the tensor's name.

    If a custom module or transformers runs the model, each tensor is named by its path in that module.
    """
    if config.is_whole:
        paths = load_with_torch("whole.tensors").list_paths(config)
        return {module_paths[0]: (TensorPart(name=name),) for name, module_paths in paths.items()}
    return tensor_names.tensor_table(config, FAMILIES[family_of(config)])
