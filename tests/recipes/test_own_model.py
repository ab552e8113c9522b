"""The recipe own-model on small collections, and its launcher."""

import json
import os
import random
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tokenmill import recipes, storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.errors import InputError, JobError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.report import collect

ROOT = Path(__file__).parents[2]
WORDS = [
    "river",
    "town",
    "mill",
    "harbour",
    "garden",
    "bread",
    "letter",
    "winter",
    "summer",
    "neighbour",
    "piano",
]
WORDS += ["boat", "candle", "hedge", "lake", "train", "window", "story", "paper", "bridge", "market", "soup"]


@pytest.fixture(autouse=True)
def no_index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pip knows no index and the cache is empty, so languages are not annotated."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name, value in {"PIP_CONFIG_FILE": "/dev/null", "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": ""}.items():
        monkeypatch.setenv(name, value)


def test_pii_removal_without_the_language_model_needs_phone_regions(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("Karten gibt es unter 90 18 20.")
    given = [f"inputs.documents={tmp_path}/a.txt", "jobs.pii.when=true"]
    with pytest.raises(InputError, match="phone_regions"):
        recipes.load_recipe("documents", given)
    recipes.load_recipe("documents", [*given, "jobs.pii.config.blocks.pii.phone_regions=[DE]"])


def letter(draw: random.Random, number: int) -> str:
    lines = [
        f"The {' and the '.join(draw.choices(WORDS, k=6))} of day {draw.randrange(99)}." for _ in range(20)
    ]
    return f"Dear friend {number},\n\n" + " ".join(lines) + "\n\nYours\n"


def finished(folder: Path, *values: str) -> dict[str, Any]:
    """Run the recipe; gives its report."""
    quick = [
        "jobs.size.config.minutes=0.02",
        "jobs.size.config.preset=test",
        "jobs.generate.config.num_samples=1",
    ]
    recipe = recipes.load_recipe("own-model", [*quick, *values])
    run_recipe(recipe, str(folder), LocalExecutor())
    return collect(str(folder))


def test_own_model_recipe_dedups_mixed_files_then_trains_and_evaluates_a_model(tmp_path: Path) -> None:
    draw, folder = random.Random(0), tmp_path / "texts"
    folder.mkdir()
    letters = [letter(draw, number) for number in range(40)]
    for number, text in enumerate(letters):
        (folder / f"letter {number}.txt").write_text(text)
    (folder / "copy.txt").write_text(letters[0])
    (folder / "page.html").write_text(
        f"<html><body><article><p>{letter(draw, 99)}</p></article></body></html>"
    )
    (folder / "notes.jsonl").write_text(json.dumps({"text": letter(draw, 100)}) + "\n")
    report = finished(tmp_path / "run", f"inputs.documents={folder}")
    assert report["totals"]["state"] == "complete"
    counters = {job["name"]: job["counters"] for job in report["jobs"]}
    assert counters["clean"]["read/documents"] == 43
    assert counters["tokens"]["train_documents"] + counters["tokens"]["heldout_documents"] == 42
    assert counters["generate"]["texts"] == 1
    baseline = storage.read_json(str(next(tmp_path.glob("run/latest/baseline/baseline/*"))))
    assert set(baseline["nats_per_token"]) == {"unigram", "bigram", "4-gram", "the trained model"}
    [manifest] = (tmp_path / "run").glob("jobs/evaluate-*/manifest.json")
    outputs = {item["name"]: item["path"] for item in storage.read_json(str(manifest))["outputs"]}
    results = storage.read_json(str(manifest.parent / outputs["results/results.json"]))
    assert results["tasks"]["heldout"]["num_texts"] == counters["tokens"]["heldout_documents"]


def test_own_model_recipe_fails_with_clear_error_on_too_little_text(tmp_path: Path) -> None:
    (tmp_path / "note.txt").write_text("Just a line of text.\n")
    with pytest.raises(JobError, match="too little text to train a model on"):
        finished(tmp_path / "run", f"inputs.documents={tmp_path}/note.txt")


def test_own_model_launcher_script_calls_run_then_inspect(tmp_path: Path) -> None:
    (tmp_path / "tokenmill").write_text('#!/bin/sh\nprintf "%s\\n" "$*"\n')
    (tmp_path / "tokenmill").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    script = str(ROOT / "launchers" / "own_model.sh")
    done = subprocess.run(
        [script, "my texts/*", "/run ü"], capture_output=True, text=True, env=environment, check=False
    )
    assert done.stdout.splitlines() == [
        "run own-model --run-dir /run ü --executor processes --data my texts/*",
        "inspect /run ü",
    ]
    assert subprocess.run([script], capture_output=True, check=False).returncode == 2
