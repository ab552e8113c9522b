"""Every alignment method learns, stops and resumes, and reports invalid inputs."""

import json
import statistics
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import schedulefree
import torch
from tools.lib.alignment_jobs import (
    METHODS,
    ROWS,
    VOWELS,
    files,
    metrics_of,
    run_job,
    run_task,
    task_of,
    write_model,
    write_rows,
)

from tokenmill.alignment.comparison import summary
from tokenmill.alignment.preferences import reference
from tokenmill.alignment.preferences.dpo import DpoConfig
from tokenmill.alignment.reinforcement.unscored import check_unscored
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, FormatError, IdentityError, InputError, JobError, TrainingError
from tokenmill.kernels.checking.fast_paths import recording_use
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.presets import preset
from tokenmill.run_folder.files.checkpoint_index import list_steps
from tokenmill.run_folder.files.training_status import read_training_statuses
from tokenmill.run_folder.jobs.job import Sharding, TaskStopped
from tokenmill.training.optimization.torch_optimizer import TorchOptimizer

ROOT = Path(__file__).parents[2]
MERGE = "tokenmill.alignment.adapters.run_merge"


def trained(method, small, folder, **config):
    module, kind, own = METHODS[method]
    short = {"batch_size": 8, "num_steps": 3, "learning_rate": 0.01, "heldout_points": 0}
    return run_job(module, own | short | config, folder, **small[kind])


def weights(outputs):
    return tensor_files.open_pieces(outputs["checkpoint"]).tensors()


@pytest.mark.parametrize("method", ["dpo", "kto", "reward model"])
def test_preference_methods_reach_high_heldout_accuracy(method, small, tmp_path):
    first, *_, last = metrics_of(trained(method, small, tmp_path, num_steps=10))
    assert last["heldout_accuracy"] >= 0.9
    if method == "dpo":  # the policy is the reference
        assert first["loss"] == pytest.approx(0.693147, abs=1e-5)


@pytest.mark.slow_except("sigmoid")
@pytest.mark.parametrize("name", ["sigmoid", "simpo"])
def test_a_custom_preference_loss_equals_the_built_in_one(name, small, tmp_path):
    custom = {"kind": f"custom_training.{name.title()}"} | ({"beta": 0.1} if name == "sigmoid" else {})
    options = {
        "dtype": "float64",
        "optimizer": {"kind": "torch.optim.Adafactor"},
        "schedule": {"kind": "own_ideas.training.PowerDecay"},
    }
    ours = trained("dpo", small, tmp_path / "custom", loss=custom, **options)
    torch.testing.assert_close(
        weights(ours), weights(trained("dpo", small, tmp_path / "a", loss=name, **options))
    )
    assert metrics_of(ours)[-1]["learning_rate"] == pytest.approx(0.01 / 3**0.5)


def test_example_preference_loss_from_the_manual_decreases_in_training(small, tmp_path):
    first, *_, last = metrics_of(
        trained("dpo", small, tmp_path, loss={"kind": "own_ideas.preferences.Exponential"})
    )
    assert first["loss"] == pytest.approx(1, abs=1e-5)  # the policy is the reference
    assert last["loss"] < 1


def test_custom_preference_loss_with_wrong_output_shape_is_rejected_at_config_time():
    loss = {"kind": "custom_training.Sigmoid", "beta": 0.1, "per_token": True}
    with pytest.raises(ConfigError, match=r"one number for a pair\n.*custom_training.py line"):
        build(DpoConfig, {"loss": loss}, "mine.yaml")


def test_reference_free_preference_loss_that_reads_the_reference_is_rejected():
    with pytest.raises(ConfigError, match=r"but reads ratio or reference\n.*custom_training.py line"):
        build(DpoConfig, {"loss": {"kind": "custom_training.FalselyFree", "beta": 0.1}}, "mine.yaml")


@pytest.mark.slow_except("ppo")
@pytest.mark.parametrize("method", ["rloo", "reinforce", "raft", "vanilla_pg", "ppo", "grpo"])
def test_on_policy_methods_increase_the_reward(method, small, tmp_path):
    options = {"num_steps": 16, "batch_size": 24, "max_new_tokens": 2, "beta": 0.001, "temperature": 0.8}
    options["num_samples"] = 4
    records = metrics_of(
        trained(method, small, tmp_path, rewards=[VOWELS], learning_rate=0.03, max_kl=20, **options)
    )
    assert statistics.fmean(each["reward"] for each in records[-3:]) > records[0]["reward"] + 0.1
    assert max(each["log_ratio"] for each in records) < 1e-5  # sampling and learning agree


@pytest.mark.slow_except("rloo")
@pytest.mark.parametrize("method", ["rloo", "ppo"])
def test_offloading_and_recomputation_give_bit_identical_weights(method, small, tmp_path):
    lean = trained(method, small, tmp_path / "lean", offload=True, parallel={"recompute": "full"})
    torch.testing.assert_close(weights(lean), weights(trained(method, small, tmp_path / "a")), rtol=0, atol=0)
    assert metrics_of(lean)[-1]["kl"] != 0


def test_sampler_and_trainer_logprobs_agree_in_bfloat16(small, tmp_path):
    assert {each["log_ratio"] for each in metrics_of(trained("ppo", small, tmp_path, dtype="bfloat16"))} == {
        0
    }


def test_stopped_rl_training_saves_checkpoint_and_resumes_to_identical_weights(small, tmp_path):
    config = METHODS["reinforce"][2] | {"batch_size": 8, "num_steps": 3, "learning_rate": 0.01}
    config |= {"heldout_points": 0}  # as in trained()
    task = replace(
        task_of(tmp_path / "a", small["prompts"]), stop_requested=iter([False, False, True]).__next__
    )
    with pytest.raises(TaskStopped):
        run_task("on_policy", config, task)
    assert list_steps(task.progress_url) == [2]
    resumed, whole = (trained("reinforce", small, tmp_path / name) for name in "ab")
    torch.testing.assert_close(weights(resumed), weights(whole), rtol=0, atol=0)
    assert [each["step"] for each in metrics_of(resumed)] == [1, 2, 3]


@pytest.mark.slow_except("dpo")
@pytest.mark.parametrize("method", ["dpo", "reinforce"])
def test_resumed_schedule_free_training_outputs_the_averaged_weights(method, small, tmp_path, monkeypatch):
    module, kind, own = METHODS[method]
    options = {"kind": "schedulefree.SGDScheduleFree", "weight_decay": 0}
    config = own | {"batch_size": 8, "num_steps": 3, "learning_rate": 0.01, "optimizer": options}
    config |= {"dtype": "float64", "heldout_every_steps": 1}

    # Run a plain schedule-free optimizer next to the job, on the same gradients.
    start = tensor_files.open_pieces(small[kind]["checkpoint"]).tensors()
    expected = {name: torch.nn.Parameter(each.double()) for name, each in start.items()}
    plain = schedulefree.SGDScheduleFree(expected.values(), lr=0.01)
    plain.train()
    step = TorchOptimizer.step

    def step_both(self, gradients, *, learning_rate, scale, weight_decay):
        for name, masters in self.masters.items():
            torch.testing.assert_close(masters, expected[name], rtol=0, atol=1e-12)
            expected[name].grad = scale * gradients[name]
        plain.param_groups[0]["lr"] = learning_rate
        plain.step()
        step(self, gradients, learning_rate=learning_rate, scale=scale, weight_decay=weight_decay)

    monkeypatch.setattr(TorchOptimizer, "step", step_both)

    # Stop the job, and resume it.
    task = replace(task_of(tmp_path, small[kind]), stop_requested=iter([False, False, True]).__next__)
    with pytest.raises(TaskStopped):
        run_task(module, config, task)
    result = weights(run_job(module, config, tmp_path, **small[kind]))

    # eval() switches the plain optimizer's parameters to their average, which the job must have saved.
    plain.eval()
    torch.testing.assert_close(result, {name: expected[name] for name in result}, rtol=0, atol=1e-12)


def test_checkpoint_every_seconds_saves_checkpoints_and_updates_training_status(small, tmp_path):
    task = task_of(tmp_path, small[METHODS["dpo"][1]])
    config = {"batch_size": 8, "num_steps": 3, "checkpoint_every_seconds": 1e-9}
    run_task(METHODS["dpo"][0], config, task)
    assert list_steps(task.progress_url) == [2, 3]
    [status] = read_training_statuses(task.job_url)
    assert (status.step, status.checkpoint_step) == (3, 3)
    assert status.tokens_per_second > 0


@pytest.mark.slow
def test_alignment_jobs_recover_from_being_killed_at_every_stage():
    command = [
        sys.executable,
        "-m",
        "tools.faults.alignment",
        "--methods",
        "qlora",
        "dpo",
        "ppo",
        "environment",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_sharded_reference_job_resumes_and_gives_same_scores_as_unsharded_job(small, tmp_path, monkeypatch):
    monkeypatch.setattr(reference, "PART_EXAMPLES", 4)
    found, whole = [], task_of(tmp_path, small["preferences"])
    whole.job = replace(whole.job, sharding=Sharding(mode="count", count=3))
    for index in range(3):
        task = replace(whole, shard=replace(whole.shard, index=index), num_shards=3)
        with pytest.raises(TaskStopped):
            run_task("reference", {}, replace(task, outputs=[], stop_requested=iter([False, True]).__next__))
        found += run_task("reference", {}, replace(task, outputs=[], attempt="b"))["examples"]

    def scores(pieces):
        lines = [
            line
            for each in sorted(pieces, key=lambda p: p.name)
            for line in Path(each.url).read_text().splitlines()[1:]
        ]
        return [answer["reference"] for line in lines for answer in json.loads(line)["answers"]]

    assert scores(found) == pytest.approx(scores(small["preferences"]["examples"]), abs=1e-4)


def test_qlora_adapter_merged_later_equals_trained_model_and_bad_adapters_are_rejected(small, tmp_path):
    outputs, inputs = trained("qlora", small, tmp_path / "sft"), small["conversations"]
    merged = run_job(MERGE, {"nf4": True}, tmp_path / "merge", adapter=outputs["adapter"], **inputs)
    torch.testing.assert_close(weights(merged), weights(outputs), rtol=0, atol=1e-6)
    assert torch.equal(weights(merged)["embed.weight"], weights(inputs)["embed.weight"])
    other = write_model(tmp_path / "other", replace(preset("test", 320), num_layers=1))
    with pytest.raises(FormatError, match=r"(?s)do not fit the model.*layers.1"):
        run_job(MERGE, {}, tmp_path / "wrong", adapter=outputs["adapter"], **other)
    Path(outputs["adapter"][1].url).write_text('{"peft_type": "LORA", "use_dora": true}')
    with pytest.raises(FormatError, match="use_dora"):
        run_job(MERGE, {}, tmp_path / "dora", adapter=outputs["adapter"], **inputs)


@pytest.mark.parametrize(
    ("method", "config", "error", "words"),
    [
        ("sft", {"nf4": True}, ConfigError, "lora.rank"),
        ("sft", {"lora": {"layers": ["q_proj"]}}, ConfigError, "query"),
        ("sft", {"batch_size": 0}, ConfigError, "more than 0"),
        ("dpo", {"loss": "kto"}, InputError, "kind=labelled"),
        ("dpo", {"loss": "hinge", "label_smoothing": 0.1}, ConfigError, "smoothing"),
        ("rloo", {"num_samples": 1}, ConfigError, "2 or more"),
        ("rloo", {"num_samples": 3}, ConfigError, "multiple"),
        ("rloo", {"parallel": {"ep": 2}}, ConfigError, "rollouts.num_parts"),
        ("rloo", {"rewards": []}, ConfigError, "no reward"),
        ("rloo", {"clip_high": 0}, ConfigError, "clip_high"),
        ("distill", {"dynamic_sampling": True}, ConfigError, "several answers with rewards"),
        (
            "rloo",
            {"dynamic_sampling": True, "rollouts": {"num_parts": 2}},
            ConfigError,
            "separate sampling job",
        ),
        ("rloo", {"mask_truncated_completions": True, "max_new_tokens": 1}, TrainingError, "cut off"),
        ("rloo", {"rewards": [VOWELS | {"weight": 0}]}, TrainingError, "all rewards are equal"),
        ("rloo", {"rewards": [{"kind": "checker"}]}, InputError, "checker.column"),
        ("rloo", {"learning_rate": 1.0, "max_kl": 1.0}, TrainingError, "diverged too far"),
        ("rloo", {"rollouts": {"num_parts": 2, "timeout_seconds": 0.1}}, JobError, "has not answered"),
    ],
)
def test_alignment_jobs_reject_invalid_options(method, config, error, words, small, tmp_path):
    with pytest.raises(error, match=words):
        trained(method, small, tmp_path, **config)


def test_mismatched_reference_wrong_reward_model_and_missing_reference_scores_fail(small, tmp_path):
    inputs, config = small["prompts"], METHODS["rloo"][2]
    state = tensor_files.open_pieces(inputs["checkpoint"]).state
    tensor_files.write_index(str(tmp_path / "other"), replace(state, extra={"tokenizer_sha256": "other"}), [])
    with pytest.raises(IdentityError, match="input reference"):
        run_job("on_policy", config, tmp_path / "a", reference=files(tmp_path / "other"), **inputs)
    with pytest.raises(InputError, match="expected: a reward model"):
        run_job("on_policy", config, tmp_path / "b", **inputs | {"reward_model": inputs["checkpoint"]})
    bare = run_job(
        "prepare",
        {"kind": "preferences"},
        tmp_path / "c",
        rows=write_rows(tmp_path / "r.jsonl", ROWS),
        **inputs,
    )
    with pytest.raises(InputError, match=r"reference\.run"):
        run_job("dpo", {}, tmp_path / "d", **inputs | bare)


def test_prompts_without_a_reward_are_left_out_and_counted(small, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "tools.lib.alignment_jobs.vowels", lambda prompts, **_: [None, *range(1, len(prompts))]
    )
    last = metrics_of(trained("rloo", small, tmp_path / "a", rewards=[VOWELS]))[-1]
    assert (last["unscored_prompts"], last["reward"]) == (1, 4.5)
    monkeypatch.setattr("tools.lib.alignment_jobs.vowels", lambda prompts, **_: [None] * len(prompts))
    with pytest.raises(TrainingError, match="too few answers"):
        trained("rloo", small, tmp_path / "b", rewards=[VOWELS])


def test_training_fails_if_too_many_prompts_have_no_reward(small, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "tools.lib.alignment_jobs.vowels", lambda prompts, **_: [None, *range(1, len(prompts))]
    )
    with pytest.raises(TrainingError, match=r"(?s)too many prompts.*step 2"):
        trained("rloo", small, tmp_path, rewards=[VOWELS], max_unscored_share=0.01)


def test_check_of_unscored_prompts_fails_above_the_allowed_share():
    check_unscored(20, 200, 0.1, where="model ppo")
    with pytest.raises(TrainingError, match="21 of 200"):
        check_unscored(21, 200, 0.1, where="model ppo")


def test_step_makes_no_update_when_the_judge_refuses_its_only_prompt(small, tmp_path, monkeypatch):
    are_refused = iter([True, False, True, True, True, True, True])

    def rate(_endpoint, _rubric, cases, _options, counts, _adapted):
        is_refused = next(are_refused)
        counts["judge_refused"] += is_refused
        return [float("nan") if is_refused else 0.0] + [1.0] * (len(cases) - 1)

    monkeypatch.setattr("tokenmill.alignment.reinforcement.rewards.rate_cases", rate)
    judge = {"kind": "judge", "endpoint": {"base_url": "http://127.0.0.1:9/v1", "model": "never asked"}}
    options = {"rewards": [judge], "num_samples": 8, "heldout_examples": 0, "checkpoint_every_steps": 1}
    records = metrics_of(trained("rloo", small, tmp_path / "a", **options))
    assert [each["unscored_prompts"] for each in records] == [1, 0, 1]
    assert ["learning_rate" in each for each in records] == [False, True, False]
    with pytest.raises(TrainingError, match=r"(?s)step 3.*judge_refused"):  # it has learned nothing
        trained("rloo", small, tmp_path / "b", **options)
    with pytest.raises(TrainingError, match="too many prompts"):
        trained("rloo", small, tmp_path / "c", **options, max_unscored_share=0)


def test_dynamic_sampling_refills_with_new_prompts(small, tmp_path, monkeypatch):
    asked = []

    def reward(prompts, **_):  # only the first prompt of a batch has a better and a worse answer
        asked.extend(prompts[::2])
        return [1, *[0] * (len(prompts) - 1)]

    monkeypatch.setattr("tools.lib.alignment_jobs.vowels", reward)
    options = {"rewards": [VOWELS], "dynamic_sampling": True, "batch_size": 4, "heldout_examples": 0}
    keys = ("sampling_rounds", "dropped_prompts", "missing_prompts", "reward")
    last = metrics_of(trained("grpo", small, tmp_path / "a", **options))[-1]
    assert [last[key] for key in keys] == [2, 2, 0, 0.25]
    assert [each["reward"] for each in last["samples"]] == [1, 0, 1, 0]
    assert len(set(asked)) == len(asked) == 12
    last = metrics_of(trained("grpo", small, tmp_path / "b", max_sampling_rounds=1, **options))[-1]
    assert [last[key] for key in keys] == [1, 1, 1, 0.25]


def test_distillation_reduces_kl_between_student_and_teacher(small, tmp_path):
    first, *_, last = metrics_of(trained("distill", small, tmp_path, num_steps=10, batch_size=24))
    assert max(last["kl"], last["heldout_kl"]) < 0.7 * first["kl"]
    assert "reward" not in last


def test_trackers_get_metrics_and_samples(small, tmp_path, monkeypatch):
    wandb, board = mock.MagicMock(), mock.Mock()
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard", board)
    trained("ppo", small, tmp_path, trackers=["wandb", "tensorboard"])
    before, first, *_ = (call.args[0] for call in wandb.init().log.call_args_list)
    assert "heldout_reward" in before
    assert {"reward", "kl", "entropy", "length", "clipped"} <= first.keys()
    assert wandb.Table.call_args.kwargs["columns"] == ["prompt", "answer", "reward"]
    assert board.SummaryWriter().add_text.call_args.args[1].startswith("    prompt: say")


def test_comparison_summary_computes_win_rates_per_seed_and_their_margin():
    def records(*rewards):
        return [{"reward": reward, "kl": 1.0, "length": 2} for reward in rewards]

    found = summary([records(2, 1, 0, 5), records(2, 2, 0, None)], records(1, 1, 1, 1), 1)
    assert (found["num_prompts"], found["win_rate_by_seed"]) == (3, [0.5, pytest.approx(2 / 3)])
    margin = 4.3027 * statistics.stdev([1, 0.75, 0]) / 3**0.5
    assert found["win_rate"] == pytest.approx({"mean": 1.75 / 3, "margin": margin}, rel=0.01)


@pytest.mark.parametrize(
    "method", [pytest.param(name, marks=() if name == "dpo" else pytest.mark.slow) for name in METHODS]
)
def test_job_resumed_in_plain_mode_matches_loss_and_gradient_norm_of_uninterrupted_job(
    small, tmp_path, method
):
    module, kind, own = METHODS[method]
    config = own | {"batch_size": 4, "num_steps": 2, "dtype": "float64"}
    task = replace(task_of(tmp_path / "a", small[kind]), stop_requested=iter([False, True]).__next__)
    with pytest.raises(TaskStopped):
        run_task(module, config, task)
    with recording_use() as used:
        resumed = run_job(module, config | {"plain": True}, tmp_path / "a", **small[kind])
    assert not used
    whole = run_job(module, config, tmp_path / "b", **small[kind])
    for key in ("loss", "gradient_norm"):
        assert metrics_of(resumed)[1][key] == pytest.approx(metrics_of(whole)[1][key], abs=1e-9)
