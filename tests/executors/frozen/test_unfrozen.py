"""A job runs again after a change of a file or an own package that no code snapshot holds."""

import hashlib
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.cli import app

ENTRY = """
from dataclasses import dataclass
from pathlib import Path

@dataclass(frozen=True, kw_only=True)
class Config:
    words_file: str
    trace_file: str

def run(config: Config, task) -> None:
    Path(__file__).with_name("large.txt").stat()
    with open(config.trace_file, "a") as file:
        file.write("x")
"""
RECIPE = """
name: words
inputs: {text: text.txt}
jobs:
  count:
    entry: own_words.run
    inputs: {text: text}
    config: {words_file: words.txt, trace_file: trace.txt}
"""


def install(source):
    """Write the files that ``pip install --target code .`` leaves."""
    Path("code/own_words.py").write_text(source)
    info = Path("code/own_words-1.0.dist-info")
    info.mkdir(exist_ok=True)
    (info / "METADATA").write_text("Name: own_words\nVersion: 1.0\n")
    (info / "direct_url.json").write_text('{"url": "file:///project", "dir_info": {}}')
    (info / "RECORD").write_text(f"own_words.py,sha256={hashlib.sha256(source.encode()).hexdigest()},1\n")


def count_executions(*flags, code=0):
    sys.modules.pop("own_words", None)
    done = CliRunner().invoke(app, ["run", "words.yaml", "--run-dir", "run", "--executor", "local", *flags])
    sys.modules.pop("own_words", None)
    assert done.exit_code == code, done.output
    assert flags or "finished work is kept" not in done.output
    return len(Path("trace.txt").read_text())


@pytest.mark.parametrize("changed", ["words.txt", "code/large.txt", "package", "unhashed"])
def test_job_runs_again_after_a_change_but_not_after_its_own_output(changed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("code").mkdir()
    files = {"words.yaml": RECIPE, "text.txt": "text", "words.txt": "a", "trace.txt": ""}
    files |= {"code/own_words.py": ENTRY, "code/large.txt": "a" * 2**21}
    for name, text in files.items():
        Path(name).write_text(text)
    if changed == "package":
        install(ENTRY)
    monkeypatch.syspath_prepend(tmp_path / "code")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "code"))
    if changed == "unhashed":
        monkeypatch.setattr("tokenmill.executors.frozen.unfrozen.is_large", lambda num_bytes: True)
    assert count_executions() == 1
    Path("words.txt").touch()
    if changed == "unhashed":
        assert count_executions(code=1) == count_executions("--keep-old-inputs") == 1
        assert count_executions("--use-new-inputs") == 2
        return
    assert count_executions() == 1
    if changed == "package":
        install(f"{ENTRY}# fixed\n")
    else:
        Path(changed).write_text(files[changed].replace("a", "b"))
    assert count_executions() == 2
