"""The ``family_table`` entries for DeepSeek-V3 and the GLM models that share its mixture of experts."""

from dataclasses import replace

from tokenmill.models.huggingface.family import (
    EXPERT_MODULES,
    HEAD_NORM_MODULES,
    LLAMA_MODULES,
    MLP_MODULES,
    NORM_MODULES,
    ExpertNames,
    Family,
)

_LATENT = {
    "self_attn.q_proj": ("attention.query",),
    "self_attn.q_a_proj": ("attention.query_down",),
    "self_attn.q_a_layernorm": ("attention.query_down_norm",),
    "self_attn.q_b_proj": ("attention.query_up",),
    "self_attn.kv_a_proj_with_mqa": ("attention.latent",),
    "self_attn.kv_a_layernorm": ("attention.latent_norm",),
    "self_attn.kv_b_proj": ("attention.key_value",),
    "self_attn.o_proj": ("attention.output",),
}
"""The modules of multi-head latent attention."""
_EXPERTS = ExpertNames(
    keys={
        "num_experts": ("n_routed_experts",),
        "num_active": ("num_experts_per_tok",),
        "intermediate_size": ("moe_intermediate_size",),
        "normalise_gates": ("norm_topk_prob",),
        "gate_scale": ("routed_scaling_factor",),
        "num_groups": ("n_group",),
        "num_active_groups": ("topk_group",),
    },
    router="mlp.gate",
    experts=EXPERT_MODULES,
    shared="mlp.shared_experts",
    shared_count="n_shared_experts",
    dense_count="first_k_dense_replace",
    choice_bias="mlp.gate.e_score_correction_bias",
    options={"score": "sigmoid"},
)
_NEUTRAL = {"hidden_act": "silu", "scoring_func": "sigmoid", "topk_method": "noaux_tc", "moe_layer_freq": 1}
"""Keys of config.json for which only this one value is supported."""
_GLM_DEFAULTS = {
    "n_group": 1,
    "topk_group": 1,
    "norm_topk_prob": True,
    "first_k_dense_replace": 1,
    "n_shared_experts": 1,
    "rms_norm_eps": 1e-5,
}

DEEPSEEK_V3 = Family(
    architecture="DeepseekV3ForCausalLM",
    modules={**NORM_MODULES, **_LATENT, **MLP_MODULES},
    defaults={
        "n_group": 8,
        "topk_group": 4,
        "norm_topk_prob": True,
        "routed_scaling_factor": 2.5,
        "first_k_dense_replace": 3,
        "n_shared_experts": 1,
    },
    neutral={**_NEUTRAL, "attention_bias": False, "rope_interleave": True},
    rotates_neighbours=True,
    has_latent=True,
    has_mtp_copies=True,
    experts=_EXPERTS,
)
GLM4_MOE = Family(
    architecture="Glm4MoeForCausalLM",
    modules={**LLAMA_MODULES, **HEAD_NORM_MODULES},
    keys={"attention_bias": ("qkv_bias",)},
    defaults={**_GLM_DEFAULTS, "routed_scaling_factor": 1.0, "partial_rotary_factor": 0.5},
    neutral=_NEUTRAL,
    written={"num_nextn_predict_layers": 0},
    qk_norm_switch="use_qk_norm",
    rotates_part=True,
    has_mtp_copies=True,
    experts=_EXPERTS,
)
GLM4_MOE_LITE = replace(
    DEEPSEEK_V3,
    architecture="Glm4MoeLiteForCausalLM",
    defaults={**_GLM_DEFAULTS, "routed_scaling_factor": 1.8},
    experts=replace(_EXPERTS, kinds_key="mlp_layer_types"),
)
