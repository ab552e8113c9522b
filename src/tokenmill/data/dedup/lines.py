"""Remove lines that repeat across documents, in three jobs: hashes, repeats, filter.

    documents ──> hashes ──> repeats ──> filter ──> documents without the repeated lines
      shard      per shard   per hash    per shard

Lines are compared as MinHash compares words: in lower case, without diacritics and symbols, but numbers are
distinguished. Of the documents that contain a line, the one with the smallest key keeps it, as CCNet does for
the paragraphs of a group of files (Wenzek et al. 2020, arXiv 1911.00359, section 3.1). ``scope: domain`` with
``keep_first: false`` strips headers and footers: lines near the start or end that many pages of a domain
share.

No task holds all hashes. A document's key derives from its file and position, so the sharding does not
matter.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Literal
from urllib.parse import urlsplit

import numpy as np

from tokenmill.config import values
from tokenmill.config.values import check_range
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.compared import NUMBERS, PLAIN
from tokenmill.data.dedup.tables import (
    Rows,
    comparison_flags,
    rows_of_files,
    rows_of_shard,
    sort_rows,
    write_table,
)
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.text.plain import join_lines, lines_of, plain_of
from tokenmill.data.words import normalise
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload

_USUAL_HOST = re.compile(r"https?://([a-z0-9.-]+)[/?#]")
_MAX_SHOWN = 20


@dataclass(frozen=True, kw_only=True)
class LineRules:
    """The rules that select the lines to compare. They must be the same in all jobs."""

    scope: Literal["all", "domain"] = "all"
    """Compare lines across all documents, or only among the documents of the same domain."""
    group_files: int = 0
    """Compare lines only within groups of this many consecutive input files. 0 means all files."""
    edge_lines: int = 0
    """Compare only this many lines at the start and at the end of a document; 0: all lines."""
    min_characters: int = 1
    """Minimum characters of a normalised line; shorter lines are always kept."""
    numbers_alike: bool = values.added(False)
    """Treat all numbers as equal, as the papers do. The filter follows the setting of the hashes."""

    def __post_init__(self) -> None:
        check_range(self, "group_files", "edge_lines", at_least=0)
        check_range(self, "min_characters", at_least=1)


@dataclass(frozen=True, kw_only=True)
class HashesConfig:
    """Settings of the job that hashes the lines of documents."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    lines: LineRules = field(default_factory=LineRules)
    """Lines to compare."""


@dataclass(frozen=True, kw_only=True)
class LineRepeatsConfig:
    """Settings of the job that finds repeated lines."""

    input: str = ""
    """Name of the input with the hashes. It may be empty if the job has only one input."""
    min_documents: int = 2
    """Minimum number of documents in which a line must occur to be removed."""
    keep_first: bool = True
    """Keep a repeated line in the first document that has it."""


@dataclass(frozen=True, kw_only=True)
class LineFilterConfig:
    """Settings of the job that removes repeated lines."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options. The input must be the same files from which the hashes were made."""
    repeats: str = "repeats"
    """Name of the input with the repeats."""
    lines: LineRules = field(default_factory=LineRules)
    """The rules for the lines to compare, which must equal those of the hashing job."""
    within_document: bool = True
    """Remove repeats within a document as well."""
    min_characters_left: int = 1
    """Drop a document if fewer characters than this remain."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("hashes",)))
@workload(lambda config: workloads.hashes(config.reader.input, "lines", "hashes"))
def run_hashes(config: HashesConfig, task: Task) -> None:
    """Hash the lines of the shard's documents, and write a sorted table of (hash, document key)."""
    account = account_of(task)
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    rows = sort_rows(_rows_of(documents, config.lines, DocumentGuard(task, "hashing")))
    with task.output(f"hashes/{task.shard_name}.table") as output:
        write_table(
            output, "line_hashes", rows, made=PLAIN if config.lines.numbers_alike else PLAIN | NUMBERS
        )
    report_reading(task, account)
    task.counters.add("lines/compared", len(rows))


def _rows_of(documents: Iterable[Document], rules: LineRules, guard: DocumentGuard) -> Rows:
    """Return one row of (line hash, document key) for each distinct line of each document."""
    hashes: list[int] = []
    keys: list[int] = []
    for document, hashed_lines in guard.each(documents, lambda document: list(line_hashes(document, rules))):
        distinct = {line_hash for _, line_hash in hashed_lines}
        hashes.extend(distinct)
        keys.extend([document.key] * len(distinct))
    return np.stack([np.array(hashes, np.uint64), np.array(keys, np.uint64)], axis=1)


def line_hashes(document: Document, rules: LineRules) -> Iterator[tuple[int, int]]:
    """Yield the index and the hash of each line of a document that the rules select.

    With ``scope: domain``, a document without a domain yields nothing.

    >>> [index for index, _ in line_hashes(Document(id="a", text="One. Two."), LineRules())]
    [0]
    """
    lines = plain_of(document).text.split("\n")
    scope = domain_of(document.url) if rules.scope == "domain" else ""
    if rules.scope == "domain" and not scope:
        return
    group = document.file_index // rules.group_files if rules.group_files else 0
    # Hashing the domain and the file group with each line keeps lines of different scopes from matching.
    prefix = f"{scope}\n{group}\n"
    edge = rules.edge_lines or len(lines)
    non_blank = [index for index, line in enumerate(lines) if line.strip()]
    # Take the first and the last ``edge`` lines, each once.
    for index in dict.fromkeys(non_blank[:edge] + non_blank[-edge:]):
        line = " ".join(normalise(lines[index], numbers=not rules.numbers_alike).split())
        if len(line) >= rules.min_characters:
            yield index, _hash(prefix + line)


def _hash(text: str) -> int:
    digest = blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest, "little")


def domain_of(url: str) -> str:
    """Return a URL's host without a leading "www.", or "" if it has none.

    >>> domain_of("https://www.Example.org:80/a"), domain_of("nothing")
    ('example.org', '')
    """
    if not url:
        return ""
    if usual := _USUAL_HOST.match(url):  # urlsplit is slow, and every document passes here
        return usual[1].removeprefix("www.")
    try:
        host = urlsplit(url).hostname or ""
    except ValueError:  # not a valid URL
        return ""
    return host.removeprefix("www.")


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.input,), gives=("repeats",)))
@workload(lambda config: workloads.repeats(config.input, "lines"))
def run_repeats(config: LineRepeatsConfig, task: Task) -> None:
    """Find the repeated lines in the shard's range of hashes, and write (document key, hash) rows.

    Raises:
        ConfigError: ``min_documents`` is too small.
    """
    lowest_allowed = 2 if config.keep_first else 1
    if config.min_documents < lowest_allowed:
        raise ConfigError(
            "min_documents is too small",
            where=task.job.name,
            expected="at least 2, or 1 without keep_first",
            got=str(config.min_documents),
        )
    tables = pieces_of(task, config.input)
    rows = rows_of_shard("line_hashes", 2, tables, task)
    drops = repeats(sort_rows(rows), config)
    with task.output(f"repeats/{task.shard_name}.table") as output:
        write_table(
            output, "line_repeats", drops, made=comparison_flags("line_hashes", tables, PLAIN | NUMBERS)
        )
    task.counters.add("lines/repeats", len(drops))


def repeats(rows: Rows, config: LineRepeatsConfig) -> Rows:
    """Return the lines to remove, as sorted rows of (document key, hash).

    ``rows`` must be sorted, distinct rows of (hash, document key).
    """
    if not len(rows):
        return rows
    # Find the first row and the size of each group of equal hashes. The result swaps the two columns.
    starts = np.flatnonzero(np.concatenate([[True], rows[1:, 0] != rows[:-1, 0]]))
    counts = np.diff(np.append(starts, len(rows)))
    is_removed = np.repeat(counts >= config.min_documents, counts)
    if config.keep_first:
        is_removed[starts] = False
    return sort_rows(np.ascontiguousarray(rows[is_removed][:, ::-1]))


@role("dedup_filter")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, config.repeats), gives=(config.writer.port, config.writer.rejected_port)
    )
)
@workload(lambda config: workloads.removal(config.reader.input, "lines", config.writer))
def run_filter(config: LineFilterConfig, task: Task) -> None:
    """Remove the repeated lines, and drop the documents that become too short."""
    pieces = pieces_of(task, config.reader.input)
    tables = pieces_of(task, config.repeats)
    repeats = rows_of_files("line_repeats", 2, tables, pieces)
    numbers_alike = not comparison_flags("line_repeats", tables, PLAIN | NUMBERS) & NUMBERS
    config = replace(config, lines=replace(config.lines, numbers_alike=numbers_alike))
    block = DropLines(config, sort_rows(repeats))
    run_blocks(task, [block], reader=config.reader, writer=config.writer)
    if block.shown:
        rows = [[line, count] for line, count in block.shown.items()]
        task.report.table("Repeated lines", columns=["line", "taken out"], rows=rows)


class DropLines(Filter, takes_batches=True):
    """Removes the lines listed in sorted ``rows`` of (document key, line hash)."""

    def __init__(self, config: LineFilterConfig, rows: Rows) -> None:
        super().__init__("lines")
        self._config = config
        self._rows = rows
        self._keys = np.ascontiguousarray(rows[:, 0])
        self.shown: dict[str, int] = {}

    def judge(self, document: Document) -> str | None:
        """Remove repeated lines and leave the rest unchanged."""
        key = np.uint64(document.key)
        start = np.searchsorted(self._keys, key)
        end = np.searchsorted(self._keys, key, "right")
        repeated = set(self._rows[start:end, 1].tolist())
        if not repeated and not self._config.within_document:
            return None
        _, lines = lines_of(plain_of(document))
        removed: set[int] = set()
        seen: set[int] = set()
        for index, line_hash in sorted(line_hashes(document, self._config.lines)):
            if line_hash in repeated or (self._config.within_document and line_hash in seen):
                removed.add(index)
                self._show(lines[index])
            seen.add(line_hash)
        if removed:
            self.tally.event("lines_dropped", len(removed))
            kept = {index: line for index, line in enumerate(lines) if index not in removed}
            document.text = join_lines(document.text, kept).strip("\r\n")
        return "too_little_left" if len(document.text.strip()) < self._config.min_characters_left else None

    def _show(self, line: str) -> None:
        """Count a removed line for the report, which lists the first ``_MAX_SHOWN`` distinct ones."""
        if line in self.shown or len(self.shown) < _MAX_SHOWN:
            self.shown[line] = self.shown.get(line, 0) + 1
