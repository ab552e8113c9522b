"""Shapes that plans use are those of the modules."""

from collections import Counter
from dataclasses import replace

import pytest
import torch
from gemma4_options import GEMMA4, GEMMA4_EXPERTS
from module_shapes import meta_layout, pieces

from tokenmill.models.layer_configs import ExpertsConfig, LatentConfig
from tokenmill.models.layers.delta_net import DeltaNetConfig
from tokenmill.models.parameter_shapes import block_pieces, end_pieces
from tokenmill.models.presets import PRESETS
from tokenmill.models.transformer import DecoderBlock, Transformer
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import Chunk

EXPERTS = ExpertsConfig(num_experts=8, num_active=2, intermediate_size=64, shared_intermediate_size=96)
BIASED = replace(PRESETS["nano"], qkv_bias=True, output_bias=True, mlp_bias=True, tied_embeddings=False)
MODELS = {
    **PRESETS,
    "biased": BIASED,
    "shared-expert": replace(PRESETS["nano"], experts=EXPERTS, num_dense_layers=2),
    "gpt": replace(
        BIASED,
        norm_kind="layer",
        gated_mlp=False,
        activation="gelu",
        parallel_residual=True,
        learned_positions=64,
    ),
    "gemma4": replace(BIASED, **GEMMA4),
    "gemma4 experts": replace(PRESETS["nano"], **GEMMA4_EXPERTS),
    "qwen3": replace(PRESETS["nano"], qk_norm="head"),
    "olmo2": replace(PRESETS["nano"], qk_norm="all", norms="after"),
    "gemma3": replace(PRESETS["nano"], qk_norm="head", norms="both", norm_adds_one=True, head_dim=32),
    "gpt_oss": replace(
        PRESETS["nano"],
        attention_sinks=True,
        experts=ExpertsConfig(num_experts=8, num_active=2, intermediate_size=64, has_biases=True),
    ),
    "deepseek_v3": replace(
        PRESETS["nano"],
        num_kv_heads=PRESETS["nano"].num_heads,
        rope_dim=16,
        latent=LatentConfig(rank=24, value_dim=16, query_rank=20),
        experts=EXPERTS,
    ),
    "latent": replace(
        PRESETS["nano"],
        num_kv_heads=PRESETS["nano"].num_heads,
        rope_dim=16,
        latent=LatentConfig(rank=24, value_dim=16),
    ),
    "qwen3.5": replace(
        PRESETS["nano"],
        delta_net=DeltaNetConfig(num_heads=4, num_key_heads=1, key_dim=6, value_dim=8),
        attention_layers=(1,),
        attention_gate=True,
        qkv_bias=True,
        experts=replace(EXPERTS, shared_intermediate_size=8, has_shared_gate=True),
    ),
    "hybrid": replace(PRESETS["mamba2-130m"], attention_layers=(1, 3), intermediate_size=512),
}


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize(("tp", "ep"), [(1, 1), (2, 1), (1, 2), (2, 4)])
def test_parameter_shapes_used_for_planning_match_the_real_modules(name, tp, ep):
    config = MODELS[name]
    if config.experts is None and ep > 1:
        pytest.skip("the model has no experts")
    if config.num_heads % tp:
        pytest.skip("the heads cannot be divided")
    if config.mamba is not None and tp > 1:
        config = replace(config, mamba=replace(config.mamba, num_groups=2))
    with torch.device("meta"):
        assert config.num_parameters == sum(value.numel() for value in Transformer(config).parameters())
    layout = meta_layout(Mesh(dp=ep, tp=tp, ep=ep))
    kinds = {config.block_kind(layer): layer for layer in range(config.num_layers)}
    with torch.device("meta"):
        for layer in kinds.values():
            found = block_pieces(config, layer, tp=tp, ep=ep)
            assert Counter(found) == Counter(pieces(DecoderBlock(config, layer, layout)))
        for has_embedding, has_head in ((True, True), (True, False), (False, True)):
            chunk = Chunk(first_layer=0, end_layer=0, has_embedding=has_embedding, has_head=has_head)
            ends = end_pieces(config, tp=tp, has_embedding=has_embedding, has_head=has_head)
            assert Counter(ends) == Counter(pieces(Transformer(config, layout, chunk)))
