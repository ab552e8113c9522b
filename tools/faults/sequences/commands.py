"""Gives commands for ``faults/sequences`` in this process, and follows each fix that they print."""

import contextlib
import os
import re
import shlex
import shutil
import signal
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tools.lib import injection
from tools.lib.command_cache import read_options_once
from typer.testing import CliRunner, Result

from tokenmill.cli import app
from tokenmill.run_folder.holds import release_command_holds

MAX_FIXES = 4
"""Several refusals may stand before one command, such as an unfinished parent and a removal."""
_FIX = re.compile(r"^\s*fix: (.*)", re.MULTILINE)
_TYPED = re.compile(r"\b(?:tokenmill|rm) [^;`(]+")
_ADDED_FLAG = re.compile(r"to [^;]*, add (--[\w-]+)(?:;|$)")
_NEXT_ALTERNATIVE = re.compile(r"; (?=or |for |to )")
_OTHER_SEED = 99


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
        num_interrupted: the number of commands that Ctrl-C has ended.
    """

    def __init__(self) -> None:
        self.history: list[str] = []
        self.fixes = Counter[str]()
        self.num_interrupted = 0
        self._interrupts = False
        self._actions: dict[str, Callable[[], None]] = {}
        sys.addaudithook(self._on_event)
        read_options_once()

    @contextlib.contextmanager
    def on_a_copy(self) -> Iterator[None]:
        """Undo all that the block does to the projects, unless it fails. The copy has the same paths."""
        project = Path.cwd()
        home = project.parent
        num_commands = len(self.history)
        self.history.append("# on a copy")
        with tempfile.TemporaryDirectory(dir=home.parent) as folder, self.interrupting(False):
            kept = home.rename(Path(folder, "kept"))
            shutil.copytree(kept, home, symlinks=True)
            os.chdir(project)
            yield
            shutil.rmtree(home)
            kept.rename(home)
            os.chdir(project)
        del self.history[num_commands:]

    def attempt(self, line: str) -> Result:
        """Give a command once."""
        self.history.append(f"tokenmill {line}")
        words = shlex.split(line)
        if words[0] in ("run", "resume", "repeat", "evaluate"):
            words += ["--executor", "local"]
        if words[0] == "remove":
            words += ["--processes", "1"]
        result = CliRunner().invoke(app, words, env={"COLUMNS": "1000"})
        release_command_holds()  # as at the end of its process
        if result.exit_code == 128 + signal.SIGINT:
            self.num_interrupted += 1
        return result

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
                if added := _ADDED_FLAG.match(fix):
                    line += f" {added[1]}"
                    self.fixes["a flag for the same command"] += 1
                    continue
                # The sequence goes on with the first alternative that is a command.
                chosen, *others = sorted(
                    _NEXT_ALTERNATIVE.split(fix), key=lambda each: not _TYPED.search(each)
                )
                for alternative in others:
                    self._try_alternative(line, fix, alternative)
                for part in chosen.split("; then "):
                    self._follow(part, result.output)
        raise SequenceError(f"the fixes have no end: {followed}")

    def _try_alternative(self, line: str, fix: str, alternative: str) -> None:
        with self.on_a_copy():
            if alternative == "resume without --set":
                self._follow(f"tokenmill {line.partition(' --set ')[0]}", fix)
            else:
                self._follow(alternative.partition(". ")[0].replace("=OTHER", f"={_OTHER_SEED}"), fix)
                again = self.attempt(line)
                require(fix not in again.output, f"the refusal stays after: {alternative}")
                if again.exit_code:
                    self.give(line)
        self.fixes["of these, further alternatives"] += 1

    def _follow(self, fix: str, output: str) -> None:
        typed = _TYPED.search(fix)
        if typed is None:
            raise SequenceError(f"the fix cannot be typed:\n{output[-1500:]}")
        require(len(_TYPED.findall(fix)) == 1, f"a command of this fix would not be run: {fix}")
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

    @contextlib.contextmanager
    def before_folder(self, path: str, action: Callable[[], None]) -> Iterator[None]:
        """Call an action just before the block makes a folder whose path contains ``path``."""
        self._actions[path] = action
        yield
        require(self._actions.pop(path, None) is None, f"no folder {path} was made")

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.mkdir":
            for path in [path for path in self._actions if path in str(arguments[0])]:
                self._actions.pop(path)()
        if self._interrupts and event == "os.mkdir" and "/progress/step-" in str(arguments[0]):
            self._interrupts = False
            injection.act(signal.pthread_kill, threading.main_thread().ident or 0, signal.SIGINT)
