"""The table of ``tokenmill evaluate`` with several models, in all its forms and under the given names."""

import csv
import json
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app

pytestmark = pytest.mark.not_quick

MODELS = ["old=model/step", "new=model/step", "third=model/step"]
SCORE = ["--tasks", "pets.jsonl", "--shards", "2", "--run-dir", "scores", "--executor", "local"]


def invoke(*words, code=0):
    done = CliRunner().invoke(app, ["evaluate", *words])
    assert done.exit_code == code, done.output
    return done.stdout if code == 0 else done.stderr


def test_multi_model_evaluation_shows_differences_and_confusions_under_the_given_names(
    trained_model, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")

    # Prepare a model and a task with two choices.
    shutil.copytree(Path(trained_model.checkpoint[0].url).parent, "model/step")
    Path("model/tokenizer").mkdir()
    shutil.copy(trained_model.tokenizer[0].url, "model/tokenizer")
    item = {"task": "pets", "choices": [" cat", " dog"]}
    rows = [
        item | {"id": str(number), "query": "the " * number + "a", "gold": number % 2} for number in range(8)
    ]
    Path("pets.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    # The terminal and the page show the differences and confusions. The CSV file has the differences.
    printed = " ".join(invoke(*MODELS, *SCORE, "--output", "scores.csv", "--details").split())
    page = Path("scores/scores.html").read_text()
    for text in ("macro f1", "vs old", "+0.0 [-27.7, +27.7]", "old and new are tied", "Confusions"):
        assert text in printed
        assert text in page
    written = list(csv.DictReader(Path("scores.csv").read_text().splitlines()))
    assert [row["difference"] for row in written] == ["", "0.0", "0.0"] * 2

    # The JSON output and the Python API give the same values.
    value = json.loads(invoke(*MODELS, *SCORE, "--json"))
    assert [row["metric"] for row in value["rows"]] == ["accuracy_per_character", "macro_f1"]
    assert sum(cell["count"] for cell in value["confusions"] if cell["model"] == "new") == 8
    evaluation = tokenmill.evaluate(MODELS, tasks="pets.jsonl", shards=2, run_dir="scores", executor="local")
    for key in ("differences", "best", "confusions"):
        assert getattr(evaluation, key) == value[key] != []
    assert "macro f1" in repr(evaluation)
    assert "macro f1" in evaluation._repr_html_()

    # `compare` and `leaderboard` take the given names, and list them after a mistyped one.
    two = json.loads(invoke("compare", "scores/old", "scores/new", "--json"))
    assert json.loads(invoke("compare", "scores", "--json"))["comparisons"][0] == two
    assert "only one model" in invoke("compare", "scores/old", code=1)
    assert invoke("leaderboard", "scores/new", "mine=scores/old", "--quiet").split() == ["mine", "new"]
    for words in (("compare", "scores/old", "scores/nwe"), ("leaderboard", "scores/nwe")):
        assert "new, old, third" in invoke(*words, code=1)
