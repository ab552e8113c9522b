"""The last job of deduplication, which drops the duplicates and reports examples.

It reads the original documents again, together with the clusters. Of each cluster it keeps only the
*survivor* that the clustering job, or the check after it, has chosen. Documents are identified by their keys,
which are positions in the input.
"""

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from tokenmill.config.values import added
from tokenmill.data.batches import Batch
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_report import excerpt
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.column_bypass import ColumnFilter, RowsVerdict
from tokenmill.data.dedup import lines, workloads
from tokenmill.data.dedup.check.records import SIMILARITY_SCALE, read_records, take_strings
from tokenmill.data.dedup.order import list_keys
from tokenmill.data.dedup.signatures import Rows
from tokenmill.data.dedup.survivors import EARLIER, SIZE, SURVIVES, Marks
from tokenmill.data.dedup.tables import list_key_ranges, rows_of_files
from tokenmill.data.document import Document
from tokenmill.data.document_columns import Columns, DocumentColumns
from tokenmill.data.packed_texts import PackedTexts, measure_lengths
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.writers import WriterConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import workload
from tokenmill.run_folder.reporting.telemetry import Report

_MAX_PAIRS_SHOWN = 8
_MAX_REMEMBERED = 2000  # excerpts of each kind that wait for their partner in an example pair
_MAX_DOMAINS = 50
_NO_DOMAIN = "(no domain)"
_HAS_SURVIVOR_ID = 1
"""A flag beside ``SURVIVES`` and ``EARLIER``: the id of the member's survivor is known."""


@dataclass(frozen=True, kw_only=True)
class DuplicateFilterConfig:
    """Settings of the job that drops duplicates."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options. The input must be the same files from which the signatures were made."""
    clusters: str = "clusters"
    """Name of the input with the clusters."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""
    is_checked: bool = added(False)
    """Whether the clusters are the ``matches`` of the check. The recipe sets it when it adds the check."""


@role("dedup_filter")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, config.clusters), gives=(config.writer.port, config.writer.rejected_port)
    )
)
@workload(lambda config: workloads.removal(config.reader.input, "documents", config.writer))
@Preloads(("pyarrow.parquet",))
def run_filter(config: DuplicateFilterConfig, task: Task) -> None:
    """Drop the duplicates, keeping each cluster's survivor and all documents in no cluster."""
    pieces = pieces_of(task, config.clusters)
    documents = pieces_of(task, config.reader.input)
    if config.is_checked:
        matches = read_records("matches", pieces, list_key_ranges(documents))
        matches = matches.take(np.argsort(matches.rows[:, 0]))
        block = DropDuplicates(matches.rows, matches.strings[0])
    else:
        block = DropDuplicates(rows_of_files("clusters", 3, pieces, documents))
    run_blocks(task, [block], reader=config.reader, writer=config.writer, selects_rows=True)
    block.show(task.report)


class DropDuplicates(ColumnFilter, takes_batches=True):
    """Keeps one document per cluster, and none if the cluster matches the index of earlier documents.

    Args:
        rows: [members, 3], sorted by key. Each row has a document's key, its cluster, and the cluster's size
            combined with flags. After the check, a fourth column has the similarity with the survivor.
        survivor_ids: after the check, the id of each row's survivor. It is empty if that id is unknown.
    """

    annotated_keys = ("cluster_id", "cluster_size", "duplicate_of", "duplicate_similarity")

    def __init__(self, rows: Rows, survivor_ids: PackedTexts | None = None) -> None:
        super().__init__("dedup")
        self._rows = rows
        self._survivor_ids = survivor_ids
        self._keys = np.ascontiguousarray(rows[:, 0], np.uint64)
        self._flags = rows[:, 2] & np.uint64(SURVIVES | EARLIER)
        if survivor_ids is not None:
            self._flags[survivor_ids.sizes > 0] |= np.uint64(_HAS_SURVIVOR_ID)
        self._kept: dict[int, str] = {}  # cluster -> excerpt of its survivor
        self._waiting: dict[int, str] = {}  # cluster -> excerpt of a dropped member
        self._pairs: list[list[str]] = []  # examples for the report: [kept, dropped]
        self._sizes: Counter[int] = Counter()  # cluster size -> number of survivors
        self._read_by_domain: defaultdict[str, int] = defaultdict(int)
        self._dropped_by_domain: defaultdict[str, int] = defaultdict(int)

    def choose_judged(self, batch: Batch) -> Batch:
        """Return the documents of a batch that are in a cluster. The remaining documents are only counted."""
        is_member, _ = self._find_members(list_keys(batch))
        self._count(itertools.compress(batch, (~is_member).tolist()))
        return list(itertools.compress(batch, is_member.tolist()))

    def judge_columns(self, rows: DocumentColumns) -> list[RowsVerdict]:
        """Count all rows, and return the verdicts about the members of clusters."""
        for url, count in (Counter(rows.urls) if any(rows.urls) else {"": len(rows)}).items():
            self._read_by_domain[domain_of(url)] += count
        if rows.row_layout is not None and rows.row_layout.is_whole:
            self.tally.event("rows", len(rows))
            if num_empty := int(np.count_nonzero(measure_lengths(rows.texts) == 0)):
                self.tally.event("rows_without_text", num_empty)
        is_member, members = self._find_members(list_keys(rows))
        member_rows = np.flatnonzero(is_member)
        if len(self._pairs) < _MAX_PAIRS_SHOWN:
            self._remember_rows(rows, member_rows, members)

        member_flags = self._flags[members]
        verdicts = []
        for flags in sorted(set(member_flags.tolist())):
            is_alike = member_flags == flags
            urls = map(rows.urls.__getitem__, member_rows[is_alike].tolist())
            annotations = self._judge_alike(members[is_alike], flags, urls)
            verdicts.append(RowsVerdict(member_rows[is_alike], annotations, _name_reason(flags)))
        return verdicts

    def _find_members(self, keys: Rows) -> tuple[Marks, NDArray[np.intp]]:
        """Return a mask of the keys that are in a cluster, and their indices in the clusters' table."""
        ends = self._keys.searchsorted(keys, "right")
        is_member = self._keys.searchsorted(keys, "left") < ends
        return is_member, ends[is_member] - 1

    def _count(self, documents: Iterable[Document]) -> None:
        """Count documents by domain, and count those that are unchanged rows of the user's table."""
        num_rows = 0
        for document in documents:
            self._read_by_domain[domain_of(document.url) if document.url else _NO_DOMAIN] += 1
            if document.row_layout is not None and document.row_layout.is_whole:
                num_rows += 1
                if not document.content:
                    self.tally.event("rows_without_text")
        if num_rows:
            self.tally.event("rows", num_rows)

    def judge(self, document: Document) -> str | None:
        """Drop a cluster's member unless it is the survivor, and record the cluster in its metadata."""
        self._count([document])
        keys = self._keys.data  # a memoryview, whose items are plain Python integers
        row = bisect.bisect_right(keys, document.key) - 1
        if row < 0 or keys[row] != document.key:
            return None
        flags = self._flags.item(row)
        annotations = self._judge_alike(np.array([row]), flags, [document.url])
        document.annotate({name: column[0] for name, column in annotations.items()})
        cluster = self._rows.item(row, 1)
        reason = _name_reason(flags)
        if self._needs_excerpt(cluster, reason):
            self._remember(cluster, reason, document)
        return reason

    def _judge_alike(self, members: NDArray[np.intp], flags: int, urls: Iterable[str]) -> Columns:
        """Count members with equal flags, and return their annotations.

        ``members`` has their indices in the clusters' table.
        """
        _, clusters, sizes_and_flags, *similarities = self._rows.take(members, axis=0).T.tolist()
        sizes = [size_and_flags & SIZE for size_and_flags in sizes_and_flags]
        annotations: dict[str, Sequence[object]] = {
            "cluster_id": [cluster.to_bytes(8, "big").hex() for cluster in clusters],
            "cluster_size": sizes,
        }
        if flags & SURVIVES:
            self._sizes.update(sizes)
            return annotations
        if self._survivor_ids is not None:
            if flags & _HAS_SURVIVOR_ID:
                annotations["duplicate_of"] = list(take_strings(self._survivor_ids, members))
            annotations["duplicate_similarity"] = [value / SIMILARITY_SCALE for value in similarities[0]]
        for url in urls:
            self._dropped_by_domain[domain_of(url) if url else _NO_DOMAIN] += 1
        return annotations

    def _remember_rows(
        self, rows: DocumentColumns, indices: NDArray[np.intp], members: NDArray[np.intp]
    ) -> None:
        """Save the excerpts that are needed of the rows at ``indices``, which are the given members."""
        clusters = self._rows[members, 1].tolist()
        reasons = map(_name_reason, self._flags[members].tolist())
        for row, cluster, reason in zip(indices.tolist(), clusters, reasons, strict=True):
            if self._needs_excerpt(cluster, reason):
                self._remember(cluster, reason, Document(rows.ids[row], rows.texts[row], rows.urls[row]))

    def _needs_excerpt(self, cluster: int, reason: str | None) -> bool:
        """Return whether a member with this drop reason could become part of another example pair."""
        if len(self._pairs) == _MAX_PAIRS_SHOWN or reason == "duplicate_of_earlier":
            return False
        texts = self._waiting if reason else self._kept
        return cluster not in texts and len(texts) < _MAX_REMEMBERED

    def _remember(self, cluster: int, reason: str | None, document: Document) -> None:
        """Save a document's excerpt, to show a kept and a dropped member of its cluster side by side."""
        texts = self._waiting if reason else self._kept
        item = excerpt(document, "")
        texts[cluster] = f"{item['title']}\n{item['text']}"
        if cluster in self._kept and cluster in self._waiting:
            self._pairs.append([self._kept[cluster], self._waiting[cluster]])

    def show(self, report: Report) -> None:
        """Add charts and example pairs of the dropped duplicates to the report."""
        read = self._read_by_domain
        dropped = self._dropped_by_domain
        domains = sorted(dropped, key=lambda name: (-dropped[name], -read[name], name))[:_MAX_DOMAINS]
        for title, counts in (("Duplicates by domain", dropped), ("Documents of these domains", read)):
            rows = [(name, counts[name]) for name in domains]
            if rows:
                report.bars(title, unit="documents", rows=rows, by_value=True)
        if self._sizes:
            rows = [(str(size), self._sizes[size]) for size in sorted(self._sizes)]
            report.bars("Survivors by documents of their cluster", unit="survivors", rows=rows)
        if self._pairs:
            report.table("Duplicates side by side", columns=["kept", "dropped"], rows=self._pairs)


def _name_reason(flags: int) -> str | None:
    """Return the reason for dropping a member with these flags, or None for a survivor."""
    if flags & SURVIVES:
        return None
    return "duplicate_of_earlier" if flags & EARLIER else "duplicate"


def domain_of(url: str) -> str:
    """Return a URL's host without ``www.``, or a placeholder if it has none.

    >>> domain_of("https://www.Example.org:80/a"), domain_of("")
    ('example.org', '(no domain)')
    """
    return lines.domain_of(url) or _NO_DOMAIN
