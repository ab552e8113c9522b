"""The last deduplication job: keep the survivors, drop the rest, and report examples."""

import bisect
from dataclasses import dataclass, field

import numpy as np

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_runner import excerpt, run_blocks
from tokenmill.data.dedup import lines, workloads
from tokenmill.data.dedup.signatures import Rows
from tokenmill.data.dedup.survivors import EARLIER, SIZE, SURVIVES
from tokenmill.data.dedup.tables import rows_of_files
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.writers import WriterConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload
from tokenmill.telemetry import Report

__all__ = ["DuplicateFilterConfig", "run_filter"]

_MAX_PAIRS_SHOWN, _MAX_REMEMBERED, _MAX_DOMAINS = 8, 2000, 50


@dataclass(frozen=True, kw_only=True)
class DuplicateFilterConfig:
    """Settings of the filter."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options; the input must be the files that the signatures were made of."""
    clusters: str = "clusters"
    """Name of the input with the clusters."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""


@role("dedup_filter")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, config.clusters), gives=(config.writer.port, config.writer.rejected_port)
    )
)
@workload(lambda config: workloads.removal(config.reader.input, "documents", config.writer))
def run_filter(config: DuplicateFilterConfig, task: Task) -> None:
    """Entry: keep the documents that are in no cluster or survive theirs, drop the others as duplicates."""
    pieces = pieces_of(task, config.clusters)
    block = DropDuplicates(rows_of_files("clusters", 3, pieces, pieces_of(task, config.reader.input)))
    run_blocks(task, [block], reader=config.reader, writer=config.writer, selects_rows=True)
    block.show(task.report)


class DropDuplicates(Filter, takes_batches=True):
    """Keeps one document per cluster, and none if the cluster matches the index of earlier documents.

    Args:
        rows: [members, 3]: key, cluster, size and flags; sorted by key.
    """

    def __init__(self, rows: Rows) -> None:
        super().__init__("dedup")
        self._rows = rows
        self._keys = np.ascontiguousarray(rows[:, 0], np.uint64).data  # its items are Python's integers
        self._gap = range(0)
        """Keys that belong to no cluster. Keys ascend, so most documents are in the gap of the one before."""
        self._kept: dict[int, str] = {}
        self._waiting: dict[int, str] = {}
        self._pairs: list[list[str]] = []
        self._sizes: dict[int, int] = {}
        self._domains: dict[str, list[int]] = {}

    def judge(self, document: Document) -> str | None:
        """Keep survivors and write their cluster into the metadata."""
        if document.row_layout is not None and document.row_layout.is_whole:
            self.tally.event("rows")
            if not document.text:
                self.tally.event("rows_without_text")
        counts = self._domains.setdefault(domain_of(document.url), [0, 0])
        counts[0] += 1
        key = document.key
        row = None if key in self._gap else self._find_row(key)
        if row is None:
            return None
        _, cluster, outcome = self._rows[row].tolist()
        size = outcome & SIZE
        document.annotate({"cluster_id": f"{cluster:016x}", "cluster_size": size})
        if outcome & SURVIVES:
            self._sizes[size] = self._sizes.get(size, 0) + 1
            self._remember(cluster, document, self._kept)
            return None
        counts[1] += 1
        if outcome & EARLIER:
            return "duplicate_of_earlier"
        self._remember(cluster, document, self._waiting)
        return "duplicate"

    def _find_row(self, key: int) -> int | None:
        """Return the row of a cluster's member, and note the gap that follows the key."""
        after = bisect.bisect_right(self._keys, key)
        self._gap = range(key + 1, self._keys[after] if after < len(self._keys) else 1 << 64)
        return after - 1 if after and self._keys[after - 1] == key else None

    def _remember(self, cluster: int, document: Document, texts: dict[int, str]) -> None:
        """Keep a text until the other half of a pair comes."""
        if len(self._pairs) == _MAX_PAIRS_SHOWN or cluster in texts or len(texts) >= _MAX_REMEMBERED:
            return
        item = excerpt(document, "")
        texts[cluster] = f"{item['title']}\n{item['text']}"
        if cluster in self._kept and cluster in self._waiting:
            self._pairs.append([self._kept[cluster], self._waiting[cluster]])

    def show(self, report: Report) -> None:
        """Add figures on the dropped documents."""
        domains = sorted(self._domains.items(), key=lambda item: (-item[1][1], -item[1][0], item[0]))
        for title, column in (("Duplicates by domain", 1), ("Documents of these domains", 0)):
            rows = [(name, counts[column]) for name, counts in domains[:_MAX_DOMAINS] if counts[1]]
            if rows:
                report.bars(title, unit="documents", rows=rows, by_value=True)
        if self._sizes:
            rows = [(str(size), self._sizes[size]) for size in sorted(self._sizes)]
            report.bars("Survivors by documents of their cluster", unit="survivors", rows=rows)
        if self._pairs:
            report.table("Duplicates side by side", columns=["kept", "dropped"], rows=self._pairs)


def domain_of(url: str) -> str:
    """Host of a URL without ``www.``.

    >>> domain_of("https://www.Example.org:80/a"), domain_of("")
    ('example.org', '(no domain)')
    """
    return lines.domain_of(url) or "(no domain)"
