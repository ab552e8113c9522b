"""The table of the Hugging Face (HF) model families that tokenmill implements.

An entry maps the keys of ``config.json`` to fields of ``TransformerConfig``, and the HF modules of a block to
tokenmill's modules. ``families`` and ``convert`` use it to import and export models. Every difference from
Llama is a config option, so the decoder's code never branches on a family.

Sources: configuration_*.py and modeling_*.py of transformers 5.
"""

from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType

from tokenmill.models.huggingface.family import (
    ATTENTION_MODULES,
    BIAS_KEYS,
    EXPERT_MODULES,
    FUSED_MLP_MODULES,
    HEAD_NORM_MODULES,
    LLAMA_MODULES,
    MLP_MODULES,
    NORM_MODULES,
    ExpertNames,
    Family,
)
from tokenmill.models.huggingface.family_deepseek import DEEPSEEK_V3, GLM4_MOE, GLM4_MOE_LITE
from tokenmill.models.huggingface.family_gemma4 import GEMMA4, GEMMA4_UNIFIED
from tokenmill.models.huggingface.family_qwen3_5 import QWEN3_5, QWEN3_5_MOE

_GEMMA2_MODULES = {
    **ATTENTION_MODULES,
    **MLP_MODULES,
    "input_layernorm": ("attention_norm",),
    "post_attention_layernorm": ("attention_end_norm",),
    "pre_feedforward_layernorm": ("mlp_norm",),
    "post_feedforward_layernorm": ("mlp_end_norm",),
}
_GEMMA_KEYS = {
    **BIAS_KEYS,
    "attn_logit_softcapping": ("attention_soft_cap",),
    "final_logit_softcapping": ("logit_soft_cap",),
}
_GEMMA_NEUTRAL = {"hidden_activation": "gelu_pytorch_tanh", "use_bidirectional_attention": False}
_QKV = ("attention.query", "attention.key", "attention.value")
_GPT_OPTIONS = {"norm_kind": "layer", "gated_mlp": False, "mlp_bias": True}
_PLAIN_HEADS = {"num_key_value_heads": "", "head_dim": ""}
"""``Family.renamed`` for families whose configs have no keys for the KV heads and the head size."""
_QWEN3_MODULES = {**LLAMA_MODULES, **HEAD_NORM_MODULES}
_OLMO_MODULES = {
    **ATTENTION_MODULES,
    **HEAD_NORM_MODULES,
    **MLP_MODULES,
    "post_attention_layernorm": ("attention_end_norm",),
    "post_feedforward_layernorm": ("mlp_end_norm",),
}
_MIXTRAL_EXPERTS = ExpertNames(
    keys={
        "num_experts": ("num_local_experts",),
        "num_active": ("num_experts_per_tok",),
        "intermediate_size": ("intermediate_size",),
    },
    router="block_sparse_moe.gate",
    experts={
        "block_sparse_moe.experts.{}.w1": "mlp.gate",
        "block_sparse_moe.experts.{}.w3": "mlp.up",
        "block_sparse_moe.experts.{}.w2": "mlp.down",
    },
)

FAMILIES: Mapping[str, Family] = MappingProxyType(
    {
        "llama": Family(architecture="LlamaForCausalLM", keys={**BIAS_KEYS, "mlp_bias": ("mlp_bias",)}),
        "mistral": Family(architecture="MistralForCausalLM", window="all"),
        "qwen2": Family(
            architecture="Qwen2ForCausalLM",
            options={"qkv_bias": True},
            window="by_layer",
            has_window_switch=True,
        ),
        "mixtral": Family(
            architecture="MixtralForCausalLM",
            window="all",
            experts=_MIXTRAL_EXPERTS,
        ),
        "mamba2": Family(  # the names of a block's tensors are in tensor_names.py
            architecture="Mamba2ForCausalLM",
            ends={"backbone.embeddings": "embed", "backbone.norm_f": "norm", "lm_head": "head"},
            blocks="backbone.layers",
        ),
        "qwen3": Family(
            architecture="Qwen3ForCausalLM",
            modules=_QWEN3_MODULES,
            keys=BIAS_KEYS,
            options={"qk_norm": "head"},
            window="by_layer",
            has_window_switch=True,
        ),
        "qwen3_moe": Family(
            architecture="Qwen3MoeForCausalLM",
            modules=_QWEN3_MODULES,
            keys=BIAS_KEYS,
            options={"qk_norm": "head"},
            window="all",
            has_window_switch=True,
            neutral={"hidden_act": "silu", "decoder_sparse_step": 1},
            experts=ExpertNames(
                keys={
                    "num_experts": ("num_experts", "num_local_experts"),
                    "num_active": ("num_experts_per_tok",),
                    "intermediate_size": ("moe_intermediate_size",),
                    "normalise_gates": ("norm_topk_prob",),
                },
                router="mlp.gate",
                experts=EXPERT_MODULES,
            ),
        ),
        "smollm3": Family(
            architecture="SmolLM3ForCausalLM",
            keys={**BIAS_KEYS, "mlp_bias": ("mlp_bias",)},
            defaults={"tie_word_embeddings": True, "rope_theta": 2_000_000.0},
            skips_rotation=True,
            window="by_layer",
            has_window_switch=True,
        ),
        "granite": Family(
            architecture="GraniteForCausalLM",
            keys={
                **BIAS_KEYS,
                "mlp_bias": ("mlp_bias",),
                "attention_multiplier": ("attention_scale",),
                "embedding_multiplier": ("embedding_factor",),
                "residual_multiplier": ("residual_factor",),
                "logits_scaling": ("logit_divisor",),
            },
            defaults={"attention_multiplier": 1.0},
        ),
        "olmo2": Family(
            architecture="Olmo2ForCausalLM",
            modules=_OLMO_MODULES,
            keys=BIAS_KEYS,
            options={"norms": "after", "qk_norm": "all"},
        ),
        "olmo3": Family(
            architecture="Olmo3ForCausalLM",
            modules=_OLMO_MODULES,
            keys=BIAS_KEYS,
            options={"norms": "after", "qk_norm": "all"},
            defaults={"sliding_window_pattern": 4, "rope_theta": 500_000.0},
            window="by_layer",
            has_window_theta=True,
        ),
        "phi3": Family(
            architecture="Phi3ForCausalLM",
            modules={
                **NORM_MODULES,
                "self_attn.qkv_proj": _QKV,
                "self_attn.o_proj": ("attention.output",),
                **FUSED_MLP_MODULES,
            },
            window="all",
            scalings=("default", "longrope"),
            old_longrope=("su", "yarn"),
            rotates_part=True,
        ),
        "glm4": Family(
            architecture="Glm4ForCausalLM",
            modules={
                **ATTENTION_MODULES,
                **FUSED_MLP_MODULES,
                "input_layernorm": ("attention_norm",),
                "post_self_attn_layernorm": ("attention_end_norm",),
                "post_attention_layernorm": ("mlp_norm",),
                "post_mlp_layernorm": ("mlp_end_norm",),
            },
            keys={"attention_bias": ("qkv_bias",)},
            options={"norms": "both"},
            defaults={"partial_rotary_factor": 0.5, "attention_bias": True},
            rotates_part=True,
            rotates_neighbours=True,
        ),
        "gemma2": Family(
            architecture="Gemma2ForCausalLM",
            modules=_GEMMA2_MODULES,
            keys=_GEMMA_KEYS,
            options={"norms": "both", "norm_adds_one": True, "activation": "gelu_tanh"},
            defaults={
                "tie_word_embeddings": True,
                "sliding_window": 4096,
                "sliding_window_pattern": 2,
                "attn_logit_softcapping": 50.0,
                "final_logit_softcapping": 30.0,
            },
            neutral=_GEMMA_NEUTRAL,
            window="by_layer",
            has_root_factors=True,
        ),
        "gemma3_text": Family(
            architecture="Gemma3ForCausalLM",
            modules={**_GEMMA2_MODULES, **HEAD_NORM_MODULES},
            keys=_GEMMA_KEYS,
            options={"norms": "both", "norm_adds_one": True, "qk_norm": "head", "activation": "gelu_tanh"},
            defaults={
                "tie_word_embeddings": True,
                "sliding_window_pattern": 6,
                "rope_theta": 1_000_000.0,
                "rope_local_base_freq": 10_000.0,
                # The published configs of the 4B to 27B models omit keys that equal these defaults of
                # transformers.
                "vocab_size": 262_208,
                "num_attention_heads": 8,
                "num_key_value_heads": 4,
                "head_dim": 256,
                "query_pre_attn_scalar": 256,
                "rms_norm_eps": 1e-6,
                "sliding_window": 4096,
                "max_position_embeddings": 131_072,
            },
            neutral=_GEMMA_NEUTRAL,
            window="by_layer",
            has_window_theta=True,
            has_root_factors=True,
        ),
        "gpt_oss": Family(
            architecture="GptOssForCausalLM",
            modules={**NORM_MODULES, **ATTENTION_MODULES},
            vectors={"self_attn.sinks": "attention.sinks"},
            keys=BIAS_KEYS,
            options={"attention_sinks": True},
            defaults={
                "rope_theta": 150_000.0,
                "attention_bias": True,
                "sliding_window": 128,
                "sliding_window_pattern": 2,
                "swiglu_limit": 7.0,
            },
            neutral={"hidden_act": "silu", "swiglu_alpha": 1.702},
            window="by_layer",
            experts=ExpertNames(
                keys={
                    "num_experts": ("num_local_experts", "num_experts"),
                    "num_active": ("num_experts_per_tok", "experts_per_token"),
                    "intermediate_size": ("intermediate_size",),
                    "swiglu_limit": ("swiglu_limit",),
                },
                router="mlp.router",
                stacked={
                    "mlp.experts.gate_up_proj": ("mlp.gate", "mlp.up"),
                    "mlp.experts.gate_up_proj_bias": ("mlp.gate_bias", "mlp.up_bias"),
                    "mlp.experts.down_proj": ("mlp.down",),
                    "mlp.experts.down_proj_bias": ("mlp.down_bias",),
                },
                options={"has_biases": True},
            ),
        ),
        "deepseek_v3": DEEPSEEK_V3,
        "ministral3": Family(
            architecture="Ministral3ForCausalLM", window="all", scalings=("yarn",), has_query_growth=True
        ),
        "gpt2": Family(
            architecture="GPT2LMHeadModel",
            # Exports turn dropout off, because transformers' defaults are not 0.
            written={"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0},
            modules={
                "ln_1": ("attention_norm",),
                "attn.c_attn": _QKV,
                "attn.c_proj": ("attention.output",),
                "ln_2": ("mlp_norm",),
                "mlp.c_fc": ("mlp.up",),
                "mlp.c_proj": ("mlp.down",),
            },
            ends={
                "transformer.wte": "embed",
                "transformer.wpe": "embed.positions",
                "transformer.ln_f": "norm",
                "lm_head": "head",
            },
            blocks="transformer.h",
            is_transposed=True,
            ignored=r"\.attn\.(masked_)?bias$",
            renamed={
                **_PLAIN_HEADS,
                "hidden_size": "n_embd",
                "num_hidden_layers": "n_layer",
                "num_attention_heads": "n_head",
                "intermediate_size": "n_inner",
                "max_position_embeddings": "n_positions",
                "rms_norm_eps": "layer_norm_epsilon",
                **dict.fromkeys(("rope_theta", "rope_scaling", "rope_parameters"), ""),
            },
            activation_key="activation_function",
            keys={"max_position_embeddings": ("learned_positions",)},
            options={**_GPT_OPTIONS, "qkv_bias": True, "output_bias": True},
            defaults={"tie_word_embeddings": True, "activation_function": "gelu_new", "rms_norm_eps": 1e-5},
            neutral={
                "scale_attn_weights": True,
                "scale_attn_by_inverse_layer_idx": False,
                "add_cross_attention": False,
            },
        ),
        "gpt_neox": Family(
            architecture="GPTNeoXForCausalLM",
            modules={
                **NORM_MODULES,
                "attention.query_key_value": _QKV,
                "attention.dense": ("attention.output",),
                "mlp.dense_h_to_4h": ("mlp.up",),
                "mlp.dense_4h_to_h": ("mlp.down",),
            },
            ends={"gpt_neox.embed_in": "embed", "gpt_neox.final_layer_norm": "norm", "embed_out": "head"},
            blocks="gpt_neox.layers",
            interleaves_heads=True,
            ignored=r"\.attention\.(masked_)?bias$",
            renamed={
                **_PLAIN_HEADS,
                "rms_norm_eps": "layer_norm_eps",
                "rope_theta": "rotary_emb_base",
                "partial_rotary_factor": "rotary_pct",
            },
            activation_key="hidden_act",
            keys={**BIAS_KEYS, "use_parallel_residual": ("parallel_residual",)},
            options=_GPT_OPTIONS,
            defaults={
                "attention_bias": True,
                "use_parallel_residual": True,
                "partial_rotary_factor": 0.25,
                "hidden_act": "gelu",
                "rms_norm_eps": 1e-5,
            },
            neutral={},
            scalings=("default", "linear"),
            rotates_part=True,
        ),
        "qwen3_5_text": QWEN3_5,
        "qwen3_5_moe_text": QWEN3_5_MOE,
        "gemma4_text": GEMMA4,
        "gemma4_unified_text": GEMMA4_UNIFIED,
        "glm4_moe": GLM4_MOE,
        "glm4_moe_lite": GLM4_MOE_LITE,
        "minimax_m2": Family(
            architecture="MiniMaxM2ForCausalLM",
            modules=_QWEN3_MODULES,
            options={"qk_norm": "all"},
            defaults={"head_dim": 128, "rms_norm_eps": 1e-6, "rope_theta": 5_000_000.0},
            neutral={
                "hidden_act": "silu",
                "scoring_func": "sigmoid",
                "use_routing_bias": True,
                "use_qk_norm": True,
                "qk_norm_type": "per_layer",
                "shared_intermediate_size": 0,
            },
            rotates_part=True,
            rope_dim_key="rotary_dim",
            experts=replace(
                _MIXTRAL_EXPERTS,
                choice_bias="block_sparse_moe.e_score_correction_bias",
                options={"score": "sigmoid"},
            ),
        ),
        "seed_oss": Family(
            architecture="SeedOssForCausalLM",
            keys={
                "attention_bias": ("qkv_bias",),
                "attention_out_bias": ("output_bias",),
                "mlp_bias": ("mlp_bias",),
            },
            defaults={"attention_bias": True, "head_dim": 128, "rms_norm_eps": 1e-6},
            written={"attention_dropout": 0.0, "residual_dropout": 0.0},  # transformers' defaults are not 0
        ),
    }
)
"""The supported families, by ``model_type``.

Add new families at the end, because a model without a ``model_type`` is exported as the first family that
fits.
"""
