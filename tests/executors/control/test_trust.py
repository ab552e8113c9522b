"""Tests of the trust check for another user's run: commands print a notice, and require consent."""

import contextlib
import json
import os
import sys
from pathlib import Path

import pytest

import tokenmill
from tokenmill.cli import app
from tokenmill.errors import IdentityError
from tokenmill.executors.control import trust
from tokenmill.executors.control.code_updates import restart_frozen
from tokenmill.operations import gc
from tokenmill.storage.sharing import user_name

RECIPE = "name: r\ninputs: {text: a.jsonl}\njobs: {count: {entry: entries.count, inputs: {lines: text}}}"
NOTICE = "has records written by another account"
ACTING = ["resume run", "resume run --dry-run", "drive run", "run r.yaml --run-dir run", "gc run --release"]
ACTING += ["alerts run --send", "sync run", "doctor --run-dir run"]
WITH_EXECUTOR = ["gc run", "cancel run", "status run --watch", "explain run count", "nodes run --clear all"]


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.jsonl").write_text('{"text": "a"}\n')
    Path("r.yaml").write_text(RECIPE)
    umask = os.umask(0o002)
    try:
        Path("run").mkdir()  # the group may write to it
        tokenmill.run("r.yaml", "run", executor="local", prometheus="m.prom", quiet=True)
    finally:
        os.umask(umask)
    Path("m.prom").unlink()
    return tmp_path / "run"


@pytest.fixture
def theirs(run, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    return run


@contextlib.contextmanager
def terminal(answer):
    keyboard, device = os.openpty()
    with (
        open(keyboard, "wb", buffering=0) as keys,
        open(device) as stdin,
        pytest.MonkeyPatch.context() as patch,
    ):
        keys.write(answer.encode() + b"\nn\n")  # a second question would be refused
        patch.setattr(sys, "stdin", stdin)
        yield


def mill(line):
    return app(line.split(), standalone_mode=False) or 0


@pytest.mark.parametrize("line", ACTING + WITH_EXECUTOR)
def test_untrusted_run_causes_no_imports_or_writes_without_confirmation(
    theirs, tmp_path, monkeypatch, capsys, line
):
    if line in WITH_EXECUTOR:
        Path("planted.py").write_text("open('imported', 'w').close()")
        monkeypatch.syspath_prepend(tmp_path)
        (theirs / "placement.json").write_text('{"executor": "planted.Executor"}')
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    with terminal(""):
        assert mill(line) == 1
    assert "not confirmed that you trust this run" in capsys.readouterr().err
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before
    mill(f"{line.split()[0]} --help")
    assert "--trust-run" in capsys.readouterr().out


@pytest.mark.parametrize(("answer", "option"), [("Y", ""), ("n", "--trust-run"), (None, "--trust-run")])
def test_another_users_run_resumes_with_one_notice_if_confirmed(theirs, tmp_path, capsys, answer, option):
    with terminal(answer) if answer else contextlib.nullcontext():
        assert mill(f"resume run --quiet {option}") == 0
    text = capsys.readouterr().err
    assert text.count(f"{NOTICE}: {user_name(os.getuid())} (run.json") == 1
    assert "custom code: entries.count" in text
    assert f"metrics file: {tmp_path}/m.prom" in text
    assert Path("m.prom").exists()


def test_another_users_run_is_refused_without_a_terminal(theirs, capsys):
    assert mill("resume run") == 1
    assert "add --trust-run" in capsys.readouterr().err
    assert not Path("m.prom").exists()


def test_commands_that_run_no_code_of_another_users_run_show_no_trust_notice(theirs, capsys):
    for line in ("status run --watch", "alerts run", "verify run", "gc run", "report run", "cancel run"):
        assert mill(line) == 0
    assert NOTICE not in capsys.readouterr().err


def test_python_api_requires_trust_for_another_users_run_on_every_call(theirs):
    with terminal("n"):
        tokenmill.run("r.yaml", "run", executor="local", trust_run=True)
        with pytest.raises(IdentityError, match="trust_run=True"):
            tokenmill.run("r.yaml", "run", executor="local")


@pytest.mark.parametrize("pattern", ["telling.json", "jobs/*/job.yaml", "code/site/*", "code/*.zip"])
def test_trust_notice_names_a_single_run_file_owned_by_another_user(run, monkeypatch, capsys, pattern):
    (run / "code/site").mkdir(parents=True)
    for name in ("site/mine.yaml", "modules-1.zip"):
        (run / "code" / name).touch()
    [replaced] = run.glob(pattern)

    def lstat(path):
        found = os.lstat(path)
        return os.stat_result((*found[:4], 54321, *found[5:])) if path == replaced else found

    monkeypatch.setattr(Path, "lstat", lstat)
    with pytest.raises(IdentityError):
        trust.confirm_run(str(run))
    assert f"{NOTICE}: 54321 ({replaced.relative_to(run)})\n" in capsys.readouterr().err


def test_run_records_are_owner_writable_only_and_looser_permissions_cause_a_warning(run, capsys):
    records = [run / "run.json", run / "placement.json", *run.glob("jobs/*/job.yaml")]
    assert {path.stat().st_mode & 0o777 for path in records} == {0o640}
    trust.confirm_run(str(run))
    assert capsys.readouterr().err == ""
    records[0].chmod(0o666)
    trust.confirm_run(str(run))
    assert "other accounts can edit run.json" in capsys.readouterr().err


def test_trust_notice_escapes_control_characters_from_run_records(theirs, capsys):
    (theirs / "telling.json").write_text(json.dumps({"prometheus": "/a\x1b[2J\nb"}))
    with pytest.raises(IdentityError):
        trust.confirm_run(str(theirs))
    assert r"metrics file: /a\x1b[2J\nb" in capsys.readouterr().err


def test_trust_notice_hides_url_secrets_without_hiding_other_text(theirs, capsys):
    record = json.loads((theirs / "run.json").read_text())
    record["recipe"]["jobs"][0]["config"] = {
        "source": "https://a.invalid/?key=entries.count",
        "command": "serve ftp://me:sesame@a.invalid/ https://a.invalid/?key=sesame --last",
    }
    (theirs / "run.json").write_text(json.dumps(record))
    assert mill("alerts run --send --trust-run") == 0
    text = capsys.readouterr().err
    assert "custom code: entries.count" in text
    assert "commands: serve ftp://a.invalid/ https://a.invalid --last" in text
    assert "sesame" not in text


def test_gc_asks_for_trust_before_deleting_anything_when_it_would_upgrade_a_job(theirs, monkeypatch):
    monkeypatch.setattr(gc, "_MIN_FOLDED", 1)
    monkeypatch.setattr(gc, "FORMAT", gc.FORMAT + 1)
    dead = theirs / ".run.json.0a.partial"
    dead.touch()
    with terminal("n"):
        assert mill("gc run") == 1
    assert dead.exists()
    assert mill("gc run --trust-run") == 0
    assert not dead.exists()


def test_restart_in_frozen_code_passes_trust_by_environment_variable_not_by_flag(theirs, monkeypatch, capsys):
    (theirs / "code").mkdir()
    (theirs / "code/s.zip").touch()
    record = {"snapshot": "s.zip", "tokenmill": "", "files": {"/gone": [1, 1, "a"]}, "jobs": {}, "format": 1}
    (theirs / "code/current.json").write_text(json.dumps(record))
    calls = []
    monkeypatch.setattr(os, "execve", lambda *arguments: calls.append(arguments))
    monkeypatch.setattr(sys, "argv", ["tokenmill", "resume", "run", "--trust-run"])
    with trust.trust_scope(is_trusted=True):
        restart_frozen("run", "resume")
    assert f"frozen code: {theirs}/code/s.zip" in capsys.readouterr().err
    [(_, words, variables)] = calls
    assert words[-2:] == ["resume", "run"]
    monkeypatch.setenv(trust.CONFIRMED_VARIABLE, variables[trust.CONFIRMED_VARIABLE])
    trust.confirm_run("run")
    assert capsys.readouterr().err == ""
