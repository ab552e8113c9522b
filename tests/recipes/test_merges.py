"""Merges of external models, runs and jobs: their plans, and their weights as transformers reads them."""

import json
from pathlib import Path

import pytest
import small_tokenizers
import torch
import transformers

from tokenmill import recipes
from tokenmill.api.estimates import build_request, fit_recipe
from tokenmill.api.tuning.converted import has_converted_chat_model
from tokenmill.backends.local import LocalExecutor
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.origins import config_at

pytestmark = pytest.mark.not_quick


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_model(name, *, special="<|end|>", **changes):
    """Write a folder whose chat template ends in its name, and return its state dict."""
    sizes = {"vocab_size": 288, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2, "eos_token_id": 0, "bos_token_id": 0}
    config = transformers.AutoConfig.for_model("llama", **sizes | heads | changes)
    model = transformers.AutoModelForCausalLM.from_config(config)
    model.save_pretrained(name)
    if special:
        transformers.PreTrainedTokenizerFast(
            tokenizer_object=small_tokenizers.make(special, "<|start|>"),
            eos_token=special,
            chat_template=f"{small_tokenizers.TEMPLATE}{{# {name} #}}",
        ).save_pretrained(name)
    return model.state_dict()


def job(entry, inputs, **config):
    return {"entry": f"tokenmill.{entry}", "inputs": inputs, "config": config, "sharding": {"mode": "whole"}}


def load(first="a", second="b", *, jobs=None, inputs=None, exported=("checkpoint", "tokenizer"), **config):
    merge = job("training.checkpointing.average.run", {"x": first, "y": second})
    merge["config"] = {"inputs": ["x", "y"], **config}
    export = job("training.checkpointing.pretrained.run_export", {port: f"merge.{port}" for port in exported})
    jobs = {**(jobs or {}), "merge": merge, "export": export}
    Path("r.yaml").write_text(
        json.dumps({"name": "r", "inputs": inputs or {"a": "a", "b": "b"}, "jobs": jobs})
    )
    return recipes.load_recipe("r.yaml")


def plan(recipe):
    warnings = []
    fit_recipe(recipe, "", "planned", warn=warnings.append)
    return "\n".join(warnings)


def run_and_compare(recipe, folder, a, b, share):
    run_recipe(recipe, str(Path(folder).absolute()), LocalExecutor())
    merged = transformers.AutoModelForCausalLM.from_pretrained(f"{folder}/latest/export/model")
    expected = {name: share * a[name] + (1 - share) * b[name] for name in a}
    torch.testing.assert_close(dict(merged.state_dict()), expected, rtol=0, atol=2e-7)
    return merged.config


def test_merge_of_model_folders_and_runs_is_weighted_sum_of_state_dicts():
    a = save_model("a", special="")
    b = save_model("b", rope_theta=5e4, max_position_embeddings=4096)
    for folder, second, share in (("one", "b", 0.9), ("two", "one", 0.99)):
        recipe = load(inputs={"a": "a", "b": second}, weights=[9, 1], config_from="y")
        assert "gets rope_theta 50000" in plan(recipe)
        config = run_and_compare(recipe, folder, a, b, share)
        assert (config.rope_parameters["rope_theta"], config.max_position_embeddings) == (5e4, 4096)
        tokenizer = transformers.AutoTokenizer.from_pretrained(f"{folder}/latest/export/model")
        assert tokenizer.chat_template.endswith("{# b #}")
        assert has_converted_chat_model(folder)


@pytest.mark.parametrize(
    ("other", "config", "words"),
    [
        ({"intermediate_size": 48}, {}, "intermediate_size 48"),
        ({"num_attention_heads": 4, "num_key_value_heads": 4}, {}, "num_heads 4"),
        ({"special": "</s>"}, {}, "different tokenizers"),
        ({}, {"weights": [1, 2, 3]}, "number of weights does not match"),
        ({}, {"last": 2}, "jobs.merge.config.last=1"),
        ({}, {"config_from": "z"}, "config_from"),
        ({"special": ""}, {"config_from": "y"}, "model has no tokenizer"),
    ],
)
def test_merge_plan_refuses_incompatible_model_folders(other, config, words):
    save_model("a")
    save_model("b", **other)
    with pytest.raises((ConfigError, InputError), match=words):
        plan(load(**config))


def test_merge_of_transformers_models_allows_different_rope_but_not_different_tensors():
    save_model("a")
    save_model("b", rope_theta=5e4)
    save_model("c", attention_bias=True)
    a, b, c = (f"{name}#implementation=transformers" for name in "abc")
    assert "the merged model gets" in plan(load(inputs={"a": a, "b": b}))
    with pytest.raises(InputError, match="different models"):
        plan(load(inputs={"a": a, "b": c}))


def test_fine_tuning_checkpoints_merge_with_base_model_and_are_listed_in_model_card():
    # Prepare a base model with a licence, and a few conversations.
    base = save_model("a")
    Path("a/README.md").write_text("---\nlicense: mit\n---\n")
    turns = [{"role": "user", "content": "the cat"}, {"role": "assistant", "content": "sat"}]
    Path("rows.jsonl").write_text(f"{json.dumps({'messages': turns})}\n" * 4)

    # Fine-tune for two steps and keep the checkpoint of each step.
    read = {"checkpoint": "a", "tokenizer": "examples.tokenizer", "examples": "examples.examples"}
    options = {
        "num_steps": 2,
        "keep_checkpoints_every_steps": 1,
        "heldout_examples": 0,
        "learning_rate": 0.01,
    }
    jobs = {
        "examples": job("alignment.prepare.run", {"rows": "rows", "tokenizer": "a"}),
        "sft": job("alignment.sft.run", read, **options),
    }

    # Merge the two checkpoints with the base model, which gets half of the total weight.
    recipe = load(
        "sft.checkpoints", "a", jobs=jobs, inputs={"a": "a", "rows": "rows.jsonl"}, weights=[1, 1], last=2
    )
    plan(recipe)
    run_recipe(recipe, str(Path("run").absolute()), LocalExecutor())

    # The exported tensor is a quarter of each checkpoint plus half of the base model.
    first, last = (
        tensor_files.open_folder(str(folder.absolute())).read("model.layers.0.mlp.down.weight")
        for folder in Path("run/latest/sft/checkpoints").iterdir()
    )
    imported = tensor_files.open_folder(str(Path("run/latest/import-a/checkpoint").absolute()))
    assert "init_std" not in imported.state.model  # earlier releases refuse a key that they do not know
    name = "model.layers.0.mlp.down_proj.weight"
    merged = transformers.AutoModelForCausalLM.from_pretrained("run/latest/export/model").state_dict()
    torch.testing.assert_close(merged[name], (first + last) / 4 + base[name] / 2, rtol=0, atol=2e-7)

    # The model card has the licence and the shares of the merged models, and omits the working directory.
    card = Path("run/latest/export/model/README.md").read_text()
    for words in ("license: mit", "It is a merge", "25 %: a after SFT, step 1; data: rows.jsonl", "50 %: a"):
        assert words in card
    assert str(Path.cwd()) not in card


def test_hub_name_in_merge_input_is_resolved_as_model_not_dataset(monkeypatch):
    save_model("a")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setattr("tokenmill.recipes.external_models.path_or_hub", lambda *_, **__: "a")
    assert "import-b" in [each.name for each in load(inputs={"a": "a", "b": "team/model"}).jobs]


def test_merge_accepts_same_tokenizer_saved_with_different_json_formatting():
    save_model("a")
    save_model("b")
    path = Path("b/tokenizer.json")
    path.write_text(json.dumps(json.loads(path.read_text())))
    assert not plan(load())


def load_trainings(port="checkpoints", *, keep=2, long=None, **config):
    Path("text.jsonl").write_text('{"text": "the cat"}\n')
    steps = {"num_steps": 5, "checkpoint_every_steps": 1, "schedule": {"warmup_steps": 1}}
    tokens = {"tokens": "tokens.train"}
    jobs = {
        "words": job("data.tokenize.run_train", {"documents": "text"}),
        "tokens": job("data.tokenize.run", {"documents": "text", "tokenizer": "words.tokenizer"}),
        "train": job("training.trainer.run", tokens, keep_checkpoints_every_steps=keep, **steps),
        "long": job("training.trainer.run", tokens, model_changes=long or {"rope_theta": 5e5}, **steps),
    }
    return load(f"train.{port}", "long.checkpoint", jobs=jobs, inputs={"text": "text.jsonl"}, **config)


@pytest.mark.parametrize("weights", [[9, 1], [1, 2, 3, 4]])
def test_merged_config_is_known_to_later_jobs_before_training_jobs_run(weights):
    recipe = load_trainings(config_from="y", weights=weights)
    assert "gets rope_theta 500000" in plan(recipe)
    *_, merge, export = recipe.jobs
    assert merge.inputs["tokenizer"] == "words.tokenizer"
    assert config_at(build_request(recipe, export).origins["checkpoint"]).rope_theta == 5e5


@pytest.mark.parametrize(("second", "is_chat"), [("train.checkpoint", False), ("a", True)])
def test_merge_of_only_pretrained_models_is_not_a_chat_model_despite_chat_template(second, is_chat):
    save_model("a")
    Path("text.jsonl").write_text((json.dumps({"text": "the cat " * 20}) + "\n") * 9)
    steps = {"num_steps": 2, "seq_len": 8, "batch_size": 8, "schedule": {"warmup_steps": 1}}
    start = {"tokens": "tokens.train", "checkpoint": "a"}
    jobs = {
        "tokens": job("data.tokenize.run", {"documents": "text", "tokenizer": "words"}),
        "train": job("training.trainer.run", start, start="weights", **steps) | {"layout": "gang"},
    }
    inputs = {"text": "text.jsonl", "a": "a", "words": "a"}
    recipe = load("train.checkpoint", second, jobs=jobs, inputs=inputs, config_from="x")
    run_recipe(recipe, str(Path("run").absolute()), LocalExecutor())
    assert has_converted_chat_model("run") == is_chat


def test_merge_plan_only_warns_about_fewer_weights_than_planned_checkpoints():
    assert "3 weights for 4 checkpoints" in plan(load_trainings(weights=[1, 2, 3]))


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"long": {"num_layers": 7}}, "num_layers 7"),
        ({"long": {"rope_dim": 8}}, "rope_dim 8"),
        ({"keep": 0}, "jobs.train.config.keep_checkpoints_every_steps"),
        ({"last": 4}, "last=3"),
        ({"weights": [1, 2, 3, 4, 5]}, "4; or 2"),
        ({"port": "metrics"}, "is not a checkpoint"),
        ({"exported": ["checkpoint"]}, "jobs.merge.config.config_from"),
    ],
)
def test_merge_plan_refuses_incompatible_training_jobs(options, words):
    with pytest.raises((ConfigError, InputError), match=words):
        plan(load_trainings(**options))
