"""Models as Hugging Face has them: their configs, as options of ours and back.

    config.json ──► family_table: names and values ──► TransformerConfig
                    family_options: rotation, windows, experts

What a config says and is not understood here is refused where it would change what the model computes.
"""

import functools
import math
from collections.abc import Mapping
from dataclasses import MISSING, fields, replace
from typing import Any

from tokenmill.errors import ConfigError, FormatError
from tokenmill.models import tensor_names
from tokenmill.models.family_options import (
    read_experts,
    read_factors,
    read_latent,
    read_layers,
    read_rope,
    write_experts,
    write_factors,
    write_latent,
    write_layers,
    write_longrope,
    write_window_rope,
)
from tokenmill.models.family_table import FAMILIES, SIZES, Family
from tokenmill.models.layer_configs import MambaConfig
from tokenmill.models.tensor_names import Part
from tokenmill.models.transformer_config import TransformerConfig

_MAMBA_NEUTRAL = {"hidden_act": "silu", "use_bias": False, "use_conv_bias": True}
_OFF = ("attn_logit_softcapping", "final_logit_softcapping")
"""Keys whose null says that there is none, where a missing key has the family's default."""
_MAMBA_SEQ_LEN = 2048
"""Positions that the published models of Mamba-2 were trained with; their configs do not say."""


def read_config(theirs: Mapping[str, Any], *, where: str) -> tuple[TransformerConfig, int]:
    """Our sizes of a model, and the positions that it was trained with.

    Args:
        theirs: content of a ``config.json``.
        where: its name, for messages.

    Raises:
        FormatError: the family is not known, a value is missing, or one asks for what is not built here.
    """
    name = theirs.get("model_type")
    if name not in FAMILIES:
        raise FormatError(
            "a model of an unknown family", where=where, expected=", ".join(FAMILIES), got=str(name)
        )
    family = FAMILIES[str(name)]
    theirs = {key: 0.0 if value is None and key in _OFF else value for key, value in theirs.items()}
    theirs = {**family.defaults, **{key: value for key, value in theirs.items() if value is not None}}
    for key, value in (_MAMBA_NEUTRAL if name == "mamba2" else family.neutral).items():
        if theirs.get(key, value) != value:
            raise FormatError(
                "a model that computes what is not built here",
                where=f"{where}, {key}",
                expected=str(value),
                got=str(theirs[key]),
            )
    try:
        if name == "mamba2":
            return _of_mamba(theirs, where), int(theirs.get("max_position_embeddings", _MAMBA_SEQ_LEN))
        return _of_attention(theirs, family, where), int(theirs["max_position_embeddings"])
    except KeyError as error:
        raise FormatError("a config lacks a value", where=where, expected=str(error.args[0])) from error


def _of_attention(theirs: Mapping[str, Any], family: Family, where: str) -> TransformerConfig:
    num_heads = int(theirs["num_attention_heads"])
    usual = {
        "num_key_value_heads": num_heads,
        "head_dim": int(theirs["hidden_size"]) // num_heads,
        "tie_word_embeddings": False,
    }
    theirs = {**usual, **theirs}
    options = {name: theirs[key] for key, ours in SIZES.items() for name in ours}
    for key, ours in family.keys.items():
        options |= dict.fromkeys(ours, theirs[key]) if key in theirs else {}
    return TransformerConfig(
        **{
            **options,
            **family.options,
            **read_rope(theirs, family, where),
            **read_layers(theirs, family, where),
            **read_experts(theirs, family, where),
            **read_factors(theirs, family),
            **read_latent(theirs, family),
        }
    )


def _of_mamba(theirs: Mapping[str, Any], where: str) -> TransformerConfig:
    least, most = theirs.get("time_step_limit", (0.0, math.inf))
    most = math.inf if isinstance(most, Mapping) else most  # infinity, as newer files have it
    if (least, most) != (0.0, math.inf):
        raise FormatError(
            "bounds of the steps of Mamba are not built here",
            where=f"{where}, time_step_limit",
            expected="0 and infinity",
            got=f"{least} and {most}",
        )
    mamba = MambaConfig(
        num_heads=int(theirs["num_heads"]),
        head_dim=int(theirs["head_dim"]),
        state_size=int(theirs["state_size"]),
        num_groups=int(theirs["n_groups"]),
        conv_size=int(theirs["conv_kernel"]),
        min_dt=float(theirs["time_step_min"]),
        max_dt=float(theirs["time_step_max"]),
    )
    return TransformerConfig(
        vocab_size=int(theirs["vocab_size"]),
        hidden_size=int(theirs["hidden_size"]),
        num_layers=int(theirs["num_hidden_layers"]),
        num_heads=mamba.num_heads,  # no block attends: any numbers would do
        num_kv_heads=mamba.num_heads,
        head_dim=64,
        intermediate_size=0,
        norm_eps=float(theirs["layer_norm_epsilon"]),
        tied_embeddings=bool(theirs.get("tie_word_embeddings", False)),
        mamba=mamba,
    )


def write_config(config: TransformerConfig, *, seq_len: int, dtype: str) -> dict[str, Any]:
    """Content of a ``config.json``: of the family that has just the options of a model.

    Args:
        config: our sizes.
        seq_len: positions that it was trained with.
        dtype: of its tensors.

    Raises:
        FormatError: no family has these options together.
    """
    return _write(config, family_of(config), seq_len=seq_len, dtype=dtype)


def _write(config: TransformerConfig, name: str, *, seq_len: int, dtype: str) -> dict[str, Any]:
    """The content as a family has it, whether it can say all options or not."""
    theirs: dict[str, Any] = {
        "architectures": [FAMILIES[name].architecture],
        "model_type": name,
        "dtype": dtype,
        "torch_dtype": dtype,  # of readers before transformers 4.56
        "vocab_size": config.vocab_size,
        "hidden_size": config.hidden_size,
        "num_hidden_layers": config.num_layers,
        **FAMILIES[name].neutral,
        "max_position_embeddings": seq_len,
        "tie_word_embeddings": config.tied_embeddings,
        "pad_token_id": None,  # that of a family may be beyond the vocabulary
    }
    return theirs | (_write_mamba(config) if name == "mamba2" else _write_attention(config, FAMILIES[name]))


def _write_attention(config: TransformerConfig, family: Family) -> dict[str, Any]:
    keys, rotating = {**SIZES, **family.keys}, config.rope_dim or config.head_dim
    rope = _write_rope(config)
    values = {key: getattr(config, ours[0]) for key, ours in keys.items()}
    return {
        **{key: None if key in _OFF and not value else value for key, value in values.items()},
        **(write_window_rope(config, rope) if family.has_window_theta else rope),
        **write_factors(config, family),
        **({"partial_rotary_factor": rotating / config.head_dim} if family.rotates_part else {}),
        **write_layers(config, family),
        **write_experts(config, family),
        **write_latent(config, family),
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


@functools.lru_cache(maxsize=64)
def family_of(config: TransformerConfig) -> str:
    """Name of the first family whose config says just the options of a model.

    Raises:
        FormatError: no family has these options together.
    """
    wanted = without_training(config)
    for name in FAMILIES:
        if (name == "mamba2") != (config.mamba is not None):
            continue
        try:
            found, _ = read_config(_write(config, name, seq_len=1, dtype=""), where=name)
        except (ConfigError, FormatError):  # the family cannot even say it
            continue
        if without_training(found) == wanted:
            return name
    usual = {field.name: field.default for field in fields(config) if field.default is not MISSING}
    differing = [name for name, value in usual.items() if getattr(config, name) != value]
    raise FormatError(
        "no family of models has these options together",
        where="config.json",
        expected=f"the options of one of {', '.join(FAMILIES)}",
        got=", ".join(f"{name} {getattr(config, name)}" for name in differing),
    )


def without_training(config: TransformerConfig) -> TransformerConfig:
    """The same sizes without what is of training alone, and without sizes that nothing has."""
    config = replace(config, mup_base_hidden_size=0, mup_base_head_dim=0)
    if config.experts is not None:
        experts = replace(config.experts, balance_loss=0.0, z_loss=0.0)
        if config.latent is not None:  # the one family whose files have a place for the biases
            experts = replace(experts, bias_rate=0.0)
        width = config.intermediate_size if config.num_dense_layers else experts.intermediate_size
        config = replace(config, experts=experts, intermediate_size=width)
    if config.mamba is not None and not config.attention_layers:
        config = replace(config, num_heads=1, num_kv_heads=1, head_dim=2, rope_theta=1.0)
    return config


def tensor_table(config: TransformerConfig) -> dict[str, tuple[Part, ...]]:
    """Name of each of their tensors -> ours that make it up, one after the other."""
    return tensor_names.tensor_table(config, FAMILIES[family_of(config)])


def _write_rope(config: TransformerConfig) -> dict[str, Any]:
    """Options of the rotation in both spellings: ``rope_parameters`` is that of transformers 5."""
    theta = {"rope_theta": config.rope_theta}
    if config.rope_scaling == "none":
        return {**theta, "rope_scaling": None, "rope_parameters": {**theta, "rope_type": "default"}}
    if config.rope_scaling == "longrope":
        return write_longrope(config)
    rope: dict[str, Any] = {"rope_type": config.rope_scaling, "factor": config.rope_factor}
    if config.rope_scaling != "linear":
        rope["original_max_position_embeddings"] = config.rope_original_seq_len
    if config.rope_scaling == "llama3":
        rope |= {"low_freq_factor": config.rope_min_turns, "high_freq_factor": config.rope_max_turns}
    if config.rope_scaling == "yarn":
        rope |= {"beta_slow": config.rope_min_turns, "beta_fast": config.rope_max_turns}
        rope |= {"attention_factor": config.rope_magnitude} if config.rope_magnitude else {}
        rope |= {} if config.rope_truncate else {"truncate": False}
        rope |= {"mscale_all_dim": config.rope_score_mscale} if config.rope_score_mscale else {}
        if config.query_growth:  # llama.cpp's converter takes the magnitude from mscale_all_dim alone
            mscale = float(config.rope_magnitude == 1)
            rope |= {"llama_4_scaling_beta": config.query_growth, "mscale": 1.0, "mscale_all_dim": mscale}
    return {**theta, "rope_scaling": rope, "rope_parameters": {**theta, **rope}}
