"""Writes the output of one rank of a submitted script to the attempt's log and to ``RUN/JOB.out``.

That file takes the place of the output file of sbatch. The most recent line is also reported as the task's
status.
"""

import contextlib
import math
import time

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.run_folder.files.logs import RunLog
from tokenmill.run_folder.jobs.job import Task
from tokenmill.storage.beneath import open_unless_link

_MAX_LINE_BYTES = 1 << 20
_TAIL_CHARACTERS = 2000
_MAX_STATUS_CHARACTERS = 200
_STATUS_SECONDS = 10.0


def locate_output(run_url: str, job: str) -> str:
    """Return the URL of the file to which every attempt appends the output of the job's first node."""
    return storage.join(run_url, f"{job}.out")


def _open_output(task: Task) -> RunLog | None:
    """Open the job's output file, or warn and return None if what it already holds cannot be read."""
    url = locate_output(task.run_url, task.job.name)
    try:
        return RunLog(task.run_url, url, may_exist=True)
    except (OSError, InputError, StorageError) as error:
        task.log.warning(
            "%s cannot be continued, so this attempt's output is only in its log: %s", url, error
        )
        return None


class ScriptOutput:
    """Receives the bytes that one rank prints.

    Only the ranks of the first node append to the output file, because appends from several nodes lose lines
    on NFS.
    """

    def __init__(self, task: Task, *, is_on_first_node: bool) -> None:
        self._task = task
        # Open the file before the script starts. A request to an object store would block the script's pipe.
        self._file = _open_output(task) if is_on_first_node else None
        self._pending = bytearray()
        self._reported_at = -math.inf
        self.tail = ""
        """The end of the output so far."""

    def add(self, data: bytes) -> None:
        """Buffer the output, and write its complete lines.

        An incomplete line is held back unless it is very long, since a split secret would escape redaction.
        """
        self._task.signs += 1  # output counts as progress for hang detection
        self._pending += data
        end = max(self._pending.rfind(b"\n"), self._pending.rfind(b"\r")) + 1
        if len(self._pending) > _MAX_LINE_BYTES:
            end = len(self._pending)
        if end:
            self._write(self._task.redact(self._pending[:end].decode(errors="backslashreplace")))
            del self._pending[:end]

    def close(self) -> None:
        """Write the last line, if it did not end with a newline, and close the output file."""
        if self._pending:
            self.add(b"\n")
        if self._file is not None:
            self._file.close()

    def _write(self, text: str) -> None:
        """Write text to the log and the output file, and now and then report its last line as status."""
        task = self._task
        self.tail = (self.tail + text)[-_TAIL_CHARACTERS:]
        task.log.info("%s", text.removesuffix("\n"))
        # A full disk must not end a training run whose checkpoints are written elsewhere.
        with contextlib.suppress(OSError, StorageError):
            self._append_to_file(text)
            if text.strip() and time.monotonic() > self._reported_at + _STATUS_SECONDS:
                self._reported_at = time.monotonic()
                task.tell(text.strip().splitlines()[-1][:_MAX_STATUS_CHARACTERS])

    def _append_to_file(self, text: str) -> None:
        if self._file is None:
            return
        # Close the file each time, because only then does NFS show the text to other nodes.
        with open(self._file.path, "ab", buffering=0, opener=open_unless_link) as file:
            file.write(text.encode())
