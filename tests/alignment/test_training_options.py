"""Schedules, batches in tokens, kept checkpoints and LoRA dropout."""

import contextlib
import itertools
from dataclasses import replace

import pytest
import torch
from tools.lib.alignment_jobs import METHODS, metrics_of, run_job, run_task, task_of

from tokenmill.alignment import dropout, sft
from tokenmill.alignment.configs import OfflineConfig
from tokenmill.alignment.examples import Answer, Example, Examples, cut_batches, tokenizer_sha256_of
from tokenmill.alignment.microbatches import Microbatch, rows_of
from tokenmill.alignment.planning.fit import setup_of
from tokenmill.alignment.planning.memory import layout_of
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.config.values import build
from tokenmill.errors import ConfigError
from tokenmill.kernels.checking.verdicts import forcing_checks, read_verdicts
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.presets import preset
from tokenmill.run_folder.jobs.job import TaskStopped

SHORT = {"num_steps": 3, "learning_rate": 0.01, "heldout_points": 0, "num_shown_answers": 0}
SHORT |= {"check_general_ability": False, "num_scored_answers": 0}
DROPOUT = {"lora": {"rank": 2, "dropout": 0.3}}


def weights(outputs, prefix="checkpoint/"):
    pieces = [each for port in outputs.values() for each in port if each.name.startswith(prefix)]
    return tensor_files.open_pieces(pieces).tensors()


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("name", "warmup", "own"),
    [
        ("cosine", 3, {"schedule": "cosine", "min_ratio": 0, "warmup_share": 0.3}),
        ("linear", 0, {"min_ratio": 0, "warmup_share": 0}),
        ("linear", 20, {"min_ratio": 0, "num_warmup_steps": 20}),
        ("constant", 0, {"schedule": "constant", "warmup_share": 0}),
        ("constant_with_warmup", 1, {"schedule": "constant"}),
        ("cosine_with_min_lr", 1, {"schedule": "cosine", "min_ratio": 0.2}),
        ("inverse_sqrt", 2, {"schedule": "inverse_sqrt", "num_warmup_steps": 2}),
    ],
)
def test_learning_rate_schedules_match_transformers(name, warmup, own, small, tmp_path):
    from transformers.optimization import get_scheduler

    options = {"min_lr_rate": 0.2} if name == "cosine_with_min_lr" else None
    [factor] = get_scheduler(name, torch.optim.SGD([torch.zeros(1)]), warmup, 7, options).lr_lambdas
    config = SHORT | own | {"schedule_from_zero": True, "num_steps": 7}
    records = metrics_of(run_job("sft", config, tmp_path, **small["conversations"]))
    assert [each["learning_rate"] for each in records] == pytest.approx([0.01 * factor(n) for n in range(7)])


@pytest.mark.not_quick
def test_batch_tokens_fills_each_batch_and_training_ends_with_the_last_epoch(small, tmp_path, monkeypatch):
    batches = []
    objective = sft.objective
    monkeypatch.setattr(sft, "objective", lambda model, rows: batches.append(rows) or objective(model, rows))
    config = SHORT | {"batch_tokens": 100, "num_steps": 0, "num_epochs": 2, "heldout_examples": 0}
    run_job("sft", config, tmp_path, **small["conversations"])
    for batch, following in itertools.pairwise(batches):
        assert 0 <= 100 - sum(each.num_tokens for each in batch) < following[0].num_tokens
    lines = [each.line() for batch in batches for each in batch]
    count = len(set(lines))
    assert set(lines[:count]) == set(lines[count : 2 * count]) == set(lines)
    assert len(lines) - len(batches[-1]) < 2 * count


@pytest.mark.not_quick
@pytest.mark.parametrize("block_bytes", [1, 1000])
def test_example_offsets_and_lengths_are_correct_across_read_blocks_and_files(
    block_bytes, small, monkeypatch
):
    pieces = small["conversations"]["examples"] * 3
    arguments = (pieces, "train", ["conversations"], tokenizer_sha256_of(pieces[0].url))
    whole = Examples(*arguments)
    rows = whole.read(range(len(whole)))
    monkeypatch.setattr("tokenmill.alignment.examples._BLOCK_BYTES", block_bytes)
    shared = Examples(*arguments)
    assert shared.read(range(len(shared))) == rows
    assert shared.read_lengths(5, len(shared) - 5) == [each.num_tokens for each in rows[5:-5]]


def test_custom_schedule_accepts_a_long_warmup():
    class Falling:
        def factor(self, progress, warmup):
            return (1 - progress) / (1 - warmup)

    assert OfflineConfig(schedule=Falling(), num_warmup_steps=2000).count_warmup_steps(50_000) == 2000


@pytest.mark.not_quick
def test_kill_during_any_checkpoint_write_loses_no_kept_checkpoint(small, tmp_path, monkeypatch):
    config = SHORT | DROPOUT | {"keep_checkpoints_every_steps": 2, "checkpoint_every_steps": 2}
    inputs = small["conversations"]
    expected = run_job("sft", config, tmp_path / "a", **inputs)
    write_index = tensor_files.write_index
    killed = set()

    def kill_once(*moment):
        if moment not in killed:
            killed.add(moment)
            raise SystemExit

    def write_between_kills(folder, *arguments, **options):
        kill_once(folder, "before")
        write_index(folder, *arguments, **options)
        kill_once(folder, "after")

    monkeypatch.setattr(tensor_files, "write_index", write_between_kills)
    resumed = None
    while resumed is None:
        with contextlib.suppress(SystemExit):
            resumed = run_job("sft", config, tmp_path / "b", **inputs)
    assert len(killed) >= 8
    for prefix in ("checkpoints/step-000002/", "checkpoints/step-000003/"):
        torch.testing.assert_close(weights(resumed, prefix), weights(expected, prefix), rtol=0, atol=0)


def test_example_longer_than_batch_tokens_forms_its_own_batch():
    assert list(itertools.islice(cut_batches([9, 9], 5, seed=0), 4)) == [0, 1, 2, 3]


def test_plan_derives_batch_layout_from_batch_tokens():
    sizes = preset("test", 320)
    config = OfflineConfig(batch_tokens=64 * 1024, microbatch_tokens=8192)
    setup = setup_of(config, {"checkpoint": sizes}, max_tokens=64, world_size=2, is_gpu=True)
    layout = layout_of(setup, sizes, setup.work.num_learnt)
    assert (layout.batch_size, layout.seq_len) == (8, 8192)


def test_resuming_and_first_step_check_give_same_weights_with_lora_dropout(small, tmp_path):
    config = SHORT | DROPOUT | {"batch_tokens": 100, "keep_checkpoints_every_steps": 2}
    inputs = small["conversations"]
    task = replace(task_of(tmp_path / "a", inputs), stop_requested=iter([False, False, True]).__next__)
    with pytest.raises(TaskStopped):
        run_task("sft", config, task)
    resumed = run_job("sft", config, tmp_path / "a", **inputs)
    with forcing_checks():
        checked = run_job("sft", config, tmp_path / "b", **inputs)
    [folder] = {path.parent for path in tmp_path.glob("b/progress/first_step_check/*/*-*.json")}
    assert {each.outcome for each in read_verdicts(str(folder)).values()} == {"passed"}
    for prefix in ("checkpoint/", "checkpoints/step-000002/"):
        torch.testing.assert_close(weights(resumed, prefix), weights(checked, prefix), rtol=0, atol=0)


@pytest.mark.not_quick
@pytest.mark.parametrize("method", ["qlora", "dpo", "grpo"])
def test_kept_checkpoints_equal_the_results_of_shorter_training_runs(method, small, tmp_path):
    module, kind, own = METHODS[method]
    config = SHORT | own | {"schedule": "constant", "batch_size": 4}
    kept = run_job(module, config | {"keep_checkpoints_every_steps": 2}, tmp_path / "kept", **small[kind])
    second, third = (
        weights(run_job(module, config | {"num_steps": n}, tmp_path / str(n), **small[kind])) for n in (2, 3)
    )
    mean = run_job("tokenmill.training.checkpointing.average.run", {}, tmp_path / "mean", **kept)
    torch.testing.assert_close(weights(kept), third, rtol=0, atol=0)
    torch.testing.assert_close(weights(mean), {name: (second[name] + third[name]) / 2 for name in third})


@pytest.mark.not_quick
def test_early_stopping_keeps_a_checkpoint_of_the_last_step(small, tmp_path):
    config = SHORT | DROPOUT | {"dtype": "bfloat16", "nf4": True, "keep_checkpoints_every_steps": 3}
    config |= {"learning_rate": 1e-30, "heldout_every_steps": 1, "early_stopping_patience": 1}
    outputs = run_job("reward_model", config, tmp_path, **small["preferences"])
    assert {each.name.split("/")[1] for each in outputs["checkpoints"]} == {"step-000002"}


@pytest.mark.not_quick
def test_lora_dropout_changes_training_loss_but_is_off_for_heldout_loss(small, tmp_path):
    inputs = small["conversations"]
    dropped = run_job("sft", SHORT | DROPOUT, tmp_path / "a", **inputs)
    other = run_job("sft", SHORT | {"lora": {"rank": 2}}, tmp_path / "b", **inputs)
    assert metrics_of(dropped)[-1]["loss"] != pytest.approx(metrics_of(other)[-1]["loss"], abs=1e-3)
    unchanging = SHORT | {"num_steps": 1, "schedule_from_zero": True}
    merged = run_job("sft", unchanging, tmp_path / "c", **inputs | {"checkpoint": dropped["checkpoint"]})
    assert metrics_of(dropped)[-1]["heldout_loss"] == pytest.approx(metrics_of(merged)[-1]["heldout_loss"])


def token_keys(examples, step=1, **options):
    rows = rows_of(examples, "shared", **options)
    return dropout.hash_tokens(Microbatch(rows, (1, len(rows[0].ids)), torch.device("cpu")), step)


def test_prefix_sharing_does_not_change_dropout_masks():
    examples = [Example([*range(20), last], [Answer([1, 2, 3])]) for last in (7, 8)]
    alone, shared = (token_keys(examples, shares_start=each)[0].tolist() for each in (False, True))
    assert sorted(set(alone)) == sorted(shared)


def test_lora_dropout_masks_have_the_right_rate_and_are_uncorrelated():
    layer = dropout.AdapterDropout(0.25, torch.arange(512))
    outputs = []
    for step in (1, 2):
        layer.token_keys = token_keys([Example([5], [Answer([5] * 256)])], step)
        outputs.append(layer.linear(torch.ones(256, 512), torch.eye(512)))
    values = torch.cat(outputs)
    assert float((values == 0).float().mean()) == pytest.approx(0.25, abs=0.004)
    assert float(values.mean()) == pytest.approx(1, abs=0.005)
    for each in (values, values.T):
        assert (each.corrcoef() - torch.eye(512)).abs().max() < 6 / 512**0.5


@pytest.mark.parametrize("num_rows", [5, 3])
def test_lora_dropout_passes_gradcheck(num_rows, monkeypatch):
    monkeypatch.setattr(dropout, "_MAX_MASK_VALUES", 12)
    layer = dropout.AdapterDropout(0.5, torch.arange(6))
    layer.token_keys = token_keys([Example([5], [Answer([5] * 5)])])
    inputs = [torch.randn(rows, 6, dtype=torch.float64, requires_grad=True) for rows in (num_rows, 2)]
    assert torch.autograd.gradcheck(layer.linear, inputs)


@pytest.mark.parametrize(
    ("kind", "config", "text"),
    [
        (OfflineConfig, {"lora": {"dropout": 1}}, "dropout"),
        (OfflineConfig, {"min_ratio": 2}, "min_ratio"),
        (OfflineConfig, {"batch_tokens": -1}, "batch_tokens"),
        (
            OfflineConfig,
            {"schedule": "inverse_sqrt", "schedule_from_zero": True, "warmup_share": 0},
            "needs a warm-up",
        ),
        (OnPolicyConfig, DROPOUT, "the one that sampled"),
    ],
)
def test_invalid_fine_tuning_options_are_rejected(kind, config, text):
    with pytest.raises(ConfigError, match=text):
        build(kind, config, "mine.yaml")
