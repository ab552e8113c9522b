"""Decide whether the CPU decoder supports a model.

``cpu_decoder`` and ``inference.loading`` ask this module. It works from an allowlist: a model that sets any
option outside ``TAKEN`` falls back to torch's modules, so a newly added option is never silently ignored.
"""

from dataclasses import fields

import torch

from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig

TAKEN = frozenset(
    (
        *("vocab_size", "hidden_size", "num_layers", "num_heads", "num_kv_heads", "head_dim"),
        *("intermediate_size", "tied_embeddings", "qkv_bias", "output_bias", "mlp_bias", "gated_mlp"),
        *("norm_eps", "norms", "norm_adds_one", "norm_kind", "qk_norm", "value_norm", "parallel_residual"),
        *("activation", "attention_scale", "attention_soft_cap", "attention_sinks", "attention_gate"),
        *("logit_soft_cap", "logit_divisor", "embedding_factor", "residual_factor", "block_scale"),
        *("sliding_window", "full_layers", "full_head_dim", "full_num_kv_heads", "full_keys_as_values"),
        *("per_layer_size", "num_shared_kv_layers", "shared_kv_mlp_factor", "learned_positions"),
        *("no_rope_layers", "rope_dim", "window_rope_theta", "rope_theta", "rope_scaling", "rope_factor"),
        *("rope_original_seq_len", "rope_short_factors", "rope_long_factors", "rope_min_turns"),
        *("rope_max_turns", "rope_magnitude", "rope_truncate", "rope_score_mscale", "query_growth"),
        *("experts", "num_dense_layers", "mamba", "delta_net", "attention_layers"),
        *("mup_base_hidden_size", "mup_base_head_dim", "init", "init_std", "model_type", "num_mtp_layers"),
        *("mamba.num_heads", "mamba.head_dim", "mamba.state_size", "mamba.num_groups", "mamba.conv_size"),
        *("mamba.min_dt", "mamba.max_dt", "delta_net.num_key_heads", "delta_net.num_heads"),
        *("delta_net.key_dim", "delta_net.value_dim", "delta_net.conv_size"),
    )
)
"""Model options that ``cpu_steps`` implements, or that do not affect the forward pass.

Experts are supported by calling their torch module.
"""
REFUSED = {
    "latent": "latent attention",
    "experts_beside_mlp": "experts in parallel with a dense MLP",
    "mixer": "a custom mixer",
    "feed_forward": "a custom feed-forward layer",
    "norm": "a custom norm",
    "module": "a custom module",
    "transformers": "a model that transformers runs",
}
"""Unsupported model options, each with the words that describe it in the warning."""


def find_obstacle(model: Transformer) -> str:
    """Return the reason why the CPU decoder cannot run a model, or "" if it can.

    The reason is worded to follow "the CPU decoder" in a sentence.
    """
    has_both_ends = model.chunk.has_embedding and model.chunk.has_head
    if not has_both_ends or model.layout.tp.size > 1 or model.layout.pp.size > 1:
        return "does not support a model that is sharded over ranks"
    dtype = next(model.parameters()).dtype
    if dtype not in (torch.float32, torch.bfloat16):
        return f"supports float32 and bfloat16, but not {str(dtype).removeprefix('torch.')}"
    refused = find_refused_option(model.config)
    return f"does not support {refused}" if refused else ""


def find_refused_option(config: TransformerConfig) -> str:
    """Describe the first model option that the CPU decoder does not support, or return ""."""
    for name, is_set in list_options(config).items():
        if is_set and name not in TAKEN:
            return REFUSED.get(name, f"the model option {name}")
    if config.experts is None:
        return ""
    # With experts, long passes run on torch's modules, which store recurrent states in a different form.
    if config.mixer_fields:
        return "experts together with recurrent layers"
    # With a capacity factor, the tokens that an expert drops depend on their order in a pass.
    return "" if config.experts.capacity_factor is None else "experts with a capacity_factor"


def list_options(config: TransformerConfig) -> dict[str, bool]:
    """Return for each option of a model and of its recurrent layers whether it differs from the default."""
    return {
        prefix + field.name: getattr(owner, field.name) != field.default
        for prefix, owner in (("", config), ("mamba.", config.mamba), ("delta_net.", config.delta_net))
        if owner is not None
        for field in fields(owner)
    }
