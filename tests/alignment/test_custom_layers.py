"""Fine-tuning of a model with custom layers, compared with its forward pass on single sequences."""

from dataclasses import replace

import pytest
import sample_layers
import torch
from tools.lib.alignment_jobs import ROWS, metrics_of, run_job, write_model, write_rows
from torch.nn import functional
from training_programs import one_world

from tokenmill.alignment.configs import ModelOptions
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.weights import Role
from tokenmill.errors import FormatError
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig

SIZES = replace(
    preset("test", 320),
    mixer={"kind": f"{sample_layers.__name__}.Mean"},
    feed_forward={"kind": "sample_layers.SquaredRelu"},
    norm={"kind": "sample_layers.Tanh"},
    attention_layers=(1,),
)
SHORT = {"num_steps": 3, "batch_size": 4, "learning_rate": 0.01, "heldout_examples": 0}


@pytest.fixture(scope="module")
def given(tmp_path_factory):
    folder = tmp_path_factory.mktemp("custom")
    model = write_model(folder, SIZES)
    config = {"kind": "conversations", "chat_template": "plain", "heldout_share": 0}
    rows = write_rows(folder / "rows.jsonl", ROWS[:4])
    return model | run_job("prepare", config, folder / "examples", rows=rows, **model)


def load(outputs):
    opened = open_pieces(outputs["checkpoint"])
    return Transformer.from_tensors(TransformerConfig(**opened.state.model), opened.tensors())


def test_custom_layer_model_gives_same_logprobs_batched_as_per_sequence(given):
    examples = [Example([5, 9, 2], [Answer([7, 8]), Answer([3])]), Example([4], [Answer([6, 1, 6, 2])])]
    options = ModelOptions(dtype="float64", device="cpu")
    found = ExampleModel(open_pieces(given["checkpoint"]), one_world(), options, Role()).outputs(examples)
    model = load(given).double()
    texts = [(each.prompt, answer.ids) for each in examples for answer in each.answers]
    for ours, (prompt, answer) in zip(found, texts, strict=True):
        logits = model.logits(model(torch.tensor([[*prompt, *answer]])))[0, len(prompt) - 1 : -1]
        expected = -functional.cross_entropy(logits, torch.tensor(answer), reduction="none")
        torch.testing.assert_close(ours, expected, rtol=0, atol=1e-10)


def test_sft_updates_every_weight_of_custom_layer_model_and_result_loads(given, tmp_path):
    outputs = run_job("sft", SHORT, tmp_path, **given)
    before, after = load(given).state_dict(), load(outputs).state_dict()
    assert "layers.0.mixer.gain" in after
    assert [name for name in before if torch.equal(before[name], after[name])] == []
    first, *_, last = metrics_of(outputs)
    assert last["loss"] < first["loss"]


def test_lora_on_custom_layer_model_is_rejected_before_training_starts(given, tmp_path):
    with pytest.raises(FormatError, match=r"sample_layers\.Mean"):
        run_job("sft", SHORT | {"lora": {"rank": 2}}, tmp_path, **given)
    assert not list(tmp_path.glob("progress/*"))
