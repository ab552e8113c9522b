"""The trainer's entry function: its outputs, two ranks compared with one, and invalid inputs."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from training_programs import CONFIG, MODEL, changed, task_for, write_tokens
from training_runs import Inputs, files, metrics, one, plots, steps, two

from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.gangs.ending import errors_recorded_by
from tokenmill.models.checkpoint import tensor_files
from tokenmill.tokens.shards import open_shards
from tokenmill.training.checkpointing.checkpointer import Checkpointer
from tokenmill.training.optimization.mup import mup_rules
from tokenmill.training.optimization.optimizer_config import ParameterRule
from tokenmill.training.schedules.lr import ScheduleConfig
from tokenmill.training.trainer import run
from tokenmill.training.trainer_config import TrainerConfig


@pytest.mark.not_quick
def test_two_rank_training_writes_checkpoint_metrics_and_plots(tmp_path: Path, inputs: Inputs) -> None:
    first, second = two(tmp_path, inputs)
    assert second.outputs == []
    names = {item["name"] for item in first.outputs}
    shards = {"checkpoint/shard-00000.safetensors", "checkpoint/shard-00001.safetensors"}
    assert names == {"checkpoint/index.json", "metrics/metrics.jsonl"} | shards
    assert all((tmp_path / item["path"]).stat().st_size == item["bytes"] for item in first.outputs)
    assert steps(tmp_path) == [4, 6]
    opened = tensor_files.open_folder(str(tmp_path / "progress" / "step-000006"))
    opened.verify()
    assert opened.state.step == 6
    assert opened.state.consumed_tokens == 6 * 8 * 16
    assert opened.state.extra["tokenizer_sha256"] == "ab" * 32
    assert opened.state.model["hidden_size"] == 32
    records = metrics(first, tmp_path)
    assert [record["step"] for record in records] == [1, 2, 3, 4, 5, 6]
    assert [record["heldout_loss"] is not None for record in records] == [False, False, True] * 2
    assert all(record["mfu"] == "unknown" and record["tokens_per_second"] > 0 for record in records)
    assert plots(tmp_path).keys() >= {"Loss", "Learning rate", "Tokens per second"}
    assert list(plots(tmp_path)["Loss"]) == ["training", "held out"]


@pytest.mark.not_quick
def test_trainer_gives_same_metrics_and_weights_on_two_ranks_as_on_one(
    tmp_path: Path, inputs: Inputs
) -> None:
    outcome, single = two(tmp_path / "two", inputs)[0], one(tmp_path / "one", inputs)
    pairs = zip(metrics(outcome, tmp_path / "two"), metrics(single, tmp_path / "one"), strict=True)
    for got, want in pairs:
        for key in ("loss", "gradient_norm", "learning_rate", "num_valid", "heldout_loss"):
            assert got[key] == (want[key] if want[key] is None else pytest.approx(want[key], rel=1e-12)), key
    folders = [str(tmp_path / name / "progress" / "step-000006") for name in ("two", "one")]
    opened, reference = (tensor_files.open_folder(folder) for folder in folders)
    assert opened.names == reference.names
    for name in opened.names:
        want_tensor = reference.read(name)
        difference = (opened.read(name) - want_tensor).abs().max() / want_tensor.abs().max()
        assert difference <= 1e-11, name


@pytest.mark.not_quick
def test_rerun_of_finished_training_only_republishes_its_outputs(tmp_path: Path, inputs: Inputs) -> None:
    first = one(tmp_path, inputs)
    before = files(tmp_path, 6)
    shutil.rmtree(tmp_path / "data")
    second = one(tmp_path, inputs)
    assert files(tmp_path, 6) == before
    assert [item["name"] for item in second.outputs] == [item["name"] for item in first.outputs]
    assert len(metrics(second, tmp_path)) == 6


def wsd(num_steps: int, decay_steps: int, **values: Any) -> TrainerConfig:
    schedule = replace(CONFIG.schedule, shape="wsd", decay_steps=decay_steps)
    return changed(num_steps=num_steps, schedule=schedule, **values)


@pytest.mark.not_quick
def test_cooldown_branched_from_stable_phase_matches_uninterrupted_wsd_run(
    tmp_path: Path, inputs: Inputs
) -> None:
    one(tmp_path / "straight", inputs, wsd(8, 4))
    one(tmp_path / "trunk", inputs, wsd(100, 20), stop_after=4)
    found = sorted((tmp_path / "trunk/progress/step-000004").iterdir())
    branched = inputs | {"checkpoint": [str(path) for path in found]}
    with pytest.raises(ConfigError, match=r"must begin in the stable part(.|\n)*between 256 and 384 tokens"):
        one(tmp_path / "late", branched, wsd(8, 5, start="state"))
    outcome = one(tmp_path / "branch", branched, wsd(8, 4, start="state"))
    assert [record["step"] for record in metrics(outcome, tmp_path / "branch")] == [5, 6, 7, 8]
    straight, branch = (
        tensor_files.open_folder(str(tmp_path / name / "progress/step-000008")).tensors("")
        for name in ("straight", "branch")
    )
    assert all(torch.equal(value, branch[name]) for name, value in straight.items())


@pytest.mark.parametrize("decay_steps", [-1, 7])
def test_decay_steps_that_do_not_fit_into_the_run_are_refused(decay_steps: int) -> None:
    with pytest.raises(
        ConfigError, match=rf"does not fit into the run\n  where: decay_steps(.|\n)*{decay_steps}"
    ):
        wsd(6, decay_steps)


@pytest.mark.not_quick
def test_trainer_reports_current_step_and_remaining_time(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tokenmill.training.monitoring.status.STATUS_SECONDS", 0.0)
    one(tmp_path, inputs)
    reported = json.loads((tmp_path / "now.json").read_text())
    num_steps = CONFIG.num_steps
    assert reported["text"].startswith(f"step {num_steps} of {num_steps}, loss ")
    assert reported["left_seconds"] == 0.0


@pytest.mark.not_quick
def test_trainer_reports_setup_progress_before_the_first_step(tmp_path, inputs, monkeypatch):
    lines = []
    monkeypatch.setattr("tokenmill.run_folder.jobs.job.Task.tell", lambda _, text, **__: lines.append(text))
    one(tmp_path, inputs)
    before = lines[: next(number for number, line in enumerate(lines) if line.startswith("step 1 of"))]
    assert "building the model" in before
    assert before[-2:] == ["initializing the weights", "starting the first step"]


@pytest.mark.not_quick
def test_training_losses_are_determined_by_the_seed(tmp_path: Path, inputs: Inputs) -> None:
    losses = []
    for name, seed in (("a", 0), ("b", 0), ("c", 1)):
        outcome = one(tmp_path / name, inputs, changed(seed=seed, num_steps=3))
        losses.append([record["loss"] for record in metrics(outcome, tmp_path / name)])
    assert losses[0] == losses[1] != losses[2]


def test_a_preset_takes_its_vocabulary_from_the_shards(tmp_path: Path, inputs: Inputs) -> None:
    outcome = one(tmp_path, inputs, changed(model=None, preset="test", num_steps=2))
    opened = tensor_files.open_folder(str(tmp_path / "progress" / "step-000002"))
    assert opened.state.model["vocab_size"] == 61
    assert [record["heldout_loss"] is None for record in metrics(outcome, tmp_path)] == [True, False]


@pytest.mark.not_quick
def test_mup_model_is_trained_with_mup_optimizer_rules_by_default(tmp_path: Path, inputs: Inputs) -> None:
    wide = replace(MODEL, mup_base_hidden_size=16)
    given = replace(CONFIG.optimizer, rules=mup_rules(wide))
    other = replace(CONFIG.optimizer, rules=(ParameterRule(),))
    losses = []
    for name, optimizer in (("usual", CONFIG.optimizer), ("given", given), ("other", other)):
        outcome = one(tmp_path / name, inputs, changed(model=wide, optimizer=optimizer, num_steps=3))
        losses.append([record["loss"] for record in metrics(outcome, tmp_path / name)])
    assert losses[0] == losses[1] != losses[2]


def test_training_without_heldout_input_reports_no_heldout_loss(tmp_path: Path, inputs: Inputs) -> None:
    outcome = one(tmp_path, {"tokens": inputs["tokens"]}, changed(num_steps=3))
    assert all(record["heldout_loss"] is None for record in metrics(outcome, tmp_path))
    assert list(plots(tmp_path)["Loss"]) == ["training"]


def last_heldout_loss(folder: Path, inputs: Inputs, texts: list[str], **values: Any) -> tuple[float, Any]:
    """Held-out loss of a model that has learnt nothing yet, and the notes of its report."""
    config = changed(num_steps=1, schedule=ScheduleConfig(warmup_steps=1, peak_learning_rate=1e-30), **values)
    outcome = one(folder, inputs | {"heldout": texts}, config)
    notes = [figure["rows"] for figure in outcome.figures if figure["title"] == "Held-out text"]
    return metrics(outcome, folder)[-1]["heldout_loss"], notes


@pytest.mark.not_quick
def test_heldout_text_shorter_than_seq_len_is_evaluated_with_a_note(tmp_path: Path, inputs: Inputs) -> None:
    """Its loss is that of the same tokens as a sequence of their own length."""
    short = write_tokens(tmp_path / "short.tokens", seed=5, num_documents=17)
    num_tokens = open_shards([short])[0].num_tokens
    own, notes = last_heldout_loss(tmp_path / "own", inputs, [short], seq_len=num_tokens - 1)
    assert notes == []
    loss, notes = last_heldout_loss(tmp_path / "short", inputs, [short], seq_len=64)
    assert loss == pytest.approx(own, rel=1e-12)
    assert f"has {num_tokens} tokens, less than a sequence of 64; to hold out more" in notes[0][0][0]
    loss, notes = last_heldout_loss(tmp_path / "both", inputs, [short, *inputs["heldout"]], seq_len=64)
    assert loss > 0
    assert notes == [], "files are read end to end"


def test_empty_heldout_text_gives_no_loss_and_a_note(tmp_path: Path, inputs: Inputs) -> None:
    empty = write_tokens(tmp_path / "empty.tokens", seed=5, num_documents=0)
    loss, notes = last_heldout_loss(tmp_path / "run", inputs, [empty])
    assert loss is None
    assert "has 0 tokens, so its loss is not measured; to hold out more" in notes[0][0][0]


def test_training_runs_on_a_weighted_mixture_of_inputs(tmp_path: Path, inputs: Inputs) -> None:
    named = {"web": inputs["tokens"][:1], "code": inputs["tokens"][1:], "heldout": inputs["heldout"]}
    config = changed(mixture={"web": 3.0, "code": 1.0}, num_steps=2)
    assert len(metrics(one(tmp_path, named, config), tmp_path)) == 2


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"vocab_size": 512, "model": None, "preset": "test"}, r"another tokenizer(.|\n)*vocab_size 512"),
        ({"model": replace(MODEL, vocab_size=64)}, r"another tokenizer(.|\n)*vocab_size 64"),
        ({"model": None, "preset": "tset"}, r"unknown model preset(.|\n)*did you mean test\?"),
        ({"device": "tpu"}, r"unknown or not available(.|\n)*auto, cpu or cuda"),
        ({"mixture": {"tokens": -1.0}}, "invalid mixture weight"),
    ],
)
def test_invalid_trainer_config_is_refused_before_anything_is_written(
    tmp_path: Path, inputs: Inputs, values: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        run(changed(**values), task_for(str(tmp_path), inputs))
    assert not (tmp_path / "progress").exists()


@pytest.mark.parametrize("name", ["batch_size", "seq_len", "num_steps", "num_threads", "keep_checkpoints"])
def test_trainer_config_refuses_zero_for_counts(name: str) -> None:
    with pytest.raises(ConfigError, match=rf"(out of range|not positive)\n  where: {name}"):
        changed(**{name: 0})


def test_warmup_longer_than_the_run_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"schedule.warmup_steps\n  expected: at most num_steps, 5"):
        changed(num_steps=5, schedule=ScheduleConfig(warmup_steps=6))


def test_batch_size_not_divisible_by_microbatch_size_is_refused(tmp_path: Path, inputs: Inputs) -> None:
    with pytest.raises(ConfigError, match=r"does not divide into microbatches(.|\n)*microbatch_size = 3"):
        run(changed(microbatch_size=3), task_for(str(tmp_path), inputs))


def test_trainer_refuses_missing_or_too_few_training_tokens(tmp_path: Path, inputs: Inputs) -> None:
    with pytest.raises(InputError, match=r"no files\n  where: tokens\n  got: inputs with files: heldout"):
        run(CONFIG, task_for(str(tmp_path), {"heldout": inputs["heldout"]}))
    short = write_tokens(tmp_path / "short.tokens", seed=1, num_documents=1)
    with pytest.raises(InputError, match="too few tokens"):
        run(changed(seq_len=4096), task_for(str(tmp_path), {"tokens": [short]}))


def test_training_error_is_recorded_before_waiting_for_pending_checkpoint(
    tmp_path: Path, inputs: Inputs
) -> None:
    events: list[object] = []
    error = ValueError("the cause")
    with (
        mock.patch.object(Checkpointer, "check", side_effect=error),
        mock.patch.object(Checkpointer, "close", side_effect=lambda: events.append("closed")),
        errors_recorded_by(events.append),
        pytest.raises(ValueError, match="the cause"),
    ):
        one(tmp_path, inputs)
    assert events[:2] == [error, "closed"]
