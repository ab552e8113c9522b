"""A shell command as the function of a map, for ``tokenmill map``.

``command_context`` builds a ``ShellCommand`` on the submitting machine. It is pickled like any mapped
function, and called on a node for each item. The command's stdout is the item's result, and its stderr goes
to the log.
"""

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
from tokenmill.mapping.item_files import NODE_FOLDERS, ItemPaths
from tokenmill.mapping.live_output import LiveOutput
from tokenmill.mapping.placeholders import CommandTemplate
from tokenmill.mapping.records import STDOUT_LABEL
from tokenmill.mapping.shell_process import run_script
from tokenmill.mapping.signals import describe_exit
from tokenmill.run_folder.secrets import Redactor, secret_values
from tokenmill.run_folder.secrets.declared import run_redactor

WORD_MARK = re.compile(r"\{(TOKENMILL_WORD_\d+)\}")
"""Matches the marker that takes the place of a placeholder in ``ShellCommand.other_words``."""
_MAX_INLINE_BYTES = 1 << 15  # more stdout goes to a file, since a whole batch's results are held in memory
_TAIL_BYTES = 2000  # of stderr and stdout that the error of a failed command quotes
_REDACTED_BYTES = 1 << 16  # of stderr that are kept, so that a secret is still whole when it is redacted
_SIGNAL_SECONDS = 0.2  # pause after a command has died of a signal


class CommandResult(NamedTuple):
    """The result of a command that succeeded.

    Runs store it as a plain tuple, so new fields must be added at the end.
    """

    stdout: bytes
    path: str
    """The file that holds a large stdout, relative to the run folder. Empty if ``stdout`` holds it."""
    sha256: str
    """The checksum of the file at ``path``. Empty if there is no such file."""
    has_stderr: bool
    ended: float
    """The Unix time at which the command ended."""
    stamps: dict[str, tuple[int, int]]
    """The size and modification time of the command's files. A new result leaves this empty."""

    def read_stdout(self, run_url: str) -> Iterator[bytes]:
        """Yield the command's stdout in blocks.

        Raises:
            FormatError: after the last block, if the file that holds the output is damaged.
        """
        yield self.stdout
        if self.path:
            url = storage.join(run_url, self.path)
            digest = hashlib.sha256()
            with storage.open_input(url) as file:
                while block := file.read(1 << 20):
                    digest.update(block)
                    yield block
            if digest.hexdigest() != self.sha256:
                raise FormatError(
                    "the stored stdout of a command is damaged",
                    where=url,
                    fix="run the map again with another --run-dir",
                )


@dataclass(frozen=True, kw_only=True)
class ShellCommand:
    """A shell command with everything that it depends on.

    If any field changes, the map treats it as a different function.
    """

    template: CommandTemplate
    folder: str
    scripts: dict[str, str]
    """The SHA-256 of each script that the command names, by path."""
    other_words: tuple[str, ...]
    """The words of the command that may be paths of inputs or outputs."""
    variables: dict[str, str]
    needed_variables: tuple[str, ...]
    """Names of the secret variables that the caller had set. Their values must come from the node."""

    def __call__(self, item: Sequence[str]) -> tuple[object, ...]:
        """Run the command for one item, and return the fields of a ``CommandResult``.

        Raises:
            ItemError: the command failed, or cannot run on this node.
        """
        # The script reads each placeholder's value from an environment variable.
        environment = variables() | self.variables | self._fill_placeholders(item)
        self._check_node(environment)

        with _Capture() as capture:
            sinks = (capture.add_stdout, capture.add_stderr)
            exit_code = run_script(
                self.template.script, self.folder, environment, sinks, capture.live.flush, list_stop_signals()
            )
            capture.live.flush(is_last=True)
        if exit_code:
            died_of_signal = exit_code < 0 or exit_code > 128
            if died_of_signal:  # wait briefly, since SLURM may be about to signal the worker too
                time.sleep(_SIGNAL_SECONDS)
            # The command stays whole, since half of a secret would not be recognized and redacted.
            shown = self.template.show(item).encode(errors="backslashreplace")
            raise ItemError(f"{describe_exit(exit_code)} from {shown.decode()}", got=capture.describe())

        sha256 = capture.file.sha256 if capture.file else ""
        return bytes(capture.stdout), capture.path, sha256, bool(capture.stderr), time.time(), {}

    def list_item_paths(self, item: Sequence[str]) -> ItemPaths:
        """Return the words of an item's command that may be paths of files, other than its scripts."""
        values = self._fill_placeholders(item)
        marked = filter(WORD_MARK.search, self.other_words)
        own = [
            *values.values(),
            *(WORD_MARK.sub(lambda mark: values.get(mark[1], ""), word) for word in marked),
        ]
        shared = [word for word in self.list_shared_words() if not word.startswith(NODE_FOLDERS)]
        return ItemPaths(list(dict.fromkeys(own)), shared)

    def list_shared_words(self) -> list[str]:
        """Return the words that may be paths of data, and are the same for all items."""
        return [word for word in self.other_words if not WORD_MARK.search(word) and word not in self.scripts]

    def _fill_placeholders(self, item: Sequence[str]) -> dict[str, str]:
        return {name: placeholder.select(item) for name, placeholder in self.template.placeholders.items()}

    def _check_node(self, environment: dict[str, str]) -> None:
        """Raise ItemError if this node lacks the folder or a secret, or if a script has changed."""
        if not os.path.isdir(self.folder):
            raise ItemError(
                f"the working folder {self.folder} does not exist on this node; "
                "start the map in a folder that the nodes share"
            )
        for name in self.needed_variables:
            if name not in environment:
                raise ItemError(f"${name} is not set in the task; add it to `secrets` in the site's file")
        for path, stamp in _read_stamps(self.scripts).items():
            if _hash_script(os.path.abspath(path), stamp) != self.scripts[path]:
                raise ItemError(f"the script {path!r} has changed since the map started")


@functools.cache
def _hash_script(path: str, stamp: tuple[int, int]) -> str:
    """Return a script's SHA-256. ``stamp`` is only a cache key, so an edited file is hashed again."""
    return storage.sha256_of(path)


def _read_stamps(words: Iterable[str]) -> dict[str, tuple[int, int]]:
    """Return the size and modification time of each word that names a file."""
    stamps = {}
    for word in filter(os.path.isfile, set(words)):
        with contextlib.suppress(OSError):  # another item's command may have just removed the file
            status = os.stat(word)
            stamps[word] = (status.st_size, status.st_mtime_ns)
    return stamps


def _shorten_stderr(stderr: bytes) -> bytes:
    """Return the end of a long stderr. It is redacted first, since half of a secret is not recognized."""
    if len(stderr) <= _TAIL_BYTES:
        return stderr
    redactor = Redactor(secret_values(variables())) | run_redactor(current_run_url())
    redacted = os.fsencode(redactor.text(os.fsdecode(stderr)))
    if len(redacted) <= _TAIL_BYTES:
        return redacted
    # Drop the first line, which may be cut. If there is no other line, drop only its first word.
    tail = redacted[-_TAIL_BYTES - 1 :]
    separator = b"\n" if b"\n" in tail.rstrip() else None
    return b"... " + b"".join(tail.split(separator, 1)[1:])


class _Capture(contextlib.ExitStack):
    """Captures the output of one command.

    Stdout is kept in memory, and moves to a file once it is large. Stderr goes to the log, and its end is
    kept for an error message.
    """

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
        """Move the buffered stdout to its file, creating the file on the first call."""
        if self.file is None:
            name = os.urandom(12).hex()
            self.path = f"stdout/{name[:2]}/{name[2:]}"
            self.file = self.enter_context(storage.create(storage.join(current_run_url(), self.path)))
        self.file.write(bytes(self.stdout))
        self.stdout.clear()

    def add_stderr(self, data: bytes) -> None:
        sys.stderr.buffer.write(data)
        self.stderr = (self.stderr + data)[-_REDACTED_BYTES:]

    def describe(self) -> str:
        """Return the end of a failed command's stderr, followed by its stdout or the file that holds it."""
        tail = _shorten_stderr(self.stderr)
        if len(self.stdout) > _TAIL_BYTES:
            with self:  # closes the file again
                self._spill()
        stdout = os.fsencode(f"stored in {self.file.url}") if self.file else bytes(self.stdout)
        parts = [tail.rstrip(), STDOUT_LABEL.encode() + stdout if stdout else b""]
        return b"\n".join(parts).strip().decode(errors="backslashreplace")
