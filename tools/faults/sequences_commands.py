"""Gives commands for ``faults/sequences`` in this process, and follows each fix that they print."""

import contextlib
import os
import re
import shlex
import signal
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any

from typer.testing import CliRunner, Result

from tokenmill.cli import app

MAX_FIXES = 4
"""Several refusals may stand before one command, such as an unfinished parent and a removal."""
_FIX = re.compile(r"^\s*fix: (.*)", re.MULTILINE)
_TYPED = re.compile(r"\b(?:tokenmill|rm) [^;`(]+")


class SequenceError(Exception):
    """A promise is broken."""


def require(condition: object, text: str) -> None:
    """Raise ``SequenceError`` unless a condition holds."""
    if not condition:
        raise SequenceError(text)


class Terminal:
    """The command line.

    Attributes:
        history: the commands of the present sequence.
        fixes: the number of fixes that were run, by their command.
    """

    def __init__(self) -> None:
        self.history: list[str] = []
        self.fixes = Counter[str]()
        self._interrupts = False
        sys.addaudithook(self._on_event)

    def attempt(self, line: str) -> Result:
        """Give a command once."""
        self.history.append(f"tokenmill {line}")
        words = shlex.split(line)
        if words[0] in ("run", "resume", "repeat"):
            words += ["--executor", "local"]
        if words[0] == "remove":
            words += ["--processes", "1"]
        return CliRunner().invoke(app, words, env={"COLUMNS": "1000"})

    def give(self, line: str) -> Result:
        """Give a command until it succeeds, or is interrupted; its fix must end each refusal and warning."""
        followed: set[str] = set()
        for _ in range(MAX_FIXES):
            result = self.attempt(line)
            fixes = _FIX.findall(result.output)
            if result.exit_code in (0, 128 + signal.SIGINT) and not fixes:
                return result
            require(fixes and followed.isdisjoint(fixes), f"the command fails:\n{result.output[-1500:]}")
            followed.update(fixes)
            for fix in fixes:
                for part in fix.split("; then "):
                    self._follow(part, result.output)
        raise SequenceError(f"the fixes have no end: {followed}")

    def _follow(self, fix: str, output: str) -> None:
        typed = _TYPED.search(fix)
        if typed is None:
            raise SequenceError(f"the fix cannot be typed:\n{output[-1500:]}")
        program, _, rest = typed[0].partition(" ")
        if program == "rm":
            self.history.append(typed[0])
            os.remove(*shlex.split(rest))
        elif rest.startswith("logs "):  # it quotes the errors with their fixes
            program += " logs"
            require(self.attempt(rest).exit_code == 0, f"the fix fails: {fix}")
        else:
            program += f" {rest.split()[0]}"
            with self.interrupting(False):
                self.give(rest)
        self.fixes[program] += 1

    @contextlib.contextmanager
    def interrupting(self, is_on: bool) -> Iterator[None]:
        """Press Ctrl-C when a training first saves inside the block."""
        before = self._interrupts
        self._interrupts = is_on
        try:
            yield
        finally:
            self._interrupts = before

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._interrupts and event == "os.mkdir" and "/progress/step-" in str(arguments[0]):
            self._interrupts = False
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
