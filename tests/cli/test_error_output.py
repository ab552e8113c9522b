"""The place of a command's error in its output."""

import subprocess
import sys

import pytest

PROGRAM = """
import contextlib
import typer
from tokenmill.cli.command import show_errors
from tokenmill.errors import ConfigError

with contextlib.suppress(typer.Exit), show_errors(debug=False):
    print("the plan")
    raise ConfigError("the job can never start")
"""


@pytest.mark.not_quick
def test_error_follows_earlier_output_if_both_streams_go_to_one_file(monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], stderr=subprocess.STDOUT, text=True)
    assert output.splitlines() == ["the plan", "error: the job can never start"]


@pytest.mark.not_quick
def test_error_is_printed_without_a_traceback_if_stdout_is_closed():
    command = ["sh", "-c", '"$@" >&-', "sh", sys.executable, "-c", PROGRAM]
    result = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=False)
    assert result.stderr.splitlines() == ["error: the job can never start"]
