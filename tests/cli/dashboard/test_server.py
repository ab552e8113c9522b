"""The server of ``tokenmill ui``: the requests it accepts, the files it reads, and what its views show."""

import contextlib
import html
import json
import re
import shutil
import socket
from pathlib import Path

import httpx
import ledgers
import pytest
from tools.lib.served_app import served_app
from training_programs import task_for
from typer.testing import CliRunner

import tokenmill
from tokenmill import storage
from tokenmill.cli import app
from tokenmill.cli.dashboard.app import make_app
from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.series import read_options
from tokenmill.executors.nodes.exclusions import Exclusion, exclude_node
from tokenmill.operations.curves import curve_files
from tokenmill.run_folder.files.events import Event, record_event
from tokenmill.run_folder.files.training_status import read_training_statuses
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting import units
from tokenmill.storage.confinement import confined_to
from tokenmill.training.monitoring.status import StatusWriter

VIEWS = ("curves", "results", "scores", "items", "data", "options", "jobs", "nodes", "logs", "scheduler")


@contextlib.contextmanager
def serving(*folders):
    """Yield a function that sends a request with the token."""
    names = [str(folder) for folder in folders]
    with (
        confined_to(names),
        served_app(make_app(names, "key")) as url,
        httpx.Client(base_url=url, trust_env=False, timeout=600, verify=False) as client,
    ):
        yield lambda route, **query: client.get(f"/api/{route}", params=query | {"token": "key"})


def words(response):
    """The text of a view."""
    assert response.status_code == 200, response.text
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", "".join(response.json()["parts"]))).split())


@pytest.mark.not_quick
def test_ui_server_answers_only_get_requests_with_the_token_and_a_loopback_host(address):
    origin, _, token = address.partition("?token=")

    def status(path, method="GET", **headers):
        return httpx.request(
            method, origin + path, headers=headers, trust_env=False, verify=False, timeout=600
        ).status_code

    for path in ("", "page.js", "api/view", "api/log?run=first", "api/view?token=é", f"?token={token[:-1]}"):
        assert status(path) == 401
    path = f"api/view?token={token}"
    assert status(path) == status(path, host="localhost:9000") == 200
    assert status(path, host="pages.example") == status(path, host="localhost.pages.example") == 403
    assert status(path, **{"sec-fetch-site": "same-site"}) == 403
    assert status(path, "POST") == 405
    for path in ("first/run.json", "%2e%2e/app.py", "/etc/passwd", "docs"):
        assert status(f"{path}?token={token}") == 404


@pytest.mark.not_quick
def test_ui_server_refuses_symlinks_and_records_pointing_outside_the_served_folder(runs, copy, tmp_path):
    private = tmp_path / "served-private"
    private.write_text("my key\n")
    [log] = copy.glob("jobs/train-*/logs/*")
    log.unlink()
    log.symlink_to(private)
    [shard] = copy.glob("jobs/tokens-*/data/train/*")
    shard.unlink()
    shard.symlink_to(runs / "first" / shard.relative_to(copy))
    (copy.parent / "linked").symlink_to(runs / "first")
    record = json.loads((copy / "run.json").read_text())
    for row in record["jobs"]:
        row["folder"] = f"../linked/{row['folder']}"
    (copy.parent / "forged").mkdir()
    (copy.parent / "forged/run.json").write_text(json.dumps(record))
    with serving(copy.parent) as get:
        assert get("log", run="first", job="train").status_code == 403
        assert get("view", run="forged").status_code == 403
        for name in ("linked", "../served/first", str(runs / "first")):
            assert get("view", run=name).status_code == 404
        assert "outside the folders that are served" in get("samples", run="first", step=1).text


@pytest.mark.not_quick
def test_no_ui_view_modifies_the_run_folder(copy):
    def stamps():
        return {path: path.lstat().st_mtime_ns for path in (copy, *copy.rglob("*"))}

    # The age of a driver on another host is usually measured by making a file.
    driver = {"host": "elsewhere", "pid": 1, "started": 0, "machine": "other:1", "epoch": 1}
    (copy / "driver.json").write_text(json.dumps(driver))
    next(copy.glob("jobs/train-*/manifest.json")).unlink()
    before = stamps()
    with serving(copy) as get:
        assert "first" in words(get("view"))
        for view in VIEWS:
            words(get("view", run="first", view=view))
        words(get("view", run="first", view="jobs", job="train"))
        assert get("charts", run="first").status_code == 200
    assert stamps() == before


@pytest.mark.not_quick
def test_a_sweep_shows_its_members_side_by_side(runs):
    with serving(runs) as get:
        assert len(get("charts", run="team/sweep").json()["trainings"]) == 2
        assert words(get("view", run="team/sweep")).endswith("peak_learning_rate 0.01 0.001")
        assert re.search(r"first .*<img", words(get("view", sort="loss")))
        assert re.search(r"<img.* first ", words(get("view", sort="-loss")))


@pytest.mark.not_quick
def test_run_list_shows_scores_heldout_loss_and_the_options_that_differ(runs):
    run = tokenmill.open_run(runs / "first")
    [path] = run.outputs("evaluate", "results")
    score = json.loads(Path(path).read_text())["tasks"]["quiz"]["metrics"]["accuracy_per_character"]["value"]
    heldout = run.metrics("train")[-1]["heldout_loss"]
    size = tokenmill.load_model(runs / "first").engine.model.config.num_parameters
    with serving(runs) as get:
        listed = words(get("view", sort="held-out loss"))
        options = words(get("view", run="first", view="options"))
    assert re.search(rf" first complete 1e-2 [^%]*{100 * score:.1f} % \S+ % \S+ {heldout:#.4g} ", listed)
    assert re.findall(r"team/sweep:train\S* complete (\S+)", listed) == ["1e-2", "1e-3"]
    assert f"model: new weights · data: documents.jsonl · parameters: {units.si(size)} " in listed
    assert "jobs.train.config.schedule.peak_learning_rate 0.01 " in options
    assert "inputs.documents" in options


@pytest.mark.not_quick
def test_run_list_shows_disk_usage_and_limits_the_files_measured_per_request(copy, monkeypatch):
    files = [path for path in copy.rglob("*") if path.is_file() and not path.is_symlink()]
    with serving(copy.parent) as get:
        assert f" {units.size(sum(path.stat().st_size for path in files))} " in words(get("view"))
    monkeypatch.setattr("tokenmill.cli.dashboard.catalog.MAX_MEASURED_FILES", 2)
    catalog = RunCatalog([str(copy)])
    urls = [folder.url for folder in folders_of(str(copy)).values()][:2]
    assert list(catalog.sizes(urls)) == urls[:1]
    assert [use.describe()[:5] for use in catalog.sizes(urls).values()] == ["over "] * 2


@pytest.mark.not_quick
def test_last_heldout_loss_is_read_from_the_tail_of_a_long_curve_file(copy, monkeypatch):
    job = folders_of(str(copy))["train"].url
    expected = tokenmill.open_run(copy).metrics("train")[-1]["heldout_loss"]
    monkeypatch.setattr(curve_files, "_TAIL_BYTES", 777)
    values = curve_files.read_last_values(job)
    assert values["heldout_loss"] == pytest.approx(expected)
    assert "reward" not in values


def test_curves_are_smoothed_by_default():
    assert read_options(Query(), 1).smoothing > 0
    assert read_options(Query([("smooth", "0")]), 1).smoothing == 0


@pytest.mark.not_quick
def test_number_of_wrong_items_in_the_items_view_matches_the_accuracy(runs):
    [path] = tokenmill.open_run(runs / "first").outputs("evaluate", "results")
    score = json.loads(Path(path).read_text())["tasks"]["quiz"]["metrics"]["accuracy_per_character"]["value"]
    with serving(runs) as get:
        wrong = words(get("view", run="first", view="items", task="quiz", only="wrong", page=1))
    assert re.search(rf"26 to \d+ of {round(60 * (1 - score))}\b", wrong)


@pytest.mark.not_quick
def test_a_run_without_curve_files_has_the_same_curves(runs, copy):
    shutil.rmtree(next(copy.glob("jobs/*/curves")))
    shutil.rmtree(next(copy.glob("jobs/*/status")))
    with serving(runs, copy.parent) as get:
        both = ["runs/first", "served/first"]
        new, old = get("charts", run=both, all=1).json()["trainings"]
        [remark] = get("charts", run=both, x="time").json()["notes"]
    assert old["lines"] == new["lines"]
    assert remark.startswith("served/first has not recorded the time of 30 steps")


def test_ui_shows_list_items_charts_and_logs_of_a_run_on_s3(copy, s3_base):
    for path in copy.rglob("*"):
        if path.is_file() and not path.is_symlink():
            storage.write_atomic(f"{s3_base}/first/{path.relative_to(copy)}", path.read_bytes())
    with serving(s3_base) as get:
        assert " core-hours started (UTC) first complete 1e-2 " in words(get("view"))
        assert "26 to 50 of 60" in words(get("view", run="first", view="items", task="quiz", page=1))
        assert len(get("charts", run="first").json()["trainings"][0]["lines"]["loss"]["y"]) == 30
        log = get("log", run="first", job="train").json()
        assert "step 30/30" in log["text"]
        assert get("log", run="first", job="train", offset=log["offset"]).json()["text"] == ""


@pytest.mark.not_quick
def test_job_and_node_views_list_failed_shards_and_bad_nodes_first(tmp_path, script):
    folder = ledgers.make_run(tmp_path, {"extract": 20}, {})["extract"]
    folder.ensure_plan()
    ledgers.launch(folder, "one")
    for shard in range(15):
        host, seconds = ("slow", 30.0) if shard < 5 else ("good", 10.0)
        ledgers.attempt(folder, shard, f"one-{shard}", "done", host=host, seconds=seconds)
        ledgers.commit(folder, shard, f"one-{shard}")
    ledgers.attempt(folder, 17, "one-17", "error", host="broken", error=script)
    folder.quarantine(17, script)
    ledgers.write(folder, "logs/00017.one-17.log", b"a long log\n" * 30_000 + b"\xff the end")
    exclude_node(str(tmp_path), Exclusion(node="broken", reason="it always fails"))
    record_event(str(tmp_path), Event(kind="straggler", text="rank 3 is late", details={"host": "slow"}))
    with serving(tmp_path) as get:
        job = words(get("view", run=tmp_path.name, view="jobs", job="extract"))
        nodes = words(get("view", run=tmp_path.name, view="nodes"))
        log = get("log", run=tmp_path.name, shard=17).json()["text"]
    assert "1 failed 15 done 4 waiting" in job
    assert f"error 17 failed 1 broken 10 s one-17 {script} 0 done" in job
    assert re.search(r"broken 0 0 1 excluded it always fails slow 0 5 0 3.00 × straggler .* good 0 10", nodes)
    assert log.startswith("[130,009 bytes are omitted here")
    assert log.endswith("a long log\n\ufffd the end")


@pytest.mark.not_quick
def test_ui_reports_a_damaged_run_and_returns_400_for_invalid_query_values(copy):
    (copy.parent / "damaged").mkdir()
    (copy.parent / "damaged/run.json").write_text("{")
    with serving(copy.parent) as get:
        assert re.search("first complete .* damaged unreadable .* not valid JSON", words(get("view")))
        for name, value in {
            "x": "epoch",
            "smooth": "99",
            "from": "nan",
            "job": "trian",
            "logx": "-1",
        }.items():
            answer = get("charts", run="first", **{name: value})
            assert (answer.status_code, value in answer.text) == (400, True)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("folder", "message"), [("missing", "the folder does not exist"), (".", "--port 0 to use any free")]
)
def test_ui_command_reports_a_missing_folder_or_a_port_in_use(tmp_path, folder, message):
    with socket.create_server(("127.0.0.1", 0)) as used:
        result = CliRunner().invoke(app, ["ui", str(tmp_path / folder), f"--port={used.getsockname()[1]}"])
    assert (result.exit_code, message in result.output) == (1, True)


@pytest.mark.not_quick
def test_rl_run_shows_its_reward_in_the_report_status_and_ui(copy):
    job = next(str(each) for each in copy.rglob("train-*") if (each / "status").is_dir())
    writer = StatusWriter(
        task_for(job, {}, attempt=read_training_statuses(job)[-1].attempt), first_step=0, num_steps=30
    )
    writer.add_step(30, loss=1e-11, num_tokens=1, seconds=1)
    writer.add_point(30, {"loss": 1e-11, "reward": 0.625})
    writer.write()
    assert CliRunner().invoke(app, ["report", str(copy)]).exit_code == 0
    assert "last mean reward" in (copy / "report.html").read_text()
    assert "reward 0.625" in CliRunner().invoke(app, ["status", str(copy.parent)]).output
    with serving(copy.parent) as ask:
        assert re.search(" reward held-out loss .* 0.6250 ", words(ask("view")))
        assert "reward 0.625" in words(ask("view", run="first"))


@pytest.mark.not_quick
def test_html_report_starts_with_the_run_overview_and_ends_with_scheduler_details(runs):
    page = (runs / "first/report.html").read_text()
    landmarks = ["<title>first ·", "<h1>first ", "<dd>pretraining<", "<dd>documents.jsonl<", 'id="results"']
    landmarks += ['id="details"', 'id="scheduler"', "<summary>Goodput", "<h2>Goodput"]
    assert sorted(landmarks, key=page.index) == landmarks
