"""One-pass deduplication in fixed memory with a Bloom filter.

A document is dropped if more than a share of its n-grams, or its whole word sequence, occurred in earlier
documents. With ``unit: lines`` it loses the lines that did. With ``unit: paragraphs`` the share is applied to
each line and to the whole document, as by DCLM's ``bff --remove-type old-both`` (Li et al. 2024, arXiv
2406.11794). An *item* is what the filter stores: an n-gram, a line or a whole document.

There are no false negatives. False positives occur at the configured rate as long as there are no more items
than expected, and far more items are an error. Documents are added in key order, kept or not, so the decision
on a document depends only on those before it.

A job with one shard (sharding mode ``whole``) needs only one pass::

    documents ──> run_filter ──> documents

Several shards need two passes. In the first, each shard fills its own filter. In the second, each starts from
the union of the filters of all shards before it. That union has the same bits as a filter that saw all those
documents, so the result is the same as with one shard::

    documents ──> run_fill ──> filters ──┐
         └──────────────────────────> run_filter ──> documents

Filters of older documents (input ``earlier``) are joined in the same way. A shard holds one filter in memory,
and each filter file is as large. So this works only for few shards, and for a filter that fits a node.

With ``sparse: true`` no task holds the whole filter. The first pass lists the bits that each batch of
documents sets. Each shard of ``merge`` holds a range of bits, sets those of all batches in order, and
*answers* which were set already. The second pass then knows every bit that a batch reads, and so decides as
one shard would::

    documents ──> run_fill ──> filters ──> run_merge ──> answers ──┐
         └────────────────────────┴───────────────────────────> run_filter ──> documents

Bloom 1970, "Space/time trade-offs in hash coding with allowable errors", CACM 13(7); hashes by Dillinger and
Manolios 2004, "Bloom filters in probabilistic verification", FMCAD, section 5.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import numpy.typing as npt

from tokenmill.config import values
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.bloom import sparse
from tokenmill.data.dedup.bloom.kernels import (
    Bits,
    Positions,
    find_positions,
    find_ranks,
    index_positions,
    line_hashes,
    line_ngrams,
)
from tokenmill.data.dedup.bloom.whole import Bloom, BloomConfig, read_header
from tokenmill.data.dedup.bloom_size import COUNTS, read_num_items
from tokenmill.data.dedup.compared import compared_words
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.text.plain import join_lines, lines_of, plain_of
from tokenmill.data.words import lexicon_of
from tokenmill.data.words.chunks import Offsets, letters_of, ngram_hashes
from tokenmill.data.words.hashes import Hashes
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload

__all__ = ["BloomConfig", "BloomFilterConfig", "FillConfig", "run_fill", "run_filter"]

_MAX_SHOWN = 20
_SHOWN_CHARACTERS = 300
# A false positive rate is an error if it exceeds both this rate and this multiple of the configured rate.
# A filter that is just full exceeds its rate a little, by chance and because its number of hashes is rounded.
_MAX_RATE = 1e-4
_MAX_RATE_FACTOR = 2


@dataclass(frozen=True, kw_only=True)
class FillConfig:
    """Settings of the first Bloom pass, which fills a filter for each shard."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""
    bloom: BloomConfig = field(default_factory=BloomConfig)
    """The Bloom filter's unit and size."""
    sparse: bool = values.added(False)
    """Write only the positions of the shard's bits, so that no task holds the whole filter.

    A job of ``merge.run_merge`` must then run between the two passes.
    """


@dataclass(frozen=True, kw_only=True)
class BloomFilterConfig:
    """Settings of the Bloom pass that removes duplicates: the second pass, or the only one."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""
    bloom: BloomConfig = field(default_factory=BloomConfig)
    """The Bloom filter's unit and size."""
    filters: str = ""
    """Name of the input with the first pass's filters. It may be empty if the job has one shard."""
    earlier: str = ""
    """Name of an input with the filters of earlier documents, which take precedence. Empty means none."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""
    answers: str = values.added("")
    """Name of the input with the output ``answers`` of ``merge.run_merge``, which sparse filters need."""

    def __post_init__(self) -> None:
        if self.answers and not self.filters:
            fix = "--set jobs.JOB.config.filters=filters, and connect that input to the run_fill job"
            raise ConfigError(
                "the option `answers` also needs the sparse filters from which the answers were made",
                where="filters",
                fix=fix,
            )
        if self.answers and self.earlier:
            fix = "pass that input to the run_merge job instead, and name it in its option `earlier_input`"
            raise ConfigError(
                "the options `answers` and `earlier` cannot be combined", where="earlier", fix=fix
            )


class _SparseBloom(Bloom):
    """A Bloom filter that holds only the bits which the current batch of documents reads."""

    def __init__(self, config: BloomFilterConfig, task: Task) -> None:
        super().__init__(with_size(config.bloom, task), np.empty(0, np.uint64))
        filters = pieces_of(task, config.filters)
        answers = sparse.ShardAnswers(
            filters, pieces_of(task, config.answers), self.config.sha256, task.shard.index
        )
        self._num_set = answers.num_set
        self._batches = answers.read_batches(pieces_of(task, config.reader.input), self.config.num_bits)
        self._load(*next(self._batches))

    def _load(self, last_key: int, listed: Positions, bits: Bits) -> None:
        self._batch_key = last_key
        self._listed = listed
        self.bits = bits
        # Index the positions in buckets that hold one or two of them on average.
        shift = (self.config.num_bits // max(1, len(listed))).bit_length()
        self._shift = np.uint64(shift)
        self._starts = index_positions(listed, self._shift, (self.config.num_bits >> shift) + 1)

    def advance(self, key: int) -> None:
        while key > self._batch_key:
            batch = next(self._batches, None)
            if batch is None:
                return
            self._load(*batch)

    def locate(self, items: Hashes) -> Positions:
        positions = super().locate(items)
        if not find_ranks(positions.reshape(-1), self._listed, self._starts, self._shift):
            # This does not fail the shard: the guard drops the document and reports it.
            raise LookupError("the Bloom filter's first pass skipped this document, or read a different text")
        return positions

    def count_set(self) -> int:
        return self._num_set


def items_of(document: Document, config: BloomConfig) -> Hashes:
    """Return the hashes of a document's items. With ``unit: lines``, a blank line has the hash 0.

    A text that is shorter than an n-gram counts as one n-gram, but a paragraph that short has none.
    """
    if config.unit == "paragraphs":
        return _paragraph_items(document, config)[0]
    if config.unit == "lines":
        return line_hashes(letters_of(plain_of(document).text))
    words = compared_words(document, numbers=not config.numbers_alike)
    width = config.ngram_words if config.unit == "ngrams" else len(words)
    return ngram_hashes(words, max(1, min(width, len(words))))


def _paragraph_items(document: Document, config: BloomConfig) -> tuple[Hashes, Offsets]:
    """Return the concatenated hashes of the n-grams within each line, and their number per line."""
    plain_form = plain_of(document)
    lexicon = lexicon_of(document, numbers=not config.numbers_alike)
    if lexicon.segment is None:
        tables = lexicon.characters
        items, counts = line_ngrams(plain_form.data, tables.folded, tables.bytes, config.ngram_words)
    else:
        items = np.empty(0, np.uint64)
        counts = np.full(plain_form.text.count("\n") + 1, -1)
    # A count of -1 marks a line that the fast kernel cannot split. Hash those lines here, and insert their
    # items.
    slow_lines = np.flatnonzero(counts < 0)
    if not len(slow_lines):
        return items, counts
    lines = plain_form.text.split("\n")
    leading_items, *items_after = np.split(items, np.cumsum(counts.clip(0))[slow_lines])
    parts = [leading_items]
    for index, following in zip(slow_lines.tolist(), items_after, strict=True):
        line = Document(id=document.id, text=lines[index], metadata=document.metadata)
        line_items = _line_items(line, config)
        counts[index] = len(line_items)
        parts += [line_items, following]
    return np.concatenate(parts), counts


def _line_items(line: Document, config: BloomConfig) -> Hashes:
    if len(line.text) < config.ngram_words:
        return np.empty(0, np.uint64)
    return ngram_hashes(compared_words(line, numbers=not config.numbers_alike), config.ngram_words)


def declare_ports(bloom: BloomConfig, needs: Sequence[str], gives: tuple[str, ...]) -> Ports:
    """Return the inputs and outputs of a Bloom job.

    Empty names in ``needs`` are left out, except for the first. The input ``counts`` is required unless
    ``expected_items`` is set.
    """
    needs = [needs[0], *filter(None, needs[1:])]
    if bloom.expected_items:
        return Ports(needs=tuple(needs), takes=(COUNTS,), gives=gives)
    return Ports(needs=(*needs, COUNTS), gives=gives)


def _filter_workload(config: BloomFilterConfig) -> Workload:
    bloom = config.bloom
    if config.answers:
        return workloads.sparse_bloom_filter(config.reader.input, config.writer)
    fixed = workloads.bloom_filter(config.reader.input, bloom.num_bits, config.writer)
    if bloom.expected_items:
        return fixed
    return workloads.with_counted_bloom(
        fixed, bloom.unit, bloom.false_positive_rate, is_whole=not config.filters
    )


def _fill_workload(config: FillConfig) -> Workload:
    bloom = config.bloom
    if config.sparse:
        return workloads.sparse_bloom_fill(config.reader.input, bloom.unit, bloom.false_positive_rate)
    fixed = workloads.bloom_fill(config.reader.input, bloom.num_bits)
    if bloom.expected_items:
        return fixed
    counted = workloads.with_counted_bloom(fixed, bloom.unit, bloom.false_positive_rate)
    return replace(counted, outputs={"filters": counted.memory_per_byte})


def with_size(config: BloomConfig, task: Task) -> BloomConfig:
    """Return the config with ``expected_items`` taken from the input ``counts``, unless it is set."""
    num_items = config.expected_items or read_num_items(task, config.unit)
    task.counters.add("bloom/expected_items_max", num_items)
    return replace(config, expected_items=num_items)


@role("dedup_tables")
@ports(lambda config: declare_ports(config.bloom, needs=(config.reader.input,), gives=("filters",)))
@workload(_fill_workload)
def run_fill(config: FillConfig, task: Task) -> None:
    """Add the shard's documents to a Bloom filter, and write the filter for the second pass."""
    sized = with_size(config.bloom, task)
    if config.sparse:
        with task.output(f"filters/{task.shard_name}{sparse.SUFFIX}") as output:
            writer = sparse.SparseWriter(
                output, sized.sha256, sized.num_bits, pieces_of(task, config.reader.input)
            )
            for items, key in _read_items(config, task):
                writer.add(find_positions(items, np.uint64(sized.num_bits), sized.num_hashes), key)
            writer.finish()
        return
    bloom = Bloom(sized)
    for items, key in _read_items(config, task):
        bloom.add(items, key)
    with task.output(f"filters/{task.shard_name}.bloom") as output:
        bloom.write(output)
    _report(task, bloom)


def _read_items(config: FillConfig, task: Task) -> Iterator[tuple[Hashes, int]]:
    """Yield the items and the key of each document of the shard."""
    account = account_of(task)
    if config.sparse:  # the second pass judges removed documents too, and only its writer leaves them out
        account.is_removed = None
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    guard = DocumentGuard(task, "hashing")
    for document, items in guard.each(documents, lambda document: items_of(document, config.bloom)):
        yield items[items != 0] if config.bloom.unit == "lines" else items, document.key
    report_reading(task, account)


def _report(task: Task, bloom: Bloom) -> None:
    """Count the filter's items, and fail if its false positive rate is too high."""
    task.counters.add("bloom/items", bloom.num_items - bloom.num_joined)
    rate = bloom.false_positive_rate()
    task.counters.add("bloom/false_positive_rate_max", rate)
    # The rate of a tiny filter varies widely, but is harmless while not even one false positive is expected.
    num_false_positives = rate * max(bloom.num_items, bloom.config.expected_items)
    max_rate = max(_MAX_RATE, _MAX_RATE_FACTOR * bloom.config.false_positive_rate)
    if rate > max_rate and num_false_positives >= 1:
        raise ConfigError(
            "the Bloom filter is overfull: new text would be removed as duplicate",
            where=task.job.name,
            expected=f"{bloom.config.expected_items:,} items, false positive rate "
            f"{bloom.config.false_positive_rate:.2g}",
            got=f"{bloom.num_items:,} items or more up to this shard, rate {rate:.2g}",
            fix="--set jobs.JOB.config.bloom.expected_items=N, in all jobs of the filter, where N is the "
            "number of documents, lines or n-grams of the whole input",
        )


@role("dedup_filter")
@ports(
    lambda config: declare_ports(
        config.bloom,
        needs=(config.reader.input, config.filters, config.earlier, config.answers),
        gives=(config.writer.port, config.writer.rejected_port),
    )
)
@workload(_filter_workload)
def run_filter(config: BloomFilterConfig, task: Task) -> None:
    """Drop the documents or lines that the Bloom filter has seen before.

    Raises:
        ConfigError: the filters come from another sharding, or there are several shards and no filters.
        FormatError: a file is not a filter, is truncated, or was made with other settings.
        VersionError: a filter is of another version.
    """
    if not config.filters and task.num_shards > 1:
        raise ConfigError(
            "Bloom deduplication over several shards needs the filters of a first pass",
            where=task.job.name,
            got=f"{task.num_shards} shards",
            fix="--set jobs.JOB.sharding.mode=whole, or pass the filters of a run_fill job as an input",
        )
    filters = [piece.url for piece in pieces_of(task, config.filters)] if config.filters else []
    if not config.answers and any(url.endswith(sparse.SUFFIX) for url in filters):
        fix = "--set jobs.JOB.config.answers=answers, and connect that input to a bloom.merge.run_merge job"
        raise ConfigError(
            "sparse Bloom filters need the `answers` output of a merge job, but this job does not read one",
            where=task.job.name,
            fix=fix,
        )
    bloom = _SparseBloom(config, task) if config.answers else Bloom(with_size(config.bloom, task))
    if config.earlier:
        for piece in pieces_of(task, config.earlier):
            bloom.join(piece.url)
    block = DropSeen(bloom, () if config.answers else filters)
    run_blocks(task, [block], reader=config.reader, writer=config.writer)
    if block.shown:
        rows = [[line, count] for line, count in block.shown.items()]
        task.report.table("Removed lines", columns=["line, seen before", "removed"], rows=rows)
    _report(task, bloom)


class DropSeen(Filter):
    """Drops documents or lines that were seen before, and adds new ones to the filter.

    Args:
        bloom: the filter with the items seen so far.
        filters: the URLs of stored filters. Those whose documents precede this shard's are joined to
            ``bloom``.
    """

    def __init__(self, bloom: Bloom, filters: Sequence[str]) -> None:
        super().__init__("bloom")
        self._bloom = bloom
        self._filters = filters
        self.shown: dict[str, int] = {}

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Keep or drop each document."""
        return super().process(map(self._prepare, documents))

    def _prepare(self, document: Document) -> Document:
        """Load the filter data that a document needs, and return the document.

        This happens outside ``judge``, where the time and errors of reading files would be blamed on the
        document.
        """
        if self._filters:
            self._join_before(document.key)
        self._bloom.advance(document.key)
        return document

    def judge(self, document: Document) -> str | None:
        """Look up the document's items, then add them."""
        config = self._bloom.config
        if config.unit == "paragraphs":
            return self._judge_paragraphs(document)
        items = items_of(document, config)
        if config.unit == "lines":
            return self._judge_lines(document, items)
        is_seen = self._bloom.has(items)
        self._bloom.add(items, document.key)
        threshold = config.duplicate_threshold if config.unit == "ngrams" else 0.0
        self.tally.event("items_asked", len(items))
        self.tally.event("items_seen", int(is_seen.sum()))
        return "duplicate" if len(items) and is_seen.mean() > threshold else None

    def _judge_paragraphs(self, document: Document) -> str | None:
        config = self._bloom.config
        items, counts = _paragraph_items(document, config)
        num_seen_by_line = self._bloom.add_lines(items, counts, document.key)
        is_duplicate = (counts > 0) & (num_seen_by_line / np.maximum(counts, 1) > config.duplicate_threshold)
        num_items = len(items)
        num_seen = int(num_seen_by_line.sum())
        self.tally.event("items_asked", num_items)
        self.tally.event("items_seen", num_seen)
        if num_items and num_seen / num_items > config.duplicate_threshold:
            return "duplicate"
        return self._remove_lines(document, is_duplicate)

    def _judge_lines(self, document: Document, items: Hashes) -> str | None:
        seen = np.zeros(len(items), bool)
        seen[items != 0] = self._bloom.add(items[items != 0], document.key)
        return self._remove_lines(document, seen)

    def _remove_lines(self, document: Document, seen: npt.NDArray[np.bool_]) -> str | None:
        if not seen.any():
            return None
        _, lines = lines_of(plain_of(document))
        for index in np.flatnonzero(seen).tolist():
            line = lines[index].strip()[:_SHOWN_CHARACTERS]
            if line in self.shown or len(self.shown) < _MAX_SHOWN:
                self.shown[line] = self.shown.get(line, 0) + 1
        kept = {index: lines[index] for index in np.flatnonzero(~seen).tolist()}
        document.text = join_lines(document.text, kept)
        self.tally.event("lines_removed", int(seen.sum()))
        return None if document.text.strip() else "empty"

    def _join_before(self, key: int) -> None:
        """Join the stored filters whose documents all come before the given key.

        Raises:
            ConfigError: a filter has documents before the key and after it.
        """
        for url in self._filters:
            header = read_header(url, self._bloom.config)
            if header.first_key < key <= header.last_key:
                raise ConfigError(
                    "a Bloom filter of the first pass holds documents of two shards of this job",
                    where=url,
                    fix="give both jobs the same sharding",
                )
            if header.first_key <= header.last_key < key:
                self._bloom.join(url)
        self._filters = ()
