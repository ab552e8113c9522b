"""A shell command as the function of a map."""

import contextlib
import functools
import hashlib
import os
import re
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tokenmill import storage
from tokenmill.base.environment import variables
from tokenmill.errors import FormatError, ItemError
from tokenmill.mapping.calls import current_run_url, list_stop_signals
from tokenmill.mapping.live_output import LiveOutput
from tokenmill.mapping.placeholders import CommandTemplate
from tokenmill.mapping.shell_process import run_script
from tokenmill.mapping.signals import describe_exit

__all__: list[str] = []

WORD_MARK = re.compile(r"\{(TOKENMILL_WORD_\d+)\}")
"""Stands for a placeholder in a path."""
_MAX_INLINE_BYTES = 1 << 15  # the results of a whole batch are held in memory
_TAIL_BYTES = 2000
_MAX_SHOWN_CHARACTERS = 200
_SIGNAL_SECONDS = 0.2


class CommandResult(NamedTuple):
    """The outcome of a command that has succeeded. Runs store it as a plain tuple, so only append fields."""

    stdout: bytes
    path: str
    """The file, relative to the run, that holds a large output instead."""
    sha256: str
    has_stderr: bool
    ended: float
    stamps: dict[str, tuple[int, int]]
    """Of the files that the command or the item names, when the command had ended."""

    def read_stdout(self, run_url: str) -> Iterator[bytes]:
        """Yield the output in blocks, and then raise FormatError if its file was damaged."""
        yield self.stdout
        if self.path:
            url = storage.join(run_url, self.path)
            digest = hashlib.sha256()
            with storage.open_input(url) as file:
                while block := file.read(1 << 20):
                    digest.update(block)
                    yield block
            if digest.hexdigest() != self.sha256:
                raise FormatError("a stored output is damaged", where=url, fix="choose another --run-dir")


@dataclass(frozen=True, kw_only=True)
class ShellCommand:
    """A command with all that it depends on, so that a change of any field makes it another function."""

    template: CommandTemplate
    folder: str
    scripts: dict[str, str]
    """Path -> SHA-256."""
    other_words: tuple[str, ...]
    """They may name inputs or outputs, so a changed file among them is only worth a warning."""
    variables: dict[str, str]
    needed_variables: tuple[str, ...]
    """Those that the caller had, but whose values must come from the node."""

    def __call__(self, item: Sequence[str]) -> tuple[object, ...]:
        """Return the fields of a ``CommandResult``, or raise ItemError."""
        words = {name: each.select(item) for name, each in self.template.placeholders.items()}
        environment = variables() | self.variables | words
        self._check_node(environment)
        with _Capture() as capture:
            sinks = (capture.add_stdout, capture.add_stderr)
            code = run_script(
                self.template.script, self.folder, environment, sinks, capture.live.flush, list_stop_signals()
            )
            capture.live.flush(is_last=True)
        if code:
            if code < 0 or code > 128:  # the worker may be about to get the same signal from SLURM
                time.sleep(_SIGNAL_SECONDS)
            shown = self.template.show(item)[:_MAX_SHOWN_CHARACTERS].encode(errors="backslashreplace")
            raise ItemError(f"{describe_exit(code)} from {shown.decode()}", got=capture.describe())
        sha256 = capture.file.sha256 if capture.file else ""
        paths = [WORD_MARK.sub(lambda mark: words.get(mark[1], ""), each) for each in self.other_words]
        stamps = read_stamps([*paths, *words.values()])
        return bytes(capture.stdout), capture.path, sha256, bool(capture.stderr), time.time(), stamps

    def _check_node(self, environment: dict[str, str]) -> None:
        if not os.path.isdir(self.folder):
            raise ItemError(f"this node lacks {self.folder}; start the map in a folder that the nodes share")
        for name in self.needed_variables:
            if name not in environment:
                raise ItemError(f"${name} is not set in the task; add it to `secrets` in the site's file")
        for path, stamp in read_stamps(self.scripts).items():
            if _hash_script(os.path.abspath(path), stamp) != self.scripts[path]:
                raise ItemError(f"{path!r} has changed since the map began")


@functools.cache
def _hash_script(path: str, stamp: tuple[int, int]) -> str:
    return storage.sha256_of(path)


def read_stamps(words: Iterable[str]) -> dict[str, tuple[int, int]]:
    """Return the size and modification time of each word that names a file."""
    stamps = {}
    for word in filter(os.path.isfile, set(words)):
        with contextlib.suppress(OSError):  # another item's command has removed it
            status = os.stat(word)
            stamps[word] = (status.st_size, status.st_mtime_ns)
    return stamps


class _Capture(contextlib.ExitStack):
    """The streams of one command: stdout moves into a file once it is large, and stderr goes to the log."""

    def __init__(self) -> None:
        super().__init__()
        self.stdout = bytearray()
        self.stderr = b""
        self.path = ""
        self.file: storage.OutputFile | None = None
        self.live = LiveOutput()

    def add_stdout(self, data: bytes) -> None:
        self.live.add(data)
        self.stdout += data
        if self.file or len(self.stdout) > _MAX_INLINE_BYTES:
            self._spill()

    def _spill(self) -> None:
        if self.file is None:
            name = os.urandom(12).hex()
            self.path = f"stdout/{name[:2]}/{name[2:]}"
            self.file = self.enter_context(storage.create(storage.join(current_run_url(), self.path)))
        self.file.write(bytes(self.stdout))
        self.stdout.clear()

    def add_stderr(self, data: bytes) -> None:
        sys.stderr.buffer.write(data)
        self.stderr = (self.stderr + data)[-_TAIL_BYTES - 1 :]

    def describe(self) -> str:
        """Return the end of stderr, and what has become of stdout, for a command that has failed."""
        tail = self.stderr
        if len(tail) > _TAIL_BYTES:  # a secret that is cut in two would not be recognized
            tail = b"... " + b"".join(tail.split(None, 1)[1:])
        if len(self.stdout) > _TAIL_BYTES:
            with self:
                self._spill()
        stdout = os.fsencode(f"stored in {self.file.url}") if self.file else bytes(self.stdout)
        parts = [tail.rstrip(), b"its stdout: " + stdout if stdout else b""]
        return b"\n".join(parts).strip().decode(errors="backslashreplace")
