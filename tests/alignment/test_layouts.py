"""Gradients do not depend on the parallel layout, the microbatch size or the packing of examples."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from alignment_ranks import gradients, gradients_as_on_gpus
from gemma4_options import GEMMA4, GEMMA4_EXPERTS
from tools.lib.alignment_jobs import METHODS, metrics_of, task_of, write_model
from tools.lib.ranks import pool, succeeded

from tokenmill.alignment.configs import ModelOptions
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.microbatches import rows_of
from tokenmill.alignment.session import open_session
from tokenmill.alignment.weights import Role
from tokenmill.kernels.sizes import CHUNK_VALUES
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.layer_configs import ExpertsConfig, LatentConfig
from tokenmill.models.layers.delta_net import DeltaNetConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.checkpointing.pretrained_config import CHANGE_KEY
from tokenmill.training.parallel_config import ParallelConfig

PLAIN = preset("test", 320)
MODELS = {
    "plain": PLAIN,
    "deep": replace(PLAIN, num_layers=4, tied_embeddings=False),
    "one key head, biases": replace(PLAIN, num_kv_heads=1, qkv_bias=True, output_bias=True, mlp_bias=True),
    "window, caps, sinks": replace(
        PLAIN,
        sliding_window=3,
        full_layers=(1,),
        attention_soft_cap=1.5,
        logit_soft_cap=2.0,
        attention_sinks=True,
    ),
    "gpt": replace(
        PLAIN,
        norm_kind="layer",
        gated_mlp=False,
        activation="gelu",
        num_kv_heads=4,
        qkv_bias=True,
        output_bias=True,
        learned_positions=64,
        mlp_bias=True,
    ),
    "gemma4": replace(PLAIN, **GEMMA4, embedding_factor=PLAIN.hidden_size**0.5),
    "gemma4 experts": replace(PLAIN, **GEMMA4_EXPERTS),
    "experts": replace(PLAIN, experts=ExpertsConfig(num_experts=4, num_active=2, intermediate_size=8)),
    "latent": replace(PLAIN, num_kv_heads=4, rope_dim=4, latent=LatentConfig(rank=12, value_dim=6)),
    "mamba": replace(PLAIN, intermediate_size=0, mamba=MambaConfig(num_heads=8, head_dim=8, state_size=4)),
    "qwen3.5": replace(
        PLAIN,
        delta_net=DeltaNetConfig(num_heads=4, num_key_heads=2, key_dim=6, value_dim=8),
        attention_layers=(1,),
        attention_gate=True,
        qk_norm="head",
        norm_adds_one=True,
        rope_dim=4,
        experts=ExpertsConfig(
            num_experts=4, num_active=2, intermediate_size=8, shared_intermediate_size=8, has_shared_gate=True
        ),
    ),
    "longrope": replace(
        PLAIN,
        rope_scaling="longrope",
        rope_factor=4.0,
        rope_original_seq_len=6,
        rope_short_factors=(1.0,) * 4,
        rope_long_factors=(4.0,) * 4,
    ),
}
# Two steps, since the first gives a new adapter or value head no gradient below itself. With a large eps,
# Adam does not blow up the rounding of the first.
COMMON = {"dtype": "float64", "num_steps": 2, "batch_size": 6, "heldout_examples": 1, "learning_rate": 0.01}
COMMON["optimizer"] = {"eps": 0.1}
COMMON |= {"heldout_points": 0, "num_shown_answers": 0, "check_general_ability": False}  # see test_verdict
MAX_ERROR = 5e-11  # rounding in float64 is a hundred times larger in Gemma 4 than in the other models
LAYOUTS = [{}, {"tp": 2}, {"pp": 2}, {"cp": 2}, {"tp": 2, "sequence_parallel": True, "recompute": "full"}]


def compare(method, inputs, folder, layouts, microbatches=(), num_ranks=2, program=gradients, **options):
    module, _, own = METHODS[method]
    config = COMMON | own
    expected = gradients(None, module, config | {"microbatch_tokens": 10_000}, folder / "one", inputs)
    for size in microbatches:
        same(
            expected,
            [gradients(None, module, config | {"microbatch_tokens": size}, folder / f"m{size}", inputs)],
        )
    for place, layout in enumerate(layouts):
        divided, mesh = (
            config | options | {"parallel": layout, "microbatch_tokens": 40},
            ParallelConfig(**layout).mesh(num_ranks),
        )
        same(
            expected,
            succeeded(pool(num_ranks).run(program, module, divided, folder / str(place), inputs, mesh=mesh)),
        )


def same(expected, ranks):
    whole = {(update, name): values for update, name, _, values in expected[0]}
    assert max(np.abs(values).max() for values in whole.values()) > 1e-3
    seen = {key: np.zeros(values.shape, bool) for key, values in whole.items()}
    for update, name, offset, values in [each for found, _ in ranks for each in found]:
        box = tuple(slice(start, start + size) for start, size in zip(offset, values.shape, strict=True))
        np.testing.assert_allclose(values, whole[update, name][box], rtol=0, atol=MAX_ERROR, err_msg=name)
        seen[update, name][box] = True
    assert all(each.all() for each in seen.values())
    outputs = expected[1], ranks[0][1]
    weights = [open_pieces(each.get("checkpoint") or each["reward_model"]).tensors() for each in outputs]
    torch.testing.assert_close(*weights, rtol=0, atol=1e-12)
    if "checkpoint" in outputs[0]:
        changes = [open_pieces(each["checkpoint"]).state.extra[CHANGE_KEY] for each in outputs]
        assert changes[0] == pytest.approx(changes[1], rel=1e-6)
    one, other = (metrics_of(each)[-1] for each in outputs)
    for name in one.keys() - {"seconds", "peak_memory_bytes", "samples", "tool_errors", "clipped"}:
        assert other[name] == pytest.approx(one[name], abs=1e-10), name


@pytest.mark.slow_except("dpo")
@pytest.mark.parametrize(
    "method", ["sft", "qlora", "dpo", "kto", "reward model", "rloo", "ppo", "distill", "environment"]
)
def test_alignment_gradients_in_parallel_layouts_equal_single_process_gradients(method, small, tmp_path):
    compare(method, small[METHODS[method][1]], tmp_path, LAYOUTS, microbatches=(1, 25))


@pytest.mark.slow
def test_sequence_level_gspo_gradients_do_not_depend_on_parallel_layout(small, tmp_path, monkeypatch):
    module, kind, own = METHODS["grpo"]
    gspo = {"loss_type": "grpo", "importance_sampling_level": "sequence", "num_passes": 2}
    monkeypatch.setitem(METHODS, "gspo", (module, kind, own | gspo))
    compare("gspo", small[kind], tmp_path, [{}], microbatches=(1,))


@pytest.mark.slow
def test_bnpo_gradients_do_not_depend_on_number_of_ranks(small, tmp_path, monkeypatch):
    module, kind, own = METHODS["environment"]  # it drops groups and masks answers
    bnpo = {"loss_type": "bnpo", "bnpo_set_size": 2, "bnpo_shuffled_sets": 2, "num_passes": 1}
    monkeypatch.setitem(METHODS, "bnpo", (module, kind, own | bnpo))
    compare("bnpo", small[kind], tmp_path, [{}])


@pytest.mark.not_quick
@pytest.mark.slow_except("dpo")
@pytest.mark.parametrize("method", ["sft", "dpo"])
def test_gradients_with_dropout_and_token_sized_batches_do_not_depend_on_parallel_layout(
    method, small, tmp_path, monkeypatch
):
    module, kind, _ = METHODS[method]
    own = {"lora": {"rank": 2, "dropout": 0.3}, "batch_tokens": 200, "keep_checkpoints_every_steps": 1}
    monkeypatch.setitem(METHODS, "dropout", (module, kind, own))
    recomputed = [{"pp": 2, "recompute": "full"}, FSDP | {"recompute": "selective"}]
    inputs = small[kind] | {"examples": small[kind]["examples"] * 3}  # the ranks share the files
    compare("dropout", inputs, tmp_path, [*LAYOUTS, *recomputed], microbatches=(1,))


@pytest.mark.not_quick
def test_gradients_of_packed_batches_do_not_depend_on_number_of_ranks(small, tmp_path, monkeypatch):
    monkeypatch.setitem(METHODS, "packed", ("sft", "conversations", {"batch_sequences": 1}))
    compare("packed", small["conversations"], tmp_path, [{}], microbatches=(1,))


ZERO2, FSDP = {"sharding": "gradients"}, {"sharding": "parameters"}


@pytest.mark.slow_except("sft-layouts0")
@pytest.mark.parametrize(
    ("method", "layouts"),
    [
        ("sft", [ZERO2, FSDP]),
        ("dpo", [ZERO2, FSDP | {"recompute": "full"}]),
        ("qlora", [ZERO2, FSDP]),
        ("ppo, lora", [FSDP]),
    ],
)
def test_gradient_and_parameter_sharding_match_single_process_gradients(method, layouts, small, tmp_path):
    compare(method, small[METHODS[method][1]], tmp_path, layouts)


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [2, 7])
@pytest.mark.parametrize(
    ("num_ranks", "layouts"),
    [(3, [{}, ZERO2, FSDP]), (6, [{"pp": 2}, {"tp": 2}, {"cp": 2}, {"ep": 2, **FSDP}])],
)
def test_sft_with_uneven_or_empty_microbatches_matches_single_process_gradients(
    num_ranks, layouts, batch_size, small, tmp_path, monkeypatch
):
    monkeypatch.setitem(METHODS, "uneven", ("sft", "conversations", {"batch_size": batch_size}))
    inputs = small["conversations"] | {"checkpoint": write_model(tmp_path, MODELS["experts"])["checkpoint"]}
    compare("uneven", inputs, tmp_path, layouts, num_ranks=num_ranks)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["plain", "deep"])
def test_lora_with_modules_to_save_matches_single_process_gradients_in_all_layouts(
    model, small, tmp_path, monkeypatch
):
    lora = {"rank": 2, "modules_to_save": ["head"]}
    monkeypatch.setitem(METHODS, "saved", ("sft", "conversations", {"lora": lora}))
    inputs = small["conversations"] | {"checkpoint": write_model(tmp_path, MODELS[model])["checkpoint"]}
    compare("saved", inputs, tmp_path, [*LAYOUTS, ZERO2, FSDP])


@pytest.mark.slow_except("sft")
@pytest.mark.parametrize("method", ["sft", "qlora", "dpo", "reward model", "ppo"])
def test_gpu_code_path_with_fused_loss_matches_single_process_gradients(method, small, tmp_path):
    compare(
        method, small[METHODS[method][1]], tmp_path, [*LAYOUTS, ZERO2, FSDP], program=gradients_as_on_gpus
    )


@pytest.mark.not_quick
@pytest.mark.slow_except("deep-layouts1")
@pytest.mark.parametrize(
    ("model", "layouts"),
    [
        ("plain", [*LAYOUTS, ZERO2, FSDP]),
        ("deep", [{"pp": 2}, {"cp": 2}]),
        ("qwen3.5", [{"ep": 2, **FSDP}, LAYOUTS[-1]]),
    ],
)
def test_sft_with_mtp_matches_single_process_gradients(model, layouts, small, tmp_path, monkeypatch):
    monkeypatch.setitem(METHODS, "mtp", ("sft", "conversations", {"mtp_depth": 2}))
    inputs = small["conversations"] | {"checkpoint": write_model(tmp_path, MODELS[model])["checkpoint"]}
    program = gradients_as_on_gpus if model == "plain" else gradients
    compare("mtp", inputs, tmp_path, layouts, microbatches=(1,), program=program)


def test_ppo_with_fsdp_and_offloaded_frozen_models_matches_single_process_gradients(small, tmp_path):
    compare("ppo", small["prompts"], tmp_path, [FSDP], offload=True)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["sft", "dpo", "qlora"])
def test_sharding_combined_with_other_parallel_axes_matches_single_process_gradients(method, small, tmp_path):
    others = [{"shard_group_size": 2}, {"tp": 2}, {"pp": 2}, {"cp": 2}]
    layouts = [FSDP | each for each in others] + [ZERO2 | others[0]]
    compare(method, small[METHODS[method][1]], tmp_path, layouts, num_ranks=4)


@pytest.mark.slow_except("experts-qlora-layouts1", "deep-dpo-layouts3")
@pytest.mark.parametrize(
    ("model", "method", "layouts"),
    [
        ("experts", "sft", [{"ep": 2}, {"ep": 2, "cp": 2}, {"ep": 2, **FSDP}]),
        ("experts", "qlora", [{"ep": 2}]),
        ("experts", "grpo", [{"tp": 2}]),
        ("deep", "dpo", [{"pp": 2, "chunks_per_rank": 2, "pipeline": "interleaved"}]),
        ("one key head, biases", "ppo, lora", [{"tp": 2}, {"pp": 2}]),
        ("window, caps, sinks", "dpo", [{"tp": 2}, {"cp": 2, "context_order": "contiguous"}]),
        ("gpt", "dpo", [*LAYOUTS[1:], FSDP]),
        ("gpt", "ppo, lora", [{"tp": 2}, {"pp": 2}]),
        ("gemma4", "dpo", [*LAYOUTS[1:], FSDP | {"recompute": "full"}]),
        ("gemma4", "qlora", [{"tp": 2}, {"pp": 2}, FSDP]),
        ("gemma4", "raft", [{"tp": 2}, {"pp": 2}]),
        ("gemma4 experts", "sft", [{"ep": 2}]),
        ("latent", "raft", [{"tp": 2}]),
        ("mamba", "reinforce", [{"pp": 2}, {"cp": 2}]),
        ("qwen3.5", "qlora", [{"tp": 2}, {"cp": 2, "ep": 2}, FSDP]),
        ("qwen3.5", "grpo", [{"tp": 2}, {"pp": 2}]),
        ("qwen3.5", "dpo", [{"cp": 2}]),
    ],
)
def test_other_model_architectures_match_single_process_gradients_in_parallel_layouts(
    model, method, layouts, small, tmp_path
):
    inputs = small[METHODS[method][1]] | {"checkpoint": write_model(tmp_path, MODELS[model])["checkpoint"]}
    compare(method, inputs, tmp_path, layouts)


@pytest.mark.not_quick
@pytest.mark.slow_except("qwen3.5-qlora-2-layouts0")
@pytest.mark.parametrize(
    ("model", "method", "num_ranks", "layouts"),
    [
        ("qwen3.5", "qlora", 2, [{"ep": 2}, {"tp": 2}]),
        ("qwen3.5", "qlora", 2, [FSDP, {"pp": 2}, {"ep": 2, "cp": 2, "recompute": "selective"}]),
        ("experts", "sft", 2, [*LAYOUTS, ZERO2, {"ep": 2, "recompute": "full"}, {"recompute": "selective"}]),
        ("experts", "dpo", 4, [{"ep": 2}, {"ep": 2, "tp": 2}, {"ep": 2, **FSDP}]),
        ("qwen3.5", "reward model", 2, [{"ep": 2}]),
        ("experts", "grpo", 2, [{"tp": 2}, FSDP]),
    ],
)
def test_adapters_on_experts_match_single_process_gradients_in_parallel_layouts(
    model, method, num_ranks, layouts, small, tmp_path, monkeypatch
):
    module, kind, own = METHODS[method]
    options = {"lora": {"rank": 2, "experts": True}, "nf4": method in ("qlora", "grpo")}
    monkeypatch.setitem(METHODS, "experts", (module, kind, own | options))
    inputs = small[kind] | {"checkpoint": write_model(tmp_path, MODELS[model])["checkpoint"]}
    program = gradients_as_on_gpus if method == "dpo" else gradients
    compare("experts", inputs, tmp_path, layouts, num_ranks=num_ranks, program=program)


@pytest.mark.slow
def test_ppo_with_two_parallel_axes_matches_single_process_gradients(small, tmp_path):
    layouts = [{"tp": 2, "pp": 2}, {"tp": 2, "cp": 2, "sequence_parallel": True}, {"pp": 2}, {"cp": 2}]
    compare("ppo", small["prompts"], tmp_path, layouts, num_ranks=4)


@pytest.mark.parametrize("start", [[], list(range(30, 47))], ids=["different", "one system prompt"])
@pytest.mark.parametrize("name", MODELS)
def test_packed_answers_have_same_logprobs_and_gradients_as_unpacked_answers(
    name, start, tmp_path, monkeypatch
):
    monkeypatch.setitem(CHUNK_VALUES, "cpu", 1000)
    inputs = write_model(tmp_path, MODELS[name])
    source = open_pieces(inputs["checkpoint"])
    single = Transformer.from_tensors(TransformerConfig(**source.state.model), source.tensors()).double()
    examples = [
        Example([*start, 1, 2, 3, 4], [Answer([5, 6]), Answer([7, 8, 9, 10, 11]), Answer([12])]),
        Example([*start, 13], [Answer([14, 15, 16], [1, 0, 1]), Answer([17, 18])]),
        Example([*start, 19, 20], [Answer([21]), Answer([22, 23])]),
    ]
    expected = []
    for example, answer in [(each, own) for each in examples for own in each.answers]:
        ids = torch.tensor([[*example.prompt, *answer.ids]])
        logprobs = (single.logits(single(ids[:, :-1])) / 0.7).log_softmax(-1).gather(-1, ids[:, 1:, None])
        expected.append(logprobs[0, -len(answer.ids) :, 0][torch.tensor(answer.mask or answer.ids) > 0])
    sum(number * each.sin().sum() for number, each in enumerate(expected)).backward()
    with open_session(ModelOptions(dtype="float64"), task_of(tmp_path, inputs)) as session:
        model = session.model(Role(learns=True, temperature=0.7))
        torch.testing.assert_close(model.outputs(examples), expected, rtol=0, atol=1e-12)
        model.learn_each(examples, lambda number, each: {"loss": number * each.sin().sum()})
    for key, parameter in single.named_parameters():
        torch.testing.assert_close(model.buckets[0].gradients[key], parameter.grad, rtol=0, atol=1e-11)


@pytest.mark.parametrize(
    ("length", "packing", "copies"), [(16, "shared", 1), (15, "shared", 3), (16, "packed", 3)]
)
def test_long_prefix_shared_by_prompts_is_packed_only_once(length, packing, copies):
    examples = [Example([*range(length), last], [Answer([7, 8])]) for last in (100, 100, 101)]
    [row] = rows_of(examples, packing, shares_start=True)
    assert len(row.ids) == copies * length + 3 * 2
