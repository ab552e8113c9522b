"""Saved adapters use the module names that the base model has in transformers."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import safetensors.torch
import torch
import transformers
from tools.compare.pretrained.families import options_of
from tools.lib.alignment_jobs import files, run_job, write_model
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.errors import InputError, TrainingError
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.huggingface.convert import is_multimodal_decoder
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.presets import preset

SHORT = {"num_steps": 2, "batch_size": 2, "learning_rate": 0.01, "heldout_examples": 0, "lora": {"rank": 2}}
IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
MERGE = "tokenmill.alignment.adapters.run_merge"
PREFIX = "base_model.model."


def write_mistral3(folder, tokenizer):
    text = transformers.MistralConfig(**options_of("mistral") | {"vocab_size": 320})
    images = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.Mistral3Config(text_config=text, vision_config=images, tie_word_embeddings=False)
    model = transformers.Mistral3ForConditionalGeneration(config)
    model.save_pretrained(folder)
    for piece in tokenizer:
        shutil.copy(piece.url, folder)
    return model


def read_targets(outputs):
    return json.loads(Path(outputs["adapter"][1].url).read_text())["target_modules"]


def test_multimodal_model_adapter_uses_transformers_names_and_merges_only_text_decoder(
    small, tmp_path, caplog
):
    inputs = small["conversations"]
    theirs = write_mistral3(tmp_path / "model", inputs["tokenizer"])
    base = {
        "checkpoint": run_job(IMPORT, {}, tmp_path / "import", model=files(tmp_path / "model"))["checkpoint"]
    }
    config = SHORT | {"lora": {"rank": 2, "modules_to_save": ["embed"]}}
    trained = run_job("sft", config, tmp_path / "sft", **inputs | base)

    # PEFT selects a module whose name is a target, or ends with a dot and a target.
    endings = tuple(f".{target}" for target in read_targets(trained))
    selected = [name for name, _ in theirs.named_modules() if f".{name}".endswith(endings)]
    wanted = {f"{PREFIX}{name}.lora_{side}.weight" for name in selected for side in "AB"}
    path = Path(trained["adapter"][0].url)
    tensors = safetensors.torch.load(path.read_bytes())
    assert tensors.keys() == {*wanted, f"{PREFIX}model.language_model.embed_tokens.weight"}

    # With the target q_proj, PEFT's own adapters cover the vision encoder too.
    encoder = f"{PREFIX}model.vision_tower.transformer.layers.0.attention.q_proj.lora_A.weight"
    with_encoder = {encoder: torch.ones(2, 16), encoder.replace("lora_A", "lora_B"): torch.ones(16, 2)}
    path.write_bytes(safetensors.torch.save(tensors | with_encoder))
    merge_inputs = {"adapter": files(path.parent), "tokenizer": inputs["tokenizer"], **base}
    with pytest.raises(InputError, match="text_only=true"):
        run_job(MERGE, {}, tmp_path / "refused", **merge_inputs)
    merged = run_job(MERGE, {"text_only": True}, tmp_path / "merge", **merge_inputs)
    torch.testing.assert_close(*(open_pieces(each["checkpoint"]).tensors() for each in (merged, trained)))
    assert "changes to an encoder are left out" in caplog.text
    # A merged model is exported with its encoder, so an adapter of it must have the multimodal names too.
    assert is_multimodal_decoder(open_pieces(merged["checkpoint"]).state)

    # Further training would end in a model with the base model's encoder.
    config_path = Path(trained["adapter"][1].url)
    named_base = {"base_model_name_or_path": str(tmp_path / "model")}
    config_path.write_text(json.dumps(json.loads(config_path.read_text()) | named_base))
    command = f"run sft --model {path.parent} --data sample://chat --chat-template plain --executor local"
    done = CliRunner().invoke(app, f"{command} -o {tmp_path / 'run'}")
    assert done.exit_code == 1
    assert "changes a vision or audio encoder" in done.output


@pytest.fixture
def mamba(small, tmp_path):
    layer = MambaConfig(num_heads=4, head_dim=16, state_size=8)
    sizes = replace(preset("test", 320), intermediate_size=0, mamba=layer)
    return small["conversations"] | write_model(tmp_path, sizes)


def test_the_default_adapter_of_mamba2_has_no_out_proj(mamba, tmp_path):
    assert read_targets(run_job("sft", SHORT, tmp_path / "sft", **mamba)) == ["in_proj"]


def test_resumed_mamba_lora_training_keeps_out_proj_target_of_earlier_release(mamba, tmp_path, monkeypatch):
    def fail(*_):
        raise TrainingError("the node is lost")

    config = SHORT | {"checkpoint_every_steps": 1}
    with monkeypatch.context() as patch:
        patch.setattr("tokenmill.models.layers.mamba.MambaConfig.lora_layers", ())  # as earlier releases
        patch.setattr("tokenmill.alignment.loop._hand_over", fail)
        with pytest.raises(TrainingError):
            run_job("sft", config, tmp_path / "sft", **mamba)
    assert read_targets(run_job("sft", config, tmp_path / "sft", **mamba)) == ["in_proj", "out_proj"]
