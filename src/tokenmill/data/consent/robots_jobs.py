"""The two jobs that build an index of the robots.txt records in web archives.

    archives ── run_records ──> sorted Parquet file per shard ── run_index ──> one file per range of keys

A *key* is the hash of a record's URL. Its *answer* is what the response means for AI crawlers: their rules,
or the target of a redirect. The robots.txt filter looks up the site of each page in this index. No task holds
more than its shard in memory, however large the crawl is.
"""

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.config.values import added
from tokenmill.data.filters.robots_index import key_of, key_range, pack_answer, write_part
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.formats.warc import Response, read_responses
from tokenmill.data.readers import open_piece
from tokenmill.data.task_reading import account_of
from tokenmill.data.terms_of_use.licences import absolute_url
from tokenmill.data.terms_of_use.robots_txt import MAX_BYTES, PATH, list_crawlers, parse_robots, split_url
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload

_GROUP_ROWS = 4096
"""Row groups are small, since a shard of ``run_index`` reads only a narrow range of each file."""
_PURPOSE = "reading robots.txt records"
_ALLOW_ALL = pack_answer([])
_DISALLOW_ALL = pack_answer([(["*"], [("/", False)])])
# If a URL has several records, the highest of these ranks wins, and then the latest date. An outage or a
# firewall's refusal says nothing new about the owner's wishes.
_UNREACHABLE, _REFUSED, _ANSWERED = range(3)
_RECORDS = Workload(
    seconds_per_gb=300, max_shard_bytes=500_000_000, memory_per_byte=2, outputs={"records": 0.1}
)
_INDEX = Workload(seconds_per_gb=40, max_shard_bytes=100_000_000, memory_per_byte=30, outputs={"index": 1})


@dataclass(frozen=True, kw_only=True)
class RobotsJobConfig:
    """Settings of ``run_records``. A recipe derives them from its ``consent`` block."""

    version: Literal[2] = 2
    """Version of the robots.txt parser and of its list of crawlers."""
    more_crawlers: tuple[str, ...] = added(())
    """Names of additional crawlers whose rules are kept."""

    def __post_init__(self) -> None:
        list_crawlers(self.more_crawlers)  # called only to validate the names


@role("robots_records")
@ports(lambda config: Ports(needs=("archives",), gives=("records",)))
@workload(lambda config: _RECORDS)
def run_records(config: RobotsJobConfig, task: Task) -> None:
    """Reduce the robots.txt records of the shard's WARC files to their rules for AI crawlers.

    Raises:
        FormatError: too much of the input cannot be read.
    """
    arrow = optional("pyarrow", _PURPOSE)
    # Transpose the rows into columns. Without any row, use four empty columns.
    columns = list(zip(*_read_rows(config, task), strict=True)) or [()] * 4
    types = {
        "key": arrow.int64(),
        "rank": arrow.int8(),
        "date": arrow.string(),
        "answer": arrow.large_binary(),
    }
    table = _keep_best(arrow.table(dict(zip(types, columns, strict=True)), arrow.schema(types)))
    with task.output(f"records/{task.shard_name}.parquet") as file:
        optional("pyarrow.parquet", _PURPOSE).write_table(
            table, file, row_group_size=_GROUP_ROWS, compression="zstd", write_statistics=["key"]
        )


def _read_rows(config: RobotsJobConfig, task: Task) -> Iterator[tuple[int, int, str, bytes]]:
    """Yield the key, rank, date and packed answer of each usable response in the shard."""
    crawlers = list_crawlers(config.more_crawlers)

    @functools.lru_cache(maxsize=128)
    def pack_rules(body: bytes) -> bytes:
        return pack_answer(parse_robots(body, crawlers))

    for response in _read_shard(task):
        origin, path = split_url(response.url)
        found = _read_answer(response, origin, path, pack_rules) if origin else None
        if found:
            rank, answer = found
            task.counters.add("robots_txt_records", 1)
            yield key_of(origin + path), rank, response.date, answer


def _read_shard(task: Task) -> Iterator[Response]:
    account = account_of(task, progress="none")
    for planned in task.inputs("archives"):
        with open_piece(planned) as (file, piece), account.reading(piece):
            source = ReadContext(piece=piece, config=ReaderConfig(), account=account)
            yield from read_responses(file, source, MAX_BYTES)
    account.check(task.job)
    task.counters.merge({f"read/broken/{reason}": count for reason, count in account.broken.items()})


def _read_answer(
    response: Response, origin: str, path: str, pack_rules: Callable[[bytes], bytes]
) -> tuple[int, bytes] | None:
    """Return the rank and the packed answer of a response, following RFC 9309, section 2.3.1.

    Returns None if the response says nothing about robots.txt. Paths other than /robots.txt count too, since
    a redirect may lead to any path.
    """
    status_class = response.status // 100
    if status_class == 3:
        target = "".join(split_url(absolute_url(response.url, response.headers.get("Location"))))
        return (_ANSWERED, pack_answer(target)) if target not in ("", origin + path) else None
    if status_class == 2:
        answer = pack_rules(response.body)
        return (_ANSWERED, answer) if path.endswith(PATH) or answer != _ALLOW_ALL else None
    if not path.endswith(PATH):
        return None
    if status_class == 4:
        # A client error means that there are no rules. Only 404 and 410 count as the owner's answer.
        rank = _ANSWERED if response.status in (404, 410) else _REFUSED
        return rank, _ALLOW_ALL
    return _UNREACHABLE, _DISALLOW_ALL


def _keep_best(table: Any) -> Any:
    """Keep the row with the highest rank and latest date for each key, and sort by key.

    The result does not depend on the order of the input rows.
    """
    table = table.sort_by([("key", "ascending"), *((name, "descending") for name in table.column_names[1:])])
    # Keep the first row of each key.
    return table.filter(np.diff(table["key"].to_numpy(), prepend=-1) != 0)


@role("tables")
@ports(lambda config: Ports(needs=("records",), gives=("index",)))
@workload(lambda config: _INDEX)
def run_index(config: RobotsJobConfig, task: Task) -> None:
    """Write the index file for the shard's range of keys.

    The job has a fixed number of shards (``mode: count``).
    """
    keys = key_range(task.shard.index, task.num_shards)
    tables = [_read_range(piece.url, keys) for piece in task.inputs("records")]
    table = _keep_best(optional("pyarrow", _PURPOSE).concat_tables(tables))
    with task.output(f"index/{task.shard_name}.arrow") as file:
        write_part(file, table, task.shard.index, task.num_shards)
    task.counters.add("robots_txt_urls", len(table))


def _read_range(url: str, keys: range) -> Any:
    """Return the rows of a Parquet file whose keys are in the range, reading only their row groups."""
    with storage.open_input(url) as file:
        reader = optional("pyarrow.parquet", _PURPOSE).ParquetFile(file)
        metadata = reader.metadata
        key_statistics = (
            metadata.row_group(group).column(0).statistics for group in range(metadata.num_row_groups)
        )
        groups = [
            index
            for index, bounds in enumerate(key_statistics)
            if bounds and bounds.min < keys.stop and bounds.max >= keys.start
        ]
        if not groups:  # pyarrow 18 raises an error for an empty list
            return reader.schema_arrow.empty_table()
        table = reader.read_row_groups(groups, use_threads=False)
    table_keys = table["key"].to_numpy()
    return table.filter((table_keys >= keys.start) & (table_keys < keys.stop))
