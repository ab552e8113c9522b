"""Read and write the records and logs of a job's attempts.

Each record and log starts as a single file. Once its shard is done, it may be *folded* into a ZIP archive
(see ``files.archives``). Files are organized by *group*, which is a thousand consecutive shards.
``JobFolder`` accesses them through ``AttemptFiles``, which looks in both places.
"""

import itertools
import json
from collections.abc import Callable, Iterator, Mapping, Set
from typing import Any

from tokenmill import storage
from tokenmill.errors import StorageError
from tokenmill.run_folder.evidence.records import (
    AttemptFailure,
    read_records,
    since_progress,
)
from tokenmill.run_folder.files.archives import Archives, kept_members, members, read_file, read_present
from tokenmill.run_folder.files.layout import PER_GROUP, FileLayout, group_name, is_numbered, number_of
from tokenmill.run_folder.quota.journals import JournalWriter

_RECORDS = "attempts"
_LOGS = "logs"


class AttemptFiles:
    """Reads, writes and archives the files in a job's folders ``attempts/`` and ``logs/``."""

    def __init__(self, layout: FileLayout) -> None:
        self._layout = layout
        self._url = layout.url
        self._archives = Archives(layout.url)
        self.journal: JournalWriter | None = None
        """The pool's journal if this process is a worker of a pool, and otherwise None."""

    def write(self, record: Mapping[str, Any]) -> None:
        """Write or rewrite an attempt's record.

        Failures and stops are written durably, except for a rank that died only because it lost its peers.
        """
        url = self.record_url(record["shard"], record["attempt"], record["rank"])
        durable = record["outcome"] not in ("running", "done", "late")
        if record["outcome"] == "lost" and AttemptFailure.from_json(record).is_peer_loss:
            durable = False  # possibly one of thousands of ranks that only lost the rank at fault
        storage.write_atomic(url, storage.dump_json(dict(record)), durable=durable)
        self.add_to_journal(record)

    def add_to_journal(self, record: Mapping[str, Any]) -> None:
        """Copy a record to the pool's journal, if there is one."""
        if self.journal:
            self.journal.append(record)

    def record_url(self, shard: int, attempt: str, rank: int) -> str:
        """Return the URL to which one rank's record of an attempt is written."""
        return storage.join(self._url, self.record_path(shard, attempt, rank))

    def record_path(self, shard: int, attempt: str, rank: int) -> str:
        """Return the path in the job's folder to which one rank's record of an attempt is written."""
        return self._layout.rank_path(_RECORDS, f"{shard:05d}.{attempt}.rank{rank}.json", attempt, rank)

    def read_one(self, path: str) -> dict[str, Any] | None:
        """Return the attempt record that was written to ``path``, even if it is now in an archive.

        Returns None if the record is missing.
        """
        for _, data in read_present(self._url, [path]):  # yields nothing if the file is gone
            return self._parse(path, data)
        archived = read_file(self._archives.find(group_name(number_of(path) // PER_GROUP), path))
        return None if archived is None else self._parse(path, archived)

    def log_path(self, shard: int, attempt: str, rank: int) -> str:
        """Return the path in the job's folder to which one rank's log of an attempt is written."""
        rank_suffix = f".rank{rank}" if rank else ""
        name = f"{shard:05d}.{attempt}{rank_suffix}.log"
        return self._layout.rank_path(_LOGS, name, attempt, rank)

    def find_log(self, record: Mapping[str, Any]) -> str:
        """Return the current URL of an attempt's log, which may point into an archive."""
        path = self.log_path(record["shard"], record["attempt"], record["rank"])
        return self._archives.find(group_name(record["shard"] // PER_GROUP), path)

    def read(self, part: str = "") -> Iterator[dict[str, Any]]:
        """Yield the records with ``part`` in their file name, in any order.

        If ``part`` names a shard, as in ``00007.``, only the files of that shard's group are listed.
        """
        shard, dot, _ = part.partition(".")
        is_shard = bool(dot) and shard.isdigit()

        def is_wanted(path: str) -> bool:
            name = path.rpartition("/")[2]
            return name.startswith(part) or (not is_shard and f".{part}" in name)

        group = int(shard) // PER_GROUP if is_shard else None
        return (record for _, record in self._records(is_wanted, group, set()))

    def read_ranks(self, attempt: str) -> list[dict[str, Any]]:
        """Return all ranks' records of one attempt of an unfinished gang, sorted by rank.

        The folders of the gang's other attempts are not listed.
        """
        names = storage.list_names(storage.join(self._url, _RECORDS))
        paths = [f"{_RECORDS}/{name}" for name in names if f".{attempt}." in name and is_numbered(name)]
        # The high ranks of a large gang write into a subfolder that is named after the attempt.
        if attempt in names:
            in_subfolder = storage.list_names(storage.join(self._url, _RECORDS, attempt))
            paths += [f"{_RECORDS}/{attempt}/{name}" for name in in_subfolder if is_numbered(name)]
        records = (self._parse(path, data) for path, data in read_present(self._url, paths))
        return sorted(records, key=lambda record: record["rank"])

    def read_recent(
        self, part: str, launch_number: Callable[[str], int] | None = None
    ) -> list[dict[str, Any]]:
        """Return an unfinished gang's records for ``JobFolder.recent_attempts``, by attempt and rank.

        All ranks are read only for attempts that are running or still count against the retry limits. Other
        attempts contribute one record.
        """
        one_per_attempt = read_records(self._read_one_rank(), launch_number)
        counted_attempts = {record.attempt for record in since_progress(one_per_attempt)}
        records: list[dict[str, Any]] = []
        for record in one_per_attempt:
            if part not in f"{record.shard:05d}.{record.attempt}.":
                continue
            needs_all_ranks = record.outcome == "running" or record.attempt in counted_attempts
            records += self.read_ranks(record.attempt) if needs_all_ranks else [dict(record.stored)]
        return records

    def _read_one_rank(self) -> list[dict[str, Any]]:
        """Return one record of each attempt of an unfinished gang, which is rank 0's if it has one."""
        path_by_attempt: dict[str, str] = {}
        for name in storage.list_names(storage.join(self._url, _RECORDS)):
            if is_numbered(name):
                attempt = name.split(".")[1]  # the name is SHARD.ATTEMPT.rankN.json
                path_by_attempt.setdefault(attempt, f"{_RECORDS}/{name}")
        return [self._parse(path, data) for path, data in read_present(self._url, path_by_attempt.values())]

    def read_new(
        self, ended: set[str], *, only_rank0: bool = False, skipped: Set[str] = frozenset()
    ) -> Iterator[dict[str, Any]]:
        """Yield the records that are new or were still running in the previous call.

        Args:
            ended: the caller's state between calls. The paths of ended records are added to it, and skipped
                later.
            only_rank0: read only rank 0's records of a gang. The folders of higher ranks are not even listed.
            skipped: paths to leave out of this call.
        """
        suffix = ".rank0.json" if only_rank0 else ""

        def is_wanted(path: str) -> bool:
            return path.endswith(suffix) and path not in ended and path not in skipped

        for path, record in self._records(is_wanted, None, ended, only_top=only_rank0):
            yield record
            if record["outcome"] != "running":
                ended.add(path)

    def _records(
        self,
        is_wanted: Callable[[str], bool],
        group: int | None,
        exhausted: set[str],
        *,
        only_top: bool = False,
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield the path and content of the wanted records, first from single files, then from archives.

        An archive whose wanted records have all ended is added to ``exhausted``, and archives in that set are
        skipped. With ``only_top``, subfolders of ``attempts/`` are not listed.
        """
        # The records that are still files of their own.
        seen_paths: set[str] = set()
        if only_top:
            paths = [f"{_RECORDS}/{name}" for name in storage.list_names(storage.join(self._url, _RECORDS))]
        else:
            paths = self._layout.paths(_RECORDS, group)
        for path, data in read_present(self._url, filter(is_wanted, paths)):
            seen_paths.add(path)
            yield path, self._parse(path, data)

        # The archived records, newest archive first. The first copy of a record that is found counts.
        keys = self._archives.groups() if group is None else [group_name(group)]
        archive_urls = (url for key in keys for url in self._archives.urls(key) if url not in exhausted)
        may_use_cache = group is None and not only_top
        for url in archive_urls:
            files = kept_members(url, _RECORDS) if may_use_cache else None
            if files is None:
                files = members(url, lambda path: path.startswith(_RECORDS) and is_wanted(path))
            records = {path: self._parse(path, data) for path, data in files if is_wanted(path)}
            yield from ((path, record) for path, record in records.items() if path not in seen_paths)
            seen_paths.update(records)
            if all(record["outcome"] != "running" for record in records.values()):
                exhausted.add(url)

    def _parse(self, path: str, data: bytes) -> dict[str, Any]:
        try:
            return dict(json.loads(data))
        except ValueError as error:
            where = storage.join(self._url, path)
            fix = "remove the file and run again"
            raise StorageError(
                "the record of an attempt is not JSON", where=where, got=str(error), fix=fix
            ) from error

    def has_begun(self, launch: str) -> bool:
        """Return whether any task of a launch has started an attempt."""
        if any(f".{launch}-" in name for name in storage.list_names(storage.join(self._url, _RECORDS))):
            return True  # without listing the folders of a large gang's attempts
        unarchived_paths = self._layout.paths(_RECORDS)
        return any(f".{launch}-" in path for path in unarchived_paths) or any(self.read(f"{launch}-"))

    def attempted_shards(self, group: int) -> set[int]:
        """Return the shards, among a group of 1,000, that have an attempt record outside the archives.

        This includes all attempted shards that are unfinished, since their records are never archived.
        """
        return set(map(number_of, self._layout.paths(_RECORDS, group)))

    def num_single(self) -> int:
        """Return the number of attempt records that have not been moved into an archive."""
        return len(self._layout.paths(_RECORDS))

    def fold(self, group: int, done: Set[int], *, has_ended: bool) -> int:
        """Archive the records and logs of the ``done`` shards in a group of 1,000, and count the files.

        Unless all tasks have ended (``has_ended``), attempts that seem to be running are skipped, since they
        may still write.
        """
        # List the logs first. An attempt writes its record before its log, so each listed log has a record.
        logs = [path for path in self._layout.paths(_LOGS, group) if number_of(path) in done]
        record_paths = [path for path in self._layout.paths(_RECORDS, group) if number_of(path) in done]
        record_files = list(read_present(self._url, record_paths))
        if not has_ended:
            records = ((path, self._parse(path, data)) for path, data in record_files)
            running = {path: record for path, record in records if record["outcome"] == "running"}
            record_files = [(path, data) for path, data in record_files if path not in running]
            running_logs = {
                self.log_path(record["shard"], record["attempt"], record["rank"])
                for record in running.values()
            }
            logs = [path for path in logs if path not in running_logs]
        return self._archives.fold(
            group_name(group), itertools.chain(record_files, read_present(self._url, logs))
        )
