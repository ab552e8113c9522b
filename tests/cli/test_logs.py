"""``tokenmill logs``, and the usage of a job whose options have changed."""

import json
from pathlib import Path

import ledgers
import pytest
from typer.testing import CliRunner

from tokenmill import cli
from tokenmill.executors.graph import lay_out, write_run
from tokenmill.executors.job import Job, Recipe, Sharding
from tokenmill.operations.report import collect
from tokenmill.operations.watch import Watcher


def make_job(run, **config):
    job = Job(name="train", entry="entries.train", config=config, sharding=Sharding(mode="whole"))
    recipe = Recipe(name="r", inputs={}, jobs=(job,))
    nodes = lay_out(recipe, str(run))
    write_run(recipe, str(run), nodes)
    return nodes["train"].folder


def invoke(*words):
    return CliRunner().invoke(cli.app, [str(word) for word in words])


@pytest.fixture
def replaced(tmp_path):
    """Return the folder in which a job failed after ten seconds; it then ran as long in plain mode."""
    folders = []
    for token, outcome, config in (("aa", "error", {}), ("bb", "stopped", {"plain": True})):
        folders.append(make_job(tmp_path, **config))
        folders[-1].ensure_plan()
        ledgers.launch(folders[-1], token)
        ledgers.attempt(folders[-1], 0, f"{token}-0", outcome)
    return folders[0]


def test_attempts_with_earlier_options_stay_in_the_logs(replaced, tmp_path):
    assert "train/0 attempt aa-0 error (with earlier options)" in invoke("logs", tmp_path, "--failed").stdout
    attempts = json.loads(invoke("logs", tmp_path, "train/0", "--json").stdout)
    assert [(each["attempt"], each["is_replaced"]) for each in attempts] == [("aa-0", True), ("bb-0", False)]


def test_attempts_with_earlier_options_count_as_task_time(replaced, tmp_path):
    watcher = Watcher(str(tmp_path))
    assert [watcher.poll()[0].usage.task_seconds for _ in range(2)] == [20, 20]
    assert collect(str(tmp_path))["jobs"][0]["usage"]["task_seconds"] == 20
    Path(replaced.at("manifest.json")).write_text("{}")
    assert Watcher(str(tmp_path)).poll()[0].usage.task_seconds == 10, "a complete result stands for itself"


def test_a_job_that_has_not_begun_has_no_shards_yet(tmp_path):
    make_job(tmp_path)
    assert "the job has no shards yet" in invoke("logs", tmp_path, "train/0").stderr
