"""Lists of runs, the ETA of a whole run, and the progress of single shards."""

import json
from dataclasses import replace

import ledgers
import pytest
from tools.lib.runs import job_spec, write_yaml
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app
from tokenmill.operations.runs.listing import RunWatch
from tokenmill.operations.runs.remaining import estimate_run
from tokenmill.operations.watch import Watcher
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting import telemetry


def run_job(folder, job, **inputs):
    recipe = write_yaml(folder / "recipe.yaml", {"name": "one", "inputs": inputs, "jobs": {"job": job}})
    return tokenmill.run(recipe, folder / "runs/team/done", executor="local", quiet=True)


@pytest.fixture
def reported(monkeypatch):
    """The lines of progress with their ETAs; every one is due."""
    lines = []
    monkeypatch.setattr(telemetry.ProgressMeter, "is_due", lambda meter: True)
    monkeypatch.setattr(
        Task, "tell", lambda _, text, left_seconds=None, share=None: lines.append((text, share))
    )
    return lines


@pytest.fixture
def done(tmp_path, reported):
    """A run whose first block keeps all ten documents, and whose second splits them."""
    lines = (json.dumps({"text": f"Line {number} of a book.\n\n" * 200}) + "\n" for number in range(10))
    (tmp_path / "books.jsonl").write_text("".join(lines))
    blocks = [{"kind": "regex", "pattern": "no such words"}, {"kind": "split", "max_characters": 1000}]
    job = job_spec("tokenmill.data.pipeline.run", {"source": "books"}, {"blocks": blocks})
    return run_job(tmp_path, job, books=str(tmp_path / "books.jsonl"))


def test_report_and_progress_account_for_all_documents_before_a_split_block(done, tmp_path, reported):
    assert "10 of 10, 100 %; 100 % of all" in (tmp_path / "runs/team/done/report.html").read_text()
    assert reported[-1] == ("10 documents read", None)


def test_status_lists_the_runs_below_folders(done, tmp_path, monkeypatch):
    ledgers.make_run(tmp_path / "runs/new", {"first": 2}, {})
    (tmp_path / "runs/damaged").mkdir()
    (tmp_path / "runs/damaged/run.json").write_text("[]")
    (tmp_path / "runs/loop").symlink_to(tmp_path / "runs")
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, ["status", "runs", "missing"])
    assert (result.exit_code, "the folder does not exist" in result.stderr) == (1, True)
    (tmp_path / "run.log").touch()
    result = CliRunner().invoke(app, ["status", "runs", "run.log", "--quiet", "--watch"])
    assert result.stdout == "unreadable\truns/damaged\ncomplete\truns/team/done\nwaiting\truns/new\n"
    assert result.stderr == "warning: no run was found in run.log\n"
    assert "runs/team/done one complete 1/1 100 %" in " ".join(
        CliRunner().invoke(app, ["status", "runs"]).stdout.split()
    )


def test_run_summary_is_the_same_with_or_without_report_json_and_detects_changes(done, tmp_path):
    watch = RunWatch(done.path)
    from_report = watch.poll()
    (tmp_path / "runs/team/done/report.json").unlink()
    assert RunWatch(done.path).poll() == from_report
    next(tmp_path.glob("runs/team/done/jobs/*/manifest.json")).unlink()
    assert watch.poll().state != "complete"


def test_run_eta_follows_the_critical_path_and_names_jobs_without_an_estimate(tmp_path):
    ledgers.make_run(tmp_path, dict.fromkeys("abc", 1), {"c": ("a", "b")})
    first, second, last = Watcher(str(tmp_path)).poll()
    assert estimate_run([first, second, last]).label == "time left unknown"
    running = [replace(first, left_seconds=20), replace(second, left_seconds=50)]
    assert estimate_run([*running, last]).label == "at least 50 s left; no estimate yet for c"
    assert estimate_run([*running, replace(last, planned_seconds=30)]).label == "about 1 min 20 s left"


def test_evaluation_reports_progress_after_each_answered_item(tmp_path, trained_model, reported):
    items = (
        {"task": "quiz", "id": str(n), "query": "why", "choices": ["cat", "dog"], "gold": 0} for n in range(4)
    )
    (tmp_path / "items.jsonl").write_text("\n".join(map(json.dumps, items)))
    inputs = {
        name: [piece.url for piece in getattr(trained_model, name)] for name in ("checkpoint", "tokenizer")
    }
    inputs["items"] = str(tmp_path / "items.jsonl")
    run_job(tmp_path, job_spec("tokenmill.evaluation.runner.run", {name: name for name in inputs}), **inputs)
    assert reported[:2] == [("loading the model", None), ("evaluating", None)]
    assert reported[2:4] == [("1 of 4 answered, now quiz", 0.25), ("2 of 4 answered, now quiz", 0.5)]
