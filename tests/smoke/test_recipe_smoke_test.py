"""Tests of ``--smoke-test`` for recipes: shrinking every shipped recipe and model, and whole commands."""

import gzip
import json
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from typer.testing import CliRunner

import tokenmill
from tokenmill import cli, recipes, storage
from tokenmill.alignment.configs import SamplingOptions
from tokenmill.alignment.reinforcement.mixture.reasoning_gym_adapter import ReasoningGymAdapter
from tokenmill.api import smoke_testing
from tokenmill.api.estimates import build_request
from tokenmill.api.options import Output
from tokenmill.base import system
from tokenmill.config.values import build, load_entry
from tokenmill.data.trained.train_classifier import TrainClassifierConfig
from tokenmill.data.trained.train_scorer import TrainScorerConfig
from tokenmill.errors import ConfigError, IdentityError
from tokenmill.evaluation.evaluate_config import EvaluateConfig, GenerativeConfig
from tokenmill.evaluation.harness.limits import RequestLimits
from tokenmill.executors.planning.shrinking import (
    NUM_SMOKE_ITEMS,
    NUM_SMOKE_NEW_TOKENS,
    NUM_SMOKE_STEPS,
    NUM_SMOKE_TASKS,
    SMOKE_SEQ_LEN,
    find_parts,
    shrink_config,
)
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.configs import GenerateConfig
from tokenmill.models.presets import PRESETS
from tokenmill.models.shrinking import shrink_model
from tokenmill.models.transformer_config import check_tensor_parallel
from tokenmill.recipes.loading import load_without_data
from tokenmill.run_folder.jobs.job import TaskStopped
from tokenmill.smoke.recipe import running
from tokenmill.smoke.recipe.findings import describe_gaps, describe_limits
from tokenmill.smoke.recipe.shrinking import shrink_recipe
from tokenmill.smoke.report import SmokeReport
from tokenmill.smoke.scratch import scratch_folder
from tokenmill.storage.names import PICKLES
from tokenmill.training.shared_options import LoopOptions

CLUSTER = ("--partition", "gpu", "--detach")
NEED_THE_HUB = {"fineweb-edu", "smollm3-whole"}
GENERATING_CONFIGS = (GenerativeConfig, RequestLimits, GenerateConfig, BatchConfig, SamplingOptions)
WORDS = ("river", "town", "harbour", "garden", "letter", "winter", "piano")


def load(name, *overrides):
    real = load_without_data(name, overrides)
    return replace(real, inputs=dict.fromkeys(real.inputs, ()))


def shrink(name, *overrides, free_gb=64):
    real = load(name, *overrides)
    requests = {job.name: build_request(real, job) for job in real.jobs}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(system, "read_available_bytes", lambda: free_gb * 10**9)
        return shrink_recipe(real, requests, 500)


def write_texts(path, count):
    rows = (
        {"text": " ".join(WORDS[(row * word) % 7] for word in range(60)) + f" {row}"} for row in range(count)
    )
    content = "".join(f"{json.dumps(row)}\n" for row in rows).encode()
    path.write_bytes(gzip.compress(content, compresslevel=0) if path.suffix == ".gz" else content)
    return str(path)


def write_recipe(folder, data, jobs):
    path = folder / "mine.yaml"
    path.write_text(yaml.safe_dump({"name": "mine", "inputs": {"texts": data}, "jobs": jobs}))
    return str(path)


def smoke_test(*words):
    result = CliRunner().invoke(cli.app, [*words, "--smoke-test", "--json"])
    return result, json.loads(result.stdout).get("smoke_test")


def list_files(folder):
    return {path: path.stat().st_mtime_ns for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    folder = tmp_path / "scratch"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.chdir(tmp_path)
    return folder


@pytest.mark.slow_except("llama-8b", "rlhf", "quickstart", "publish", "lm-eval")
@pytest.mark.parametrize("name", sorted(recipes.list_recipes().keys() - NEED_THE_HUB))
def test_every_shipped_recipe_shrinks_to_valid_jobs_that_stay_on_this_machine(name):
    tiny = shrink(name)
    for job in tiny.recipe.jobs:
        config = build(load_entry(job.entry)[1], job.config, job.name)
        assert not job.resources.gpus
        assert job.resources.tasks <= 16
        assert not job.kind.writes_outside
        assert job.kind.role != "publication"
        for options in find_parts(config, LoopOptions):
            assert options.num_steps <= 5 * NUM_SMOKE_STEPS
            assert not options.trackers
        for options in find_parts(config, (EvaluateConfig, RequestLimits)):
            assert 0 < options.max_items <= NUM_SMOKE_ITEMS
        for options in find_parts(config, GENERATING_CONFIGS):
            assert 0 < options.max_new_tokens <= NUM_SMOKE_NEW_TOKENS
        # An evaluation that runs a model without any of these configs would have its full size.
        if job.kind.role in ("evaluation", "evaluation_part") and "checkpoint" in job.inputs:
            assert any(find_parts(config, (EvaluateConfig, RequestLimits)))


@pytest.mark.parametrize("name", PRESETS)
def test_every_preset_shrinks_to_a_tiny_model_with_its_vocabulary(name):
    real = PRESETS[name]
    tiny = shrink_model(real)
    assert tiny.vocab_size == real.vocab_size
    assert tiny.num_parameters - 2 * tiny.vocab_size * tiny.hidden_size < 3_000_000
    assert (bool(tiny.experts), tiny.mixer_fields) == (bool(real.experts), real.mixer_fields)
    if real.num_kv_heads % 2 == 0:
        check_tensor_parallel(tiny, 2, seq_len=64)


@pytest.mark.parametrize(
    ("config", "option", "limit"),
    [
        (TrainClassifierConfig(), "most_documents", 500),
        (TrainScorerConfig(), "max_tokens", SMOKE_SEQ_LEN),
        (ReasoningGymAdapter(dataset="chain_sum"), "num_tasks", NUM_SMOKE_TASKS),
    ],
)
def test_options_that_no_sample_bounds_are_lowered(config, option, limit):
    assert getattr(shrink_config(config, None), option) == limit


def test_shrinking_keeps_every_parallel_axis():
    tiny = shrink("llama-8b", "jobs.train.config.parallel={tp: 4, pp: 4, cp: 2}")
    mesh = tiny.meshes["train"]
    assert (mesh.dp, mesh.tp, mesh.pp, mesh.cp) == (2, 2, 2, 2)


def test_ranks_that_lack_memory_lose_their_data_parallelism_first():
    tiny = shrink("llama-8b", "jobs.train.config.parallel={tp: 4, pp: 4, cp: 2}", free_gb=5)
    mesh = tiny.meshes["train"]
    assert (mesh.dp, mesh.tp, mesh.pp, mesh.cp) == (1, 2, 2, 2)
    assert "train got no data parallelism" in describe_gaps(load("llama-8b"), tiny)[0]


def test_tiny_training_keeps_multi_token_prediction():
    tiny = shrink("llama-8b", "jobs.train.config.mtp_depth=2")
    [config] = [job.config for job in tiny.recipe.jobs if job.name == "train"]
    assert config["mtp_depth"] == 2


def test_job_with_too_many_ranks_is_left_out():
    tiny = shrink("llama-8b", "jobs.train.config.parallel={tp: 4, pp: 4, cp: 2}", free_gb=1)
    assert not tiny.recipe.jobs
    assert "needs 16 ranks" in describe_gaps(load("llama-8b"), tiny)[0]


def test_report_names_the_input_whose_real_weights_were_not_loaded():
    tiny = replace(shrink("llama-8b"), replaced_models={"model": "8 G parameters"})
    assert "that the real weights of the input `model` load" in describe_limits(load("llama-8b"), tiny)


def test_left_out_publishing_jobs_are_no_gap():
    tiny = shrink("publish")
    assert tiny.skipped
    assert not describe_gaps(load("publish"), tiny)


@pytest.mark.parametrize("has_logs", [True, False])
def test_scratch_folder_is_kept_after_an_exception_if_it_has_files(has_logs, scratch):
    def fail():
        with scratch_folder(SmokeReport()) as folder:
            if has_logs:
                Path(folder, "task.log").touch()
            raise RuntimeError("unexpected")

    with pytest.raises(RuntimeError) as caught:
        fail()
    kept = list(scratch.iterdir())
    assert len(kept) == has_logs
    assert all(str(folder) in caught.value.__notes__[0] for folder in kept)


@dataclass(frozen=True, kw_only=True)
class CountConfig:
    divisor: int = 1


def run_count(config: CountConfig, task) -> None:
    task.counters.add("pieces", len(task.inputs("source")) // config.divisor)


def run_until_stopped(config: CountConfig, task) -> None:
    while not task.stop_requested():
        time.sleep(0.05)
    raise TaskStopped


@pytest.mark.not_quick
def test_job_that_hangs_makes_the_smoke_test_incomplete(tmp_path, monkeypatch):
    monkeypatch.setattr(running, "MAX_JOB_SECONDS", -1.0)
    job = {"entry": f"{__name__}.run_until_stopped", "inputs": {"source": "texts"}}
    recipe = write_recipe(tmp_path, write_texts(tmp_path / "texts.jsonl", 20), {"hang": job})
    result, report = smoke_test("run", recipe)
    assert result.exit_code == 0, result.output
    assert not report["is_complete"]
    assert "hang was stopped" in report["warnings"][0]


def test_recipe_whose_only_job_is_left_out_is_incomplete(tmp_path):
    job = {"entry": "tokenmill.mapping.script.run", "config": {"command": ["true"], "working_dir": "."}}
    result, report = smoke_test("run", write_recipe(tmp_path, [], {"mine": job}))
    assert result.exit_code == 0, result.output
    assert not report["is_complete"]
    assert "the job mine was left out" in report["warnings"][1]


@pytest.mark.not_quick
def test_error_in_custom_code_fails_the_smoke_test_with_that_error(tmp_path):
    job = {"entry": f"{__name__}.run_count", "inputs": {"source": "texts"}, "config": {"divisor": 0}}
    recipe = write_recipe(tmp_path, write_texts(tmp_path / "texts.jsonl", 20), {"count": job})
    result, report = smoke_test("run", recipe, *CLUSTER)
    assert result.exit_code == 1
    assert "ZeroDivisionError" in report["problems"][0]
    assert f'File "{__file__}", line ' in report["problems"][0]
    assert "// config.divisor" in report["problems"][0]
    assert "attempt.py" not in report["problems"][0]
    assert f"log: {report['folder']}" in result.stderr


@pytest.mark.not_quick
def test_smoke_test_names_the_file_that_cannot_be_read():
    Path("repr.jsonl").write_text('{"text": "a river"}\n' + "{'text': 'a town'}\n" * 20)
    result, report = smoke_test("run", "documents", "--data", "repr.jsonl")
    assert result.exit_code == 1
    assert "too much of the input cannot be read" in report["problems"][0]
    assert "repr.jsonl at text byte" in report["problems"][0]


@pytest.mark.not_quick
def test_training_on_a_sample_continues_after_the_signal_and_leaves_no_files(tmp_path, scratch):
    # The file is too large to be read whole, cannot be cut, and has too few words for the vocabulary.
    data = write_texts(tmp_path / "texts.jsonl.gz", 12_000)
    jobs = {
        "tokenizer": {
            "entry": "tokenmill.data.tokenize.run_train",
            "inputs": {"documents": "texts"},
            "config": {"vocab_size": 4096},
            "sharding": {"mode": "whole"},
        },
        "tokens": {
            "entry": "tokenmill.data.tokenize.run",
            "inputs": {"documents": "texts", "tokenizer": "tokenizer.tokenizer"},
        },
        "train": {
            "entry": "tokenmill.training.trainer.run",
            "inputs": {"tokens": "tokens.train", "heldout": "tokens.heldout"},
            "config": {"preset": "smollm2-135m", "vocab_size": 4096, "batch_size": 64, "num_steps": 10_000},
            "layout": "gang",
        },
    }
    result, report = smoke_test("run", write_recipe(tmp_path, data, jobs), "--gpus", "8", *CLUSTER)
    assert result.exit_code == 0, result.output
    assert any("up to 500 records" in line for line in report["changes"])
    assert any("train saved step 2" in line and "to step 4" in line for line in report["shown"])
    assert not (tmp_path / "runs").exists()
    assert not list(scratch.glob("tokenmill-smoke-test-*"))


@pytest.mark.not_quick
def test_smoke_test_changes_neither_a_resumed_run_nor_a_run_that_it_reads(tmp_path):
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": "texts"}}
    recipe = write_recipe(tmp_path, write_texts(tmp_path / "texts.jsonl", 20), {"copy": job})
    assert CliRunner().invoke(cli.app, ["run", recipe, "--executor", "local"]).exit_code == 0
    before = list_files(tmp_path / "runs")
    reading = ("run", recipe, "--run-dir", "runs/next", "--set", "inputs.texts=runs/mine:copy.documents")
    for words in (("resume", "runs/mine"), reading):
        result, _ = smoke_test(*words)
        assert result.exit_code == 0, result.output
    assert list_files(tmp_path / "runs") == before


def test_smoke_test_asks_for_trust_before_it_runs_the_pickles_of_a_remote_run(tmp_path, monkeypatch):
    monkeypatch.setattr(smoke_testing, "run_smoke_test", lambda *_: pytest.fail("the run's code was started"))
    run_url = f"memory://{tmp_path.name}"
    storage.write_atomic(storage.join(run_url, PICKLES, "reward.py"), b"")
    plan = SimpleNamespace(summary={"stops": [], "machine_stops": [], "unchecked": []})
    with pytest.raises(IdentityError, match="not confirmed that you trust"):
        smoke_testing.smoke_test_recipe(load("documents"), run_url, plan, Output(quiet=True))


@pytest.mark.not_quick
def test_smoke_test_from_python_returns_the_plan_and_stores_no_object_in_the_run_folder(capsys):
    plan = tokenmill.run("documents", "run", data=[{"text": "a river"}], smoke_test=True)
    assert plan.jobs
    assert "The smoke test passed." in capsys.readouterr().out
    assert not Path("run").exists()
    with pytest.raises(ConfigError, match="cannot be combined"):
        tokenmill.run("documents", "run", executor="dry-run", smoke_test=True)


@pytest.mark.parametrize(
    ("words", "message"),
    [(["run", "web", "--dry-run"], "Remove one"), (["gc", "runs"], "has no smoke test")],
)
def test_smoke_test_is_refused_with_a_dry_run_and_by_commands_without_one(words, message):
    result = CliRunner().invoke(cli.app, [*words, "--smoke-test"])
    assert result.exit_code == 2
    assert message in result.output


@pytest.mark.parametrize(("column", "has_stop"), [("body", True), ("text", False)])
def test_dry_run_ends_with_a_warning_if_the_run_would_stop(column, has_stop):
    Path("texts.jsonl").write_text(json.dumps({column: "a river"}) + "\n")
    result = CliRunner().invoke(cli.app, ["run", "dedup", "--data", "texts.jsonl", "--dry-run"])
    assert result.exit_code == 0, result.output
    last_line = result.output.splitlines()[-1]
    assert last_line.startswith("warning: the run would stop: the text column was not found") == has_stop
    assert ("`tokenmill plan --check` exits with 1" in result.stderr) == has_stop


@pytest.mark.slow
def test_pilot_of_the_whole_input_finds_the_truncated_file_that_a_sample_may_miss(tmp_path):
    (tmp_path / "texts").mkdir()
    paths = [Path(write_texts(tmp_path / "texts" / f"{name}.jsonl.gz", 200)) for name in "abc"]
    paths[1].write_bytes(paths[1].read_bytes()[:-100])
    result = CliRunner().invoke(cli.app, ["plan", "tokens", "--data", "texts", "--pilot-share", "1"])
    assert result.exit_code == 1
    assert "b.jsonl.gz" in result.stderr
    assert "ends too early" in result.stderr
