"""Journals of attempts, which let ``status`` read one file per node instead of one per attempt.

Each worker pool has one journal::

    heartbeats/<launch>/128.journal.jsonl   a line whenever a worker of that pool starts or ends an attempt

A journal is only a copy of the times and sizes in ``attempts/``, and no decision depends on it. For a
failure, the original record is always read, since the driver and ``resume`` rewrite it. A node that crashes
may lose the attempts that started since its last heartbeat.
"""

import contextlib
import json
import os
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.archives import TASKS, Archives, members
from tokenmill.run_folder.files.heartbeats import POOL_ENDING
from tokenmill.storage import local

ENDING = ".journal.jsonl"
_KEYS = (
    *("shard", "attempt", "rank", "launch", "task", "host", "scheduler_id", "pid"),
    *("outcome", "started", "seconds", "cpu_seconds", "max_rss_bytes"),
)


class JournalWriter:
    """Appends to a pool's journal. The workers inherit it, and their lines do not mix on one node."""

    def __init__(self, job_url: str, launch: str, first_task: int) -> None:
        self._path = str(storage.local_path(job_url) / "heartbeats" / launch / f"{first_task}{ENDING}")
        self._descriptor: int | None = None
        with contextlib.suppress(OSError):  # without a journal, readers fall back to the records
            # A pool that SLURM has requeued continues its journal. If it has a heartbeat file but no
            # journal, it has abandoned the journal and must not start a new one.
            heartbeat_path = self._path.removesuffix(ENDING) + POOL_ENDING
            if not os.path.exists(self._path) and not os.path.exists(heartbeat_path):
                os.close(local.create(self._path))
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW)

    def append(self, record: Mapping[str, Any]) -> None:
        """Append a line with the current state of an attempt."""
        if self._descriptor is None:
            return
        line = storage.dump_json({key: record[key] for key in _KEYS if key in record})
        with contextlib.suppress(OSError):
            if os.write(self._descriptor, line) == len(line):
                return
        self._abandon()

    def flush(self) -> None:
        """Send the lines to the file server, where other hosts see them."""
        try:
            if self._descriptor is not None:
                os.fsync(self._descriptor)
        except OSError:
            self._abandon()

    def _abandon(self) -> None:
        """Delete the journal because it has a gap, for example after a full disk."""
        self._descriptor = None
        with contextlib.suppress(OSError):
            os.unlink(self._path)


class JournalReader:
    """Follows the journals of a job, and reads each line once.

    Attributes:
        records: the last line of each attempt, by shard and attempt name. The caller deletes the entries that
            it has counted.
    """

    def __init__(self, job_url: str) -> None:
        self._url = job_url
        self._offsets: dict[str, int] = {}
        self._archives: set[str] = set()
        self._folded: dict[str, set[str]] = {}
        """The names of each launch's heartbeat and journal files that are in archives."""
        self._is_damaged = False
        self.records: dict[tuple[int, str], AttemptRecord] = {}

    def update(self) -> dict[str, bool]:
        """Read the new journal lines.

        Returns, for each launch with heartbeats, whether the journals cover all of its tasks.
        """
        launches = storage.list_names(storage.join(self._url, "heartbeats"))
        names_by_launch = {
            launch: set(storage.list_names(storage.join(self._url, "heartbeats", launch)))
            for launch in launches
        }
        for launch, names in names_by_launch.items():
            for name in names:
                if name.endswith(ENDING):
                    self._follow(f"heartbeats/{launch}/{name}")
        # Read the archives second, so that a file which is archived meanwhile is not missed.
        self._read_folded()
        for launch, archived_names in self._folded.items():
            names_by_launch[launch] = names_by_launch.get(launch, set()) | archived_names
        return {launch: self._is_whole(names) for launch, names in names_by_launch.items() if names}

    def _is_whole(self, names: set[str]) -> bool:
        """Return whether every heartbeat file among ``names`` has a journal, and no journal is damaged."""
        return not self._is_damaged and all(name.partition(".")[0] + ENDING in names for name in names)

    def _follow(self, path: str) -> None:
        """Read the lines that were added to a journal since the last read. A missing file is skipped."""
        with contextlib.suppress(InputError), storage.open_input(storage.join(self._url, path)) as file:
            file.seek(self._offsets.get(path, 0))
            self._parse(path, file.read())

    def _read_folded(self) -> None:
        """Read the new lines of the journals in those archives that have not been read yet."""
        for url in sorted(set(Archives(self._url).urls(TASKS)) - self._archives):
            for path, data in members(url, lambda path: path.startswith("heartbeats/")):
                _, launch, name = path.split("/", 2)
                self._folded.setdefault(launch, set()).add(name)
                if name.endswith(ENDING):
                    self._parse(path, data[self._offsets.get(path, 0) :])
            self._archives.add(url)

    def _parse(self, path: str, data: bytes) -> None:
        """Parse the complete lines in new data from a journal, and advance its read offset past them."""
        whole_lines = data[: data.rfind(b"\n") + 1]
        self._offsets[path] = self._offsets.get(path, 0) + len(whole_lines)
        try:
            for line in whole_lines.splitlines():
                record = AttemptRecord(dict(json.loads(line)))
                self.records[record.shard, record.attempt] = record
        except (ValueError, KeyError, TypeError):  # a node that crashes may leave zeros
            self._is_damaged = True
