"""Goodput against timelines that are worked out by hand."""

import json
import os
import random
import re
from dataclasses import replace
from pathlib import Path

import pytest
from ledgers import attempt, commit, launch
from trainings_by_hand import START, make_training, record, status
from typer.testing import CliRunner

from tokenmill import cli, storage
from tokenmill.executors.run_state import job_status
from tokenmill.operations import cost
from tokenmill.operations.goodput import AttemptHistory, summarize, update_message
from tokenmill.operations.report import collect
from tokenmill.operations.watch import Watcher
from tokenmill.run_folder.evidence import earlier
from tokenmill.run_folder.files.events import Event, record_event

PARTS = {
    "steps": 1000 + 500 + 300,
    "queue": 600,
    "restarts": (60 + 120 + 20) + 40 + (15 + 5) + 50,
    "lost_steps": 200 + 100,
    "rollbacks": 70,
    "checkpoints": 30 + 10,
    "evaluation": 25,
    "other": 5 + 8,
}
NOW = START + 3158


def month(run: Path, skew: float = 0.0):
    """A hang, a restart in place that is killed, the queue, a failed start, and a running attempt."""
    folder = make_training(run)
    launch(folder, "ff", "slurm")
    launch(folder, "aa", "slurm")
    folder.lease("aa", 0, {"task": 0})
    record(folder, "ff-s0r0", "error", 0, 1415)
    seconds = {"steps": 1200, "checkpoints": 30}
    status(folder, "ff-s0r0", (60, 1295), range(120), checkpoint_step=100, seconds=seconds)
    record(folder, "ff-s0r0n1", "lost", 1435)
    seconds = {"steps": 600, "rolled_back": 70, "checkpoints": 10}
    status(folder, "ff-s0r0n1", (1475, 2155), range(100, 160), checkpoint_step=150, seconds=seconds)
    record(folder, "aa-s0r0n9", "error", 2755 + skew, 2770 + skew)
    record(folder, "aa-s0r0n10", "running", 2775)
    saved = {"checkpoint_step": 150, "checkpoint_time": START + 2050}
    speed = {"loss": 2.5, "tokens_per_second": 4e5, "seconds": {"steps": 300, "evaluation": 25}}
    status(folder, "aa-s0r0n10", (2825, 3150), range(150, 180), **saved, **speed)
    return folder


def invoke(*words: object) -> str:
    result = CliRunner().invoke(cli.app, [str(word) for word in words])
    assert result.exit_code == 0, result.output
    return result.stdout


def test_goodput_assigns_every_second_of_wall_time_to_one_category(tmp_path):
    view = summarize(AttemptHistory(month(tmp_path)).poll(), "running", NOW)
    assert view.seconds == pytest.approx(PARTS)
    assert view.wall_seconds == sum(PARTS.values()) == NOW - START
    assert view.goodput == pytest.approx(1800 / 3158)
    assert (view.step, view.loss, view.tokens_per_second) == (180, 2.5, 4e5)
    assert (view.checkpoint_step, view.checkpoint_age_seconds) == (150, 1108)


@pytest.mark.parametrize("skew", [-480, 480])
def test_goodput_is_unaffected_by_clock_skew_between_hosts(tmp_path, skew):
    view = summarize(AttemptHistory(month(tmp_path, skew)).poll(), "running", NOW)
    assert view.goodput == pytest.approx(1800 / 3158)
    assert min(view.seconds.values()) >= 0


def test_goodput_counts_unsaved_steps_of_a_dead_attempt_as_lost_and_adds_queue_time(tmp_path):
    attempts = AttemptHistory(month(tmp_path)).poll()
    waiting = summarize(attempts, "planned", NOW + 1000)
    assert waiting.seconds == pytest.approx(
        PARTS | {"steps": 1500, "lost_steps": 600, "queue": 1608, "other": 5}
    )
    assert waiting.tokens_per_second == 0
    assert summarize(attempts, "failed", NOW + 1000).wall_seconds == 3150


def test_goodput_counts_all_later_steps_as_lost_after_resuming_from_an_older_checkpoint(tmp_path):
    folder = month(tmp_path)
    status(folder, "aa-s0r0n10", (2825, 3150), range(50, 80))
    view = summarize(AttemptHistory(folder).poll(), "running", NOW)
    assert (view.seconds["steps"], view.seconds["lost_steps"]) == pytest.approx((800, 700 + 600))


def test_goodput_includes_steps_checkpointed_after_the_last_status_update(tmp_path):
    folder = make_training(tmp_path)
    record(folder, "aa-s0r0", "lost", 0)
    status(folder, "aa-s0r0", (0, 100), range(10))
    record(folder, "aa-s0r1", "done", 150, 260)
    status(folder, "aa-s0r1", (150, 250), range(12, 22))
    view = summarize(AttemptHistory(folder).poll(), "complete", NOW)
    assert {key: value for key, value in view.seconds.items() if value} == {
        "steps": 220,
        "queue": 30,
        "checkpoints": 10,
    }


@pytest.mark.parametrize("seed", range(10))
def test_goodput_step_time_equals_the_finally_kept_steps_in_random_timelines(tmp_path, seed):
    rng = random.Random(seed)
    folder = make_training(tmp_path)
    now = saved = 0
    for number in range(8):
        name = f"aa-s{number // 3}r0n{number % 3}"
        began = now + rng.randint(1, 50)
        steps = range(saved, saved + rng.randint(0, 20))
        updated = began + 10 * len(steps)
        saved = steps.stop if number == 7 else rng.randint(steps.start, steps.stop)
        ended = updated + rng.randint(0, 30)
        record(folder, name, "error", now, ended if number == 7 or rng.random() < 0.5 else None)
        status(folder, name, (began, updated), steps, checkpoint_step=saved)
        now = ended + rng.randint(0, 100)
    view = summarize(AttemptHistory(folder).poll(), "complete", NOW)
    assert view.seconds["steps"] == pytest.approx(10 * saved)
    assert sum(view.seconds.values()) == pytest.approx(ended)


def test_empty_training_status_file_is_reported_without_hiding_other_progress(tmp_path):
    folder = month(tmp_path)
    Path(folder.at("status", "ff-s0r0.json")).write_bytes(b"")
    output = invoke("status", tmp_path)
    assert "step 180 of 1,000" in output
    assert "unreadable files in the job's status/: 1" in output


@pytest.mark.not_quick
def test_status_report_and_prometheus_show_the_same_goodput_and_events(tmp_path):
    # Complete a training job, and record seven events whose text has HTML and an escape code.
    run = tmp_path / "run"
    folder = month(run)
    commit(folder, 0, "aa-s0r0n10")
    folder.publish_manifest()
    for number in range(7):
        text = f"<script>\x1b[31m{number}"
        record_event(str(run), Event(kind="restart", job="train", text=text, time=START + number))

    # Check the status, as JSON and as a table.
    value = json.loads(invoke("status", run, "--json", "--prometheus", tmp_path / "run.prom"))
    training = value["jobs"][0]["training"]
    assert training["seconds"] == pytest.approx(PARTS | {"other": 5})
    assert value["events"]["counts"] == {"restart": 7}
    assert [event["text"][-1] for event in value["events"]["recent"]] == list("23456")
    brief = invoke("status", run)
    assert "last checkpoint at step 150, " in brief
    assert "Events: 7 restart" in brief
    assert "restart in train" not in brief
    table = invoke("status", run, "--details")
    assert "last checkpoint at step 150, " in table
    assert "goodput 57.1 % of 52 min 30 s" in table
    assert "restart in train: <script>[31m6" in table

    # The report has the same times, and escapes the events.
    assert (
        json.loads(invoke("report", run, "--json"))["jobs"][0]["training"]["seconds"] == training["seconds"]
    )
    page = (run / "report.html").read_text()
    assert "goodput 57.1 %" in page
    assert "&lt;script&gt;" in page
    assert "<script>" not in page

    # The Prometheus file has the same numbers.
    parser = pytest.importorskip("prometheus_client.parser", reason="pip install 'tokenmill[dev]'")
    samples = {
        (
            sample.name.removeprefix("tokenmill_"),
            sample.labels.get("kind") or sample.labels.get("part"),
        ): sample.value
        for family in parser.text_string_to_metric_families((tmp_path / "run.prom").read_text())
        for sample in family.samples
    }
    assert (samples["training_step", None], samples["training_loss", None]) == (180, 2.5)
    assert samples["goodput_ratio", None] == training["goodput"]
    assert samples["training_wall_seconds", "queue"] == 600
    assert samples["checkpoint_timestamp_seconds", None] == START + 2050
    assert samples["checkpoint_age_seconds", None] == training["checkpoint_age_seconds"]
    assert (samples["events_total", "restart"], samples["events_total", "stall"]) == (7, 0)


def test_usage_of_a_large_gang_is_computed_from_rank_0_records_alone(tmp_path, monkeypatch):
    folder = make_training(tmp_path, ranks=66)
    launch(folder, "aa")
    for number in range(3):
        name = f"aa-s0r0n{number}"
        times = {"started": START + 20 * number, "ended": START + 20 * number + 10, "cpu_seconds": 4.0}
        for rank in range(66):
            attempt(folder, 0, name, "late", rank=rank, task=rank, world_size=66, **times)
        status(folder, name, (20 * number, 20 * number + 10), range(number, number + 1))
    [exact] = Watcher(str(tmp_path)).poll()
    monkeypatch.setattr(cost, "MAX_GANG_RECORDS", 100)
    assert collect(str(tmp_path))["totals"]["core_hours"] == pytest.approx(exact.usage.core_hours)
    urls = []
    read_bytes = storage.read_bytes
    monkeypatch.setattr(storage, "read_bytes", lambda url: urls.append(url) or read_bytes(url))
    watcher = Watcher(str(tmp_path))
    [view] = watcher.poll()
    assert view.usage == exact.usage
    assert {url.rsplit(".", 2)[1] for url in urls if f"{os.sep}attempts{os.sep}" in url} == {"rank0"}
    watcher.poll()
    urls.clear()
    watcher.poll()
    assert not [url for url in urls if "/attempts/" in url or "/status/" in url]


def test_status_message_shows_the_newest_step_when_the_progress_line_is_stale(tmp_path):
    folder = month(tmp_path)
    line = {"shard": 0, "text": "step 170 of 1000, loss 2.700", "left_seconds": None}
    storage.write_atomic(folder.at("now.json"), storage.dump_json(line))
    [view] = Watcher(str(tmp_path)).poll([job_status(folder)])
    assert (view.status.message, view.training.step) == ("step 180 of 1000, loss 2.5", 180)


def test_status_message_update_uses_the_shared_step_line_pattern(tmp_path, monkeypatch):
    folder = month(tmp_path)
    training = AttemptHistory(folder).view("running")
    monkeypatch.setattr(earlier, "_STEP_LINE", re.compile(r"at (\d+)"))
    for message, shown in {
        "at 170; a hang": "step 180 of 1000, loss 2.5; a hang",
        "at 180": "at 180",
    }.items():
        assert update_message(replace(job_status(folder), message=message), training).message == shown
