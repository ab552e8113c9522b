"""The ``family_table`` entries for Gemma 4's text decoders.

Source: the models gemma4 and gemma4_unified of transformers 5.
"""

from dataclasses import replace

from tokenmill.models.huggingface.family import (
    BIAS_KEYS,
    HEAD_NORM_MODULES,
    LLAMA_ENDS,
    LLAMA_MODULES,
    ExpertNames,
    Family,
)

GEMMA4 = Family(
    architecture="Gemma4ForCausalLM",
    modules={
        **LLAMA_MODULES,
        **HEAD_NORM_MODULES,
        "post_attention_layernorm": ("attention_end_norm",),
        "pre_feedforward_layernorm": ("mlp_norm",),
        "post_feedforward_layernorm": ("mlp_end_norm",),
        "per_layer_input_gate": ("per_layer.input_gate",),
        "per_layer_projection": ("per_layer.projection",),
        "post_per_layer_input_norm": ("per_layer.norm",),
    },
    ends={
        **LLAMA_ENDS,
        "model.embed_tokens_per_layer": "embed.per_layer.embed",
        "model.per_layer_model_projection": "embed.per_layer.projection",
        "model.per_layer_projection_norm": "embed.per_layer.norm",
    },
    vectors={
        "layer_scalar": "scale",
        "router.scale": "router_norm.weight",
        "router.per_expert_scale": "mlp.router.gate_scales",
    },
    # An empty name means that Gemma 4's config lacks this key of Llama's.
    renamed=dict.fromkeys(
        ("rope_theta", "rope_scaling", "rope_local_base_freq", "sliding_window_pattern"), ""
    ),
    keys={
        **BIAS_KEYS,
        "final_logit_softcapping": ("logit_soft_cap",),
        "hidden_size_per_layer_input": ("per_layer_size",),
        "num_kv_shared_layers": ("num_shared_kv_layers",),
        "attention_k_eq_v": ("full_keys_as_values",),
        "enable_moe_block": ("experts_beside_mlp",),
    },
    options={
        "norms": "both",
        "qk_norm": "head",
        "value_norm": True,
        "activation": "gelu_tanh",
        "attention_scale": 1.0,
        "block_scale": True,
    },
    defaults={
        "tie_word_embeddings": True,
        "head_dim": 256,
        "global_head_dim": 512,
        "rms_norm_eps": 1e-6,
        "hidden_size_per_layer_input": 256,
        "sliding_window": 512,
        "sliding_window_pattern": 6,
        "rope_theta": 10_000.0,
        "rope_parameters": {
            "full_attention": {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6}
        },
    },
    neutral={"hidden_activation": "gelu_pytorch_tanh"},
    window="by_layer",
    scalings=("default", "proportional"),
    has_window_theta=True,
    has_layer_sizes=True,
    experts=ExpertNames(
        switch="enable_moe_block",
        keys={
            "num_experts": ("num_experts",),
            "num_active": ("top_k_experts",),
            "intermediate_size": ("moe_intermediate_size",),
        },
        router="router.proj",
        fused={"experts.gate_up_proj": ("mlp.gate", "mlp.up"), "experts.down_proj": ("mlp.down",)},
        modules={
            **{f"mlp.{name}_proj": (f"dense_mlp.{name}",) for name in ("gate", "up", "down")},
            "post_feedforward_layernorm_1": ("dense_end_norm",),
            "pre_feedforward_layernorm_2": ("experts_norm",),
            "post_feedforward_layernorm_2": ("experts_end_norm",),
        },
        options={"activation": "gelu_tanh", "has_gate_scales": True},
    ),
)
"""Gemma 4, whose models may have per-layer embeddings or experts."""
GEMMA4_UNIFIED = replace(
    GEMMA4,
    architecture="Gemma4UnifiedForCausalLM",
    renamed={**GEMMA4.renamed, "hidden_size_per_layer_input": "", "enable_moe_block": ""},
    defaults={**GEMMA4.defaults, "hidden_size_per_layer_input": 0, "sliding_window": 1024},
)
"""The unified variant of Gemma 4, which has neither per-layer embeddings nor experts."""
