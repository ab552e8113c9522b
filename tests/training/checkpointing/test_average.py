"""Checkpoint averaging, and the multi-stage recipe that ends with an average."""

from dataclasses import replace

import pytest
import torch
from rounding import rounding_limit
from tools.lib.tasks import new_task, port
from training_programs import MODEL

from tokenmill import recipes, storage
from tokenmill.alignment.stages import add_history
from tokenmill.backends.local import LocalExecutor
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.files.checkpoint_index import State, step_folder
from tokenmill.run_folder.reporting.markdown import read_front_matter
from tokenmill.training.checkpointing import model_card
from tokenmill.training.checkpointing.average import AverageConfig, run


def saved(folder, step, value, *, model=MODEL, tokenizer="a", **more):
    """Files of a checkpoint in bfloat16 whose master weights all have one value."""
    url, master = step_folder(str(folder), step), torch.full((2, 3), value)
    tensors = {"model.w": master.bfloat16(), "optimizer.master.w": master, "optimizer.mean.w": master}
    shard = tensor_files.write_shard(url, 0, {name: Box.whole(each) for name, each in tensors.items()})
    extra = {"tokenizer_sha256": tokenizer, "config": {"seq_len": 8}, "counters": {}, **more}
    tensor_files.write_index(
        url, State(step=step, consumed_tokens=step, model=plain(model), extra=extra), [shard]
    )
    return list(tensor_files.open_folder(url).files.values())


def averaged(folder, files, **options):
    task = new_task(folder, checkpoints=files)
    run(AverageConfig(**options), task)
    return tensor_files.Checkpoint(str(port(task, "checkpoint")[0]))


def test_average_applies_weights_to_last_checkpoints_in_step_order(tmp_path):
    files = [*saved(tmp_path, 30, 8.0), *saved(tmp_path, 10, 100.0), *saved(tmp_path, 20, 4.0)]
    result = averaged(tmp_path / "a", files, last=2, weights=(3, 1))
    assert (result.names, result.state.step) == (["model.w"], 30)
    assert torch.equal(result.read("model.w"), torch.full((2, 3), 5.0))
    assert result.state.extra["average_of"] == [{"step": 20, "share": 0.75}, {"step": 30, "share": 0.25}]


def test_average_accepts_checkpoint_that_lacks_model_type(tmp_path):
    files = [*saved(tmp_path, 1, 1.0), *saved(tmp_path, 2, 3.0, model=replace(MODEL, model_type="phi3"))]
    assert averaged(tmp_path / "a", files).state.model["model_type"] == "phi3"


def test_average_splits_input_weight_among_its_checkpoints_and_copies_chosen_config(tmp_path):
    extra = {"vocabulary_sha256": "v", "tuning": {"system_prompt": "Be brief.", "verdict": "better"}}
    tuned = [*saved(tmp_path, 1, 2.0, **extra), *saved(tmp_path, 2, 6.0, **extra)]
    long = saved(tmp_path, 9, 8.0, model=replace(MODEL, rope_theta=7e5), tokenizer="b", vocabulary_sha256="v")
    task = new_task(tmp_path / "a", tuned=tuned, long=long)
    run(AverageConfig(inputs=("tuned", "long"), weights=(3, 1), config_from="tuned"), task)
    result = tensor_files.Checkpoint(str(port(task, "checkpoint")[0]))
    assert torch.equal(result.read("model.w"), torch.full((2, 3), 5.0))
    assert result.state.model["rope_theta"] == MODEL.rope_theta
    assert result.state.extra["tuning"] == {"system_prompt": "Be brief."}


def test_average_refuses_last_option_when_each_input_has_one_checkpoint(tmp_path):
    with pytest.raises(InputError, match="last=1"):
        averaged(tmp_path / "a", saved(tmp_path, 1, 1.0), last=2)


@pytest.mark.parametrize(("other", "common"), [("mit", "mit"), ("gemma", None)])
def test_model_card_lists_all_base_models_after_nested_merges_and_training(
    tmp_path, monkeypatch, other, common
):
    licences = {"team/a": "mit", "team/b": other, "/private/c": "mit"}
    monkeypatch.setattr(model_card, "_read_licence", lambda name, _: {"license": licences[name]})
    a, b, c = (
        saved(tmp_path, step, 1.0, tuning={"base": {"name": name}}) for step, name in enumerate(licences)
    )
    inner = averaged(tmp_path / "inner", [*b, *c])
    state = averaged(tmp_path / "outer", [*a, *inner.files.values()]).state
    for tuning in (Tuning.from_extra(state.extra), Tuning.from_record(add_history({"method": "DPO"}, state))):
        card = model_card.build_card("", "", {}, tuning).decode()
        front = read_front_matter(card)
        assert (front["base_model"], front.get("license")) == (["team/a", "team/b"], common)
        assert f"base model 2: {other}" in card
        assert "  - 50 %: c, step 2" in card
        assert "private" not in card


def test_a_merge_with_a_model_of_unknown_origin_claims_no_licence(tmp_path, monkeypatch):
    monkeypatch.setattr(model_card, "_read_licence", lambda *_: {"license": "mit"})
    files = [*saved(tmp_path, 1, 1.0, tuning={"base": {"name": "team/a"}}), *saved(tmp_path, 2, 1.0)]
    tuning = Tuning.from_extra(averaged(tmp_path / "a", files).state.extra)
    assert read_front_matter(model_card.build_card("", "", {}, tuning).decode()).get("license") is None


def test_average_uses_full_precision_master_weights(tmp_path):
    files = [*saved(tmp_path, 1, 256.9), *saved(tmp_path, 2, 256.9), *saved(tmp_path, 3, 258.9)]
    assert float(averaged(tmp_path / "a", files).read("model.w")[0, 0]) == pytest.approx(772.7 / 3)


@pytest.mark.parametrize(
    ("other", "options", "error", "words"),
    [
        ({"model": replace(MODEL, num_layers=3)}, {}, InputError, r"different models[\s\S]*num_layers 3"),
        ({"tokenizer": "b"}, {}, InputError, "different tokenizers"),
        ({}, {"last": 3}, InputError, r"too few checkpoints[\s\S]*config.last=2"),
        ({}, {"weights": (0.0, 1.0)}, ConfigError, "config.last=N"),
        ({}, {"weights": (1.0,)}, ConfigError, "for the steps 1, 2"),
    ],
)
def test_average_refuses_incompatible_checkpoints_or_options(tmp_path, other, options, error, words):
    with pytest.raises(error, match=words):
        averaged(tmp_path / "a", [*saved(tmp_path, 1, 1.0), *saved(tmp_path, 2, 1.0, **other)], **options)


@pytest.mark.not_quick
def test_tiny_smollm3_recipe_runs_all_stages_and_averages_last_checkpoints(tmp_path, inputs):
    # Shrink the model and each of the three training stages.
    values = [f"inputs.{name}={inputs['tokens'][0]}" for name in ("web", "code", "maths", "heldout")]
    sizes = plain(MODEL) | {"no_rope_layers": [1]}
    names = ("vocab_size", "hidden_size", "num_layers", "num_heads", "num_kv_heads", "head_dim")
    values += [
        f"jobs.train.config.model.{name}={sizes[name]}"
        for name in (*names, "intermediate_size", "no_rope_layers")
    ]
    small = {
        "train": "seq_len=16 batch_size=3 num_steps=4 schedule.warmup_steps=1 parallel.tp=1",
        "decay": "num_steps=6 schedule.decay_steps=2",
        "long": "seq_len=32 batch_size=2 num_steps=4 schedule.warmup_steps=1 parallel.tp=1 parallel.cp=1 "
        "checkpoint_every_steps=1 keep_checkpoints_every_steps=1",
    }
    for job, text in small.items():
        values += [f"jobs.{job}.config.{each}" for each in (*text.split(), "heldout_sequences=3")]
        values.append(f"jobs.{job}.resources={{tasks: 1}}")

    # Run the recipe. The decay stage ends at a learning rate of zero.
    run_recipe(recipes.load_recipe("smollm3", values), str(tmp_path), LocalExecutor())
    decay = next(tmp_path.glob("latest/decay/metrics/*")).read_text().splitlines()
    assert '"learning_rate":0.0,' in decay[-1].replace(" ", "")

    # The result is the mean of the last three checkpoints, which differ by much more than rounding.
    [progress] = tmp_path.glob("jobs/long-*/progress")
    name = "model.layers.0.mlp.up.weight"
    last = [tensor_files.open_folder(step_folder(str(progress), step)).read(name) for step in (2, 3, 4)]
    result = tensor_files.open_folder(storage.join(str(tmp_path), "latest/average/checkpoint"))
    limit = rounding_limit(3, last[0].abs().max())
    torch.testing.assert_close(result.read(name), sum(last) / 3, rtol=0, atol=limit)
    assert (last[0] - last[2]).abs().max() > 10 * limit
