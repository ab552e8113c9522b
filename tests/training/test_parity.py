"""Every parallel layout matches a single process in loss, gradient norm, gradients and parameters."""

import functools
import itertools
from dataclasses import replace

import pytest
import torch
import transformers
from gemma4_options import GEMMA4, GEMMA4_EXPERTS
from tools.compare.pretrained.families import FAMILIES, options_of
from tools.lib import parity_runs
from tools.lib.parity_runs import (
    AS_ON_GPUS,
    EIGHT_RANKS,
    FOUR_RANKS,
    MODELS,
    MTP_MODELS,
    MUON_AND_MASKS,
    PLAIN,
    SIX_RANKS,
    SIXTEEN_RANKS,
    TWO_RANKS,
    UNEVEN,
    Case,
    Trace,
    Variant,
)
from tools.lib.ranks import COMPILE_SECONDS, pool, succeeded

from tokenmill.models.huggingface.families import read_config
from tokenmill.models.layer_configs import ExpertsConfig, LatentConfig
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh

WINDOW = {"llama, window": replace(MODELS["llama tied"], sliding_window=5)}
"""A query sees no whole chunk of a context parallel rank."""
LONGROPE = {
    "llama, longrope": replace(
        MODELS["llama tied"],
        rope_scaling="longrope",
        rope_factor=4.0,
        rope_original_seq_len=12,
        rope_short_factors=(1.0,) * (MODELS["llama tied"].head_dim // 2),
        rope_long_factors=(4.0,) * (MODELS["llama tied"].head_dim // 2),
    )
}
OPTIONS = {
    "norms after, of all heads": replace(MODELS["llama tied"], norms="after", qk_norm="all"),
    "windows, norms of heads, factors": replace(
        MODELS["llama untied"],
        sliding_window=5,
        full_layers=(1, 4),
        no_rope_layers=(1,),
        window_rope_theta=20.0,
        qk_norm="head",
        norms="both",
        norm_adds_one=True,
        activation="gelu_tanh",
        attention_scale=0.5,
        embedding_factor=5.0,
        residual_factor=0.5,
        logit_divisor=2.0,
    ),
    "soft caps, sinks, experts with biases": replace(
        MODELS["llama untied"],
        attention_soft_cap=1.5,
        logit_soft_cap=2.0,
        attention_sinks=True,
        sliding_window=5,
        full_layers=(1,),
        experts=ExpertsConfig(
            num_experts=4, num_active=2, intermediate_size=8, has_biases=True, swiglu_limit=1.0
        ),
    ),
    "short vectors, groups of experts": replace(
        MODELS["llama untied"],
        num_kv_heads=MODELS["llama untied"].num_heads,
        qkv_bias=False,
        output_bias=False,
        rope_dim=2,
        latent=LatentConfig(rank=10, value_dim=4, query_rank=9),
        experts=ExpertsConfig(
            num_experts=4,
            num_active=2,
            intermediate_size=8,
            shared_intermediate_size=8,
            num_groups=2,
            score="sigmoid",
        ),
        num_dense_layers=1,
    ),
}
"""Options in which relatives of Llama differ."""
GEMMAS = {
    "gemma4": replace(MODELS["llama tied"], **GEMMA4),
    "gemma4 experts": replace(MODELS["llama tied"], **GEMMA4_EXPERTS),
}
MTP_VARIANTS = {
    f"mtp, {name}": replace(model, num_mtp_layers=1)
    for name, model in {**OPTIONS, **GEMMAS, "delta net": MODELS["delta net"]}.items()
}
KNOWN = {**GEMMAS, **MODELS, **MTP_MODELS, **MTP_VARIANTS, **WINDOW, **LONGROPE, **OPTIONS}
KNOWN["mtp moe"] = replace(MODELS["moe"], num_mtp_layers=1)
CELLS = [
    (model, layout)
    for model, layout in itertools.product(MODELS, TWO_RANKS)
    if TWO_RANKS[layout].fits(MODELS[model])
]


@functools.cache
def config_of(model: str) -> TransformerConfig:
    if model in KNOWN:
        return KNOWN[model]
    theirs = transformers.AutoConfig.for_model(model.partition("-")[0], **options_of(model))
    return read_config(theirs.to_dict(), where=model)[0]


@functools.cache
def alone(model: str, num_steps: int, variant: Variant = PLAIN) -> Trace:
    return parity_runs.alone(config_of(model), num_steps, variant=variant)


def check(model: str, case: Case, num_steps: int, variant: Variant = PLAIN) -> None:
    want = alone(model, num_steps, variant)
    run = pool(case.mesh.world_size).run
    traces: list[Trace] = succeeded(
        run(
            parity_runs.train,
            config_of(model),
            case.parallel,
            num_steps,
            torch.float64,
            variant,
            mesh=case.mesh,
            seconds=COMPILE_SECONDS if case.parallel.compile else None,
        )
    )
    found = parity_runs.compare(traces, want)
    assert found.first_loss <= 1e-14
    assert found.loss <= 1e-12
    assert found.first_norm <= 1e-13
    assert found.gradients <= 1e-12
    assert found.parameters <= 1e-10
    assert found.heldout <= 1e-12
    for step, samples in enumerate(want.samples):
        assert {index for trace in traces for index in trace.samples[step]} == set(samples)
    for trace in traces:
        assert trace.statistics == pytest.approx(want.statistics, rel=1e-6)  # routers sum in float32
        assert all(load in want.expert_loads for load in trace.expert_loads)
    if case.is_exact:
        assert found.gradients == 0
        assert found.parameters == 0
    if case.mesh.dp * case.mesh.cp > 1:
        counts = {tuple(trace.valid_here) for trace in traces}
        assert len(counts) == case.mesh.dp * case.mesh.cp, "valid labels must differ between ranks"


def mark_for_ci(cell):
    """Leave recurrent models and the second cell of an axis to CI, since each takes seconds."""
    is_recurrent = cell[0].startswith(("mamba", "hybrid", "delta net"))
    is_second = cell[1] in ("cp-contiguous", "tp", "pp-breadth-first", "zero2")
    return pytest.param(*cell, marks=[pytest.mark.not_quick] if is_recurrent or is_second else [])


@pytest.mark.slow_except(
    "llama tied-dp",
    "llama tied-tp",
    "llama tied-tp+sp",
    "llama tied-pp-1f1b",
    "llama tied-cp-contiguous",
    "llama tied-cp-zigzag",
    "llama untied-tp",
    "llama untied-dp+zero1",
    "moe-ep",
    "moe-pp-breadth-first",
    "moe-zero2",
    "mamba-pp-afab",
    "hybrid-fsdp",
    "hybrid-pp-interleaved",
    "delta net-cp-zigzag",
)
@pytest.mark.parametrize(("model", "layout"), [mark_for_ci(cell) for cell in CELLS])
def test_two_rank_layouts_match_single_process(model: str, layout: str) -> None:
    check(model, TWO_RANKS[layout], num_steps=3)


@pytest.mark.not_quick
@pytest.mark.slow_except("cp-zigzag")
@pytest.mark.parametrize("layout", ["cp-contiguous", "cp-zigzag"])
def test_sliding_window_attention_on_two_ranks_matches_single_process(layout: str) -> None:
    check("llama, window", TWO_RANKS[layout], num_steps=3)
    windowed, whole = alone("llama, window", 3).losses, alone("llama tied", 3).losses
    assert windowed[0] != whole[0], "the window must leave keys out"


@pytest.mark.not_quick
def test_longrope_with_context_parallelism_matches_single_process() -> None:
    """The sequence is long, but the first rank holds only its early positions."""
    check("llama, longrope", TWO_RANKS["cp-contiguous"], num_steps=1)


@pytest.mark.not_quick
@pytest.mark.slow_except(
    "norms after, of all heads-pp-interleaved", "short vectors, groups of experts-pp-interleaved"
)
@pytest.mark.parametrize("layout", ["tp+sp", "pp-interleaved", "cp-zigzag"])
@pytest.mark.parametrize("model", OPTIONS)
def test_architecture_variants_on_two_ranks_match_single_process(model: str, layout: str) -> None:
    check(model, TWO_RANKS[layout], num_steps=2)


@pytest.mark.not_quick
@pytest.mark.slow_except("gemma3_text-pp-1f1b")
@pytest.mark.parametrize("layout", ["tp+sp", "pp-1f1b", "cp-zigzag"])
@pytest.mark.parametrize("family", FAMILIES)
def test_every_model_family_on_two_ranks_matches_single_process(family: str, layout: str) -> None:
    check(family, TWO_RANKS[layout], num_steps=1)


@pytest.mark.not_quick
@pytest.mark.slow_except("gemma4-pp-interleaved")
@pytest.mark.parametrize(
    ("model", "layout"),
    [(model, name) for model in GEMMAS for name, case in TWO_RANKS.items() if case.fits(GEMMAS[model])],
)
def test_kv_sharing_and_per_layer_inputs_on_two_ranks_match_single_process(model: str, layout: str) -> None:
    check(model, TWO_RANKS[layout], num_steps=2)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["fsdp tp2 sp", "fsdp pp2"])
def test_gemma4_kv_sharing_on_four_ranks_matches_single_process(layout: str) -> None:
    check("gemma4", FOUR_RANKS[layout], num_steps=2)


@pytest.mark.not_quick
@pytest.mark.slow_except("dp+zero1")
@pytest.mark.parametrize("layout", ["dp+zero1", "tp+sp", "pp-interleaved", "cp-zigzag"])
def test_two_rank_layouts_match_single_process_over_ten_steps(layout: str) -> None:
    check("llama tied", TWO_RANKS[layout], num_steps=10)


@pytest.mark.slow
@pytest.mark.parametrize("layout", FOUR_RANKS)
def test_four_rank_layouts_match_single_process(layout: str) -> None:
    check("hybrid", FOUR_RANKS[layout], num_steps=3)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["hsdp 2x2", "fsdp tp2 sp", "fsdp pp2", "zero2 pp2"])
def test_sharded_tied_embeddings_on_four_ranks_match_single_process(layout: str) -> None:
    check("llama tied", FOUR_RANKS[layout], num_steps=3)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["llama tied", "qwen3_5_text"])
def test_compiled_blocks_with_fsdp_match_single_process(model: str) -> None:
    case = TWO_RANKS["fsdp"]
    check(model, replace(case, options={**case.options, "compile": True}), num_steps=2)


@pytest.mark.slow
@pytest.mark.parametrize("layout", SIX_RANKS)
def test_six_rank_layouts_match_single_process(layout: str) -> None:
    check("llama tied", SIX_RANKS[layout], num_steps=3)


@pytest.mark.slow
@pytest.mark.parametrize("layout", EIGHT_RANKS)
def test_eight_rank_layouts_match_single_process(layout: str) -> None:
    check("hybrid", EIGHT_RANKS[layout], num_steps=3)


LAYOUTS = {**TWO_RANKS, **FOUR_RANKS, **SIX_RANKS, **EIGHT_RANKS}


UNEVEN_LAYOUTS = {
    **{name: case for name, case in LAYOUTS.items() if case.mesh.dp > 1},
    "dp3 zero1": Case(mesh=Mesh(dp=3), options={}),
    "dp3 zero2": Case(mesh=Mesh(dp=3), options={"sharding": "gradients"}),
    "dp3 fsdp": Case(mesh=Mesh(dp=3), options={"sharding": "parameters"}),
    "dp3 cp2 ep2": Case(mesh=Mesh(dp=3, cp=2, ep=2), options={}),
    "dp7 fsdp": Case(mesh=Mesh(dp=7), options={"sharding": "parameters"}),
    "pp2 ep2 selective": Case(mesh=Mesh(dp=2, pp=2, ep=2), options={"recompute": "selective"}),
    "pp-interleaved": replace(TWO_RANKS["pp-interleaved"], is_exact=False),
}


@pytest.mark.slow_except("ep")
@pytest.mark.parametrize("layout", UNEVEN_LAYOUTS)
def test_uneven_microbatches_match_single_process(layout: str) -> None:
    """The model has router losses, a router bias and MTP layers, none of which may count the padding."""
    check("mtp moe", UNEVEN_LAYOUTS[layout], num_steps=3, variant=UNEVEN)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["dp+zero1", "dp3 zero2", "dp3 fsdp", "ep", "pp2 dp2", "dp2 cp2"])
def test_uneven_microbatches_on_gpu_code_paths_with_muon_match_single_process(layout: str) -> None:
    variant = replace(AS_ON_GPUS, optimizer="muon", batches=UNEVEN.batches)
    check("hybrid", UNEVEN_LAYOUTS[layout], num_steps=3, variant=variant)


@pytest.mark.not_quick
@pytest.mark.slow_except("tp+sp", "ep")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_muon_with_document_masks_in_parallel_layouts_matches_single_process(layout: str) -> None:
    """The hybrid has matrices of attention, of Mamba-2 and in stacks of experts."""
    check("hybrid", LAYOUTS[layout], num_steps=2, variant=MUON_AND_MASKS)
    assert alone("hybrid", 2, MUON_AND_MASKS).losses[0] != alone("hybrid", 3).losses[0]


@pytest.mark.not_quick
@pytest.mark.slow_except("tp+sp")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_gpu_style_gradient_buckets_and_communication_match_single_process(layout: str) -> None:
    """The single process adds gradients in another order, so even a pipeline is not bitwise equal."""
    check("hybrid", replace(LAYOUTS[layout], is_exact=False), num_steps=2, variant=AS_ON_GPUS)


@pytest.mark.not_quick
@pytest.mark.slow_except("llama tied-dp+zero1-full")
@pytest.mark.parametrize("kind", ["selective", "full"])
@pytest.mark.parametrize(
    ("model", "layout"),
    [
        *itertools.product(["llama tied"], ["dp", "dp+zero1", "zero2", "fsdp", "tp+sp"]),
        *itertools.product(["gemma4 experts", "soft caps, sinks, experts with biases"], ["ep", "cp-zigzag"]),
        ("gemma4", "cp-zigzag"),
        ("gemma4", "fsdp"),
    ],
)
def test_partial_recomputation_on_gpu_code_paths_matches_single_process(
    model: str, layout: str, kind: str
) -> None:
    options = {**LAYOUTS[layout].options, "recompute": kind, "recompute_layers": 3}
    check(model, replace(LAYOUTS[layout], options=options), num_steps=2, variant=AS_ON_GPUS)


@pytest.mark.slow
def test_ring_attention_on_four_ranks_with_gpu_code_paths_matches_single_process() -> None:
    check("llama tied", Case(mesh=Mesh(cp=4), options={}), num_steps=2, variant=AS_ON_GPUS)


@pytest.mark.slow
def test_muon_with_kv_heads_shared_across_tp_ranks_matches_single_process() -> None:
    check("llama, window", Case(mesh=Mesh(tp=4), options={}), num_steps=2, variant=MUON_AND_MASKS)


@pytest.mark.not_quick
def test_parity_reference_runs_clip_gradients_mask_labels_and_move_all_parameters() -> None:
    short, long = alone("llama tied", 3), alone("llama tied", 20)
    assert min(short.norms) > 0.5, "clipping must be active"
    first, last = (parity_runs.whole(trace.held) for trace in (short, long))
    for name, value in first.items():
        assert (value - last[name]).abs().max() > 1e-2 * value.abs().max(), f"{name} must move"
    assert abs(long.losses[-1] - long.losses[0]) > 1e-3
    assert sum(short.valid_here) < 3 * 8 * parity_runs.SEQ_LEN * 0.8


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["tp+sp", "cp-zigzag", "cp-contiguous"])
def test_delta_net_with_muon_and_document_masks_matches_single_process(layout: str) -> None:
    check("delta net", TWO_RANKS[layout], num_steps=2, variant=MUON_AND_MASKS)


@pytest.mark.not_quick
@pytest.mark.slow_except("mtp tied-tp+sp", "mtp hybrid-pp-1f1b")
@pytest.mark.parametrize(
    ("model", "layout"),
    [(model, name) for name, case in LAYOUTS.items() for model in MTP_MODELS if case.fits(MTP_MODELS[model])],
)
def test_mtp_in_parallel_layouts_matches_single_process(model: str, layout: str) -> None:
    check(model, LAYOUTS[layout], num_steps=3)
    assert len(alone(model, 3).mtp_losses) == 3 * 2


@pytest.mark.slow
@pytest.mark.parametrize("layout", SIXTEEN_RANKS)
def test_mtp_on_sixteen_ranks_matches_single_process(layout: str) -> None:
    check("mtp hybrid", SIXTEEN_RANKS[layout], num_steps=2, variant=MUON_AND_MASKS)


@pytest.mark.slow
@pytest.mark.parametrize("layout", TWO_RANKS)
def test_mtp_with_muon_and_document_masks_matches_single_process(layout: str) -> None:
    check("mtp hybrid", TWO_RANKS[layout], num_steps=2, variant=MUON_AND_MASKS)


@pytest.mark.not_quick
@pytest.mark.slow_except("mtp hybrid-fsdp-full")
@pytest.mark.parametrize("kind", ["selective", "full"])
@pytest.mark.parametrize("layout", ["dp+zero1", "zero2", "fsdp", "tp+sp", "pp-interleaved", "cp-zigzag"])
@pytest.mark.parametrize("model", MTP_MODELS)
def test_mtp_with_recomputation_on_gpu_code_paths_matches_single_process(
    model: str, layout: str, kind: str
) -> None:
    case = Case(mesh=TWO_RANKS[layout].mesh, options={**TWO_RANKS[layout].options, "recompute": kind})
    check(model, case, num_steps=2, variant=AS_ON_GPUS)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["tp+sp", "pp-interleaved", "cp-zigzag"])
@pytest.mark.parametrize("model", MTP_VARIANTS)
def test_mtp_in_architecture_variants_matches_single_process(model: str, layout: str) -> None:
    check(model, TWO_RANKS[layout], num_steps=2)
