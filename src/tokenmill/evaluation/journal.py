"""A journal of a shard's evaluation records, so that a retry need not score an item again.

``evaluator`` adds each record as it is computed, and reads the records of earlier attempts at the start. Each
line holds a key, a SHA-256 checksum and a record:

    progress/scored/<shard>/<attempt>-<rank>-<number>.jsonl

On a file system, each attempt appends to one file, so a crash of the process loses no record. Object stores
cannot append. There, new records go to a new file every two seconds at first, and later at intervals of 1% of
the elapsed time, so that a shard leaves hundreds of files rather than thousands.
"""

import hashlib
import json
import time
from collections.abc import Callable
from typing import Self

from tokenmill import storage
from tokenmill.evaluation.metrics import Record
from tokenmill.run_folder.jobs.job import Task

FOLDER = "scored"
"""Name of the journals' folder inside a job's ``progress/`` folder."""
_MIN_FLUSH_SECONDS = 2.0
_TIME_FRACTION = 0.01
"""The flush interval as a share of the elapsed time, and the share of the time allowed for fsync."""


class Journal:
    """The record log of one shard. As a context manager, it flushes on exit, even after an error.

    Args:
        task: the task of this attempt.
        key: digest of the settings that determine a record. Records with another key are ignored.
        clock: time source in seconds.
    """

    def __init__(self, task: Task, key: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._folder = storage.join(task.progress_url, FOLDER, task.shard_name)
        self._attempt = task.attempt
        self._rank = task.rank
        self._log = task.log
        self._key = key.encode()
        self._clock = clock
        self._can_append = storage.is_local(self._folder)
        self._file: storage.OutputFile | None = None
        self._started_at = clock()
        self._saved_at = self._started_at  # the last upload to an object store, or the last fsync
        self._sync_seconds = 0.0  # how long the last fsync took
        self._buffered_lines: list[bytes] = []
        self._next_file_number = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._flush()
        if self._file is not None:
            self._file.close()

    def read(self) -> list[Record]:
        """Return the records of earlier attempts. Damaged records are skipped with a warning."""
        records: list[Record] = []
        for name in sorted(storage.list_names(self._folder)):
            attempt, *rank_and_number = name.rsplit("-", 2)
            # Skip this attempt's files: ranks start at different times, and all must read the same records.
            if attempt != self._attempt:
                records += self._read_file(name)
            elif rank_and_number and rank_and_number[0] == str(self._rank):
                self._next_file_number += 1  # continue this rank's file numbering
        return records

    def _read_file(self, name: str) -> list[Record]:
        """Return the intact records of one journal file that have this journal's key."""
        records: list[Record] = []
        num_damaged = 0
        for line in storage.read_bytes(storage.join(self._folder, name)).split(b"\n"):
            key, digest, data = (*line.split(b" ", 2), b"", b"")[:3]  # a short line is padded to three fields
            is_intact = digest == _digest(key, data)
            if is_intact and key == self._key:
                records.append(json.loads(data))
            elif line and not is_intact:
                num_damaged += 1
        if num_damaged:
            self._log.warning("%s is damaged, %d of its records are computed again", name, num_damaged)
        return records

    def add(self, record: Record) -> None:
        """Append a record to the journal.

        On an object store, the record is buffered, and is lost if the process dies before the next flush.
        """
        data = storage.dump_json(record)  # ends with a newline, which the checksum does not cover
        self._buffered_lines.append(b" ".join([self._key, _digest(self._key, data.rstrip(b"\n")), data]))
        now = self._clock()
        flush_seconds = max(_MIN_FLUSH_SECONDS, _TIME_FRACTION * (now - self._started_at))
        if self._can_append or now - self._saved_at >= flush_seconds:
            self._flush()

    def _flush(self) -> None:
        """Append the buffered lines to this rank's file, or write them to a new file on an object store."""
        data = b"".join(self._buffered_lines)
        self._buffered_lines = []
        if not data:
            return
        if not self._can_append:
            storage.write_atomic(self._take_next_url(), data, durable=False)
            self._saved_at = self._clock()
            return
        self._file = self._file or storage.create(self._take_next_url())
        self._file.write(data)
        # A node failure loses unsynced data. Sync as often as possible within 1% of the time.
        sync_start = self._clock()
        should_sync = sync_start - self._saved_at >= self._sync_seconds / _TIME_FRACTION
        self._file.show(durable=should_sync)
        if should_sync:
            self._saved_at = self._clock()
            self._sync_seconds = self._saved_at - sync_start

    def _take_next_url(self) -> str:
        number = self._next_file_number
        self._next_file_number += 1
        return storage.join(self._folder, f"{self._attempt}-{self._rank}-{number:06d}.jsonl")


def _digest(key: bytes, data: bytes) -> bytes:
    return hashlib.sha256(key + data).hexdigest().encode()
