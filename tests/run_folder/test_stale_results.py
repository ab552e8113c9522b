"""A command fails rather than leave a result of mixed code, a link to an old result, or a leaked secret."""

import pickle
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.api.objects.functions import warn_of_secrets
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.run_folder.files import latest
from tokenmill.run_folder.ledger import JobFolder

ENTRY = """
from dataclasses import dataclass
from pathlib import Path

@dataclass(frozen=True, kw_only=True)
class Config:
    fails: bool = False
    word: str = "a"

def run(config: Config, task) -> None:
    Path(task.job_url, "progress/step-1").mkdir(parents=True, exist_ok=True)
    assert not config.fails
    with task.output("text/word.txt") as file:
        file.write(config.word.encode())
"""
RECIPE = """
name: two
inputs: {text: text.txt}
jobs:
  a: {entry: own_steps.run, inputs: {text: text}, resources: {max_attempts: 1}}
  b: {entry: own_steps.run, inputs: {text: text}, resources: {max_attempts: 1}}
"""
RUN = "run two.yaml --run-dir run"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"own_steps.py": ENTRY, "two.yaml": RECIPE, "text.txt": "text"}.items():
        Path(name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    yield
    sys.modules.pop("own_steps", None)


def invoke(command, code=0):
    done = CliRunner().invoke(app, [*command.split(), "--executor", "local"])
    assert done.exit_code == code, done.output
    return " ".join(done.output.split())


@pytest.mark.usefixtures("project")
def test_failure_of_one_job_does_not_let_edited_code_finish_another(monkeypatch):
    invoke(f"{RUN} --set jobs.a.config.fails=true --set jobs.b.config.fails=true", code=1)
    read_failures = JobFolder.final_failures
    monkeypatch.setattr(  # job b was only interrupted
        JobFolder, "final_failures", lambda folder: read_failures(folder) if folder.job.name == "a" else {}
    )
    Path("own_steps.py").write_text(f"{ENTRY}# edited\n")
    assert "job b: own_steps.py" in invoke("resume run", code=1)


@pytest.mark.usefixtures("project")
def test_run_fails_if_latest_keeps_the_link_to_an_earlier_result(monkeypatch):
    def refuse(folder):
        raise PermissionError(folder)

    invoke(RUN)
    monkeypatch.setattr(latest, "_remove_links", refuse)
    assert "links to an earlier result" in invoke(f"{RUN} --set jobs.a.config.word=b", code=1)


def test_captured_secret_is_not_stored_in_an_object_store(monkeypatch):
    key = "made-up-0123456789"
    monkeypatch.setenv("LAB_API_KEY", key)
    with pytest.raises(ConfigError, match="holds the value of LAB_API_KEY"):
        warn_of_secrets([pickle.dumps(key)], "s3://bucket/run", "the function")
