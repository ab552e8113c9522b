"""A secret is hidden wherever it was declared."""

import json
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from tokenmill import cli, recipes
from tokenmill.api.notifications import _check_webhook_files
from tokenmill.api.placement import PlacementOptions, save_placement
from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.views.frame import render_view
from tokenmill.cli.serve import _key_of
from tokenmill.errors import ConfigError
from tokenmill.operations import notify
from tokenmill.run_folder.secrets.declared import build_redactor, describe_webhooks

SUPPORT = Path(__file__).parents[1] / "support"
HOOK = "http://127.0.0.1:1/hooks/sesame0123456789"


def invoke(*words):
    return CliRunner().invoke(cli.app, list(map(str, words)))


def leaking_files(run):
    return {path.name for path in run.rglob("*") if path.is_file() and b"sesame" in path.read_bytes()}


def write_recipe(folder, job, **inputs):
    path = folder / "recipe.yaml"
    job = {**job, "resources": {"max_attempts": 1}}
    path.write_text(yaml.safe_dump({"name": "leaks", "inputs": inputs, "jobs": {"work": job}}))
    return path


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("kind", "executor"),
    [
        ("env", "local"),
        ("file", "local"),
        ("url", "processes"),
        pytest.param("site", "slurm", marks=pytest.mark.slow),
    ],
)
def test_webhook_url_printed_by_a_task_is_redacted_in_output_files_and_notifications(
    tmp_path, monkeypatch, request, kind, executor
):
    # Record notifications instead of sending them, and give the job a variable that contains the URL.
    sent = []
    monkeypatch.setattr(notify, "post", lambda url, body, timeout: sent.append(body.decode()))
    monkeypatch.syspath_prepend(SUPPORT)
    monkeypatch.setenv("PYTHONPATH", str(SUPPORT))
    monkeypatch.setenv("QUOTED", f"({HOOK})")
    (tmp_path / "hook").write_text(HOOK)
    (tmp_path / "hook").chmod(0o644)

    # Declare the webhook in a site file, or with --notify as a variable, a file or a URL.
    if kind == "env":
        monkeypatch.setenv("HOOK", HOOK)
    if kind == "site":
        request.getfixturevalue("fake_slurm")
        passed = ["PATH", "FAKE_SLURM_STATE", "FAKE_SLURM_PYTHON", "PYTHONPATH", "QUOTED"]
        site = {"environment": passed, "poll_seconds": 0.2, "notify": [HOOK]}
        (tmp_path / "site.yaml").write_text(yaml.safe_dump(site))
        words = ["--site", tmp_path / "site.yaml"]
    else:
        words = ["--notify", {"env": "env:HOOK", "file": f"file:{tmp_path}/hook", "url": HOOK}[kind]]

    # Run a job that fails with the URL in its error message.
    config = {"variable": "QUOTED", "fail": True, "seen": str(tmp_path / "seen")}
    job = {"entry": "secret_jobs.blab", "config": config, "inputs": {"lines": "lines"}}
    recipe = write_recipe(tmp_path, job, lines=__file__)
    result = invoke("run", recipe, "--run-dir", tmp_path / "run", "--executor", executor, *words)

    # The URL is masked in the error and the notification, and no file of the run contains it.
    assert "login with (***) refused" in result.stderr
    assert "login with (***) refused" in sent[-1]
    assert "sesame" not in result.output + "".join(sent)
    assert ("chmod 600" in result.stderr) == (kind == "file")
    assert not leaking_files(tmp_path / "run")


@pytest.mark.not_quick
@pytest.mark.parametrize("line", ['{"text": "Some words."}', "{broken"])
def test_token_of_signed_input_url_is_stored_only_in_files_that_tasks_need(tmp_path, web, line):
    (web.root / "a.jsonl").write_text(f"{line}\n")
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": "texts"}}
    recipe = write_recipe(tmp_path, job, texts=f"{web.url}/a.jsonl?v=1&token=sesame%2B0123")
    run = tmp_path / "run"
    outputs = [
        invoke(name, recipe, "--run-dir", run, "--executor", "local").output for name in ("plan", "run")
    ]
    assert not run.stat().st_mode & 0o077
    outputs += [invoke(name, run, "work/0").output for name in ("logs", "explain")]
    outputs += [invoke(name, run).output for name in ("status", "report", "inspect")]
    for view in ("jobs", "data", "results", "logs"):
        outputs += render_view(RunCatalog([str(tmp_path)]), Query([("run", "run"), ("view", view)]))["parts"]
    assert "sesame" not in "".join(outputs)
    assert "a.jsonl?v=1&token=***" in (run / "report.json").read_text()
    listings = {path.name for path in run.glob("inputs/*.json")}
    assert leaking_files(run) == {"run.json", "command.json", "job.yaml", "plan.jsonl", *listings}


@pytest.mark.parametrize("form", ["http://{}/none.jsonl?key=sesame", "http://ann:sesame@{}/none.jsonl"])
def test_the_error_of_a_missing_input_hides_its_secret(tmp_path, web, form):
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": "texts"}}
    recipe = write_recipe(tmp_path, job, texts=form.format(web.url.removeprefix("http://")))
    result = invoke("run", recipe, "--run-dir", tmp_path / "run", "--executor", "local", "--debug")
    assert result.exit_code == 1
    assert "none.jsonl" in result.stderr
    assert "sesame" not in result.output


def test_value_of_key_variable_is_redacted_whatever_the_variable_is_called(monkeypatch):
    monkeypatch.setenv("JUDGE", "sesame0123\n")
    assert build_redactor({"endpoint": {"key_variable": "JUDGE"}}, {}, ()).text("a sesame0123") == "a ***"
    assert build_redactor({"name": "JUDGE"}, {}, ()).text("a sesame0123") == "a sesame0123"


def test_path_of_webhook_url_from_environment_variable_is_redacted(monkeypatch):
    monkeypatch.setenv("HOOK", HOOK)
    recorded = describe_webhooks([HOOK, "mailto:me@example.org"], {"HOOK": HOOK})
    assert "sesame" not in json.dumps(recorded)
    assert build_redactor((), {}, recorded).text("with url: /hooks/sesame0123456789") == "with url: /***"


def test_signed_url_among_many_is_redacted_even_when_truncated():
    urls = [f"https://files.example/{number}?download=true&t=sesame{number:016}" for number in range(1000)]
    redactor = build_redactor(urls, {}, ())
    assert redactor.text(urls[-1][:-3]) == "https://files.example/999?download=true&t=***"


def test_saved_site_file_replaces_webhook_url_with_environment_variable(tmp_path):
    site = tmp_path / "mine.yaml"
    site.write_text(f"partition: cpu\nnotify: ['mailto:me@example.org', '{HOOK}']\n")
    save_placement(str(tmp_path / "run"), PlacementOptions(executor="slurm", site=str(site)))
    copy = recipes.load_site(str(tmp_path / "run/code/site/mine.yaml"))
    assert (copy.partition, copy.notify) == ("cpu", ("mailto:me@example.org", "env:SITE_WEBHOOK_2"))


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o604])
def test_serve_warns_when_key_file_is_readable_by_other_users(tmp_path, capsys, mode):
    path = tmp_path / "key"
    path.write_text("\ufeffsesame\r\n")
    path.chmod(mode)
    assert _key_of(str(path)) == "sesame"
    assert (f"chmod 600 {path}" in capsys.readouterr().err) == (mode != 0o600)


def test_webhook_file_that_every_account_can_read_is_refused_unless_the_run_has_saved_it(
    tmp_path, monkeypatch
):
    path = tmp_path / "hook"
    path.write_text(HOOK)
    path.chmod(0o644)
    monkeypatch.setattr(Path, "parents", ())  # no private folder is above it
    targets = [f"file:{path}"]
    warnings = []
    with pytest.raises(ConfigError, match="chmod 600"):
        _check_webhook_files(targets, [], warnings.append)
    _check_webhook_files(targets, targets, warnings.append)
    assert "chmod 600" in warnings[0]


def test_serve_refuses_own_key_file_that_every_account_can_reach_and_read(tmp_path, monkeypatch):
    path = tmp_path / "key"
    path.write_text("sesame")
    path.chmod(0o644)
    monkeypatch.setattr(Path, "parents", ())  # no private folder is above it
    with pytest.raises(ConfigError, match="chmod 600"):
        _key_of(str(path))
