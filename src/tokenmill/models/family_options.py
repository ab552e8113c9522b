"""Options that a ``config.json`` spreads over several keys: rotation, windows, experts; both ways.

Each pair of functions undoes the other: ``families.py`` writes a config as the first family that reads the
same options out of it again.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.models.family_table import Family
from tokenmill.models.layer_configs import ExpertsConfig, LatentConfig
from tokenmill.models.transformer_config import TransformerConfig

_KNOWN_IN_ROPE = frozenset(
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


def read_rope(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """Options of the rotation; ``rope_parameters`` is the newer place, ``rope_scaling`` the older.

    Raises:
        FormatError: wave lengths are stretched in a way that is not built here.
    """
    rope = dict(theirs.get("rope_parameters") or theirs.get("rope_scaling") or {})
    more = {}
    if family.has_query_growth:
        more = {"query_growth": float(rope.pop("llama_4_scaling_beta", None) or 0)}
        rope.pop("max_position_embeddings", None)  # a copy that nothing reads
    if family.has_window_theta:
        own = theirs.get("rope_local_base_freq", theirs["rope_theta"])
        near = {"rope_theta": own, **(rope.pop("sliding_attention", None) or {})}
        more = {"window_rope_theta": float(near.pop("rope_theta"))}
        rope = dict(rope.pop("full_attention", None) or rope)
        if near.get("rope_type", "default") != "default":
            raise FormatError(
                "stretched wave lengths in blocks with the sliding window are not built here",
                where=f"{where}, sliding_attention",
                expected="default",
                got=str(near["rope_type"]),
            )
    kind = rope.get("rope_type", rope.get("type", "default"))
    if kind in family.old_longrope:
        kind = "longrope"
    if kind not in family.scalings:
        raise FormatError(
            "a stretching of rotary wave lengths that is not built here",
            where=f"{where}, rope_type",
            expected=", ".join(family.scalings),
            got=str(kind),
        )
    unknown = sorted(name for name, value in rope.items() if name not in _KNOWN_IN_ROPE and value is not None)
    if unknown:
        raise FormatError(
            "an option of the rotation that is not built here",
            where=f"{where}, {unknown[0]}",
            got=str(rope[unknown[0]]),
        )
    theta = float(rope.get("rope_theta", theirs.get("rope_theta", 10_000.0)))
    part, scaling = _read_part(theirs, rope, family, where), _read_scaling(theirs, rope, kind)
    return {"rope_theta": theta, **more, **part, **scaling}


def write_window_rope(config: TransformerConfig, rope: Mapping[str, Any]) -> dict[str, Any]:
    """The rotation of a family with ``has_window_theta``, from that of the other blocks."""
    theta = config.window_rope_theta or config.rope_theta
    near = {"rope_type": "default", "rope_theta": theta}
    both = {"full_attention": rope["rope_parameters"], "sliding_attention": near}
    return {**rope, "rope_local_base_freq": theta, "rope_parameters": both}


def read_factors(theirs: Mapping[str, Any], family: Family) -> dict[str, Any]:
    """Factors of the embedding and of scores that follow from sizes."""
    if not family.has_root_factors:
        return {}
    size, head_dim = theirs["query_pre_attn_scalar"], theirs["head_dim"]
    return {
        "embedding_factor": math.sqrt(theirs["hidden_size"]),
        "attention_scale": 0.0 if size == head_dim else size**-0.5,
    }


def write_factors(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Keys that ``read_factors`` reads."""
    if not family.has_root_factors:
        return {}
    size = round(config.attention_scale**-2) if config.attention_scale else config.head_dim
    return {"query_pre_attn_scalar": size}


def read_latent(theirs: Mapping[str, Any], family: Family) -> dict[str, Any]:
    """Heads that are made of short vectors, if the family has them."""
    if not family.has_latent:
        return {}
    rope = theirs.get("rope_parameters") or theirs.get("rope_scaling") or {}
    turning = int(theirs["qk_rope_head_dim"])
    latent = LatentConfig(
        rank=int(theirs["kv_lora_rank"]),
        value_dim=int(theirs["v_head_dim"]),
        query_rank=int(theirs.get("q_lora_rank", 0)),
    )
    return {
        "latent": latent,
        "num_kv_heads": int(theirs["num_attention_heads"]),
        "head_dim": int(theirs["qk_nope_head_dim"]) + turning,
        "rope_dim": turning,
        "rope_score_mscale": float(rope.get("mscale_all_dim") or 0),
    }


def write_latent(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Keys that ``read_latent`` reads."""
    if not family.has_latent or config.latent is None:
        return {}
    return {
        "kv_lora_rank": config.latent.rank,
        "q_lora_rank": config.latent.query_rank or None,
        "qk_rope_head_dim": config.rope_dim,
        "qk_nope_head_dim": config.head_dim - config.rope_dim,
        "v_head_dim": config.latent.value_dim,
        "head_dim": config.rope_dim,  # as transformers has it
        "num_nextn_predict_layers": 0,
    }


def _read_part(
    theirs: Mapping[str, Any], rope: Mapping[str, Any], family: Family, where: str
) -> dict[str, Any]:
    """Dims of a head that rotate."""
    share = float(rope.get("partial_rotary_factor") or theirs.get("partial_rotary_factor") or 1.0)
    if share == 1:
        return {}
    if not family.rotates_part:
        raise FormatError(
            "a model that computes what is not built here",
            where=f"{where}, partial_rotary_factor",
            expected="1.0",
            got=str(share),
        )
    head_dim = theirs.get("head_dim") or int(theirs["hidden_size"]) // int(theirs["num_attention_heads"])
    return {"rope_dim": int(head_dim * share)}


def _read_scaling(theirs: Mapping[str, Any], rope: Mapping[str, Any], kind: str) -> dict[str, Any]:
    if kind == "default":
        return {}
    if kind == "longrope":
        return _read_longrope(theirs, rope)
    ours: dict[str, Any] = {"rope_scaling": kind, "rope_factor": float(rope["factor"])}
    if kind != "linear":
        original = rope.get("original_max_position_embeddings", theirs["max_position_embeddings"])
        ours["rope_original_seq_len"] = int(original)
    if kind == "llama3":
        ours |= {
            "rope_min_turns": float(rope["low_freq_factor"]),
            "rope_max_turns": float(rope["high_freq_factor"]),
        }
    if kind == "yarn":
        ours |= {
            "rope_min_turns": float(rope.get("beta_slow") or 1),
            "rope_max_turns": float(rope.get("beta_fast") or 32),
            "rope_magnitude": _magnitude(rope),
            "rope_truncate": bool(rope.get("truncate", True)),
        }
    return ours


def _read_longrope(theirs: Mapping[str, Any], rope: Mapping[str, Any]) -> dict[str, Any]:
    """Options of LongRoPE; the length of the original sequences beside the rotation's counts more."""
    name = "original_max_position_embeddings"
    original = int(theirs[name] if name in theirs else rope[name])
    scales = {float(rope[key]) for key in ("short_mscale", "long_mscale") if rope.get(key)}
    if len(scales) > 1:
        raise FormatError(
            "cosines and sines with a factor that depends on the length of a sequence are not built here",
            where="short_mscale, long_mscale",
            expected="the same number twice",
            got=", ".join(map(str, sorted(scales))),
        )
    return {
        "rope_scaling": "longrope",
        "rope_factor": float(rope.get("factor") or theirs["max_position_embeddings"] / original),
        "rope_original_seq_len": original,
        "rope_short_factors": tuple(map(float, rope["short_factor"])),
        "rope_long_factors": tuple(map(float, rope["long_factor"])),
        "rope_magnitude": float(rope.get("attention_factor") or max(scales, default=0.0)),
    }


def write_longrope(config: TransformerConfig) -> dict[str, Any]:
    """Keys that are read as LongRoPE; ``transformers`` 4 takes no others, and the factor from two lengths."""
    lists = {"short_factor": list(config.rope_short_factors), "long_factor": list(config.rope_long_factors)}
    given = {"attention_factor": config.rope_magnitude} if config.rope_magnitude else {}
    original = {"original_max_position_embeddings": config.rope_original_seq_len}
    rope = {"rope_theta": config.rope_theta, "rope_type": "longrope", **original, **lists, **given}
    return {
        "rope_theta": config.rope_theta,
        "max_position_embeddings": round(config.rope_factor * config.rope_original_seq_len),
        **original,
        "rope_scaling": {"type": "longrope", **lists, **given},
        "rope_parameters": rope,
    }


def _magnitude(rope: Mapping[str, Any]) -> float:
    """Factor of cosines and sines with yarn; 0: the usual one."""
    given, both = rope.get("attention_factor"), [rope.get(name) for name in ("mscale", "mscale_all_dim")]
    if given or not all(both):
        return float(given or 0)
    logarithm = 0.1 * math.log(max(float(rope["factor"]), 1.0))
    scale, scale_all = (float(value) * logarithm + 1 for value in both if value)
    return scale / scale_all


def read_layers(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """Blocks that do not rotate, and those with a sliding window.

    Raises:
        FormatError: blocks attend in a way that is not built here.
    """
    num_layers = int(theirs["num_hidden_layers"])
    ours: dict[str, Any] = {}
    if family.skips_rotation:
        interval = int(theirs.get("no_rope_layer_interval") or 4)
        rotates = theirs.get("no_rope_layers") or [(layer + 1) % interval for layer in range(num_layers)]
        ours["no_rope_layers"] = tuple(layer for layer in range(num_layers) if not rotates[layer])
    window = int(theirs.get("sliding_window") or 0)
    if family.window == "none" or (family.has_window_switch and not theirs.get("use_sliding_window", False)):
        window = 0
    if not window or family.window == "all":
        return {**ours, "sliding_window": window}
    kinds = theirs.get("layer_types") or _usual_kinds(theirs, num_layers, ours.get("no_rope_layers"))
    strange = sorted(set(kinds) - {"full_attention", "sliding_attention"})
    if strange or len(kinds) < num_layers:
        raise FormatError(
            "blocks that attend in a way that is not built here",
            where=f"{where}, layer_types",
            expected=f"full_attention or sliding_attention, {num_layers} times",
            got=", ".join(strange or kinds),
        )
    full = tuple(layer for layer in range(num_layers) if kinds[layer] == "full_attention")
    if len(full) == num_layers:
        return {**ours, "sliding_window": 0}
    return {**ours, "sliding_window": window, "full_layers": full}


def _usual_kinds(
    theirs: Mapping[str, Any], num_layers: int, no_rope_layers: tuple[int, ...] | None
) -> Sequence[str]:
    """Kinds where ``layer_types`` is missing: Qwen's first blocks attend to all, SmolLM3's that rotate."""
    if pattern := theirs.get("sliding_window_pattern"):
        return [
            "sliding_attention" if layer % pattern else "full_attention" for layer in range(1, num_layers + 1)
        ]
    first = int(theirs.get("max_window_layers", 28))
    has_window = range(first, num_layers) if no_rope_layers is None else no_rope_layers
    return ["sliding_attention" if layer in has_window else "full_attention" for layer in range(num_layers)]


def write_layers(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Keys that ``read_layers`` reads; ``max_window_layers`` is for readers that know no ``layer_types``."""
    theirs: dict[str, Any] = {}
    layers = range(config.num_layers)
    if family.skips_rotation:
        theirs["no_rope_layers"] = [int(layer not in config.no_rope_layers) for layer in layers]
    if family.window == "none":
        return theirs
    theirs["sliding_window"] = config.sliding_window or None
    if family.has_window_switch:
        theirs["use_sliding_window"] = config.sliding_window > 0
    if family.window == "by_layer":
        if family.has_window_switch:
            first = next((layer for layer in layers if config.window(layer)), len(layers))
            theirs["max_window_layers"] = first
        theirs["layer_types"] = [
            "sliding_attention" if config.window(layer) else "full_attention" for layer in layers
        ]
    return theirs


def read_experts(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """The mixture of experts, if the family has one.

    Raises:
        FormatError: blocks without experts are not just the first ones.
    """
    if family.experts is None:
        return {}
    names, values = family.experts, {}
    for ours, keys in names.keys.items():
        known = [key for key in keys if key in theirs] or keys
        values[ours] = theirs[known[0]]
    if names.shared_count:
        values["shared_intermediate_size"] = int(theirs[names.shared_count]) * values["intermediate_size"]
    dense = (
        list(range(int(theirs[names.dense_count]))) if names.dense_count else theirs.get("mlp_only_layers")
    )
    dense = list(dense or ())
    if dense != list(range(len(dense))):
        raise FormatError(
            "blocks without experts behind others are not built here",
            where=f"{where}, mlp_only_layers",
            expected="the first blocks",
            got=str(dense),
        )
    return {"experts": ExpertsConfig(**values, **names.options), "num_dense_layers": len(dense)}


def write_experts(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Keys that ``read_experts`` reads."""
    if config.experts is None or family.experts is None:
        return {}
    names, experts = family.experts, config.experts
    theirs = {keys[0]: vars(experts)[ours] for ours, keys in names.keys.items()}
    if names.shared_count:
        theirs[names.shared_count] = experts.shared_intermediate_size // experts.intermediate_size
    if names.dense_count:
        return theirs | {names.dense_count: config.num_dense_layers}
    return theirs | {"mlp_only_layers": list(range(config.num_dense_layers))}
