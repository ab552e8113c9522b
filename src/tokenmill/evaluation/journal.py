"""Journal of a shard's records that survives a failed attempt, so that no item is scored twice.

    progress/scored/<shard>/<attempt>-<rank>-<number>.jsonl     a line for each record: key, SHA-256, record

On a file system each attempt appends to one file, so a crash of the process loses no record. Object stores
cannot append: there, new records go to a new file every two seconds at first, later after 1 % of the elapsed
time, so that a shard leaves hundreds of files rather than thousands.
"""

import hashlib
import json
import time
from collections.abc import Callable
from typing import Self

from tokenmill import storage
from tokenmill.evaluation.metrics import Record
from tokenmill.run_folder.jobs.job import Task

__all__ = ["Journal"]

FOLDER = "scored"
"""Name of the folder below a job's progress."""
_MIN_FLUSH_SECONDS = 2.0
_TIME_FRACTION = 0.01


class Journal:
    """Record log of a shard; as a context manager it flushes on exit, also after an error.

    Args:
        task: this attempt.
        key: digest of the settings that determine a record; records under another key are ignored.
        clock: time source in seconds.
    """

    def __init__(self, task: Task, key: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._folder = storage.join(task.progress_url, FOLDER, task.shard_name)
        self._attempt, self._rank, self._log = task.attempt, task.rank, task.log
        self._key = key.encode()
        self._clock = clock
        self._can_append = storage.is_local(self._folder)
        self._file: storage.OutputFile | None = None
        self._started = self._written_at = clock()
        self._sync_seconds = 0.0
        self._lines: list[bytes] = []
        self._number = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._write()
        if self._file is not None:
            self._file.close()

    def read(self) -> list[Record]:
        """Records of earlier attempts; damaged ones are logged and skipped."""
        records: list[Record] = []
        for name in sorted(storage.list_names(self._folder)):
            # Skip this attempt's files: ranks start at different times, and all must read the same.
            attempt, *rest = name.rsplit("-", 2)
            if attempt == self._attempt:
                self._number += rest[:1] == [str(self._rank)]  # continue this rank's file numbering
                continue
            num_damaged = 0
            for line in storage.read_bytes(storage.join(self._folder, name)).split(b"\n"):
                key, digest, data = (*line.split(b" ", 2), b"", b"")[:3]
                if digest != _digest(key, data):
                    num_damaged += bool(line)
                elif key == self._key:
                    records.append(json.loads(data))
            if num_damaged:
                self._log.warning("%s is damaged, %d of its records are made again", name, num_damaged)
        return records

    def add(self, record: Record) -> None:
        """Append a record; in an object store it may be lost if the process dies within the next seconds."""
        data = storage.dump_json(record)
        self._lines.append(b" ".join([self._key, _digest(self._key, data.rstrip(b"\n")), data]))
        now = self._clock()
        if self._can_append or now - self._written_at >= max(
            _MIN_FLUSH_SECONDS, _TIME_FRACTION * (now - self._started)
        ):
            self._write()

    def _write(self) -> None:
        data, self._lines = b"".join(self._lines), []
        if not data:
            return
        if not self._can_append:
            storage.write_atomic(self._next_url(), data, durable=False)
            self._written_at = self._clock()
            return
        self._file = self._file or storage.create(self._next_url())
        self._file.write(data)
        # a node failure loses unsynced data, so sync as often as the time budget allows
        began = self._clock()
        is_due = began - self._written_at >= self._sync_seconds / _TIME_FRACTION
        self._file.show(durable=is_due)
        if is_due:
            self._written_at = self._clock()
            self._sync_seconds = self._written_at - began

    def _next_url(self) -> str:
        self._number += 1
        return storage.join(self._folder, f"{self._attempt}-{self._rank}-{self._number - 1:06d}.jsonl")


def _digest(key: bytes, data: bytes) -> bytes:
    return hashlib.sha256(key + data).hexdigest().encode()
