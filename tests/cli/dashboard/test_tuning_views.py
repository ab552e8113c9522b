"""The UI's views of a fine-tuning run and its evaluation, rendered from handwritten records."""

import html
import json
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import ledgers
import pytest

from tokenmill.alignment.configs import OfflineConfig
from tokenmill.alignment.offline import Offline
from tokenmill.api.saved_command import SavedCommand, save_command
from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.score_labels import is_share
from tokenmill.cli.dashboard.views.frame import render_view
from tokenmill.config.values import plain
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Sharding

BETTER = "Better: the held-out loss went from 0.99 to 0.5 on 6 rows."
OVERFITTING = "Overfitting: the held-out loss was best at step 3."
ITEM = {"task": "drills", "id": "0", "kind": "written", "prompt": "Fix it.", "answers": ["Fixed."]}
ITEM |= {"written": ["Broken."], "extracted": ["Broken."], "scores": {"exact_match": 0.0, "word_f1": 4 / 11}}


def note(title, *sentences):
    return {"kind": "table", "title": title, "columns": ["note"], "rows": [[each] for each in sentences]}


def describe_choice():
    """The note that a tuning writes, since the view reads the values from its words."""
    config = OfflineConfig().chosen(num_examples=400, hidden_size=4096)
    method = SimpleNamespace(
        _config=config, _num_drawn=(), _train=range(400), _heldout=range(6), num_steps=100, _task=Mock()
    )
    method._task.job.name = "sft"
    Offline._report_choice(method)
    return note(*method._task.report.note.call_args.args)


def make_result(score, metric="exact_match"):
    metrics = {metric: {"value": score, "stderr": 0.05}}
    task = {"kind": "written", "metric": metric, "metrics": metrics, "num_items": 20}
    model = {"name": "", "step": None}
    return {
        "format": "tokenmill.results",
        "version": 1,
        "model": model,
        "tasks": {"drills": task},
        "groups": {},
    }


def make_run(run, inputs, jobs):
    """Write a run; each job has its options, its files and further keys of its manifest."""
    sharding = Sharding(mode="count", count=1)
    made = tuple(Job(name=name, sharding=sharding, **options) for name, (options, _, _) in jobs.items())
    recipe = Recipe(name=run.name, inputs=inputs, jobs=made)
    nodes = lay_out(recipe, str(run))
    write_run(recipe, str(run), nodes)
    for name, (_, files, further) in jobs.items():
        folder = nodes[name].folder
        folder.ensure_plan()
        ledgers.launch(folder, "one")
        ledgers.attempt(folder, 0, "one-0", "done")
        ledgers.commit(folder, 0, "one-0")
        folder.finish("one")
        outputs = [
            {"name": file, "path": ledgers.write(folder, f"data/{file}", text.encode())}
            | {"bytes": len(text), "sha256": file}
            for file, text in files.items()
        ]
        Path(folder.at("manifest.json")).write_text(
            json.dumps(folder.manifest() | {"outputs": outputs} | further)
        )


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tuning")
    rows = {"counters": {"train_examples": 400, "heldout_examples": 6}}
    figures = [describe_choice(), note("Verdict of sft", BETTER, OVERFITTING, "Add rows.")]
    sft = {"entry": "tokenmill.alignment.sft.run", "layout": "gang", "config": plain(OfflineConfig(seed=7))}
    jobs = {"examples": ({"entry": "tokenmill.alignment.prepare.run"}, {}, rows)}
    make_run(folder / "sft", {}, jobs | {"sft": (sft, {}, {"figures": figures})})
    overrides = ("jobs.sft.config.seed=7", "jobs.examples.config+={max_tokens: 9}")
    text = "jobs: {sft: {config: {warmup_share: 0.03}}}"
    save_command(
        str(folder / "sft"), SavedCommand(recipe="my.yaml", overrides=overrides, working_dir=".", text=text)
    )
    jobs = {}
    for name, score in (("after", 0.85), ("before", 0.1)):
        result = make_result(score)
        files = {"results/results.json": json.dumps(result)}
        files["details/0.jsonl"] = f"{json.dumps({'model': result['model']})}\n{json.dumps(ITEM)}\n"
        jobs[f"results-{name}"] = ({"entry": "tokenmill.evaluation.runner.run"}, files, {})
    board = {
        "entry": "tokenmill.evaluation.analysis.leaderboard.run",
        "config": {"columns": ["before", "after"], "models": {name[8:]: [name] for name in jobs}},
        "inputs": {name: f"{name}.results" for name in jobs},
    }
    inputs = {"model-after": (f"{folder}/sft:sft.checkpoint",)}
    make_run(folder / "evaluate", inputs, jobs | {"leaderboard": (board, {}, {})})
    return folder


@pytest.fixture
def read(folder, monkeypatch):
    """A function that returns the text of a view."""
    monkeypatch.setattr("tokenmill.cli.dashboard.trainings.list_curve_files", lambda url: ["a curve"])
    catalog = RunCatalog([str(folder)])

    def read(**query):
        parts = render_view(catalog, Query(query.items()))["parts"]
        return " ".join(html.unescape(re.sub("<[^>]*>", " ", "".join(parts))).split())

    return read


def test_fine_tuning_verdict_appears_in_the_run_list_and_on_the_first_tab(read):
    assert " Better Overfitting " in read()
    assert f"{BETTER} {OVERFITTING} The whole verdict" in read(run="sft")


def test_options_view_lists_explicit_and_auto_chosen_options_first(read):
    text = read(run="sft", view="options").replace("jobs.sft.config.", "")
    assert "seed 7 set by the command jobs.examples.config.max_tokens 9 set by the command" in text
    first = "seed 7 set by the command warmup_share 0.03 set by your recipe"
    assert f"option value {first} batch_size auto: 8 learning_rate auto: 1e-05 num_epochs auto: 2.0 " in text
    for row in ("keep_best false", "early_stopping_patience 0", "heldout_points 10"):
        assert f" {row} (default) " in text
    assert "lora.rank" not in text
    assert "has not saved its command" in read(run="evaluate", view="options")


def test_scores_are_shown_in_percent_with_the_users_model_names_and_order(read):
    assert " before on drills: 10.0 % after on drills: 85.0 % " in read()
    assert "20 items before 10.0 ± 5.0 % after 85.0 ± 5.0 % " in read(run="evaluate", view="scores")
    items = read(run="evaluate", view="items")
    assert "drills: 10.0 ± 5.0 % before " in items
    assert items.endswith("generated Broken. exact_match 0.0 % word_f1 36.4 %")
    assert not is_share(make_result(2.5, "reward"), "drills")


def test_run_list_shows_the_auto_chosen_learning_rate_of_a_fine_tuning_run(read):
    assert " sft complete 1e-5 " in read()


def test_fine_tuning_views_show_example_counts_and_the_command_to_evaluate(read, folder):
    assert "examples for training examples held out 400 6" in read(run="sft", view="data")
    scores = read(run="sft", view="scores")
    assert f"tokenmill evaluate {folder}/sft --tasks FILE" in scores
