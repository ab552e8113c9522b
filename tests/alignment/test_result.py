"""The master weights of a fine-tuning in bfloat16 reach its result and its export, in every layout."""

from pathlib import Path

import pytest
import safetensors.torch
import torch
from alignment_ranks import masters
from tools.lib.alignment_jobs import run_job
from tools.lib.ranks import pool, succeeded

from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.training.checkpointing.exporting import export_model
from tokenmill.training.checkpointing.pretrained_config import CHANGE_KEY, ModelExportConfig
from tokenmill.training.parallel_config import ParallelConfig

COMMON = {"dtype": "bfloat16", "num_steps": 2, "batch_size": 2, "heldout_examples": 0, "learning_rate": 1e-6}
LORA = {"lora": {"rank": 2, "alpha": 4, "modules_to_save": ["embed"]}, "learning_rate": 1e-4}


def joined(ranks):
    """Whole master weights, from the rows of all ranks."""
    whole = {}
    for name, place, rows in (each for found, _ in ranks for each in found):
        box = tuple(slice(first, first + size) for first, size in zip(place.offset, rows.shape, strict=True))
        whole.setdefault(name, torch.zeros(place.shape))[box] = torch.from_numpy(rows)
    return whole


def test_default_dpo_export_equals_the_master_weights(small, tmp_path):
    inputs = small["preferences"]
    found, outputs = masters(None, "dpo", COMMON | {"num_steps": 20}, tmp_path / "dpo", inputs)
    export_model(ModelExportConfig(), open_pieces(outputs["checkpoint"]), None, str(tmp_path / "export"))
    before, learned = open_pieces(inputs["checkpoint"]).tensors(), joined([(found, outputs)])
    torch.testing.assert_close(dict(HfModel(str(tmp_path / "export")).tensors()), learned, rtol=0, atol=0)
    # Adam moves a weight by about the rate in a step; a start from rounded weights would be 1e-3 away.
    assert 1e-6 < max(float((learned[name] - before[name]).abs().max()) for name in before) < 4e-5


@pytest.mark.slow_except("layout0-lora", "layout1-full")
@pytest.mark.parametrize("options", [{}, LORA], ids=["full", "lora"])
@pytest.mark.parametrize(
    "layout",
    [
        {"sharding": "parameters"},
        {},
        {"sharding": "none"},
        {"sharding": "gradients"},
        {"tp": 2},
        {"pp": 2},
        {"cp": 2},
    ],
)
def test_output_checkpoint_combines_master_weights_with_frozen_source_weights(
    layout, options, small, tmp_path
):
    inputs, config = small["conversations"], COMMON | options | {"parallel": layout}
    mesh = ParallelConfig(**layout).mesh(2)
    ranks = succeeded(pool(2).run(masters, "sft", config, tmp_path, inputs, mesh=mesh))
    learned, outputs = joined(ranks), ranks[0][1]
    before, result = open_pieces(inputs["checkpoint"]).tensors(), open_pieces(outputs["checkpoint"])
    expected = {name: learned.get(name, value) for name, value in before.items()}
    for layer in (name.removesuffix(".lora_a") for name in learned if name.endswith(".lora_a")):
        change = 2 * learned[f"{layer}.lora_b"] @ learned[f"{layer}.lora_a"]
        expected[f"{layer}.weight"] = before[f"{layer}.weight"] + change
    torch.testing.assert_close(result.tensors(), expected, rtol=0, atol=1e-7)
    norm = torch.cat([(expected[name] - value).flatten() for name, value in before.items()]).norm()
    assert result.state.extra[CHANGE_KEY] == pytest.approx(float(norm), rel=1e-2)
    if options:
        adapter = safetensors.torch.load(Path(outputs["adapter"][0].url).read_bytes())
        factor = adapter["base_model.model.model.layers.1.mlp.down_proj.lora_A.weight"]
        assert torch.equal(factor, learned["layers.1.mlp.down.lora_a"])


def test_optimizer_rule_freezes_lora_adapter_by_its_hugging_face_module_name(small, tmp_path):
    inputs, rules = small["conversations"], [{"names": "down_proj", "frozen": True}, {}]
    outputs = run_job("sft", COMMON | LORA | {"optimizer": {"rules": rules}}, tmp_path, **inputs)
    before, after = (open_pieces(each["checkpoint"]).tensors() for each in (inputs, outputs))
    assert torch.equal(before["layers.0.mlp.down.weight"], after["layers.0.mlp.down.weight"])
    assert not torch.equal(before["layers.0.mlp.up.weight"], after["layers.0.mlp.up.weight"])
