"""vLLM as the sampler: its job in a recipe, checks at plan time, and off-policy correction."""

import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from alignment_ranks import gradients
from tools.lib.alignment_jobs import (
    METHODS,
    VOWELS,
    files,
    metrics_of,
    run_job,
    task_of,
    write_model,
    write_sizes,
)
from tools.lib.ranks import pool, succeeded
from tools.lib.vllm_policies import write_policy
from tools.lib.vllm_stand_in import COMMAND
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.reinforcement import rollouts, vllm_sampler
from tokenmill.alignment.reinforcement.experience import Experience, correct_mismatch, policy_loss
from tokenmill.alignment.reinforcement.on_policy import OnPolicy
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.base import system
from tokenmill.cli import app
from tokenmill.errors import ConfigError, TrainingError
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.inference.vllm_config import VllmConfig, check_model
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.presets import preset
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.training.parallel_config import ParallelConfig

VLLM = "jobs.policy.config.rollouts.sampler=vllm"
TRAINING = {"method": "grpo", "rewards": [VOWELS], "batch_size": 8, "num_samples": 2, "max_new_tokens": 5}
TRAINING |= {"num_steps": 3, "learning_rate": 0.01, "temperature": 0.8, "heldout_examples": 0}
TRAINING |= {"rollouts": {"sampler": "vllm", "max_staleness": 0, "num_parts": 2, "timeout_seconds": 600}}


@pytest.mark.parametrize("name", ["verifiable-rewards", "rlhf", "distill"])
def test_vllm_sampler_option_adds_a_rollouts_job_to_the_recipe(name):
    settings = [VLLM, "jobs.policy.resources.time_seconds=9000", "jobs.rollouts.resources.cpus=7"]
    jobs = {job.name: job for job in load_recipe(name, settings, need_inputs=False).jobs}
    resources = jobs["rollouts"].resources
    assert (resources.gpus, resources.cpus, resources.time_seconds) == (1, 7, 9000)
    assert jobs["rollouts"].inputs == jobs["policy"].inputs


def test_each_trainer_gets_its_own_vllm_rollouts_job_with_one_shard_per_part():
    settings = [f"jobs.{name}.config.rollouts={{sampler: vllm, num_parts: 3}}" for name in ("ppo", "rloo4")]
    jobs = {job.name: job for job in load_recipe("back-to-basics", settings, need_inputs=False).jobs}
    for name in ("ppo", "rloo4"):
        assert jobs[f"{name}-rollouts"].config["trainer"] == name
        assert jobs[f"{name}-rollouts"].sharding.count == 3


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("size", "setting", "words"),
    [
        ("8b", "rollouts.resources.gpus=2", ""),
        ("8b", "policy.config.dtype=float64", "jobs.policy.config.dtype=auto"),
        ("8b", "policy.config.temperature=0.001", "temperature is too low"),
        ("8b", "policy.config.dynamic_sampling=true", "separate sampling job"),
        ("8b", "policy.config.rollouts={max_mismatch: 1}", "has no effect"),
        ("8b", "rollouts.resources.gpus=6", "jobs.rollouts.resources.gpus=2"),
        ("8b", "rollouts.config.vllm.arguments=--port=1", "private socket"),
        ("70b", "rollouts.resources.gpus=1", "jobs.rollouts.resources.gpus=2"),
    ],
)
def test_plan_rejects_settings_that_vllm_sampler_cannot_support(size, setting, words, tmp_path):
    write_sizes(tmp_path / "model", preset(f"llama-{size}", 128_256))
    write_model(tmp_path / "small")
    (tmp_path / "small/tokenizer.json").rename(tmp_path / "model/tokenizer.json")
    (tmp_path / "rows.jsonl").write_text('{"question": "1 + 1", "answer": 2}\n')
    settings = [f"inputs.model={tmp_path}/model", f"inputs.problems={tmp_path}/rows.jsonl", VLLM]
    settings += ["jobs.examples.config.chat_template=plain", f"jobs.{setting}"]
    command = [
        "plan",
        "verifiable-rewards",
        f"--run-dir={tmp_path}/run",
        "--executor=slurm",
        "--site=example",
    ]
    done = CliRunner().invoke(app, [*command, *(f"--set={each}" for each in settings)])
    assert bool(done.exit_code) == bool(words), done.output
    assert words in " ".join(f"{done.output} {done.exception}".split())


def test_vllm_sampler_rejects_model_that_cannot_be_exported_to_hugging_face():
    sizes = replace(preset("test", 320), attention_sinks=True, norm_kind="layer")
    with pytest.raises(ConfigError, match="cannot be exported"):
        check_model(sizes, seq_len=8, num_gpus=1, job="rollouts")


@pytest.mark.parametrize("method", ["grpo", "rloo", "raft", "ppo"])
def test_importance_weights_give_on_policy_gradient_from_mismatched_sampler(method):
    logits = torch.tensor([0.3, -0.2, 0.1], dtype=torch.float64, requires_grad=True)
    rewards = logits.new_tensor([1.0, -2.0, 0.5])
    [expected] = torch.autograd.grad(-logits.softmax(0) @ rewards, logits)
    tokens = [0, 1, 1, 2, 2, 2, 2, 2]  # exactly the sampler's distribution
    sampler = (logits.new_tensor([1, 2, 5]) / 8).log()
    examples = [Example([0], [Answer([token], logprobs=[float(sampler[token])]) for token in tokens])]
    logprobs = logits.log_softmax(0)[tokens, None]
    batch = [Experience(0.0, old, old, old) for old in logprobs.detach()]
    weighted, _ = correct_mismatch(batch, examples, cap=10.0)
    loss = policy_loss(OnPolicyConfig(method=method, beta=0.0), weighted, list(rewards[tokens]))
    [found] = torch.autograd.grad(sum(loss(*each)["loss"] for each in enumerate(logprobs)), logits)
    torch.testing.assert_close(found, expected)
    truncated, metrics = correct_mismatch(batch, examples, cap=2.0)
    assert (float(truncated[0].weights), metrics["capped_weights"]) == (2.0, 1 / 8)


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Train beside a task that samples; returns the records of the steps."""
    folder = tmp_path / "policy"
    folders = {"policy": SimpleNamespace(at=lambda _: task_of(folder, {}).progress_url, num_shards=lambda: 0)}
    monkeypatch.setattr(rollouts, "folders_of", lambda *_: folders)
    monkeypatch.setattr(rollouts, "_FAILED_SECONDS", 0.0)

    def run(config, inputs, arguments=""):
        own = {"trainer": "policy", "definition": {"config": config}}
        own["vllm"] = {"command": COMMAND, "arguments": arguments}
        with ThreadPoolExecutor(1) as threads:
            array = threads.submit(run_job, "rollouts", own, tmp_path / "rollouts", **inputs)
            if "parallel" in config:
                mesh = ParallelConfig(**config["parallel"]).mesh(2)
                outputs = succeeded(pool(2).run(gradients, "on_policy", config, folder, inputs, mesh=mesh))[
                    0
                ][1]
            else:
                outputs = run_job("on_policy", config, folder, **inputs)
            array.result()
        return metrics_of(outputs)

    return run


@pytest.mark.slow
def test_vllm_server_stays_in_sync_with_expert_parallel_trainer(train, small, tmp_path):
    experts = ExpertsConfig(num_experts=4, num_active=2, intermediate_size=8)
    write_policy(tmp_path / "model", 0, experts=experts)
    records = train(
        TRAINING | {"parallel": {"ep": 2}}, small["prompts"] | {"checkpoint": files(tmp_path / "model")}
    )
    assert max(each["sampler_mismatch"] for each in records) < 1e-4 < abs(records[-1]["kl"])


@pytest.mark.slow
def test_vllm_server_runs_tool_episodes_of_a_lora_policy(train, small):
    config = TRAINING | METHODS["environment"][2] | {"dynamic_sampling": False, "lora": {"rank": 2}}
    records = train(config, small["caller"])
    assert max(each["sampler_mismatch"] for each in records) < 1e-4
    assert any(each["tool_calls"] for each in records)


@pytest.mark.slow
def test_training_fails_when_vllm_probabilities_differ_by_more_than_max_mismatch(train, small):
    config = TRAINING | {"rollouts": TRAINING["rollouts"] | {"max_mismatch": 1e-4}}
    with pytest.raises(TrainingError, match="different probabilities from the same weights"):
        train(config, small["prompts"], "--round-to=float8_e5m2")


def test_mismatch_of_stale_answers_is_an_error_once_it_persists():
    method = OnPolicy.__new__(OnPolicy)
    method.state = {}
    method._config = SimpleNamespace(rollouts=SimpleNamespace(max_mismatch=0.5, max_staleness=1))
    method._session = SimpleNamespace(task=SimpleNamespace(log=logging.getLogger(__name__)))
    for step, mismatch in enumerate([1, 1, 1, 1, 0, 1, 1, 1, 1]):
        method._check_mismatch(mismatch, step, is_stale=True)
    with pytest.raises(TrainingError, match="steps 5 to 9"):
        method._check_mismatch(1, 9, is_stale=True)


@pytest.mark.not_quick
@pytest.mark.parametrize(("command", "is_retried"), [("vllm", False), ("/opt/vllm/bin/vllm", True)])
def test_failed_trainer_is_retried_only_when_the_vllm_command_changes(
    command, is_retried, tmp_path, monkeypatch
):
    released = []
    monkeypatch.setattr(JobFolder, "clear_quarantine", lambda folder: released.append(folder.job.name))
    for each in ("vllm", command):
        settings = ["jobs.policy.config.rollouts.sampler=vllm", f"jobs.rollouts.config.vllm.command={each}"]
        recipe = recipes.load_recipe("verifiable-rewards", settings, need_inputs=False)
        released.clear()
        nodes = lay_out(recipe, str(tmp_path))
        prepare_run(recipe, str(tmp_path), nodes, retry_failed=False, is_successor=False)
    assert released == (["policy"] if is_retried else [])


@pytest.mark.parametrize("folder", ["", "/dev/shm", "/tmp/own", "/ram/own", "/ram/disk/own", "/ramp"])
def test_vllm_weights_folder_on_tmpfs_counts_toward_host_memory_estimate(folder, monkeypatch):
    mounts = {"/": "ext4", "/ram": "tmpfs", "/ram/disk": "xfs"}
    text = "".join(f"1 1 0:1 / {path} rw - {kind} none rw\n" for path, kind in mounts.items())
    monkeypatch.setattr(system, "_read_text", lambda _: text)
    monkeypatch.setattr(vllm_sampler, "sizes_at", lambda _: preset("llama-32b", 128_256))
    request = EstimateRequest(num_tasks=1, gpus=1, hardware=load_hardware("h100"), job="rollouts")
    found = vllm_sampler.estimate_vllm(VllmConfig(weights_folder=folder), OnPolicyConfig(), request)
    is_counted = found.host_bytes["rollouts"] > found.values["weights_bytes"]
    assert is_counted == (folder not in ("/ram/disk/own", "/ramp"))


@pytest.mark.parametrize(
    ("mismatches", "warned"), [((0.015, 0.03, 0.2, 0.25, 0.45), [3, 5]), ((1e-6, 0.02), []), ((0.1, 0.2), [])]
)
def test_sampler_mismatch_far_above_the_first_step_logs_a_warning(mismatches, warned, tmp_path, caplog):
    method = OnPolicy.__new__(OnPolicy)
    method._config = OnPolicyConfig()
    method._session = SimpleNamespace(task=task_of(tmp_path, {}))
    method.state = {}
    for step, mismatch in enumerate(mismatches, 1):
        method._check_mismatch(mismatch, step, is_stale=step > 1)
    assert [text.partition(":")[0] for text in caplog.messages] == [f"step {step}" for step in warned]


@pytest.mark.not_quick
@pytest.mark.parametrize("num_ranks", [6, 8])
def test_plan_rejects_trainer_and_vllm_server_that_together_exceed_local_gpus(
    num_ranks, tmp_path, monkeypatch
):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7")
    write_sizes(tmp_path / "model", preset("llama-8b", 128_256))
    write_model(tmp_path / "small")
    (tmp_path / "small/tokenizer.json").rename(tmp_path / "model/tokenizer.json")
    (tmp_path / "rows.jsonl").write_text('{"question": "1 + 1", "answer": 2}\n')
    settings = [f"inputs.model={tmp_path}/model", f"inputs.problems={tmp_path}/rows.jsonl"]
    settings += [
        "jobs.examples.config.chat_template=plain",
        f"jobs.policy.resources+={{tasks: {num_ranks}, gpus: 1}}",
    ]
    settings += ["jobs.policy.config.rollouts+={sampler: vllm, num_parts: 2}"]
    command = ["plan", "verifiable-rewards", f"--run-dir={tmp_path}/run", "--executor=processes"]
    done = CliRunner().invoke(app, [*command, *(f"--set={each}" for each in settings)])
    assert bool(done.exit_code) == (num_ranks == 8), done.output
    assert ("jobs.policy.resources.tasks=7" in f"{done.output} {done.exception}") == (num_ranks == 8)
