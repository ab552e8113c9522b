"""Quote the lines of a failed job's log that its error message lacks.

These are the place in the user's code, and the last lines before the error, which may name broken files.
"""

import re
import sysconfig
import textwrap
from pathlib import Path

import tokenmill
from tokenmill.operations.report import log_tail
from tokenmill.run_folder.ledger import JobFolder

_NUM_READ_LINES = 300
_NUM_SHOWN_LINES = 3
_NUM_SHOWN_FRAMES = 3
_TRACEBACK_START = " ERROR Traceback (most recent call last):"
_FRAME = re.compile(r'^  File "(?P<path>[^"<][^"]*)", line \d+.*(\n    .*)?', re.MULTILINE)
"""Matches a frame of a traceback, with its line of code."""
_ROUTINE_LINE = re.compile(r" INFO (job \S+, shard \d+ of |outcome: )")
"""Matches the first and the last line of every attempt's log."""


def quote_failure_log(folder: JobFolder, shard: int) -> str:
    """Return the path and the relevant lines of the log of a shard's failure, or "" if it has no log."""
    attempts = [record for record in folder.read_shard_attempts(shard) if record.has_failed]
    if not attempts:
        return ""
    # In a gang, the rank at fault has the error. The other ranks have only lost their peer.
    attempt = max(attempts, key=lambda record: (not record.failure.is_peer_loss, record.sequence))
    url = folder.attempt_files.find_log(attempt.stored)
    lines = select_log_lines(folder.redactor.text(log_tail(url, _NUM_READ_LINES)))
    return "\n".join([f"  log: {url}", *(f"    | {line}" for line in lines)])


def select_log_lines(log: str) -> list[str]:
    """Return the last lines before a log's traceback, and the traceback's frames in the user's code."""
    before, _, traceback = log.partition(_TRACEBACK_START)
    lines = before.splitlines()
    if traceback:
        lines = lines[:-1]  # the time at the start of the traceback's first line
    lines = [line for line in lines if line.strip() and not _ROUTINE_LINE.search(line)]
    frames = [frame[0] for frame in _FRAME.finditer(traceback) if _is_user_code(Path(frame["path"]))]
    frame_lines = textwrap.dedent("\n".join(frames[-_NUM_SHOWN_FRAMES:])).splitlines()
    return [*lines[-_NUM_SHOWN_LINES:], *frame_lines]


def _is_user_code(path: Path) -> bool:
    """Return whether a file is outside of tokenmill, the standard library and the installed packages."""
    folders = (Path(tokenmill.__file__).parent, sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"))
    return not any(path.is_relative_to(folder) for folder in folders)
