"""Validation of a ``TransformerConfig``: the ranges of its values, and the options that conflict.

``transformer_config`` imports this module and calls ``check_config``. To avoid a circular import, the config
is typed as Any here.

A *whole* model is not built from tokenmill's blocks. It is a user's own torch module (the field ``module``)
or a model that transformers runs (the field ``transformers``).
"""

import dataclasses
import itertools
import json
from typing import Any

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError

_MAY_BE_ZERO = (
    "intermediate_size",
    "num_dense_layers",
    "sliding_window",
    "rope_original_seq_len",
    "rope_magnitude",
    "mup_base_hidden_size",
    "mup_base_head_dim",
    "attention_scale",
    "rope_dim",
    "window_rope_theta",
    "attention_soft_cap",
    "logit_soft_cap",
    "rope_score_mscale",
    "query_growth",
    "learned_positions",
    "full_head_dim",
    "full_num_kv_heads",
    "num_shared_kv_layers",
    "per_layer_size",
    "num_mtp_layers",
)
"""The numeric options that may be 0. All other numeric options must be positive."""
_OF_ANY_MODEL = ("tied_embeddings", "logit_soft_cap", "logit_divisor", "learned_positions", "model_type")
"""The options that apply to a custom torch module as well as to a model that transformers runs."""
WHOLE_OPTIONS = {
    "module": (*_OF_ANY_MODEL, "norm_eps", "rope_theta"),
    "transformers": (*_OF_ANY_MODEL, "sliding_window", "attention_soft_cap", "attention_sinks"),
}
"""The options that a model without tokenmill's blocks may set besides its sizes.

The key is the config field that supplies such a model.
"""


def check_config(config: Any) -> None:
    """Raise ConfigError if the sizes and options of a config do not describe a valid model."""
    _check_whole(config)
    _check_options(config)
    _check_layers(config)
    _check_conflicts(config)
    _check_init(config)
    for name, value in vars(config).items():
        if isinstance(value, bool) or not isinstance(value, (int, float)):
            continue
        if name in _MAY_BE_ZERO:
            check_range(config, name, at_least=0)
        else:
            check_range(config, name, above=0)
    if config.num_heads % config.num_kv_heads:
        raise ConfigError(
            "num_heads is not a multiple of num_kv_heads",
            where="num_kv_heads",
            expected=f"a divisor of num_heads={config.num_heads}",
            got=str(config.num_kv_heads),
            fix="change num_heads or num_kv_heads",
        )
    if config.head_dim % 2:
        raise ConfigError(
            "rotary embedding needs an even head_dim", where="head_dim", got=str(config.head_dim)
        )
    if config.mup_base_head_dim and not config.mup_base_hidden_size:
        raise ConfigError(
            "mup_base_head_dim is set, but muP is off",
            where="mup_base_head_dim",
            expected="0, or a positive mup_base_hidden_size",
            got=str(config.mup_base_head_dim),
        )
    _check_rope(config)
    _check_latent(config)
    _check_sizes_by_block(config)


def _check_whole(config: Any) -> None:
    """Reject the options of tokenmill's own blocks for a custom module or a model that transformers runs."""
    if not config.is_whole:
        return
    model_field = "module" if config.transformers is None else "transformers"
    if config.num_mtp_layers:
        raise ConfigError(
            "multi-token prediction needs a model that is built from tokenmill's own blocks",
            where="mtp_depth",
            expected="0 for a custom module, or for a model that transformers runs",
            got=str(config.num_mtp_layers),
            fix="remove --mtp-depth, or use a model of a family that tokenmill implements itself",
        )
    for item in dataclasses.fields(config):
        is_set = item.default is not dataclasses.MISSING and getattr(config, item.name) != item.default
        if is_set and item.name not in (model_field, *WHOLE_OPTIONS[model_field]):
            raise ConfigError(
                f"this option applies only to tokenmill's own blocks, not to a model with `{model_field}`",
                where=item.name,
                expected=f"its default, {item.default}",
                got=str(getattr(config, item.name)),
                fix=f"--set jobs.JOB.config.model_changes.{item.name}={json.dumps(item.default)}",
            )


def _check_options(config: Any) -> None:
    choices = {
        "norms": ("before", "after", "both"),
        "qk_norm": ("none", "head", "all"),
        "norm_kind": ("rms", "layer"),
        "activation": ("silu", "gelu_tanh", "gelu"),
        "init": ("gpt2", "unscaled", "zero_outputs"),
    }
    for name, allowed_values in choices.items():
        if getattr(config, name) not in allowed_values:
            raise ConfigError(
                f"unknown value of {name}",
                where=name,
                expected=", ".join(allowed_values),
                got=str(vars(config)[name]),
            )
    for name in ("full_layers", "no_rope_layers"):
        invalid_layers = [layer for layer in vars(config)[name] if not 0 <= layer < config.num_layers]
        if invalid_layers:
            raise ConfigError(
                "block indices out of range",
                where=name,
                expected=f"numbers below num_layers={config.num_layers}",
                got=", ".join(map(str, invalid_layers)),
            )
    if config.norm_adds_one and config.qk_norm == "all":
        raise ConfigError(
            "a norm over all heads does not support norm_adds_one",
            where="qk_norm",
            expected="none or head with norm_adds_one",
            got=config.qk_norm,
        )
    if config.mamba is not None and (config.norms != "before" or config.norm_adds_one):
        raise ConfigError("Mamba blocks support only plain pre-norms", where="norms", got=config.norms)
    head_dim = config.full_head_dim or config.head_dim
    if config.rope_dim % 2 or config.rope_dim > head_dim:
        raise ConfigError(
            "invalid number of RoPE dims",
            where="rope_dim",
            expected=f"an even number up to head_dim={head_dim}",
            got=str(config.rope_dim),
        )


def _check_conflicts(config: Any) -> None:
    """Reject pairs of options that cannot be combined."""
    conflicts = {
        ("norm_kind", "norm_adds_one"): config.norm_kind == "layer" and config.norm_adds_one,
        ("learned_positions", "latent"): config.learned_positions and config.latent,
        ("attention_gate", "latent"): config.attention_gate and config.latent,
        # Any two token mixers conflict.
        **dict.fromkeys(itertools.combinations(config.mixer_fields, 2), True),
        **{(name, "latent"): config.latent for name in config.mixer_fields if name != "mixer"},
        ("feed_forward", "experts"): config.feed_forward and config.experts,
        ("norm", "norm_kind"): config.norm and config.norm_kind != "rms",
        ("norm", "norm_adds_one"): config.norm and config.norm_adds_one,
        ("norm", "experts_beside_mlp"): config.norm and config.experts_beside_mlp,
        ("value_norm", "latent"): config.value_norm and config.latent,
        ("num_shared_kv_layers", "latent"): config.num_shared_kv_layers and config.latent,
        ("num_shared_kv_layers", "attention_layers"): config.num_shared_kv_layers and config.mixer_fields,
        ("experts_beside_mlp", "parallel_residual"): config.experts_beside_mlp and config.parallel_residual,
        ("full_head_dim", "mup_base_head_dim"): config.full_head_dim and config.mup_base_head_dim,
    }
    for (name, other), has_conflict in conflicts.items():
        if has_conflict:
            raise ConfigError(
                f"the model options {name} and {other} cannot be combined",
                where=name,
                expected=f"its default when {other} is set",
                got=str(vars(config)[name]),
                fix=f"remove {name} or {other}",
            )


def _check_init(config: Any) -> None:
    if config.init_std is not None:
        check_range(config, "init_std", above=0, finite=True)
    if config.init == "zero_outputs" and config.init_std is not None:
        raise ConfigError(
            "init_std cannot be set with init: zero_outputs, which chooses its own standard deviations",
            where="init_std",
            expected="init: gpt2 or unscaled",
            got=f"init_std {config.init_std}",
            fix="remove init_std, or --set jobs.JOB.config.model.init=gpt2",
        )
    if config.init == "zero_outputs" and config.tied_embeddings:
        raise ConfigError(
            "init: zero_outputs sets the output layer to zeros, so it cannot be tied to the embedding",
            where="init",
            expected="tied_embeddings: false with init: zero_outputs",
            got="true",
            fix="--set jobs.JOB.config.model.tied_embeddings=false",
        )


def _check_latent(config: Any) -> None:
    if config.latent is None:
        return
    unsupported = {
        "num_kv_heads": config.num_kv_heads != config.num_heads,
        "qk_norm": config.qk_norm != "none",
        "qkv_bias": config.qkv_bias or config.output_bias,
        "sliding_window": config.sliding_window > 0,
        "no_rope_layers": bool(config.no_rope_layers),
        "attention_sinks": config.has_score_options,
    }
    for name, is_set in unsupported.items():
        if is_set:
            raise ConfigError(
                "latent attention does not support this option",
                where=name,
                expected=f"{config.num_heads}, as num_heads" if name == "num_kv_heads" else "its default",
                got=str(vars(config)[name]),
            )
    if not 0 < config.rope_dim < config.head_dim or config.latent.value_dim > config.head_dim:
        raise ConfigError(
            "invalid head sizes for latent attention",
            where="rope_dim",
            expected=f"between 0 and head_dim={config.head_dim}, and latent.value_dim at most that",
            got=f"rope_dim {config.rope_dim}, latent.value_dim {config.latent.value_dim}",
        )


def _check_layers(config: Any) -> None:
    invalid_layers = [layer for layer in config.attention_layers if not 0 <= layer < config.num_layers]
    if invalid_layers or (config.attention_layers and not config.mixer_fields):
        raise ConfigError(
            "invalid attention layers",
            where="attention_layers",
            expected=f"numbers below num_layers={config.num_layers}, in a model with mamba or another mixer",
            got=", ".join(map(str, invalid_layers or config.attention_layers)),
        )
    if config.num_mtp_layers and config.mixer_fields and not config.attention_layers:
        raise ConfigError(
            "multi-token prediction adds an attention block, but this model has only recurrent layers",
            where="num_mtp_layers",
            expected="0, or a hybrid model with attention_layers",
            got=str(config.num_mtp_layers),
            fix="remove --mtp-depth, or keep attention in some blocks",
        )
    may_lack_mlp = config.mamba or config.mixer or config.feed_forward
    if not config.intermediate_size and not may_lack_mlp and not config.is_whole:
        raise ConfigError(
            "intermediate_size can be 0 (no MLP) only in a model with mamba or a custom layer",
            where="intermediate_size",
            got="0",
        )


def _check_rope(config: Any) -> None:
    rope_types = ("none", "linear", "llama3", "yarn", "longrope", "proportional")
    if config.rope_scaling not in rope_types:
        raise ConfigError(
            "unknown RoPE scaling",
            where="rope_scaling",
            expected=", ".join(rope_types),
            got=config.rope_scaling,
        )
    if config.query_growth and (config.latent or not config.rope_original_seq_len):
        raise ConfigError(
            "this model cannot scale its queries by their position",
            where="query_growth",
            expected="0, or a positive rope_original_seq_len and no latent attention",
            got=str(config.query_growth),
        )
    _check_factors(config)
    if config.rope_scaling in ("none", "linear", "proportional"):
        return
    if not config.rope_original_seq_len:
        raise ConfigError(
            f"rope_scaling {config.rope_scaling} needs the sequence length of the original training",
            where="rope_original_seq_len",
            expected="a positive number of positions",
            got="0",
        )
    if config.rope_min_turns >= config.rope_max_turns:
        raise ConfigError(
            "the bounds of RoPE scaling are in the wrong order",
            where="rope_max_turns",
            expected=f"more than rope_min_turns={config.rope_min_turns:g}",
            got=f"{config.rope_max_turns:g}",
        )


def _check_factors(config: Any) -> None:
    """Check that LongRoPE has one positive factor per rotated pair of dims, and other RoPE has none."""
    num_expected = (config.rope_dim or config.head_dim) // 2 if config.rope_scaling == "longrope" else 0
    for name in ("rope_short_factors", "rope_long_factors"):
        factors = getattr(config, name)
        if len(factors) != num_expected or not all(factor > 0 for factor in factors):
            raise ConfigError(
                "the number or the values of the LongRoPE factors are invalid",
                where=name,
                expected=f"{num_expected} positive numbers with rope_scaling {config.rope_scaling}",
                got=f"{len(factors)}: {', '.join(map(str, factors[:4]))}",
            )


def _check_sizes_by_block(config: Any) -> None:
    """Check the options that make some blocks differ from the others, such as ``full_head_dim``."""
    is_proportional = config.rope_scaling == "proportional"
    has_own_rope = config.window_rope_theta and (is_proportional or config.rope_scaling == "none")
    allows_full_head_dim = (
        config.full_head_dim % 2 == 0
        and config.full_layers
        and has_own_rope
        and (is_proportional or not config.rope_dim)
    )
    allows_full_kv_heads = config.full_layers and config.num_heads % (config.full_num_kv_heads or 1) == 0
    # A source of -1 means that a sharing block has no earlier block to take its keys from.
    allows_shared_kv = config.num_shared_kv_layers < config.num_layers and -1 not in config.kv_sources
    # For each option: the requirement as a message states it, and whether it is met.
    requirements = {
        "full_head_dim": (
            "an even number, with full_layers, window_rope_theta, and plain or proportional RoPE",
            allows_full_head_dim,
        ),
        "full_num_kv_heads": (
            f"a divisor of num_heads={config.num_heads}, with full_layers",
            allows_full_kv_heads,
        ),
        "num_shared_kv_layers": (
            "few enough that each sharing block has an earlier block with the same attention window",
            allows_shared_kv,
        ),
        "experts_beside_mlp": ("false without experts", config.experts is not None),
    }
    for name, (expected, is_met) in requirements.items():
        if vars(config)[name] and not is_met:
            raise ConfigError(
                "invalid model option", where=name, expected=expected, got=str(vars(config)[name])
            )
    has_full_layer_options = config.full_head_dim or config.full_num_kv_heads or config.full_keys_as_values
    if has_full_layer_options and not config.sliding_window:
        raise ConfigError(
            "full_head_dim, full_num_kv_heads and full_keys_as_values need a model with a sliding window",
            where="sliding_window",
            expected="1 or more",
            got="0",
        )


def check_quantisable(config: Any, kind: str) -> None:
    """Raise ConfigError for a model whose weights cannot be quantised to ``kind``."""
    if not config.is_quantisable:
        suffix = ", or for one that is not built from tokenmill's blocks" if config.is_whole else ""
        raise ConfigError(
            "quantised weights are not supported for a model with experts, Mamba-2 or a custom "
            f"layer{suffix}",
            where="weights",
            expected="a dense model",
            got=kind,
            fix="omit the option weights",
        )
