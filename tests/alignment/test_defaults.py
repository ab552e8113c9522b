"""Fine-tuning defaults that depend on the data, and modules trained in full along with LoRA."""

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest
import safetensors.torch
import torch
from tools.lib.alignment_jobs import files, metrics_of, run_job, run_task, task_of, write_model, write_rows

from tokenmill import recipes
from tokenmill.alignment.configs import LoraConfig, OfflineConfig
from tokenmill.alignment.examples import Example, read_file
from tokenmill.alignment.planning.fit import choose, setup_of
from tokenmill.alignment.preferences.dpo import DpoConfig
from tokenmill.alignment.session import open_session
from tokenmill.alignment.weights import Role
from tokenmill.errors import ConfigError, FormatError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.presets import preset
from tokenmill.run_folder.reporting.telemetry import is_warning
from tokenmill.training.checkpointing.pretrained_config import CHANGE_KEY

MERGE = "tokenmill.alignment.adapters.run_merge"
SHORT = {"num_steps": 2, "batch_size": 4, "learning_rate": 0.01, "heldout_examples": 0}


def weights(outputs):
    return tensor_files.open_pieces(outputs["checkpoint"]).tensors()


def change_of(outputs):
    return tensor_files.open_pieces(outputs["checkpoint"]).state.extra[CHANGE_KEY]


def distance(one, other):
    return math.hypot(*(float(torch.dist(value.float(), other[name])) for name, value in one.items()))


@pytest.mark.parametrize(
    ("config", "num_examples", "hidden_size", "expected"),
    [
        (OfflineConfig(), 1, 4096, (1, 3, 7.1e-6, 3)),
        (OfflineConfig(), 36, 576, (4, 3, 3.6e-5, 27)),
        (OfflineConfig(), 1000, 4096, (16, 2, 1.4e-5, 125)),
        (OfflineConfig(), 10**6, 8192, (32, 1, 1.4e-5, 31250)),
        (OfflineConfig(lora=LoraConfig()), 10**4, 4096, (32, 1, 2e-4, 313)),
        (OfflineConfig(batch_size=64, learning_rate=3e-5), 1000, 576, (64, 3, 3e-5, 47)),
        (OfflineConfig(num_epochs=0.5, num_steps=25), 1000, 4096, (16, 0.5, 2.8e-5, 25)),
        (DpoConfig(), 10**4, 4096, (32, 1, 1e-6, 313)),
    ],
)
def test_default_batch_size_epochs_and_learning_rate_depend_on_data_model_and_lora(
    config, num_examples, hidden_size, expected
):
    chosen = config.chosen(num_examples, hidden_size)
    assert (chosen.batch_size, chosen.num_epochs, chosen.learning_rate) == expected[:3]
    assert chosen.steps_for(num_examples) == config.steps_for(num_examples) == expected[3]


def test_sft_report_lists_chosen_hyperparameters_and_warns_of_too_few_steps(small, tmp_path):
    def notes(name, config):
        task = task_of(tmp_path / name, small["conversations"])
        records = metrics_of(run_task("sft", config, task))
        tables = [each for each in task.report.figures if each.get("columns") == ["note"] or is_warning(each)]
        return len(records), {each["title"].split()[0]: each["rows"][0][0] for each in tables}

    count, found = notes("sft", {"batch_size": 64})
    assert f"batch_size 64, num_epochs 3.0, {count} steps, learning_rate 0.00016" in found["Options"]
    assert f"only {count} steps" in found["Warnings"]
    assert "repeat the rows: --steps 40" in found["Warnings"]
    assert found["Warnings"].endswith("--set jobs.sft.config.num_steps=40")
    assert notes("set", SHORT | {"num_epochs": 1}) == (2, {})


def test_merge_override_keeps_recipe_values_and_replacing_override_prints_a_note():
    job = recipes.load_recipe("sft", ["jobs.sft.resources+={tasks: 8}"], need_inputs=False).jobs[-1]
    assert (job.resources.tasks, job.resources.memory_bytes) == (8, 6_000_000_000)
    [note] = recipes.replaced_mappings("sft", ["jobs.sft.resources={tasks: 8}", "jobs.sft.config+={seed: 1}"])
    assert note.endswith("the recipe's memory_bytes; to keep them: --set 'jobs.sft.resources+={tasks: 8}'")
    with pytest.raises(ConfigError, match="did you mean 'model'"):
        recipes.load_recipe("sft", ["inputs+={modle: x}"], need_inputs=False)


@pytest.mark.parametrize(
    ("is_tied", "saved", "modules"),
    [
        (True, ["head"], ["embed_tokens", "lm_head"]),
        (False, ["head"], ["lm_head"]),
        (False, ["embed"], ["embed_tokens"]),
    ],
)
def test_lora_modules_to_save_trains_embedding_or_head_and_merges_them(
    is_tied, saved, modules, small, tmp_path
):
    model = write_model(tmp_path, replace(preset("test", 320), tied_embeddings=is_tied))
    inputs = small["conversations"] | {"checkpoint": model["checkpoint"]}
    outputs = run_job(
        "sft", SHORT | {"lora": {"rank": 2, "modules_to_save": saved}}, tmp_path / "a", **inputs
    )
    before, after = weights(inputs), weights(outputs)
    learnt = [name for name in before if "layers" not in name and not torch.equal(before[name], after[name])]
    assert learnt == ["embed.weight" if is_tied else f"{saved[0]}.weight"]
    assert json.loads(Path(outputs["adapter"][1].url).read_text())["modules_to_save"] == modules
    merged = run_job(MERGE, {}, tmp_path / "merge", adapter=outputs["adapter"], **inputs)
    torch.testing.assert_close(weights(merged), after, rtol=0, atol=1e-6)
    assert [change_of(outputs), change_of(merged)] == pytest.approx([distance(after, before)] * 2, rel=1e-4)


def test_merging_adapter_with_different_head_and_embedding_unties_the_model(small, tmp_path):
    inputs, key = small["conversations"], "base_model.model.lm_head.weight"
    outputs = run_job("sft", SHORT | {"lora": {"modules_to_save": ["embed"]}}, tmp_path / "a", **inputs)
    path = Path(outputs["adapter"][0].url)
    tensors = safetensors.torch.load(path.read_bytes())
    path.write_bytes(safetensors.torch.save(tensors | {key: tensors[key] + 1}))
    merged = run_job(MERGE, {}, tmp_path / "merge", adapter=files(path.parent), **inputs)
    assert not tensor_files.open_pieces(merged["checkpoint"]).state.model["tied_embeddings"]
    assert torch.equal(weights(merged)["head.weight"], weights(merged)["embed.weight"] + 1)
    path.write_bytes(safetensors.torch.save(tensors | {key: tensors[key][:5].clone()}))
    with pytest.raises(FormatError, match=r"head\.weight does not fit"):
        run_job(MERGE, {}, tmp_path / "wrong", adapter=files(path.parent), **inputs)


def test_modules_to_save_count_in_memory_plan_and_require_a_separate_reference_model(small, tmp_path):
    sizes = replace(preset("test", 320), tied_embeddings=False)

    def gradients(*saved):
        config = OfflineConfig(dtype="bfloat16", lora=LoraConfig(modules_to_save=saved))
        asked = setup_of(config, {"checkpoint": sizes}, max_tokens=64, world_size=1, is_gpu=True)
        return choose(asked, 1e9).peaks["learning"].parts["gradients"]

    assert gradients("embed") - gradients() == 4 * sizes.vocab_size * sizes.hidden_size
    with open_session(OfflineConfig(), task_of(tmp_path, small["prompts"])) as session:
        model = session.model(Role(learns=True, lora=LoraConfig(modules_to_save=("head",))))
        with pytest.raises(ConfigError, match=r"inputs\.reference"), model.without_adapters():
            pass


def test_tiny_lora_update_is_not_lost_when_merged_in_bfloat16(small, tmp_path):
    config = SHORT | {"dtype": "bfloat16", "lora": {"rank": 2}, "learning_rate": 1e-6}
    outputs = run_job("sft", config, tmp_path, **small["conversations"])
    before = weights(small["conversations"])
    assert distance(weights(outputs), before) == pytest.approx(change_of(outputs), rel=0.05)
    assert change_of(outputs) > 0


def test_max_total_tokens_limits_rows_read_and_training_steps(small, tmp_path):
    rows = write_rows(tmp_path / "rows.jsonl", [{"prompt": "a b", "completion": "c d"}] * 100)
    inputs = {"rows": rows, "tokenizer": small["conversations"]["tokenizer"]}
    task = task_of(tmp_path / "examples", inputs)
    made = run_task("prepare", {"max_total_tokens": 1000, "heldout_share": 0}, task)
    lengths = [Example.parse(line).num_tokens for line in read_file(made["examples"][-1].url)[1]]
    assert len(lengths) == math.ceil(1000 / lengths[0]) < 100
    assert "Further rows were not read" in str(task.report.figures)
    config = {"max_total_tokens": 7 * lengths[0], "batch_size": 2}
    trained = run_job(
        "sft", config, tmp_path / "sft", **small["conversations"] | {"examples": made["examples"]}
    )
    assert len(metrics_of(trained)) == 4
