"""Store the commit records that mark a job's shards as done, and merge them into its manifest.

Each record starts as its own *loose* file. Once a thousand consecutive shards are done, their records are
*folded* into one file, called a *segment*. A *prefix* is the index of such a thousand::

    done/00003/03017.json    the commit record of one shard
    done/00003.jsonl         the records of shards 3000 to 3999, in order; takes precedence over loose files
    done/00004.jsonl         the last segment of a complete job; if it is short, its first line has the count

So resuming a job of a hundred thousand shards reads a hundred files. A task that wakes up late may publish
the record of a folded shard again. That record is ignored.
"""

import itertools
import json
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.run_folder.files.layout import PER_GROUP, parse_numbers
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.reporting.telemetry import Counters, Report

PER_SEGMENT = PER_GROUP
"""The number of shards whose commit records share a folder, and are later merged into one file."""
_ENDING = ".jsonl"
_COUNT_LINE_START = b'{"num_records": '
"""The start of the first line of a merged file that has fewer than ``PER_SEGMENT`` records."""


class Commits:
    """Commit records in ``url``, the folder ``done/`` of a job."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._parsed: dict[tuple[str, float | None], list[dict[str, Any]]] = {}
        """A cache of the segment that was read last, keyed by its URL and modification time."""

    def url_of(self, shard: int) -> str:
        """Return the URL that a shard's commit record has until it is merged with other records."""
        return storage.join(self.url, f"{shard // PER_SEGMENT:05d}", f"{shard:05d}.json")

    def segment_url(self, shard: int) -> str:
        """Return the URL of the file into which the commit records of a shard's thousand are merged."""
        return storage.join(self.url, f"{shard // PER_SEGMENT:05d}{_ENDING}")

    def publish(self, record: Mapping[str, Any]) -> bool:
        """Publish a shard's commit record. Returns False if another attempt committed the shard first.

        Until ``sync``, a machine crash may lose the whole record. The shard is then done again, which is
        safe because other jobs read only manifests.
        """
        url = self.url_of(record["shard"])
        data = storage.dump_json(dict(record))
        is_first = storage.publish_once(url, data, sync_name=False)
        if is_first and storage.is_local(url) and storage.exists(self.segment_url(record["shard"])):
            # The shard's group is already folded, so the missing loose file proves nothing. The segment
            # shows which attempt has won.
            storage.remove(url)
            return bool(self.read(record["shard"])["attempt"] == record["attempt"])
        return is_first

    def sync(self) -> None:
        """Make all records durable."""
        _, loose = self._layout()
        for prefix in loose:
            storage.sync_names(storage.join(self.url, f"{prefix:05d}"))

    def has(self, shard: int) -> bool:
        """Return whether a shard has a commit record."""
        return storage.exists(self.url_of(shard)) or storage.exists(self.segment_url(shard))

    def indices(self) -> set[int]:
        """Return the indices of the shards that are done."""
        folded, loose = self._layout()
        done = {shard for prefix in loose for shard in self._loose_shards(prefix)}
        may_have_been_folded = bool(loose) and (storage.is_local(self.url) or len(folded) + len(loose) > 1)
        if may_have_been_folded:  # by another process, while the loose files were listed
            folded, _ = self._layout()
        # Only the last segment can be short, so the others need not be opened.
        last_prefix = max(folded, default=0)
        for prefix in folded:
            first_shard = prefix * PER_SEGMENT
            size = _size_of(self.segment_url(first_shard)) if prefix == last_prefix else PER_SEGMENT
            done.update(range(first_shard, first_shard + size))
        return done

    def has_all(self, num_shards: int) -> bool:
        """Return whether all shards are done. The search stops at the first incomplete group of shards."""
        if num_shards > PER_SEGMENT:
            _, loose = self._layout()
            for prefix in loose:
                group_size = min(PER_SEGMENT, num_shards - prefix * PER_SEGMENT)
                if len(self.indices_of(prefix)) < group_size:
                    return False
        return len(self.indices()) >= num_shards

    def indices_of(self, prefix: int) -> set[int]:
        """Return the finished shards in the group of a thousand with index ``prefix``."""
        loose = self._loose_shards(prefix)
        first_shard = prefix * PER_SEGMENT
        url = self.segment_url(first_shard)
        return set(range(first_shard, first_shard + _size_of(url))) if storage.exists(url) else set(loose)

    def _layout(self) -> tuple[set[int], list[int]]:
        """Return the groups of 1,000 shards whose records are merged, and those with a file per shard."""
        names = storage.list_names(self.url)
        folded = set(parse_numbers(names, _ENDING))
        return folded, [int(name) for name in names if name.isdigit() and int(name) not in folded]

    def read(self, shard: int) -> dict[str, Any]:
        """Return the commit record of a shard that is done.

        Raises:
            InputError: the shard is not done.
            StorageError: the record is damaged.
        """
        url = self.segment_url(shard)
        if not storage.exists(url):
            return self._read_loose(shard)
        key = url, storage.written_at(url)
        if key not in self._parsed:
            self._parsed = {key: _parse(url)}
        records = self._parsed[key]
        if shard % PER_SEGMENT >= len(records):
            raise InputError(
                "the shard has no commit record, so it is not done", where=url, got=f"shard {shard}"
            )
        return records[shard % PER_SEGMENT]

    def _read_loose(self, shard: int) -> dict[str, Any]:
        """Read a shard's own record file, or the merged file if that has just replaced it."""
        try:
            return dict(storage.read_json(self.url_of(shard)))
        except InputError:
            if not storage.exists(self.segment_url(shard)):
                raise
        return self.read(shard)  # it was folded a moment ago

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """Yield the commit records in shard order, holding at most a thousand in memory."""
        folded, _ = self._layout()
        for prefix, shards in itertools.groupby(sorted(self.indices()), lambda shard: shard // PER_SEGMENT):
            if prefix in folded:
                yield from _parse(self.segment_url(prefix * PER_SEGMENT))
            else:
                yield from map(self._read_loose, shards)

    def fold(self, num_shards: int = 0) -> int:
        """Merge the commit records of each complete group of 1,000 shards into one file.

        Returns the number of files that this call has written.

        Args:
            num_shards: the number of shards, if the job is complete. Its last group is then merged too,
                however short it is.
        """
        folded, loose = self._layout()
        last_prefix, last_size = divmod(num_shards, PER_SEGMENT)
        sizes = dict.fromkeys({*folded, *loose}, PER_SEGMENT)
        if last_size and last_prefix in sizes:
            sizes[last_prefix] = last_size
        # The driver calls this repeatedly, so rule out incomplete groups with a single listing.
        complete = [
            prefix
            for prefix in sorted(sizes)
            if prefix in folded or len(self._loose_shards(prefix)) >= sizes[prefix]
        ]
        return sum(self.fold_segment(prefix, sizes[prefix]) for prefix in complete)

    def fold_segment(self, prefix: int, size: int = PER_SEGMENT) -> bool:
        """Merge the commit records of group number ``prefix`` if all its ``size`` shards are done.

        Returns True if this call wrote the merged file.
        """
        loose = self._loose_shards(prefix)
        first_shard = prefix * PER_SEGMENT
        url = self.segment_url(first_shard)
        is_new = False
        remover = Remover(self.url, r"\d+/\d+\.json")
        if not loose or not remover.is_inside(f"{prefix:05d}"):
            return False
        if not storage.exists(url):
            if sorted(loose) != list(range(first_shard, first_shard + size)):
                return False
            lines = [
                storage.dump_json(self._read_loose(shard)) for shard in range(first_shard, first_shard + size)
            ]
            count_line = [storage.dump_json({"num_records": size})] if size < PER_SEGMENT else []
            is_new = storage.publish_once(url, b"".join(count_line + lines))
        with remover.batch():  # including files left by an interrupted fold
            remover.remove_all(f"{prefix:05d}/{shard:05d}.json" for shard in loose)
        return is_new

    def _loose_shards(self, prefix: int) -> list[int]:
        """Return the shards of group number ``prefix`` whose commit record is a file of its own."""
        names = storage.list_names(storage.join(self.url, f"{prefix:05d}"))
        return parse_numbers(names, ".json")

    def unfold(self, shard: int, without: Set[int] = frozenset()) -> None:
        """Split the merged file that holds a shard's commit record into one file per shard again.

        This allows single records to be withdrawn. The records of the shards in ``without`` are dropped.
        """
        url = self.segment_url(shard)
        if not storage.exists(url):
            return
        for record in _parse(url):
            if record["shard"] not in without:
                storage.write_atomic(self.url_of(record["shard"]), storage.dump_json(record))
        storage.remove(url)
        self._parsed = {}

    def remove(self, shards: Set[int]) -> None:
        """Delete the commit records of ``shards``, so that they count as not done."""
        for prefix in {shard // PER_SEGMENT for shard in shards}:
            self.unfold(prefix * PER_SEGMENT, without=shards)
        for shard in shards:
            storage.remove(self.url_of(shard))


def _size_of(url: str) -> int:
    """Return the number of commit records that a merged file should have, by its first bytes."""
    with storage.open_input(url) as file:
        return _size_in(file.read(len(_COUNT_LINE_START) + 4))  # up to three digits, and the closing brace


def _size_in(head: bytes) -> int:
    """Parse the number of records from the start of a merged file. A full file states no number."""
    digits = head.removeprefix(_COUNT_LINE_START).partition(b"}")[0]
    return int(digits) if head.startswith(_COUNT_LINE_START) and digits.isdigit() else PER_SEGMENT


def _parse(url: str) -> list[dict[str, Any]]:
    """Return the commit records in a merged file. Raises ``StorageError`` if it is damaged."""
    lines = storage.read_bytes(url).splitlines()
    size = _size_in(lines[0]) if lines else PER_SEGMENT
    record_lines = lines[1:] if size < PER_SEGMENT else lines  # a short segment starts with its count
    try:
        records = [dict(json.loads(line)) for line in record_lines]
    except (ValueError, TypeError) as error:
        raise StorageError(
            "a file that records finished shards is damaged",
            where=url,
            got=str(error),
            fix="remove it and resume",
        ) from error
    if len(records) != size:
        raise StorageError(
            "a file that records finished shards is damaged",
            where=url,
            expected=f"{size} records",
            got=str(len(records)),
            fix="remove it and resume",
        )
    return records


def merge_commits(record: Mapping[str, Any], commits: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Build a job's manifest by merging the outputs, counters and figures of its commit records.

    The outputs are sorted by logical name. Commits are read one after the other and not kept, since a job may
    have a hundred thousand.

    Args:
        record: the content of job.yaml.
        commits: the commit records in shard order.

    Raises:
        StorageError: two shards wrote the same logical name.
    """
    counters = Counters()
    times = Counters()
    report = Report()
    outputs: list[dict[str, Any]] = []
    num_shards = 0
    for commit in commits:
        num_shards += 1
        times.merge({"seconds": commit["seconds"], "cpu_seconds": commit["cpu_seconds"]})
        times.merge({"started_min": commit["started"], "ended_max": commit["ended"]})
        outputs.extend(commit["outputs"])
        counters.merge(commit["counters"])
        report.merge(commit["figures"])
    outputs.sort(key=lambda output: output["name"])
    for left, right in itertools.pairwise(outputs):
        if left["name"] == right["name"]:
            raise StorageError(
                "two shards wrote an output of the same name",
                where=f"job {record['job']['name']}",
                got=left["name"],
                fix="include task.shard_name in the output's name",
            )
    return {
        "format": record["format"],
        "tokenmill": record["tokenmill"],
        "identity": record["identity"],
        "name": record["job"]["name"],
        "num_shards": num_shards,
        "outputs": outputs,
        "counters": counters.values,
        "figures": report.figures,
        "seconds": times.values.get("seconds", 0.0),
        "cpu_seconds": times.values.get("cpu_seconds", 0.0),
        "started": times.values.get("started_min", 0.0),
        "ended": times.values.get("ended_max", 0.0),
    }
