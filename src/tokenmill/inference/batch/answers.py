"""Store a shard's answers, so that a retry of the shard does not generate them again.

``batch.shard`` records each answer here as it arrives. Answers go to a temporary file, from which this
attempt reads them back by row, and to a journal, from which later attempts resume:

    progress/written/<shard>/<attempt>-<number>.jsonl     a line for each answer: SHA-256, answer

On a file system, an attempt appends each answer to its journal file immediately, so a killed process loses
none. In an object store, a new file is written every few seconds. Memory use is eight bytes per row. Failures
are not written to the journal, so the next attempt retries those rows.
"""

import hashlib
import json
import tempfile
import time
from array import array
from collections.abc import Mapping
from typing import Any, BinaryIO, Self

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Task

_SYNC_SECONDS = 2.0
"""Interval between syncs to disk, or uploads to an object store."""
_UNKNOWN = -1
"""Offset of a row that has no stored answer."""


class Answers:
    """The answers to a shard's rows, as a context manager.

    Entering loads the answers of earlier attempts, and leaving flushes the journal.
    """

    def __init__(self, task: Task) -> None:
        self._folder = storage.join(task.progress_url, "written", task.shard_name)
        self._task = task
        self._spool: BinaryIO = tempfile.TemporaryFile()  # noqa: SIM115 - closed with the block
        self._offsets = array("q")
        self._can_append = storage.is_local(self._folder)
        self._file: storage.OutputFile | None = None
        self._lines: list[bytes] = []
        self._num_files = 0
        self._synced_at = time.monotonic()

    def __enter__(self) -> Self:
        for name in storage.list_names(self._folder):
            self._load_journal(name)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        self._flush(is_due=True)
        if self._file is not None:
            self._file.close()
        self._spool.close()

    def get(self, row: int, digest: str) -> Mapping[str, Any] | None:
        """Return the stored answer of a row, or None if there is none for the request with this digest."""
        if row >= len(self._offsets) or self._offsets[row] == _UNKNOWN:
            return None
        self._spool.seek(self._offsets[row])
        record: dict[str, Any] = json.loads(self._spool.readline())
        return record["answer"] if record["digest"] == digest else None

    def add(self, row: int, digest: str, answer: Mapping[str, Any]) -> None:
        """Record an answer or a failure."""
        line = storage.dump_json({"row": row, "digest": digest, "answer": answer})
        self._index(row, line)
        if "reason" not in answer:  # only a failure has a reason
            self._lines.append(b" ".join([_checksum(line), line]))
            self._flush(is_due=time.monotonic() - self._synced_at >= _SYNC_SECONDS)

    def _index(self, row: int, line: bytes) -> None:
        """Append a record to the temporary file, and remember its offset for the row."""
        self._offsets.extend([_UNKNOWN] * (row + 1 - len(self._offsets)))
        self._offsets[row] = self._spool.seek(0, 2)  # 2 is SEEK_END
        self._spool.write(line)

    def _flush(self, *, is_due: bool) -> None:
        """Write the pending answers to the journal.

        On a file system they are appended at once, and synced to disk if ``is_due`` is set. In an object
        store they are uploaded only if ``is_due`` is set.
        """
        if not self._lines or not (self._can_append or is_due):
            return
        data = b"".join(self._lines)
        self._lines = []
        if self._can_append:
            self._file = self._file or storage.create(self._next_url())
            self._file.write(data)
            self._file.show(durable=is_due)
        else:
            storage.write_atomic(self._next_url(), data)
        if is_due:
            self._synced_at = time.monotonic()

    def _next_url(self) -> str:
        self._num_files += 1
        return storage.join(self._folder, f"{self._task.attempt}-{self._num_files:06d}.jsonl")

    def _load_journal(self, name: str) -> None:
        """Load a journal file of an earlier attempt. Damaged lines are skipped with a warning."""
        num_damaged = 0
        with storage.open_input(storage.join(self._folder, name)) as file:
            for stored in file:
                checksum, _, line = stored.partition(b" ")
                if checksum == _checksum(line):
                    self._index(json.loads(line)["row"], line)
                else:
                    num_damaged += 1
        if num_damaged:
            self._task.log.warning(
                "%s: %d answers are damaged and will be generated again", name, num_damaged
            )


def _checksum(line: bytes) -> bytes:
    return hashlib.sha256(line).hexdigest()[:16].encode()
