"""Prometheus metrics, notifications, prices, and the output of a watcher."""

import errno
import json
import os
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner, Result

from tokenmill import cli, storage
from tokenmill.api.notifications import Notifier, NotifyOptions
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.queues import recipe_status
from tokenmill.errors import JobError
from tokenmill.executors.control.driver import Driver
from tokenmill.executors.control.driver_lock import lock_run
from tokenmill.executors.run_state import BEING_CANCELLED
from tokenmill.run_folder.files.events import Event, record_event
from tokenmill.run_folder.secrets import Redactor

RECIPES = Path(__file__).parents[1] / "support"


@pytest.fixture
def world(tmp_path, monkeypatch):
    """A working directory with an input; the entries can be imported."""
    lines = [f"zeile {number:03d} die maus\n" for number in range(60)]
    (tmp_path / "lines.jsonl").write_text("".join(lines))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(RECIPES))
    return tmp_path


def invoke(*words: object) -> Result:
    return CliRunner().invoke(cli.app, [str(word) for word in words])


def run(*words: object, executor: str = "local") -> Result:
    recipe = ("run", RECIPES / "words.yaml", "--run-dir", "run", "--set", "inputs.lines=lines.jsonl")
    return invoke(*recipe, "--executor", executor, *words)


@pytest.fixture
def webhook():
    """URL of a webhook, and the requests that it has received."""
    received: list[dict] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *words):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}/hook", received
    server.shutdown()
    server.server_close()
    thread.join()


def test_webhook_is_notified_at_run_end_and_resume_reuses_its_url_file(world, webhook):
    url, received = webhook
    (world / "hook").write_text(url)
    assert run("--notify", f"file:{world}/hook").exit_code == 0
    assert invoke("resume", "run").exit_code == 0
    assert [value["state"] for value in received] == ["complete", "complete"]
    assert received[0]["usage"]["attempts"] == {"done": 4}
    assert url not in (world / "run" / "telling.json").read_text()


@pytest.mark.parametrize("target", ["pigeon:home", "file:missing"])
def test_dry_run_rejects_the_same_notification_targets_as_a_real_run(world, target):
    dry = run("--notify", target, "--dry-run")
    real = run("--notify", target)
    assert (dry.exit_code, real.exit_code) == (1, 1)
    assert dry.stderr == real.stderr


def test_dry_run_sends_no_notification_and_an_existing_run_refuses_a_new_bad_target(world, webhook):
    url, received = webhook
    assert run("--notify", url, "--dry-run").exit_code == 0
    assert not received
    run()
    assert run("--notify", "pigeon:home", "--dry-run").exit_code == 1
    assert invoke("resume", "run", "--notify", "pigeon:home").exit_code == 1


def test_webhook_url_given_directly_is_not_saved_in_the_run_folder(world, webhook):
    url, received = webhook
    assert run("--notify", url).exit_code == 0
    assert invoke("resume", "run").exit_code == 0
    assert len(received) == 1
    assert all(url.encode() not in path.read_bytes() for path in (world / "run").rglob("*") if path.is_file())


def test_notification_of_a_failed_run_includes_the_failure_reason(world, webhook):
    url, received = webhook
    result = run("--notify", url, "--set", "jobs.split.config.fail_on=maus")
    assert result.exit_code == 1
    [value] = received
    assert value["state"] == "failed"
    assert value["failures"][0].startswith("split: shards 0, 1, 2: StorageError: a forbidden word")
    assert "\n" not in value["failures"][0]


def test_replaced_driver_sends_no_end_of_run_notification(world, webhook, monkeypatch):
    url, received = webhook

    def give_way(driver):
        if not ticks:
            ticks.append(driver)
            return True
        with lock_run(str(world / "run"), is_brief=True):  # as by resume --detach, which is soon gone
            pass
        return driver._lock.check()

    ticks = []
    monkeypatch.setattr(Driver, "tick", give_way)
    assert "has taken over" in run("--notify", url).output
    assert received == []


def test_unreachable_webhook_causes_a_warning_but_does_not_fail_the_run(world, monkeypatch):
    monkeypatch.setattr("tokenmill.operations.notify._MAX_TRIES", 1)
    result = run("--notify", "http://127.0.0.1:1/hook")
    assert result.exit_code == 0
    assert "warning: no notification: webhook of 127.0.0.1" in result.stderr


def test_resume_only_warns_when_the_webhook_url_file_is_missing(world, webhook):
    (world / "hook").write_text(webhook[0])
    assert run("--notify", f"file:{world}/hook").exit_code == 0
    (world / "hook").unlink()
    result = invoke("resume", "run")
    assert result.exit_code == 0
    assert "warning: no notification: the webhook URL file cannot be read" in result.stderr


def test_invalid_notification_target_stops_a_new_run_before_it_starts(world):
    result = run("--notify", "me@example.org")
    assert result.exit_code == 1
    assert "mailto:ADDRESS" in result.stderr
    assert not (world / "run").exists()


def happen(text: str, kind: str = "restart") -> Event:
    event = Event(kind=kind, job="split", text=text, key=text, details={"host": "n7"})
    assert record_event("run", event)
    return event


def texts(received: list[dict]) -> list[str]:
    return [value["events"][0]["text"] if value["event"] == "alert" else value["state"] for value in received]


def test_each_alert_is_sent_once_by_either_the_driver_or_the_alerts_command(world, webhook, monkeypatch):
    url, received = webhook
    (world / "hook").write_text(url)

    # The driver of `resume` sends the first event. The second happens while no driver runs.
    assert run("--notify", "file:hook").exit_code == 0
    first = happen("first")
    assert invoke("resume", "run").exit_code == 0
    happen("second")
    monkeypatch.chdir(world / "run")  # as cron has another working directory

    # `alerts` lists the second event as unsent, and --send sends it once even if it is repeated.
    lines = invoke("alerts", ".").stdout.splitlines()
    assert lines[0].endswith("restart in split: first")
    assert lines[1].endswith("restart in split: second  (unsent)")
    for _ in range(2):
        sent = invoke("alerts", ".", "--send", "--quiet")
        assert (sent.exit_code, sent.output) == (0, "")
    assert texts(received) == ["complete", "first", "complete", "second"]

    # The payload describes the event.
    expected = {
        "event": "alert",
        "kind": "restart",
        "job": "split",
        "run": f"{world}/run",
        "time": first.time,
    }
    assert received[1].items() >= (expected | {"details": {"host": "n7"}}).items()
    assert received[1]["text"] == received[1]["content"]
    assert received[1]["text"].startswith("restart in split: first\n")


def test_alerts_send_fails_on_an_unavailable_target_but_skips_an_unreadable_event(
    world, webhook, monkeypatch
):
    url, received = webhook
    monkeypatch.setenv("HOOK", url)
    assert run("--notify", "env:HOOK").exit_code == 0
    happen("first")
    monkeypatch.delenv("HOOK")
    result = invoke("alerts", "run", "--send")
    assert result.exit_code == 1
    assert "env:HOOK" in result.stderr
    monkeypatch.setenv("HOOK", url)
    (world / "run" / "events" / "stall-0.json").write_text("{")
    assert "the event stall-0 cannot be read" in invoke("alerts", "run", "--send").stderr
    assert texts(received) == ["complete", "first"]
    assert invoke("alerts", "nowhere").exit_code == 1


@pytest.mark.parametrize("is_full", [False, True])
def test_driver_prints_and_sends_an_alert_when_disk_space_is_low(world, webhook, monkeypatch, is_full):
    url, received = webhook
    is_checked = threading.Event()
    if is_full:
        monkeypatch.setattr("tokenmill.operations.alerts.relay.record_event", lambda *given: False)
    disk = SimpleNamespace(f_frsize=1, f_blocks=10**9, f_bavail=1000, f_files=0, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda path: is_checked.set() or disk)
    follow = Notifier.follow
    monkeypatch.setattr(Notifier, "follow", lambda *given: follow(*given) or is_checked.wait(60))
    result = run("--notify", url)
    assert result.stderr.count("alert: low disk: The disk of the run folder has only 1.00 kB free") == 1
    assert [value.get("kind") for value in received] == ["low_disk", None]


def test_storage_outage_alert_is_sent_only_once(world, webhook, monkeypatch):
    url, received = webhook
    errors = [OSError(errno.EIO, "Input/output error")]
    tick = Driver.tick

    def fail_once(driver):
        if errors:
            raise errors.pop()
        return tick(driver)

    monkeypatch.setattr(Driver, "tick", fail_once)
    result = run("--notify", url)
    assert result.stderr.count("alert: storage outage: the run folder cannot be reached") == 1
    assert invoke("resume", "run", "--notify", url).exit_code == 0
    assert [value.get("kind") for value in received] == ["storage_outage", None, None]


def test_alerts_and_end_notification_are_sent_while_the_run_folder_is_unreachable(
    world, webhook, monkeypatch
):
    url, received = webhook
    assert run().exit_code == 0
    statuses = recipe_status("run")
    outage = OSError(errno.EIO, "Input/output error")

    def fail(*arguments, **options):
        raise outage

    notifier = Notifier("run", NotifyOptions(notify=[url]), LocalExecutor(), Redactor())
    for name in ("exists", "list_names", "read_bytes", "write_atomic", "publish_once"):
        monkeypatch.setattr(storage, name, fail)
    notifier.follow(statuses)
    notifier.alert(Event(kind="storage_outage", text="away", key="1"))
    with pytest.raises(OSError, match="Input/output"), notifier:
        fail()
    assert texts(received) == ["away", "complete"]
    assert received[1]["failures"] == [str(outage)]


def test_notification_says_cancelled_while_cancelled_tasks_are_still_stopping(world, webhook):
    url, received = webhook
    assert run().exit_code == 0
    notifier = Notifier("run", NotifyOptions(notify=[url]), LocalExecutor(), Redactor())
    notifier.follow(
        [
            replace(each, state="running", message=BEING_CANCELLED, is_cancelled=True)
            for each in recipe_status("run")
        ]
    )
    with pytest.raises(JobError), notifier:
        raise JobError("the run is not complete")
    assert received[-1]["state"] == "cancelled"


def test_alert_is_sent_despite_a_hung_run_folder_and_is_not_repeated_later(world, webhook, monkeypatch):
    url, received = webhook
    assert run().exit_code == 0
    statuses = recipe_status("run")
    is_back = threading.Event()
    list_names = storage.list_names
    with Notifier("run", NotifyOptions(notify=[url]), LocalExecutor(), Redactor()) as notifier:
        monkeypatch.setattr(storage, "list_names", lambda url: is_back.wait(120) and list_names(url))
        notifier.follow(statuses)
        notifier.alert(Event(kind="storage_outage", job="split", text="away", key="back"))
        deadline = time.monotonic() + 60
        while not received:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        is_back.set()
        happen("back", "storage_outage")
    assert invoke("resume", "run", "--notify", url).exit_code == 0
    assert texts(received) == ["away", "complete", "complete"]


def test_run_resume_and_status_write_prometheus_metrics_file(world):
    path = world / "metrics" / "run.prom"
    assert run("--prometheus", path).exit_code == 0
    text = path.read_text()
    assert f'tokenmill_shards{{run="{world}/run",job="split",state="done"}} 3' in text
    assert 'state="complete"} 1' in text
    path.unlink()
    assert invoke("resume", "run").exit_code == 0  # it remembers
    assert path.exists()
    assert invoke("status", "run", "--prometheus", world / "other.prom", "--quiet").stdout == "complete\n"
    assert (world / "other.prom").read_text().count("# TYPE") == path.read_text().count("# TYPE")


def test_unwritable_prometheus_file_warns_once_in_run_and_fails_status(world):
    (world / "file").write_text("")
    result = run("--prometheus", world / "file" / "run.prom")
    assert result.exit_code == 0
    assert result.stderr.count("the file for Prometheus cannot be written") == 1
    asked = invoke("status", "run", "--prometheus", world / "file" / "run.prom")
    assert asked.exit_code == 1


def test_status_and_report_show_cost_from_the_core_hour_price_of_the_site(world, fake_slurm):
    (world / "site.yaml").write_text(
        "environment: [PATH, FAKE_SLURM_STATE, FAKE_SLURM_PYTHON]\npoll_seconds: 0.2\ncore_hour_cost: 3600\n"
        f"variables: {{PYTHONPATH: '{RECIPES}'}}\n"
    )
    slow = ("--set", "jobs.split.config.seconds=0.2")
    done = run("--site", "site.yaml", *slow, executor="slurm")
    assert done.exit_code == 0, done.stderr
    value = json.loads(invoke("status", "run", "--json").stdout)
    assert value["usage"]["cost"] == pytest.approx(value["usage"]["core_hours"] * 3600)
    assert value["usage"]["cost"] >= 0.6  # a unit a second: three shards of at least 0.2 s
    assert "cost" in invoke("status", "run").stdout.splitlines()[0]
    assert json.loads(invoke("report", "run", "--json").stdout)["totals"]["usage"]["cost"] > 0


def once_it_runs(*words):
    """Output of a command about a task that may not have begun."""
    deadline = time.monotonic() + 60
    while (shown := invoke(*words)).exit_code:
        assert "no running task to attach to" in shown.stderr
        assert time.monotonic() < deadline
        time.sleep(0.1)
    return shown


def test_attach_shell_prints_an_srun_command_for_the_running_job(world, fake_slurm):
    (world / "site.yaml").write_text(
        "environment: [PATH, FAKE_SLURM_STATE, FAKE_SLURM_PYTHON]\npoll_seconds: 0.2\n"
        f"variables: {{PYTHONPATH: '{RECIPES}'}}\n"
    )
    slow = ("--site", "site.yaml", "--set", "jobs.split.config.seconds=600", "--detach")
    refused = run(*slow, "--notify", "http://127.0.0.1:1/hook", executor="slurm")
    assert (refused.exit_code, "a detached run cannot notify it" in refused.stderr) == (1, True)
    (world / "hook").write_text("http://127.0.0.1:1/hook")
    left_alone = run(*slow, "--notify", "file:hook", executor="slurm")
    assert left_alone.exit_code == 0
    assert "notifications are sent from compute nodes" in left_alone.stderr
    shown = once_it_runs("attach", "run", "split", "--shell")
    assert shown.stdout.startswith("srun --overlap --jobid=")
    assert shown.stdout.endswith(" --pty bash\n")
    assert "_" not in shown.stdout.split()[2]  # srun takes the job's own number, not ARRAY_INDEX
    assert once_it_runs("attach", "run", "split/2", "--shell", "--json").stdout.startswith("{")
    assert invoke("cancel", "run").exit_code == 0


def test_status_watch_and_attach_show_a_running_job_and_ctrl_c_leaves_it_running(world):
    # Start a run whose shards take ten minutes, and wait until two of them are running.
    program = [sys.executable, "-m", "tokenmill.cli", "run", str(RECIPES / "words.yaml"), "--run-dir", "run"]
    program += [
        "--set",
        "inputs.lines=lines.jsonl",
        "--set",
        "jobs.split.config.seconds=600",
        "--workers",
        "2",
    ]
    environment = {**os.environ, "PYTHONPATH": str(RECIPES)}
    with subprocess.Popen(program, env=environment, stderr=subprocess.PIPE, text=True) as driver:
        while "running" not in (line := driver.stderr.readline()):
            assert line, "the driver ended early"
        deadline = time.monotonic() + 120
        counts = None
        while counts != (2, 2, {"running": 2}):  # from different files, which a worker writes in turn
            assert time.monotonic() < deadline, counts
            value = json.loads(invoke("status", "run", "--json").stdout)
            job = value["jobs"][0]
            counts = job["alive"], job["running"], job["usage"]["attempts"]
        assert value["usage"]["task_seconds"] > 0
        following = [sys.executable, "-m", "tokenmill.cli"]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}

        # Ctrl-C ends `status --watch` and `attach`, but not the run's driver.
        watcher = subprocess.Popen([*following, "status", "run", "--watch", "--json"], **pipes)
        assert "split: running 0/3" in watcher.stderr.readline()
        watcher.send_signal(signal.SIGINT)  # ends the watcher; the run continues
        out, err = watcher.communicate(timeout=120)
        assert watcher.returncode == 0, err
        assert json.loads(out)["state"] == "running"
        attached = subprocess.Popen([*following, "attach", "run", "split"], **pipes)
        assert "split/" in attached.stderr.readline()
        assert "job split, shard " in attached.stdout.readline()
        attached.send_signal(signal.SIGINT)
        assert attached.communicate(timeout=120)[1] == "outcome: running\n"
        assert driver.poll() is None
        driver.kill()  # its processes end with it
