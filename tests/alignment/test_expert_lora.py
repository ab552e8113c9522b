"""LoRA and QLoRA on routed experts: their options, quantization, checkpoints and methods."""

import json
import math
from dataclasses import replace

import pytest
import torch
from alignment_ranks import gradients
from tools.lib.alignment_jobs import (
    METHODS,
    ROWS,
    files,
    metrics_of,
    run_job,
    write_model,
    write_rows,
    write_sizes,
)
from tools.lib.ranks import pool, succeeded
from training_programs import one_world

import tokenmill
from tokenmill.alignment import loop, lora
from tokenmill.alignment.adapters import check_layers
from tokenmill.alignment.configs import LoraConfig, TuningConfig
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.reinforcement.sampling import build_policy_engine
from tokenmill.alignment.weights import Role, merged_weights
from tokenmill.api.estimates import fit_recipe
from tokenmill.errors import ConfigError, TrainingError
from tokenmill.kernels.packed_products import pack, unpacked
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.recipes import load_recipe
from tokenmill.training.parallel_config import ParallelConfig

DENSE = preset("test", 320)
MOE = replace(
    DENSE,
    qk_norm="head",
    tied_embeddings=False,
    experts=ExpertsConfig(num_experts=4, num_active=2, intermediate_size=16),
)
LORA = {"rank": 2, "experts": True}
SHORT = {"num_steps": 3, "batch_size": 4, "learning_rate": 0.01, "heldout_examples": 0, "lora": LORA}
STACKS = [f"layers.{layer}.mlp.{name}" for layer in range(MOE.num_layers) for name in ("gate", "up", "down")]


@pytest.fixture
def moe(tmp_path):
    return write_model(tmp_path, MOE)


def read_weights(outputs):
    return open_pieces(outputs["checkpoint"]).tensors()


def plan(recipe, sizes, folder, *options):
    """Return the warnings of a recipe's plan."""
    write_sizes(folder / "sizes", sizes)
    write_rows(folder / "rows.jsonl", ROWS)
    rows = "conversations" if recipe == "sft" else "preferences"
    overrides = [f"inputs.model={folder / 'sizes'}", f"inputs.{rows}={folder / 'rows.jsonl'}"]
    loaded = load_recipe(recipe, [*overrides, *(f"jobs.{option}" for option in options)])
    warnings = []
    fit_recipe(loaded, recipe, str(folder / "run"), warn=warnings.append)
    return "\n".join(warnings)


def test_plan_without_experts_says_what_share_of_the_weights_is_adapted(tmp_path):
    weights = dict(Transformer(MOE).named_parameters())
    adapted = sum(
        value.numel() for name, value in weights.items() if ".attention." in name and value.ndim == 2
    )
    percent = 100 * adapted / sum(value.numel() for value in weights.values())
    warnings = plan("sft", MOE, tmp_path, "sft.config.lora.rank=2")
    assert f"LoRA adapts {percent:.3g} % of the model's weights" in warnings
    assert "--lora-experts" in warnings
    assert check_layers(MOE, LoraConfig(experts=True)) == check_layers(DENSE, LoraConfig()) == ()


@pytest.mark.parametrize(
    ("sizes", "options", "message"),
    [
        (DENSE, "{experts: true}", "has no routed experts"),
        (MOE, "{experts: true, dropout: 0.1}", "cannot have dropout"),
        (MOE, "{layers: [query, up]}", "add --lora-experts"),
    ],
)
def test_plan_refuses_options_that_cannot_work(sizes, options, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        plan("sft", sizes, tmp_path, f"sft.config.lora={options}")


def test_plan_warns_if_the_reference_of_dpo_does_not_quantize_the_experts(tmp_path):
    options = ["dpo.config.lora.experts=true", "dpo.config.nf4=true", "reference.config.nf4_experts=false"]
    assert "jobs.reference.config.nf4_experts=true" in plan("dpo", MOE, tmp_path, *options)


@pytest.mark.parametrize(("layers", "has_router"), [(("query",), False), (("query", "router"), True)])
def test_routed_experts_get_adapters_whatever_the_layers(layers, has_router, moe):
    role = Role(learns=True, lora=LoraConfig(experts=True, layers=layers))
    [chunk] = ExampleModel(open_pieces(moe["checkpoint"]), one_world(), TuningConfig(), role).chunks
    trained = {name for name, value in chunk.layers["0"].named_parameters() if value.requires_grad}
    modules = ["attention.query", "mlp.gate", "mlp.down", *(["mlp.router.weight"] if has_router else [])]
    assert trained == {"mlp.up.lora_b", *(f"{module}.lora_{side}" for module in modules for side in "ab")}


def test_qlora_reads_and_samples_without_unquantized_stacks(moe, monkeypatch):
    monkeypatch.setattr(lora, "_MAX_READ_VALUES", 3 * 16 * MOE.hidden_size)  # three of the four experts
    source = open_pieces(moe["checkpoint"])
    before = source.tensors()
    shapes, read = [], source.read
    monkeypatch.setattr(
        source, "read", lambda name, **box: shapes.append(box.get("shape", ())) or read(name, **box)
    )
    config = TuningConfig(nf4=True, lora=LoraConfig(rank=2, experts=True), dtype="float32")
    model = ExampleModel(source, one_world(), config, Role(learns=True, lora=config.lora))
    [chunk] = model.chunks
    assert {shape[0] for shape in shapes if len(shape) == 3} == {3, 1}
    loaded = {name: value for name, value, _ in merged_weights(chunk)}
    for name in STACKS:
        assert chunk.get_parameter(f"{name}.weight").dtype == torch.uint8
        assert torch.equal(
            loaded[name], torch.stack([unpacked(pack(matrix, "nf4")) for matrix in before[name]])
        )
    assert torch.equal(loaded["layers.0.mlp.router.weight"], before["layers.0.mlp.router.weight"])

    torch.manual_seed(0)
    for name, value in chunk.named_parameters():
        if name.endswith("lora_b"):
            value.data.normal_(std=0.05)
    sampler = build_policy_engine(model).model
    assert not sampler.state_dict().keys() & set(STACKS)
    merged = Transformer.from_tensors(model.config, {name: value for name, value, _ in merged_weights(chunk)})
    ids = torch.arange(20)[None]
    torch.testing.assert_close(sampler(ids), merged(ids))
    torch.testing.assert_close(chunk(ids), merged(ids))
    with model.without_adapters():
        torch.testing.assert_close(chunk(ids), Transformer.from_tensors(model.config, loaded)(ids))


@pytest.mark.slow_except("options0")
@pytest.mark.parametrize(
    "options",
    [{"nf4": True}, {}, {"optimizer": {"kind": "muon"}}, {"optimizer": {"kind": "torch.optim.SGD"}}],
)
def test_merging_the_adapter_gives_the_trained_model(options, moe, small, tmp_path):
    trained = run_job("sft", SHORT | options, tmp_path / "sft", **small["conversations"] | moe)
    entry = "tokenmill.alignment.adapters.run_merge"
    merged = run_job(entry, {"nf4": None}, tmp_path / "merge", adapter=trained["adapter"], **moe)
    torch.testing.assert_close(read_weights(merged), read_weights(trained), rtol=0, atol=1e-6)
    assert not any(torch.equal(read_weights(moe)[name], read_weights(merged)[name]) for name in STACKS)


@pytest.mark.slow
def test_training_resumed_with_expert_parallelism_matches_an_undisturbed_one(
    moe, small, tmp_path, monkeypatch
):
    def fail_at_step_3(config, session, method, step, saver):
        if step == 3:
            raise TrainingError("the node is lost")
        return run_step(config, session, method, step, saver)

    run_step = loop._step
    inputs = small["conversations"] | moe
    config = SHORT | {"dtype": "float64", "nf4": True, "checkpoint_every_steps": 2, "optimizer": {"eps": 0.1}}
    expected = run_job("sft", config, tmp_path / "whole", **inputs)
    with monkeypatch.context() as patch:
        patch.setattr(loop, "_step", fail_at_step_3)
        with pytest.raises(TrainingError):
            run_job("sft", config, tmp_path / "sft", **inputs)
    layout = {"ep": 2, "sharding": "parameters"}
    mesh = ParallelConfig(**layout).mesh(2)
    ranks = pool(2).run(gradients, "sft", config | {"parallel": layout}, tmp_path / "sft", inputs, mesh=mesh)
    found, outputs = succeeded(ranks)[0]
    assert {update for update, *_ in found} == {0}, "only the last step was left"
    torch.testing.assert_close(read_weights(outputs), read_weights(expected), rtol=0, atol=1e-12)


@pytest.mark.slow
def test_rl_samples_from_the_policy_and_starts_at_the_reference(moe, small, tmp_path):
    module, kind, own = METHODS["grpo"]
    config = own | SHORT | {"nf4": True, "beta": 0.1, "warmup_share": 0}
    records = metrics_of(run_job(module, config, tmp_path / "rl", **small[kind] | moe))
    assert abs(records[0]["kl"]) < 1e-6 < abs(records[-1]["kl"])
    assert max(abs(record["log_ratio"]) for record in records) < 1e-5


@pytest.mark.slow
def test_dpo_with_qlora_starts_at_its_reference(moe, tmp_path):
    write_rows(tmp_path / "rows.jsonl", ROWS)
    inputs = {"model": tmp_path / "model", "tokenizer": tmp_path / "tokenizer.json"}
    overrides = [f"inputs.tokenizer={inputs['tokenizer']}", "jobs.examples.config.chat_template=plain"]
    options = {
        "qlora": True,
        "lora_experts": True,
        "steps": 2,
        "executor": "local",
        "run_dir": tmp_path / "run",
    }
    tokenmill.run("dpo", overrides=overrides, model=inputs["model"], data=tmp_path / "rows.jsonl", **options)
    [path] = tmp_path.glob("run/latest/dpo/metrics/*")
    losses = [record["loss"] for record in map(json.loads, path.read_text().splitlines()) if "loss" in record]
    assert losses[0] == pytest.approx(math.log(2), abs=1e-5)


@pytest.mark.slow
def test_checkpoint_of_a_running_training_is_a_model_and_an_adapter(moe, tmp_path):
    write_rows(tmp_path / "rows.jsonl", ROWS)
    overrides = [
        f"inputs.tokenizer={tmp_path / 'tokenizer.json'}",
        "jobs.examples.config.chat_template=plain",
    ]
    overrides += ["jobs.sft.config.checkpoint_every_steps=1", "jobs.sft.config.learning_rate=0.01"]
    options = {"lora_experts": True, "steps": 2, "executor": "local", "run_dir": tmp_path / "run"}
    tokenmill.run(
        "sft", overrides=overrides, model=tmp_path / "model", data=tmp_path / "rows.jsonl", **options
    )
    tokenmill.export(f"{tmp_path}/run@1", tmp_path / "whole")
    tokenmill.export(f"{tmp_path}/run@1", tmp_path / "adapter", format="adapter")
    entry = "tokenmill.alignment.adapters.run_merge"
    merged = read_weights(run_job(entry, {}, tmp_path / "merge", adapter=files(tmp_path / "adapter"), **moe))
    exported = dict(HfModel(str(tmp_path / "whole")).tensors())
    torch.testing.assert_close(exported, {name: merged[name] for name in exported}, rtol=0, atol=1e-6)
    assert not any(torch.equal(read_weights(moe)[name], merged[name]) for name in STACKS)
