"""The first job of the check, which stores the n-grams of the documents that are in a cluster.

Its records are sorted by cluster, so that each shard of ``matches`` reads one range of every file. Among the
exact copies in a shard, only the first has n-grams.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from tokenmill.config.values import check_range
from tokenmill.data.batches import MAX_COLUMN_ROWS
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.check.records import (
    CLUSTER,
    TEXT,
    Records,
    join_records,
    take_strings,
    write_records,
)
from tokenmill.data.dedup.check.words import list_ngrams, split_words
from tokenmill.data.dedup.order import PriorityConfig, SortKeys, hash_contents, list_keys
from tokenmill.data.dedup.signatures import Rows
from tokenmill.data.dedup.signing import OtherContent
from tokenmill.data.dedup.survivors import EARLIER
from tokenmill.data.dedup.tables import rows_of_files
from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns, list_field
from tokenmill.data.formats.flat_lines import parse_flat_lines
from tokenmill.data.packed_texts import PackedTexts, pack_texts
from tokenmill.data.readers import ReaderConfig, read_lazily
from tokenmill.data.task_reading import account_of, keep_rows
from tokenmill.data.text.plain import encode_plain_forms
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import workload


@dataclass(frozen=True, kw_only=True)
class NgramsConfig:
    """Settings of the n-grams by which candidates are compared. They are those of the signatures."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""
    ngram_words: int = 5
    """Number of words in an n-gram."""
    numbers_alike: bool = False
    """Treat all numbers as equal."""
    skip_licence_headers: bool = False
    """Ignore the licence paragraphs in a source file's top comments."""
    priority: PriorityConfig = field(default_factory=PriorityConfig)
    """The rule that chooses which of two similar documents is kept."""

    def __post_init__(self) -> None:
        check_range(self, "ngram_words", at_least=1)


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.reader.input, "clusters"), gives=("ngrams",)))
@workload(lambda config: workloads.ngrams(config.reader.input))
@Preloads(("pyarrow.parquet",))
def run(config: NgramsConfig, task: Task) -> None:
    """Write the n-grams of the shard's documents that are in a cluster."""
    pieces = pieces_of(task, config.reader.input)
    members = rows_of_files("clusters", 3, pieces_of(task, "clusters"), pieces)
    keys = np.ascontiguousarray(members[:, 0])
    collected = MemberNgrams(config)
    other_content = OtherContent(task)
    for batch in read_again(task, config.reader, num_wanted=len(members)):
        batch_keys = list_keys(batch)
        rows = np.minimum(keys.searchsorted(batch_keys), len(keys) - 1)
        is_member = keys[rows] == batch_keys
        if not is_member.any():
            continue
        documents = select_documents(batch, is_member)
        _, clusters, flags = members[rows[is_member]].T
        # A cluster's id comes from a text and a name, which rows with different system prompts may share.
        separated = clusters.copy()
        other_content.add_to_hashes(documents, separated)
        collected.add(documents, np.where(flags & np.uint64(EARLIER), clusters, separated))
    collected.write(task)


def read_again(task: Task, reader: ReaderConfig, *, num_wanted: int) -> Iterator[Sequence[Document]]:
    """Yield the shard's documents as the job of the signatures has read them. That job reports any faults.

    Nothing is read if the caller wants no document.
    """
    account = account_of(task)
    keep_rows(task, account, selecting=reader)
    account.parse_flat_lines = parse_flat_lines
    pieces = pieces_of(task, reader.input) if num_wanted else ()
    return read_lazily(
        pieces, replace(reader, duplicate_ids="ignore"), account, max_documents=MAX_COLUMN_ROWS
    )


def select_documents(batch: Sequence[Document], mask: NDArray[np.bool_]) -> Sequence[Document]:
    """Return the documents for which ``mask`` is true, without building those that are kept as columns."""
    if type(batch) is DocumentColumns:
        return batch.select(mask.tolist())
    return list(itertools.compress(batch, mask.tolist()))


class MemberNgrams:
    """Collects the records of the kind ``members`` for one shard."""

    def __init__(self, config: NgramsConfig) -> None:
        self._config = config
        self._parts: list[Records] = []
        self._seen: set[int] = set()

    def add(self, documents: Sequence[Document], clusters: Rows) -> None:
        """Add documents, each as a member of the corresponding cluster."""
        config = self._config
        texts = encode_plain_forms(documents)
        sort_keys = SortKeys(config.priority)
        sort_keys.extend(documents, hash_contents(texts)[:, 0])
        rows = np.column_stack([clusters, sort_keys.rows()])

        is_first = np.zeros(len(rows), np.bool_)
        for index, identity in enumerate((rows[:, CLUSTER] * np.uint64(3) + rows[:, TEXT]).tolist()):
            is_first[index] = identity not in self._seen
            self._seen.add(identity)
        words = split_words(
            take_strings(texts, np.flatnonzero(is_first)),
            numbers_alike=config.numbers_alike,
            skip_licence_headers=config.skip_licence_headers,
        )
        ngrams = list_ngrams(words, config.ngram_words)
        sizes = np.zeros(len(rows), np.int64)
        sizes[is_first] = ngrams.sizes
        strings = [PackedTexts(ngrams.data, sizes.cumsum()), pack_texts(list_field(documents, "id"))]
        self._parts.append(Records(rows, strings))

    def write(self, task: Task) -> None:
        """Write the output ``ngrams``."""
        records = join_records("members", self._parts)
        self._parts.clear()
        order = np.argsort(records.rows[:, CLUSTER], kind="stable")
        write_records(task, "ngrams", "members", records.take(order))
        task.counters.add("check/candidates", len(order))
