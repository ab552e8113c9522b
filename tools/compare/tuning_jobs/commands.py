"""The guide's commands for tools.compare.tuning_jobs, each in a fork, so that torch is imported once."""

import contextlib
import multiprocessing
import os
import re
import shlex
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from multiprocessing.process import BaseProcess
from pathlib import Path

from tools.lib.manual_commands import read_commands, set_option
from tools.lib.program import ROOT

from tokenmill import cli

_MAX_SECONDS = 600
_STOP_SECONDS = 20


class CommandError(Exception):
    """A command is not in the guide, or has not ended as expected."""


def from_guide(page: str, pattern: str, *options: str, names: Mapping[str, str] | None = None) -> str:
    """Return a page's first command that matches, with other ``names`` of files and further options."""
    commands = read_commands((ROOT / f"docs/guide/{page}.md").read_text(encoding="utf-8"))
    written = next((each for each in commands if re.match(f"tokenmill {pattern}", each)), "")
    if not written:
        raise CommandError(f"docs/guide/{page}.md has no command like: tokenmill {pattern}")
    print(f"{page}.md: {written}")
    command = written.replace("$MODEL", "base")
    for old, new in (names or {}).items():
        if old not in command:
            raise CommandError(f"{old} is not in the command: {written}")
        command = command.replace(old, new)
    if re.match("tokenmill (run|evaluate) ", command):
        options = (*options, "--executor local")
    for option in options:
        command = set_option(command, option)
    return command


def _work(command: str, typed: Path, log: Path) -> None:
    os.dup2(os.open(typed, os.O_RDONLY), 0)
    for descriptor, path in ((1, log.with_suffix(".out")), (2, log)):
        os.dup2(os.open(path, os.O_WRONLY), descriptor)
    sys.stdin = os.fdopen(0, closefd=False)
    sys.argv = shlex.split(command)
    cli.main()


@contextlib.contextmanager
def _start(command: str, typed: str = "") -> Iterator[tuple[BaseProcess, Path]]:
    print(f"  $ {command}", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "command.err")
        for suffix, text in ((".in", typed), (".out", ""), (".err", "")):
            log.with_suffix(suffix).write_text(text)
        arguments = (command, log.with_suffix(".in"), log)
        process = multiprocessing.get_context("fork").Process(target=_work, args=arguments)
        process.start()
        try:
            yield process, log
        finally:
            process.terminate()
            process.join(_STOP_SECONDS)
            process.kill()
            process.join()
            with Path("commands.log").open("a") as file:
                file.write(f"$ {command}\n{_read_both(log)}\n")


def _read_both(log: Path) -> str:
    return log.with_suffix(".out").read_text() + log.read_text()


def run(command: str, typed: str = "", *, is_refused: bool = False) -> str:
    """Run a command to its end, and return its standard output, or the message of an expected refusal."""
    with _start(command, typed) as (process, log):
        process.join(_MAX_SECONDS)
        text = _read_both(log)
        if process.exitcode is None or bool(process.exitcode) != is_refused or "Traceback (most" in text:
            raise CommandError(f"exit code {process.exitcode}:\n{text[-2000:]}")
        return text if is_refused else log.with_suffix(".out").read_text()


@contextlib.contextmanager
def serve(model: str) -> Iterator[str]:
    """Serve a model on a free port, and yield the address of its API."""
    with _start(from_guide("serve", "serve", "--port 0", names={"runs/sft": model})) as (process, log):
        end = time.monotonic() + _MAX_SECONDS
        while not (address := re.search(r"http://127\.0\.0\.1:\d+/v1", _read_both(log))):
            process.join(0.1)
            if not process.is_alive() or time.monotonic() > end:
                raise CommandError(f"the server has not started:\n{_read_both(log)[-2000:]}")
        yield address[0]
