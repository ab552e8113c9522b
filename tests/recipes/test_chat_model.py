"""The recipe chat-model: what its budget chooses, what it refuses, its launchers, and a whole run."""

import json
import os
import random
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill import recipes, storage
from tokenmill.api.estimates import estimate_jobs
from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.reading import read_run

ROOT = Path(__file__).parents[2]
WORDS = ("river", "town", "mill", "harbour", "garden", "bread", "letter", "winter", "boat", "candle", "lake")
Load = Callable[..., Recipe]


def sentence(draw: random.Random) -> str:
    return f"The {' and '.join(draw.choices(WORDS, k=3))} of {''.join(draw.choices('abcdefgh', k=6))}."


@pytest.fixture
def settings(tmp_path: Path) -> list[str]:
    """Overrides with small inputs, and without the filters that need a model or real prose."""
    draw = random.Random(0)
    rows = {
        "documents": [{"text": " ".join(sentence(draw) for _ in range(20))} for _ in range(80)],
        "conversations": [{"prompt": sentence(draw), "completion": sentence(draw)} for _ in range(200)],
        "preferences": [{"prompt": sentence(draw), "chosen": "Yes.", "rejected": "No."} for _ in range(40)],
    }
    for name, lines in rows.items():
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    inputs = [f"inputs.{name}={tmp_path}/{name}.jsonl" for name in rows]
    return [*inputs, "budget.cpus=2", "jobs.clean.config.blocks=[{kind: url, list_path: 'input:lists'}]"]


@pytest.fixture
def load(settings: list[str]) -> Load:
    return lambda *more: recipes.load_recipe("chat-model", [*settings, *more])


def jobs_of(recipe: Recipe) -> dict[str, Job]:
    return {job.name: job for job in recipe.jobs}


def test_chat_model_without_preference_data_skips_dpo_and_warns(load: Load, tmp_path: Path):
    whole, short = load(), load("inputs.preferences=[]")
    jobs = jobs_of(short)
    assert jobs_of(whole).keys() - jobs.keys() == {"pairs", "reference", "dpo", "evaluate-dpo"}
    assert jobs["export"].inputs["checkpoint"] == jobs["answers"].inputs["checkpoint"] == "sft.checkpoint"
    assert jobs["leaderboard"].config["columns"] == ["base", "sft"]
    assert [any("no DPO" in text for text in each.budget.warnings) for each in (whole, short)] == [
        False,
        True,
    ]
    with_dpo, without = (lay_out(recipe, str(tmp_path / "run")) for recipe in (whole, short))
    assert with_dpo["sft"].identity == without["sft"].identity, "preferences that come later repeat nothing"


@pytest.mark.parametrize(("num_words", "num_kept"), [(30, 79), (5, 80)])
def test_chat_model_drops_pretraining_documents_that_contain_an_evaluation_item(
    load: Load, tmp_path: Path, num_words, num_kept
):
    words = next(tokenmill.read_documents(tmp_path / "documents.jsonl")).text.split()
    item = {"id": "1", "task": "own", "query": " ".join(words[:num_words]), "choices": ["a", "b"], "gold": 0}
    (tmp_path / "own.json").write_text(json.dumps([item], indent=1), encoding="utf-8-sig")
    recipe = load(f"inputs.items={tmp_path}/own.json")
    jobs = jobs_of(recipe)
    assert {jobs[name].inputs["documents"] for name in ("tokenizer", "tokens")} == {"decontaminate.documents"}
    data = replace(recipe, jobs=recipe.jobs[: list(jobs).index("tokenizer")], budget=None)
    run_recipe(data, str(tmp_path / "run"), LocalExecutor())
    assert len(list(tokenmill.read_documents(tmp_path / "run"))) == num_kept


def test_explicit_overrides_take_precedence_over_values_chosen_by_the_budget(load: Load):
    given = (
        "jobs.sft.config.learning_rate=0.5",
        "jobs.train.resources.cpus=7",
        "jobs.size.config.seq_len=64",
    )
    jobs = jobs_of(load(*given))
    assert (jobs["sft"].config["learning_rate"], jobs["train"].resources.cpus) == (0.5, 7)
    assert jobs["examples"].config["max_tokens"] == 64


def test_budget_text_tokens_replaces_the_estimated_corpus_size(load: Load):
    assert any("budget.text_tokens" in text for text in load().budget.warnings)
    assert jobs_of(load("budget.text_tokens=4e5"))["size"].config["expected_tokens"] == 400_000
    with pytest.raises(ConfigError, match="text_tokens"):
        load("budget.text_tokens=-1")


def test_chat_model_warns_of_a_tiny_budget_and_of_too_little_text(load: Load):
    assert any("too small" in text for text in load("budget.minutes=1").budget.warnings)
    assert any("too little text for the budget" in text for text in load("budget.hours=1").budget.warnings)


def test_chat_model_plan_on_8_gpus_matches_the_budgeted_hardware_and_time():
    overrides = ["budget.hours=4", "budget.gpus=8", "budget.hardware=a100"]
    recipe = recipes.load_recipe("chat-model", overrides, need_inputs=False)
    found, jobs = estimate_jobs(recipe), jobs_of(recipe)
    assert {name: each.problem for name, each in found.items()} == dict.fromkeys(
        ("train", "sft", "reference", "dpo"), ""
    )
    train = found["train"].values
    assert train["hardware"]["name"] == "a100"
    assert 0.7 * 4 * 3600 < train["run"]["seconds"] < jobs["train"].resources.time_seconds
    assert train["chosen"]["seq_len"] == jobs["examples"].config["max_tokens"]
    rows = {row[0]: row[1] for table in found["train"].tables for row in table.rows}
    assert float(rows["first-step check, on the host"]) > 0
    assert jobs["train"].resources.memory_bytes < 16e9, "eight ranks fit a node of 128 GB"
    assert {jobs[name].resources.tasks * jobs[name].resources.gpus for name in ("train", "sft", "dpo")} == {8}


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("budget.minutes=0", "out of range"),
        ("budget.hours=.inf", "out of range"),
        ("budget.minutes=5 budget.hours=1", "both minutes and hours are given"),
        ("budget.minuts=5", "did you mean 'minutes'"),
        ("budget.gpus=-1", "out of range"),
        ("budget.gpus=4", "fewer cores than GPUs"),
        ("budget.hardware=a100", "without a number of GPUs"),
        ("budget.gpus=1 budget.hardware=h1000", "did you mean 'h100'"),
        ("budget.gpus=1 budget.hardware=cpu", "speed of this hardware is unknown"),
        ("inputs.documents=nowhere/at/all", "does not exist"),
        ("inputs.documents=null", "'documents' is not given"),
        ("inputs.conversations=null", "'conversations' is not given"),
        (
            "jobs.size.entry=tokenmill.training.planning.sizing.run_vocabulary",
            "this recipe cannot be sized by a budget",
        ),
        ("jobs.size.config.seq_lenn=5", "did you mean 'seq_len'"),
        ("jobs.tokenizer.config.stop_tokens=[x]", "not one of the special tokens"),
    ],
)
def test_chat_model_rejects_invalid_inputs_and_overrides(load: Load, overrides: str, message: str):
    with pytest.raises((ConfigError, InputError), match=message):
        load(*overrides.split())


def test_small_budget_reads_only_a_share_of_a_hub_datasets_files(load: Load, hub):
    line = json.dumps({"text": "A mill by the river. " * 50}).encode() + b"\n"
    hub.commit("datasets/a/text", {f"data/train-{number:05}.jsonl": line * 1000 for number in range(40)})
    [url] = load("inputs.documents=hf://datasets/a/text", "budget.minutes=1").inputs["documents"]
    assert url.startswith("hf://datasets/a/text#share=")
    assert 3 <= len(list_input(url)) <= 8


def test_budget_override_is_rejected_for_a_recipe_without_a_budget_section():
    with pytest.raises(ConfigError, match="no section budget"):
        recipes.load_recipe("sft", ["budget.minutes=5"], need_inputs=False)


@pytest.mark.parametrize(
    ("name", "words", "commands"),
    [
        ("chat_model.sh", ["/run ü", "5"], ["run", "chat"]),
        ("chat_model_slurm.sh", ["site", "/run ü", "8", "4"], ["plan", "run"]),
    ],
)
def test_launcher_scripts_call_tokenmill_with_the_expected_arguments(
    name: str, words: list[str], commands: list[str], tmp_path: Path
):
    (tmp_path / "tokenmill").write_text('#!/bin/sh\nprintf "%s\\n" "$*"\n')
    (tmp_path / "tokenmill").chmod(0o755)

    def launch(*arguments: str) -> subprocess.CompletedProcess[str]:
        script, env = str(ROOT / "launchers" / name), {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
        return subprocess.run([script, *arguments], capture_output=True, text=True, env=env, check=False)

    lines = dict(
        line.split(" ", 1) for line in launch(*words, "/d", "/c", "[]", "--json").stdout.splitlines()
    )
    assert list(lines) == commands
    assert lines["run"].startswith("chat-model --run-dir /run ü ")
    assert lines["run"].endswith("--data /d --conversations /c --set inputs.preferences=[] --json")
    assert launch(*words).returncode == 2


@pytest.mark.slow
def test_chat_model_recipe_runs_end_to_end_and_its_model_can_chat(settings: list[str], tmp_path: Path):
    # Run the recipe with a tiny budget and a limit on the fine-tuning tokens.
    run, runner = str(tmp_path / "run"), CliRunner()
    more = ["budget.minutes=0.05", "budget.cpus=1", "jobs.sft.config.max_total_tokens=1000"]
    more += ["jobs.examples.config.max_total_tokens=3000"]
    words = ["chat-model", "--run-dir", run, *(f"--set={text}" for text in [*settings, *more])]
    done = runner.invoke(app, ["run", *words, "--executor", "local"])
    assert done.exit_code == 0, done.output
    assert "Further rows were not read" in done.output

    # The report shows that the limits held, and records the budget.
    report = storage.read_json(f"{run}/report.json")
    counters = {job["name"]: job["counters"] for job in report["jobs"]}
    assert 20 < counters["examples"]["train_examples"] < 150
    assert counters["sft"]["train_steps"] * 4 < counters["examples"]["train_examples"] / 2
    assert all(stage["took"] > 0 for stage in report["budget"]["stages"])
    assert "Budget: " in Path(run, "report.html").read_text()
    assert recipes.recipe_of_run(read_run(run)["recipe"], "run.json").budget.seconds == 3

    # The exported model has two end tokens, and `chat` can load the run.
    [generation] = Path(run).glob("latest/export/model/generation_config*")
    assert len(json.loads(generation.read_text())["eos_token_id"]) == 2
    talk = runner.invoke(app, ["chat", run, "--max-new-tokens", "4"], input="Hello\n")
    assert talk.exit_code == 0, talk.output
    assert (
        "Mean score after each stage</" not in Path(run, "report.html").read_text()
    )  # no benchmark was given

    # The evaluation commands accept the run folder.
    assert "base, sft" in runner.invoke(app, ["evaluate", "compare", run, run]).output
    compared = runner.invoke(app, ["evaluate", "compare", f"{run}/sft", f"{run}/dpo"])
    assert compared.exit_code == 0, compared.output
    assert "unexpected" not in runner.invoke(app, ["evaluate", "leaderboard", run]).output

    # The plan of another training job uses the number of steps that the job `size` has chosen.
    longer = runner.invoke(app, ["plan", *words, "--set=jobs.train.config.seed=1", "--json"])
    size = storage.read_json(str(next(Path(run).glob("latest/size/size/*"))))
    assert json.loads(longer.stdout)["outlooks"]["train"]["run"]["num_steps"] == size["chosen"]["steps"]
