"""The plan refuses what could not be exported, adapted or quantized after the training."""

import pytest
import yaml
from gemma4_options import GEMMA4

from tokenmill.api.estimates import fit_recipe
from tokenmill.config.values import plain
from tokenmill.errors import TokenmillError
from tokenmill.models.presets import preset
from tokenmill.recipes import load_recipe

EXPERTS = {"num_experts": 4, "num_active": 2, "intermediate_size": 32}
MAMBA = {"intermediate_size": 0, "mamba": {"num_heads": 4, "head_dim": 16, "state_size": 8}}
HYBRID = {"mamba": MAMBA["mamba"], "attention_layers": [1]}
DROPPING = {"experts": EXPERTS | {"capacity_factor": 1.5, "balance_loss": 0.01}}
ENTRIES = {
    "export": ("training.checkpointing.pretrained.run_export", ["tokenizer"]),
    "round": ("inference.quantization.gptq.run", ["tokens"]),
    "generate": ("inference.writing.run", ["tokenizer"]),
    "sft": ("alignment.sft.run", ["tokenizer", "examples"]),
}


def plan(folder, model, **configs):
    """Check a recipe in which a training is followed by a chain of jobs, none of whose inputs exist yet."""
    sizes = plain(preset("test", 320)) | model
    training = {"model": sizes, "seq_len": 16, "batch_size": 1, "microbatch_size": 1, "num_steps": 1000}
    jobs = {
        "train": {
            "entry": "tokenmill.training.trainer.run",
            "inputs": {"tokens": "tokens"},
            "config": training,
            "layout": "gang",
        }
    }
    for name, config in configs.items():
        entry, others = ENTRIES[name]
        inputs = {"checkpoint": f"{list(jobs)[-1]}.checkpoint"} | {each: each for each in others}
        jobs[name] = {"entry": f"tokenmill.{entry}", "inputs": inputs, "config": config}
    inputs = dict.fromkeys(("tokens", "tokenizer", "examples"))
    path = folder / "recipe.yaml"
    path.write_text(yaml.safe_dump({"name": "chain", "inputs": inputs, "jobs": jobs}))
    fit_recipe(load_recipe(str(path), need_inputs=False), str(path), str(folder / "run"))


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("model", "configs", "message"),
    [
        ({"experts": EXPERTS | {"bias_rate": 0.001}}, {"export": {}}, "no Hugging Face model family"),
        (DROPPING, {"export": {}}, "no Hugging Face model family"),
        (HYBRID, {"sft": {}, "export": {}}, "no Hugging Face model family"),
        (MAMBA | {"hidden_size": 48}, {"export": {}}, "multiple of the hidden size"),
        (plain(GEMMA4), {"export": {"format": "gguf"}}, "like Gemma 4"),
        ({"experts": EXPERTS}, {"export": {"dtype": "nf4"}}, "as a quantized"),
        ({}, {"export": {"dtype": "q4_0"}}, "only by GGUF files"),
        ({}, {"export": {"dtype": "gptq"}}, "not rounded by GPTQ"),
        ({}, {"round": {"bits": 3}, "export": {"dtype": "gptq"}}, "k_proj"),
        (MAMBA, {"round": {}}, "as a quantized"),
        ({}, {"round": {"group_size": 7}}, "group_size"),
        (MAMBA, {"generate": {"prompts": ["a"], "engine": {"weights": "int8"}}}, "quantised weights"),
        (HYBRID, {"sft": {"lora": {"rank": 2}}}, "no Hugging Face model family"),
        ({}, {"sft": {"lora": {"layers": ["q_proj"]}}}, "lora.layers"),
    ],
)
def test_plan_refuses_export_adapter_or_quantization_job_that_the_model_cannot_support(
    tmp_path, model, configs, message
):
    with pytest.raises(TokenmillError, match=message) as caught:
        plan(tmp_path, model, **configs)
    assert caught.value.where.startswith(f"job {list(configs)[-1]}: ")


@pytest.mark.parametrize(
    ("model", "configs", "warning"),
    [
        # A fine-tuning lifts the experts' capacity.
        (DROPPING, {"sft": {"lora": {"rank": 2, "experts": True}}, "export": {}}, ""),
        ({}, {"round": {"seq_len": 16}, "export": {"dtype": "gptq"}}, ""),
        (MAMBA, {"sft": {"lora": {"rank": 2}}, "export": {}}, ""),
        (MAMBA, {"sft": {"lora": {"layers": ["output"]}}}, "sft: PEFT cannot load an adapter"),
    ],
)
def test_plan_accepts_supported_export_adapter_and_quantization_jobs(
    tmp_path, capsys, model, configs, warning
):
    plan(tmp_path, model, **configs)
    assert capsys.readouterr().err.partition(" on the layer")[0] == warning
