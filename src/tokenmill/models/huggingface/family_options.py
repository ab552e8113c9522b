"""Convert the model options that span several keys of a Hugging Face ``config.json``.

These are RoPE, sliding windows, latent and linear attention, and experts. ``families`` calls the ``read_*``
functions, which return ``TransformerConfig`` fields, and the ``write_*`` functions, which return keys of
``config.json``. Each writer is the inverse of its reader, and ``families.family_of`` relies on this round
trip.

The parameter ``theirs`` is the content of ``config.json``, and ``where`` is its location for error messages.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.models.huggingface.family import Family
from tokenmill.models.huggingface.router_losses import read_router_losses
from tokenmill.models.layer_configs import ExpertsConfig, LatentConfig
from tokenmill.models.transformer_config import TransformerConfig

_ROPE_KEYS = frozenset(
    (
        "rope_type",
        "type",
        "rope_theta",
        "partial_rotary_factor",
        "factor",
        "original_max_position_embeddings",
        "low_freq_factor",
        "high_freq_factor",
        "beta_slow",
        "beta_fast",
        "attention_factor",
        "mscale",
        "mscale_all_dim",
        "truncate",
        "finetuned",
        "short_factor",
        "long_factor",
        "short_mscale",
        "long_mscale",
    )
)
"""The RoPE keys that ``read_rope`` accepts. It rejects any other key that is not null."""
_ACTIVATIONS = {
    "gelu_new": "gelu_tanh",
    "gelu_pytorch_tanh": "gelu_tanh",
    "gelu_fast": "gelu_tanh",
    "gelu": "gelu",
    "silu": "silu",
}
"""The ``TransformerConfig.activation`` for each name in transformers. Exports use the first match."""


def read_activation(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """Return the config field for the MLP's activation, if the family lets a config choose it.

    Raises:
        FormatError: the activation is not supported.
    """
    if not family.activation_key:
        return {}
    if (name := theirs[family.activation_key]) not in _ACTIVATIONS:
        raise FormatError(
            "unsupported model option",
            where=f"{where}, {family.activation_key}",
            expected=", ".join(_ACTIVATIONS),
            got=str(name),
        )
    return {"activation": _ACTIVATIONS[name]}


def write_activation(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Return the ``config.json`` key for the MLP's activation, if the family has such a key."""
    name = next(hf_name for hf_name, activation in _ACTIVATIONS.items() if activation == config.activation)
    return {family.activation_key: name} if family.activation_key else {}


def read_rope(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """Return the config fields for RoPE, from ``rope_parameters`` or the older ``rope_scaling``.

    Raises:
        FormatError: the RoPE scaling is not supported.
    """
    rope, family_fields = _split_rope_keys(theirs, family, where)
    rope_type = rope.get("rope_type", rope.get("type", "default"))
    if rope_type in family.old_longrope:
        rope_type = "longrope"
    if rope_type not in family.scalings:
        raise FormatError(
            "unsupported RoPE scaling",
            where=f"{where}, rope_type",
            expected=", ".join(family.scalings),
            got=str(rope_type),
        )
    unknown = sorted(name for name, value in rope.items() if name not in _ROPE_KEYS and value is not None)
    if unknown:
        raise FormatError(
            "unsupported RoPE option",
            where=f"{where}, {unknown[0]}",
            got=str(rope[unknown[0]]),
        )
    theta = float(rope.get("rope_theta", theirs.get("rope_theta", 10_000.0)))
    rope_dim_field = _read_rope_dim(theirs, rope, family, where)
    scaling_fields = _read_scaling(theirs, rope, rope_type)
    return {"rope_theta": theta, **family_fields, **rope_dim_field, **scaling_fields}


def _split_rope_keys(
    hf_config: Mapping[str, Any], family: Family, where: str
) -> tuple[dict[str, Any], dict[str, float]]:
    """Separate the RoPE keys that all families share from the keys that are specific to ``family``.

    Returns:
        The shared RoPE keys, and the ``TransformerConfig`` fields that the family's own keys set.
    """
    rope = dict(hf_config.get("rope_parameters") or hf_config.get("rope_scaling") or {})
    family_fields = {}
    if family.has_query_growth:
        family_fields = {"query_growth": float(rope.pop("llama_4_scaling_beta", None) or 0)}
        rope.pop("max_position_embeddings", None)  # an unused copy of the top-level key
    if family.has_mrope:
        rope = {key: value for key, value in rope.items() if not key.startswith("mrope_")}
    if family.has_window_theta:
        # The keys may be nested by layer type. Those of the full-attention blocks become the shared keys.
        local_theta = hf_config.get("rope_local_base_freq", hf_config["rope_theta"])
        window_rope = {"rope_theta": local_theta, **(rope.pop("sliding_attention", None) or {})}
        family_fields = {"window_rope_theta": float(window_rope.pop("rope_theta"))}
        rope = dict(rope.pop("full_attention", None) or rope)
        if window_rope.get("rope_type", "default") != "default":
            raise FormatError(
                "RoPE scaling in sliding-window blocks is not supported",
                where=f"{where}, sliding_attention",
                expected="default",
                got=str(window_rope["rope_type"]),
            )
    return rope, family_fields


def write_rope(config: TransformerConfig) -> dict[str, Any]:
    """Return the RoPE keys of ``config.json``, for both transformers 5 and earlier versions.

    Version 5 reads ``rope_parameters``, and earlier versions read ``rope_theta`` and ``rope_scaling``.
    """
    theta = {"rope_theta": config.rope_theta}
    if config.rope_scaling == "none":
        return {**theta, "rope_scaling": None, "rope_parameters": {**theta, "rope_type": "default"}}
    if config.rope_scaling == "longrope":
        return write_longrope(config)
    rope: dict[str, Any] = {"rope_type": config.rope_scaling, "factor": config.rope_factor}
    if config.rope_scaling == "proportional":
        head_dim = config.full_head_dim or config.head_dim
        rope["partial_rotary_factor"] = (config.rope_dim or head_dim) / head_dim
        if config.rope_factor == 1:  # transformers warns if this key is present
            del rope["factor"]
    elif config.rope_scaling != "linear":
        rope["original_max_position_embeddings"] = config.rope_original_seq_len
    if config.rope_scaling == "llama3":
        rope |= {"low_freq_factor": config.rope_min_turns, "high_freq_factor": config.rope_max_turns}
    if config.rope_scaling == "yarn":
        rope |= _write_yarn(config)
    return {**theta, "rope_scaling": rope, "rope_parameters": {**theta, **rope}}


def _write_yarn(config: TransformerConfig) -> dict[str, Any]:
    """Return the RoPE keys that are specific to YaRN scaling."""
    yarn: dict[str, Any] = {"beta_slow": config.rope_min_turns, "beta_fast": config.rope_max_turns}
    if config.rope_magnitude:
        yarn["attention_factor"] = config.rope_magnitude
    if not config.rope_truncate:
        yarn["truncate"] = False
    if config.rope_score_mscale:
        yarn["mscale_all_dim"] = config.rope_score_mscale
    if config.query_growth:  # llama.cpp's converter takes the magnitude from mscale_all_dim alone
        mscale_all_dim = 1.0 if config.rope_magnitude == 1 else 0.0
        yarn |= {"llama_4_scaling_beta": config.query_growth, "mscale": 1.0, "mscale_all_dim": mscale_all_dim}
    return yarn


def write_window_rope(config: TransformerConfig, rope: Mapping[str, Any]) -> dict[str, Any]:
    """Return the RoPE keys for a family whose sliding-window blocks have their own RoPE base.

    ``rope`` is the result of ``write_rope``, which applies to the full-attention blocks.
    """
    theta = config.window_rope_theta or config.rope_theta
    window_rope = {"rope_type": "default", "rope_theta": theta}
    by_layer_type = {"full_attention": rope["rope_parameters"], "sliding_attention": window_rope}
    return {**rope, "rope_local_base_freq": theta, "rope_parameters": by_layer_type}


def read_factors(theirs: Mapping[str, Any], family: Family) -> dict[str, Any]:
    """Return the embedding factor and the attention scale that Gemma derives from its sizes."""
    if not family.has_root_factors:
        return {}
    query_scalar = theirs["query_pre_attn_scalar"]
    is_default_scale = query_scalar == theirs["head_dim"]
    return {
        "embedding_factor": math.sqrt(theirs["hidden_size"]),
        "attention_scale": 0.0 if is_default_scale else query_scalar**-0.5,  # 0 selects 1 / √head_dim
    }


def write_factors(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Return Gemma's ``query_pre_attn_scalar`` key, if the family has it."""
    if not family.has_root_factors:
        return {}
    query_scalar = round(config.attention_scale**-2) if config.attention_scale else config.head_dim
    return {"query_pre_attn_scalar": query_scalar}


def read_latent(theirs: Mapping[str, Any], family: Family) -> dict[str, Any]:
    """Return the config fields for multi-head latent attention, if the family uses it."""
    if not family.has_latent:
        return {}
    rope = theirs.get("rope_parameters") or theirs.get("rope_scaling") or {}
    rope_dim = int(theirs["qk_rope_head_dim"])
    latent = LatentConfig(
        rank=int(theirs["kv_lora_rank"]),
        value_dim=int(theirs["v_head_dim"]),
        query_rank=int(theirs.get("q_lora_rank", 0)),
    )
    return {
        "latent": latent,
        "num_kv_heads": int(theirs["num_attention_heads"]),
        "head_dim": int(theirs["qk_nope_head_dim"]) + rope_dim,
        "rope_dim": rope_dim,
        "rope_score_mscale": float(rope.get("mscale_all_dim") or 0),
    }


def write_latent(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Return the ``config.json`` keys for multi-head latent attention, if the model uses it."""
    if not family.has_latent or config.latent is None:
        return {}
    return {
        "kv_lora_rank": config.latent.rank,
        "q_lora_rank": config.latent.query_rank or None,
        "qk_rope_head_dim": config.rope_dim,
        "qk_nope_head_dim": config.head_dim - config.rope_dim,
        "v_head_dim": config.latent.value_dim,
        "head_dim": config.rope_dim,  # for these families, transformers sets head_dim to the rotated part
        "num_nextn_predict_layers": 0,
    }


def read_mixer(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """Return the config fields for a hybrid model's mixer and for its blocks that use attention.

    A mixer is a layer that replaces attention. A family without one gets no fields.

    Raises:
        FormatError: a layer type is not supported.
    """
    if (mixer := family.mixer) is None:
        return {}
    num_layers = int(theirs["num_hidden_layers"])
    interval = int(theirs.get("full_attention_interval") or 4)
    layer_types = theirs.get("layer_types") or [
        mixer.layer_type if layer % interval else "full_attention" for layer in range(1, num_layers + 1)
    ]
    return {
        mixer.field: {name: int(theirs[key]) for name, key in mixer.keys.items()},
        "attention_layers": _full_layers(layer_types, mixer.layer_type, num_layers, where),
    }


def write_mixer(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Return the ``config.json`` keys for a hybrid model's mixer, including ``layer_types``."""
    mixer = family.mixer
    if mixer is None or mixer.field not in config.mixer_fields:
        return {}
    layers = range(config.num_layers)
    return {
        **{key: getattr(config.recurrent, name) for name, key in mixer.keys.items()},
        "layer_types": ["full_attention" if config.attends(layer) else mixer.layer_type for layer in layers],
    }


def _read_rope_dim(
    hf_config: Mapping[str, Any], rope: Mapping[str, Any], family: Family, where: str
) -> dict[str, Any]:
    """Return the config field ``rope_dim`` if RoPE covers only part of a head."""
    stated_fraction = rope.get("partial_rotary_factor") or hf_config.get("partial_rotary_factor")
    if not stated_fraction and family.rope_dim_key in hf_config:
        stated_fraction = hf_config[family.rope_dim_key] / hf_config["head_dim"]
    fraction = float(stated_fraction or 1.0)
    if fraction == 1 or family.has_layer_sizes:  # for Gemma 4, ``read_layer_sizes`` sets rope_dim
        return {}
    if not family.rotates_part:
        raise FormatError(
            "unsupported model option",
            where=f"{where}, partial_rotary_factor",
            expected="1.0",
            got=str(fraction),
        )
    head_dim = hf_config.get("head_dim") or int(hf_config["hidden_size"]) // int(
        hf_config["num_attention_heads"]
    )
    return {"rope_dim": int(head_dim * fraction)}


def _read_scaling(hf_config: Mapping[str, Any], rope: Mapping[str, Any], rope_type: str) -> dict[str, Any]:
    if rope_type == "default":
        return {}
    if rope_type == "longrope":
        return _read_longrope(hf_config, rope)
    if rope_type == "proportional":
        return {"rope_scaling": rope_type, "rope_factor": float(rope.get("factor", 1.0))}
    options: dict[str, Any] = {"rope_scaling": rope_type, "rope_factor": float(rope["factor"])}
    if rope_type != "linear":
        original_seq_len = rope.get("original_max_position_embeddings", hf_config["max_position_embeddings"])
        options["rope_original_seq_len"] = int(original_seq_len)
    if rope_type == "llama3":
        options |= {
            "rope_min_turns": float(rope["low_freq_factor"]),
            "rope_max_turns": float(rope["high_freq_factor"]),
        }
    if rope_type == "yarn":
        options |= {
            "rope_min_turns": float(rope.get("beta_slow") or 1),
            "rope_max_turns": float(rope.get("beta_fast") or 32),
            "rope_magnitude": _read_yarn_magnitude(rope),
            "rope_truncate": bool(rope.get("truncate", True)),
        }
    return options


def _read_longrope(hf_config: Mapping[str, Any], rope: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config fields for LongRoPE.

    A top-level ``original_max_position_embeddings`` overrides the same key among the RoPE keys.
    """
    name = "original_max_position_embeddings"
    original_seq_len = int(hf_config[name] if name in hf_config else rope[name])
    scales = {float(rope[key]) for key in ("short_mscale", "long_mscale") if rope.get(key)}
    if len(scales) > 1:
        raise FormatError(
            "a RoPE magnitude that depends on the sequence length is not supported",
            where="short_mscale, long_mscale",
            expected="the same value for both keys",
            got=", ".join(map(str, sorted(scales))),
        )
    return {
        "rope_scaling": "longrope",
        "rope_factor": float(rope.get("factor") or hf_config["max_position_embeddings"] / original_seq_len),
        "rope_original_seq_len": original_seq_len,
        "rope_short_factors": tuple(map(float, rope["short_factor"])),
        "rope_long_factors": tuple(map(float, rope["long_factor"])),
        "rope_magnitude": float(rope.get("attention_factor") or max(scales, default=0.0)),
    }


def write_longrope(config: TransformerConfig) -> dict[str, Any]:
    """Return the ``config.json`` keys for LongRoPE.

    The scaling factor is not written. transformers 4 accepts no further keys in ``rope_scaling``, and derives
    the factor from the maximum and the original sequence length.
    """
    factor_lists = {
        "short_factor": list(config.rope_short_factors),
        "long_factor": list(config.rope_long_factors),
    }
    magnitude = {"attention_factor": config.rope_magnitude} if config.rope_magnitude else {}
    original = {"original_max_position_embeddings": config.rope_original_seq_len}
    rope = {"rope_theta": config.rope_theta, "rope_type": "longrope", **original, **factor_lists, **magnitude}
    return {
        "rope_theta": config.rope_theta,
        "max_position_embeddings": round(config.rope_factor * config.rope_original_seq_len),
        **original,
        "rope_scaling": {"type": "longrope", **factor_lists, **magnitude},
        "rope_parameters": rope,
    }


def _read_yarn_magnitude(rope: Mapping[str, Any]) -> float:
    """Return the factor by which YaRN scales the cosines and sines, or 0 for the default."""
    attention_factor = rope.get("attention_factor")
    mscale = rope.get("mscale")
    mscale_all_dim = rope.get("mscale_all_dim")
    if attention_factor or not (mscale and mscale_all_dim):
        return float(attention_factor or 0)
    log_term = 0.1 * math.log(max(float(rope["factor"]), 1.0))
    return (float(mscale) * log_term + 1) / (float(mscale_all_dim) * log_term + 1)


def read_layers(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """Return the config fields for the blocks without RoPE and for the sliding window.

    Raises:
        FormatError: a layer type is not supported.
    """
    num_layers = int(theirs["num_hidden_layers"])
    options: dict[str, Any] = {}
    if family.skips_rotation:
        interval = int(theirs.get("no_rope_layer_interval") or 4)
        has_rope = theirs.get("no_rope_layers") or [(layer + 1) % interval for layer in range(num_layers)]
        options["no_rope_layers"] = tuple(layer for layer in range(num_layers) if not has_rope[layer])
    window = int(theirs.get("sliding_window") or 0)
    is_switched_off = family.has_window_switch and not theirs.get("use_sliding_window", False)
    if family.window == "none" or is_switched_off:
        window = 0
    if not window or family.window == "all":
        return {**options, "sliding_window": window}
    layer_types = theirs.get("layer_types") or _default_layer_types(
        theirs, num_layers, options.get("no_rope_layers")
    )
    full_layers = _full_layers(layer_types, "sliding_attention", num_layers, where)
    if len(full_layers) == num_layers:
        return {**options, "sliding_window": 0}
    return {**options, "sliding_window": window, "full_layers": full_layers}


def _full_layers(layer_types: Sequence[str], other_type: str, num_layers: int, where: str) -> tuple[int, ...]:
    """Return the indices of the full-attention blocks. All other blocks must have the type ``other_type``."""
    unknown = sorted(set(layer_types) - {"full_attention", other_type})
    if unknown or len(layer_types) < num_layers:
        raise FormatError(
            "unsupported layer types",
            where=f"{where}, layer_types",
            expected=f"full_attention or {other_type} for each of the {num_layers} blocks",
            got=", ".join(unknown or layer_types),
        )
    return tuple(layer for layer in range(num_layers) if layer_types[layer] == "full_attention")


def _default_layer_types(
    hf_config: Mapping[str, Any], num_layers: int, no_rope_layers: tuple[int, ...] | None
) -> Sequence[str]:
    """Return the type of each block for a config without ``layer_types``.

    A ``sliding_window_pattern`` of n gives every n-th block full attention. Without it, Qwen's first
    ``max_window_layers`` blocks and SmolLM3's blocks with RoPE have full attention.
    """
    if pattern := hf_config.get("sliding_window_pattern"):
        return [
            "sliding_attention" if layer % pattern else "full_attention" for layer in range(1, num_layers + 1)
        ]
    first_window_layer = int(hf_config.get("max_window_layers", 28))
    window_layers = range(first_window_layer, num_layers) if no_rope_layers is None else no_rope_layers
    return [
        "sliding_attention" if layer in window_layers else "full_attention" for layer in range(num_layers)
    ]


def write_layers(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Return the ``config.json`` keys for the blocks without RoPE and for the sliding window."""
    hf_config: dict[str, Any] = {}
    layers = range(config.num_layers)
    if family.skips_rotation:
        hf_config["no_rope_layers"] = [int(layer not in config.no_rope_layers) for layer in layers]
    if family.window == "none":
        return hf_config
    hf_config["sliding_window"] = config.sliding_window or None
    if family.has_window_switch:
        hf_config["use_sliding_window"] = config.sliding_window > 0
    if family.window == "by_layer":
        if family.has_window_switch:
            # This key is for programs that do not read ``layer_types``.
            first_window_layer = next((layer for layer in layers if config.window(layer)), len(layers))
            hf_config["max_window_layers"] = first_window_layer
        hf_config["layer_types"] = [
            "sliding_attention" if config.window(layer) else "full_attention" for layer in layers
        ]
    return hf_config


def read_experts(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """Return the config fields for the mixture of experts, or no fields for a dense model.

    Raises:
        FormatError: a dense block comes after a block with experts.
    """
    if family.experts is None or (family.experts.switch and not theirs.get(family.experts.switch)):
        return {}
    names = family.experts
    values = {}
    for field, keys in names.keys.items():
        # If the config has none of the keys, looking up the first raises a KeyError that names it.
        present_keys = [key for key in keys if key in theirs] or keys
        values[field] = theirs[present_keys[0]]
    if names.shared_count:
        values["shared_intermediate_size"] = int(theirs[names.shared_count]) * values["intermediate_size"]
    # Families list their dense blocks in one of three ways. ``key`` is only for the error message.
    key = "mlp_only_layers"
    dense_layers = list(theirs.get("mlp_only_layers") or ())
    if names.kinds_key and names.kinds_key in theirs:
        key = names.kinds_key
        dense_layers = [layer for layer, kind in enumerate(theirs[key]) if kind != "sparse"]
    elif names.dense_count:
        dense_layers = list(range(int(theirs[names.dense_count])))
    if dense_layers != list(range(len(dense_layers))):
        raise FormatError(
            "dense blocks after MoE blocks are not supported",
            where=f"{where}, {key}",
            expected="dense blocks only at the start of the model",
            got=str(dense_layers),
        )
    experts = ExpertsConfig(**values, **names.options, published_losses=read_router_losses(theirs))
    return {"experts": experts, "num_dense_layers": len(dense_layers)}


def write_experts(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Return the ``config.json`` keys for the mixture of experts, or no keys for a dense model."""
    if config.experts is None or family.experts is None:
        return {}
    names = family.experts
    experts = config.experts
    hf_config = {keys[0]: vars(experts)[field] for field, keys in names.keys.items()}
    # The router loss weights of the imported config are written back under their original keys.
    hf_config |= read_router_losses(experts.published_losses or {}) or {}
    if names.kinds_key:
        layers = range(config.num_layers)
        hf_config[names.kinds_key] = ["sparse" if config.has_experts(layer) else "dense" for layer in layers]
    if names.shared_count:
        hf_config[names.shared_count] = experts.shared_intermediate_size // experts.intermediate_size
    if names.dense_count:
        return hf_config | {names.dense_count: config.num_dense_layers}
    return hf_config | {"mlp_only_layers": list(range(config.num_dense_layers))}
