"""The ``family_table`` entries for the dense and the mixture-of-experts models of Qwen3.5."""

from dataclasses import replace

from tokenmill.models.huggingface.family import (
    BIAS_KEYS,
    EXPERT_MODULES,
    HEAD_NORM_MODULES,
    LLAMA_MODULES,
    ExpertNames,
    Family,
)

QWEN3_5 = Family(
    architecture="Qwen3_5ForCausalLM",
    modules={
        **LLAMA_MODULES,
        **HEAD_NORM_MODULES,
        "linear_attn.in_proj_qkv": ("delta_net.query", "delta_net.key", "delta_net.value"),
        **{f"linear_attn.in_proj_{name}": (f"delta_net.{name}",) for name in "zab"},
        "linear_attn.conv1d": tuple(f"delta_net.conv_{name}" for name in "qkv"),
        "linear_attn.norm": ("delta_net.norm",),
        "linear_attn.out_proj": ("delta_net.output",),
    },
    vectors={"linear_attn.A_log": "delta_net.a_log", "linear_attn.dt_bias": "delta_net.dt_bias"},
    keys=BIAS_KEYS,
    options={"qk_norm": "head", "norm_adds_one": True, "attention_gate": True},
    defaults={"partial_rotary_factor": 0.25, "head_dim": 256, "rms_norm_eps": 1e-6},
    neutral={
        "hidden_act": "silu",
        "attn_output_gate": True,
        "output_gate_type": "swish",
        "mlp_only_layers": [],
    },
    rotates_part=True,
    has_delta_net=True,
    has_mrope=True,
)
QWEN3_5_MOE = replace(
    QWEN3_5,
    architecture="Qwen3_5MoeForCausalLM",
    experts=ExpertNames(
        keys={
            "num_experts": ("num_experts",),
            "num_active": ("num_experts_per_tok",),
            "intermediate_size": ("moe_intermediate_size",),
            "shared_intermediate_size": ("shared_expert_intermediate_size",),
        },
        router="mlp.gate",
        experts=EXPERT_MODULES,
        shared="mlp.shared_expert",
        shared_gate="mlp.shared_expert_gate",
        options={"has_shared_gate": True},
    ),
)
