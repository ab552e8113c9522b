"""Every evaluation entry is shown by a recipe, and the small recipes run end to end."""

import json
import re
from pathlib import Path

from served import serving
from trained import TEXTS, write_checkpoints
from typer.testing import CliRunner

from tokenmill.api.evaluation_results import ranked_models
from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.config.yaml_values import load_yaml
from tokenmill.executors.control.driver import run_recipe
from tokenmill.recipes import load_recipe

ROOT = Path(__file__).parents[2]
ITEM = {"id": "0", "task": "animals", "query": "the cat sat", "choices": [" on the mat", " why?"], "gold": 0}


def run(name, folder, *overrides):
    run_recipe(load_recipe(name, overrides), str(folder), LocalExecutor())
    return folder


def write_lines(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def read_outputs(folder, job, port):
    return [json.loads(path.read_text()) for path in sorted(folder.glob(f"jobs/{job}-*/*/{port}/*.json"))]


def test_every_evaluation_entry_is_used_by_the_recipe_that_the_docs_name_for_it():
    package = ROOT / "src/tokenmill/evaluation"
    entries = {
        ".".join([*path.relative_to(package).with_suffix("").parts, name])
        for path in package.rglob("*.py")
        for name in re.findall(r"(?m)^def (run\w*)\(\s*config\b", path.read_text())
    }
    documented = dict(
        re.findall(
            r"\| `([\w.]+\.run\w*)` \| `(.+?)` \|", (ROOT / "docs/reference/evaluation.md").read_text()
        )
    )
    assert "runner.run_merge" in entries
    # Only the section benchmarks adds the jobs of these entries.
    assert documented.keys() == entries - {"stored_answers.run", "clean.items.run", "clean.scores.run"}
    for entry, recipe in documented.items():
        jobs = load_yaml(str(ROOT / f"configs/recipes/{recipe}.yaml")).mapping["jobs"]
        assert f"tokenmill.evaluation.{entry}" in {job["entry"] for job in jobs.values()}


def test_train_and_evaluate_and_follow_training_recipes_evaluate_the_same_steps(tmp_path):
    documents = write_lines(tmp_path / "texts.jsonl", [{"text": f"{TEXTS[n % 3]} {n}"} for n in range(900)])
    items = f"inputs.items={write_lines(tmp_path / 'items.jsonl', [ITEM])}"
    tiny = ["preset=test", "seq_len=32", "num_steps=4", "schedule.warmup_steps=1", "device=cpu"]
    tiny += ["checkpoint_every_steps=2", "keep_checkpoints_every_steps=2"]
    training = run(
        "train-and-evaluate",
        tmp_path / "training",
        f"inputs.documents={documents}",
        items,
        "jobs.tokenizer.config.vocab_size=280",
        "jobs.train.config.every_steps=2",
        *(f"jobs.train.config.trainer.{option}" for option in tiny),
    )
    follower = tmp_path / "follower"
    words = ["run", "follow-training", "--folder", training, "--items", tmp_path / "items.jsonl"]
    done = CliRunner().invoke(app, [*map(str, words), "--executor", "local", "--run-dir", str(follower)])
    assert done.exit_code == 0, done.output
    for results in (read_outputs(training, "train", "results"), [*ranked_models(str(follower)).values()]):
        assert [result["model"]["step"] for result in results] == [2, 4]
        assert results[-1]["tasks"]["animals"]["num_items"] == 1


def test_judge_recipe_rates_the_answers_of_two_evaluation_runs(trained_model, tmp_path, monkeypatch):
    problem = {"id": "0", "task": "story", "query": "the cat", "answers": ["sat"], "judge": "text"}
    items = write_lines(tmp_path / "items.jsonl", [ITEM, problem | {"max_new_tokens": 8}])
    write_checkpoints(trained_model, tmp_path / "checkpoints")
    for name, temperature in (("first", 0), ("second", 100)):  # so that the answers differ
        run(
            "evaluate",
            tmp_path / name,
            f"inputs.checkpoints={tmp_path}/checkpoints/step-10",
            f"inputs.tokenizer={trained_model.tokenizer[0].url}",
            f"inputs.items={items}",
            f"jobs.evaluate.config.writing.sampling.temperature={temperature}",
        )

    def verdict(winner):
        choice = {"message": {"content": f"Verdict: {winner}"}, "finish_reason": "stop"}
        return lambda handler: handler.answer(200, {"choices": [choice]})

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving() as judge:
        judge.faults = [verdict(2), verdict(1)]  # the second model wins in both orders
        folder = run(
            "judge",
            tmp_path / "run",
            *(f"inputs.{name}={tmp_path / name}:evaluate.details" for name in ("first", "second")),
            f"jobs.votes.config.endpoint.base_url={judge.url}",
            "jobs.votes.config.endpoint.num_connections=1",
        )
    [pairs], [ratings] = read_outputs(folder, "pairs", "pairs"), read_outputs(folder, "ratings", "ratings")
    assert {row["task"] for row in pairs} == {"animals", "story"}
    assert [(row["model"], row["votes"]) for row in ratings] == [("second", 1), ("first", 1)]


def test_imported_results_are_ranked_and_published(tmp_path, monkeypatch):
    for name, accuracy in (("small", 0.5), ("large", 0.75)):
        scores = {"piqa": {"acc,none": accuracy, "acc_stderr,none": 0.01}}
        write_lines(tmp_path / f"results_{name}.json", [{"model_name": name, "results": scores}])
    monkeypatch.chdir(tmp_path)
    folder = run("import-results", tmp_path / "run", f"inputs.results={tmp_path}/results_*.json")
    [board] = read_outputs(folder, "leaderboard", "leaderboard")
    assert [row["model"] for row in board] == ["large", "small"]
    assert "| large | 0.7500 |" in (tmp_path / "published-results/README.md").read_text()
