"""Supervised fine-tuning with multi-token prediction (MTP). test_layouts.py has the parallel layouts."""

from dataclasses import replace

import pytest
import torch
from tools.lib import alignment_jobs as jobs
from torch.nn import functional

import tokenmill
from tokenmill.alignment.configs import LoraConfig, ModelOptions, OfflineConfig
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import MeanLikelihood
from tokenmill.alignment.planning.fit import setup_of
from tokenmill.alignment.planning.memory import peaks_of
from tokenmill.alignment.preferences.dpo import DpoConfig
from tokenmill.alignment.session import open_session
from tokenmill.alignment.weights import Role
from tokenmill.errors import ConfigError
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.presets import PRESETS, preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig

PREFIX = list(range(3, 23))  # long enough to be shared without MTP
EXAMPLES = [
    Example(prompt=[*PREFIX, 30], answers=[Answer([40, 41, 42, 43, 44], mask=[1, 1, 0, 0, 1])]),
    Example(prompt=[*PREFIX, 31, 32], answers=[Answer([50, 51, 52])]),
]


def compute_plain_losses(model):
    """Return the mean loss of the decoder and of each depth, computing one example at a time."""
    losses_by_depth = [[] for _ in range(1 + model.config.num_mtp_layers)]
    for example in EXAMPLES:
        [answer] = example.answers
        ids = torch.tensor([[*example.prompt, *answer.ids]])
        is_scored = torch.tensor([0] * len(example.prompt) + (answer.mask or [1] * len(answer.ids))).bool()
        labels = ids[0].where(is_scored, IGNORED)
        hidden = model(ids[:, :-1])
        for ahead, losses in enumerate(losses_by_depth):
            if ahead:
                hidden = hidden[:, :-1]
                hidden = model.forward_mtp(ahead - 1, hidden, ids[:, ahead:-1], model.build_context(hidden))
            by_token = functional.cross_entropy(
                model.logits(hidden)[0], labels[ahead + 1 :], reduction="none"
            )
            losses.append(by_token[is_scored[ahead + 1 :]])
    return [torch.cat(losses).mean() for losses in losses_by_depth]


@pytest.mark.parametrize("is_tied", [True, False])
def test_packed_sft_with_mtp_matches_a_plain_loop_over_the_scored_tokens(is_tied, tmp_path):
    inputs = jobs.write_model(
        tmp_path, replace(preset("test", 320), num_mtp_layers=2, tied_embeddings=is_tied)
    )
    stored = open_pieces(inputs["checkpoint"])
    plain = Transformer.from_tensors(TransformerConfig(**stored.state.model), stored.tensors()).double()
    expected = compute_plain_losses(plain)
    (expected[0] + 0.3 * (expected[1] + expected[2]) / 2).backward()

    with open_session(ModelOptions(dtype="float64"), jobs.task_of(tmp_path / "job", inputs)) as session:
        model = session.model(Role(learns=True, mtp_depth=2, mtp_weight=0.3))
        losses = model.run(EXAMPLES, MeanLikelihood(6), learn=True)
    assert list(losses) == ["loss", "loss/mtp_1", "loss/mtp_2"]
    assert list(losses.values()) == pytest.approx([loss.item() for loss in expected], rel=1e-12)
    for name, parameter in plain.named_parameters():
        torch.testing.assert_close(model.buckets[0].gradients[name], parameter.grad, rtol=0, atol=1e-12)


@pytest.mark.not_quick
def test_sft_adds_an_mtp_layer_to_a_model_without_one_and_says_so(small, tmp_path, caplog):
    config = {"num_steps": 6, "batch_size": 8, "learning_rate": 0.02, "mtp_depth": 1, "dtype": "bfloat16"}
    outputs = jobs.run_job("sft", config, tmp_path, **small["conversations"])
    assert "so they are initialized randomly" in caplog.text
    records = jobs.metrics_of(outputs)
    assert records[-1]["loss/mtp_1"] < records[0]["loss/mtp_1"] - 0.5
    assert "heldout_loss" in records[-1]
    tuned = open_pieces(outputs["checkpoint"])
    assert tuned.state.model["num_mtp_layers"] == 1
    assert "model.mtp.0.projection.weight" in tuned.names


def test_plan_counts_mtp_layers_only_if_the_job_trains_them():
    def plan(num_stored, depth):
        sizes = {"checkpoint": replace(PRESETS["llama-1b"], num_mtp_layers=num_stored)}
        config = OfflineConfig(mtp_depth=depth, microbatch_tokens=2048)
        return peaks_of(setup_of(config, sizes, max_tokens=2048, world_size=1, is_gpu=True))["learning"].parts

    assert plan(1, 0) == plan(0, 0)
    assert plan(0, 1) == plan(1, 1)
    assert plan(0, 1)["optimizer"] > plan(0, 0)["optimizer"]
    assert plan(0, 1)["output layer"] > plan(0, 0)["output layer"]


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        (OfflineConfig, {"mtp_depth": 1, "lora": LoraConfig()}, "LoRA cannot train"),
        (OfflineConfig, {"mtp_weight": 0.3}, "multi-token prediction is off"),
        (DpoConfig, {"mtp_depth": 1}, "only pretraining and SFT"),
    ],
)
def test_mtp_options_that_cannot_work_are_refused(kind, options, message):
    with pytest.raises(ConfigError, match=message):
        kind(**options)


@pytest.mark.not_quick
def test_dry_run_takes_the_mtp_keyword_and_refuses_to_lose_a_layer(tmp_path):
    jobs.write_model(tmp_path, replace(preset("test", 320), num_mtp_layers=2))
    (tmp_path / "tokenizer.json").rename(tmp_path / "model/tokenizer.json")
    jobs.write_rows(tmp_path / "rows.jsonl", jobs.ROWS)
    options = {"model": tmp_path / "model", "data": tmp_path / "rows.jsonl", "chat_template": "plain"}
    with pytest.raises(ConfigError, match="--mtp-depth 2"):
        tokenmill.run("sft", tmp_path / "run", executor="dry-run", quiet=True, mtp_depth=1, **options)
