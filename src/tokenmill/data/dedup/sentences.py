"""Remove runs of sentences that repeat across documents, in three jobs: spans, repeats, filter.

A span is a run of consecutive sentences, identified by the hash of its normalised words. The occurrence with
the smallest document key and position is kept, and the sentences of all other occurrences are removed. A
document that becomes too short is dropped.

    documents ──> spans ──> repeats ──> filter ──> documents
     shard       per shard  per hash    per shard
     of input    of input   range       of input

Raffel et al. 2020, "Exploring the Limits of Transfer Learning", JMLR 21(140), section 2.2: all but one of any
three-sentence span that occurs more than once.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np

from tokenmill.base.jit import compiled
from tokenmill.config import values
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_report import excerpt
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.compared import NUMBERS, PLAIN, compared_words, num_words, sentences_of
from tokenmill.data.dedup.sentence_ends import Places
from tokenmill.data.dedup.tables import Rows, comparison_flags, rows_of_files, rows_of_shard, write_table
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.text.plain import plain_of, source_pieces
from tokenmill.data.words import Hashes
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload

_MAX_SHOWN = 8
_POSITION_BITS = np.uint64(32)
_SHORT = np.uint64(0x452821E638D01377)  # mixed into the hash of a text that is shorter than one span


@dataclass(frozen=True, kw_only=True)
class SpansConfig:
    """Settings of the job that hashes spans of sentences."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    span_sentences: int = 3
    """Number of sentences in a span."""
    numbers_alike: bool = values.added(False)
    """Treat all numbers as equal, as the papers do."""


@dataclass(frozen=True, kw_only=True)
class SpanRepeatsConfig:
    """Settings of the search for spans that occur again."""

    spans: str = "spans"
    """Name of the input with the spans."""
    earlier: str = ""
    """Name of an input with the spans of earlier documents, which take precedence. Empty means none."""


@dataclass(frozen=True, kw_only=True)
class SentenceFilterConfig:
    """Settings of the job that removes repeated sentences."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options. The input must be the same files from which the spans were made."""
    repeats: str = "repeats"
    """Name of the input with the repeats."""
    min_words: int = 50
    """Drop a document that has lost sentences if fewer words than this remain."""
    min_sentences: int = 3
    """Drop a document that has lost sentences if fewer sentences than this remain."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""


@compiled
def span_hashes(words: Hashes, firsts: Places, span_sentences: int) -> Hashes:
    """Return the hash of the words of every span of sentences.

    The hash is 0 if a span has no words, or covers the same words as the span before it. Sentences without
    words, such as list bullets, would otherwise make two overlapping spans equal, and unique text would be
    removed.

    Args:
        words: [N] the hashes of the normalised words.
        firsts: [S + 1] the index of each sentence's first word, and then N.
        span_sentences: the number of sentences in a span.
    """
    count = max(len(firsts) - span_sentences, 0)
    hashes = np.zeros(count, np.uint64)
    for span in range(count):
        start = firsts[span]
        end = firsts[span + span_sentences]
        is_same = span > 0 and start == firsts[span - 1] and end == firsts[span + span_sentences - 1]
        if end > start and not is_same:
            value = np.uint64(0x13198A2E03707344)
            for index in range(start, end):
                value = (value ^ words[index]) * np.uint64(0x9FB21C651E98DF25)
                value ^= value >> np.uint64(32)
            value = (value ^ (value >> np.uint64(29))) * np.uint64(0xBF58476D1CE4E5B9)
            hashes[span] = max(value ^ (value >> np.uint64(32)), np.uint64(1))
    return hashes


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("spans",)))
@workload(lambda config: workloads.hashes(config.reader.input, "sentences", "spans"))
def run_spans(config: SpansConfig, task: Task) -> None:
    """Hash the spans of the shard's documents, and write sorted rows of (hash, key, position).

    A position is the index of the first sentence plus ``span_sentences * 2 ** 32``.

    Raises:
        ConfigError: ``span_sentences`` is below 1.
    """
    if config.span_sentences < 1:
        where = f"{task.job.name}, span_sentences"
        raise ConfigError(
            "a span must have at least one sentence", where=where, got=str(config.span_sentences)
        )
    account = account_of(task)
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    made = PLAIN if config.numbers_alike else PLAIN | NUMBERS
    rows = _spans(documents, config.span_sentences, made, DocumentGuard(task, "hashing"))
    with task.output(f"spans/{task.shard_name}.table") as output:
        write_table(output, "spans", rows, made=made)
    report_reading(task, account)
    task.counters.add("spans/spans", len(rows))


def _hash_spans(document: Document, span_sentences: int, made: int) -> Rows:
    """Return the hash of each span of sentences in a document."""
    words, firsts = sentences_of(document, made).normal_words()
    if len(firsts) > span_sentences:
        return span_hashes(words, firsts, span_sentences)
    # A short text is compared as a whole, and only with other short texts.
    words = compared_words(document, numbers=True)
    text_hashes = span_hashes(words, np.array([0, len(words)]), 1)
    marked: Rows = text_hashes[text_hashes != 0] ^ _SHORT
    return marked


def _spans(documents: Iterable[Document], span_sentences: int, made: int, guard: DocumentGuard) -> Rows:
    """Return the sorted (hash, key, position) rows for all spans of the documents."""
    # The empty first entries let numpy work on a shard without documents.
    hashes = [np.empty(0, np.uint64)]
    keys = [0]
    counts = [0]
    for document, spans in guard.each(
        documents, lambda document: _hash_spans(document, span_sentences, made)
    ):
        hashes.append(spans)
        keys.append(document.key)
        counts.append(len(hashes[-1]))
    span_counts = np.array(counts)
    # For each span, the first row of its document.
    first_rows = np.repeat(np.cumsum(span_counts) - span_counts, span_counts)
    rows = np.empty((len(first_rows), 3), np.uint64)
    rows[:, 0] = np.concatenate(hashes)
    rows[:, 1] = np.repeat(np.array(keys, np.uint64), span_counts)
    rows[:, 2] = np.arange(len(first_rows)) - first_rows
    rows[:, 2] |= np.uint64(span_sentences) << _POSITION_BITS
    rows = rows[rows[:, 0] != 0]
    ordered: Rows = rows[np.lexsort((rows[:, 2], rows[:, 1], rows[:, 0]))]
    return ordered


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.spans, *filter(None, [config.earlier])), gives=("repeats",)))
@workload(lambda config: workloads.repeats(config.spans, "sentences"))
def run_repeats(config: SpanRepeatsConfig, task: Task) -> None:
    """Find the repeated spans in the shard's range of hashes, and write sorted (key, position) rows."""
    made = comparison_flags("spans", pieces_of(task, config.spans), PLAIN | NUMBERS)
    rows = rows_of_shard("spans", 3, pieces_of(task, config.spans), task)
    rows = rows[np.lexsort((rows[:, 2], rows[:, 1], rows[:, 0]))]
    is_repeated = np.zeros(len(rows), bool)
    is_repeated[1:] = rows[1:, 0] == rows[:-1, 0]
    if config.earlier:
        _check_earlier(task, config, made)
        earlier_hashes = np.unique(rows_of_shard("spans", 3, pieces_of(task, config.earlier), task)[:, 0])
        is_repeated |= np.isin(rows[:, 0], earlier_hashes)
    repeats = rows[is_repeated, 1:]
    with task.output(f"repeats/{task.shard_name}.table") as output:
        write_table(output, "repeats", repeats[np.lexsort((repeats[:, 1], repeats[:, 0]))], made=made)
    task.counters.add("repeats/spans", len(rows))
    task.counters.add("repeats/repeated", len(repeats))


def _check_earlier(task: Task, config: SpanRepeatsConfig, made: int) -> None:
    """Raise FormatError if the earlier spans treated numbers differently.

    No span with a number would then match.
    """
    earlier = pieces_of(task, config.earlier)
    earlier_flags = comparison_flags("spans", earlier, made)
    if (earlier_flags ^ made) & NUMBERS:
        distinguishes_numbers = bool(made & NUMBERS)
        new_mode = "distinguished" if distinguishes_numbers else "all alike"
        earlier_mode = "all alike" if distinguishes_numbers else "distinguished"
        needed_setting = "true" if distinguishes_numbers else "false"
        raise FormatError(
            "the earlier spans were made with a different value of numbers_alike",
            where=f"{task.job.name}, input {config.earlier}",
            expected=f"numbers {earlier_mode}",
            got=f"numbers {new_mode}",
            fix=f"set numbers_alike: {needed_setting} in the job that makes the new spans",
        )


@role("dedup_filter")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, config.repeats), gives=(config.writer.port, config.writer.rejected_port)
    )
)
@workload(lambda config: workloads.removal(config.reader.input, "sentences", config.writer))
def run_filter(config: SentenceFilterConfig, task: Task) -> None:
    """Remove the sentences of repeated spans, and drop the documents that become too short."""
    documents = pieces_of(task, config.reader.input)
    tables = pieces_of(task, config.repeats)
    made = comparison_flags("repeats", tables, PLAIN)
    block = RemoveSpans(config, rows_of_files("repeats", 2, tables, documents), made)
    run_blocks(task, [block], reader=config.reader, writer=config.writer)
    if block.shown:
        task.report.texts("Removed sentences", items=block.shown)


class RemoveSpans(Filter, takes_batches=True):
    """Removes spans of sentences from documents.

    Args:
        config: settings.
        rows: [spans, 2] the document key and position of each span to remove, sorted by both.
        made: the flags ``compared.PLAIN`` and ``compared.NUMBERS`` with which the spans were made.
    """

    def __init__(self, config: SentenceFilterConfig, rows: Rows, made: int = PLAIN) -> None:
        super().__init__("sentence_dedup")
        self._config = config
        self._made = made
        self._keys = rows[:, 0].copy()
        self._positions = rows[:, 1].astype(np.int64)
        self.shown: list[dict[str, str]] = []

    def judge(self, document: Document) -> str | None:
        """Remove the document's repeated spans, and drop it if too little remains.

        The minimum lengths apply only to a document that has lost sentences.
        """
        first, last = np.searchsorted(self._keys, [np.uint64(document.key), np.uint64(document.key + 1)])
        if first == last:
            return None if document.text else "empty"
        self._remove_spans(document, self._positions[first:last])
        text = document.text
        if not text:
            return "empty"
        # A quick check first: a text has at least as many words as whitespace-separated chunks.
        is_long = len(text.split()) >= self._config.min_words
        if not is_long and num_words(document) < self._config.min_words:
            return "too_few_words"
        return "too_few_sentences" if len(sentences_of(document)) < self._config.min_sentences else None

    def _remove_spans(self, document: Document, spans: Places) -> None:
        """Remove the sentences of some spans from the text."""
        pieces = sentences_of(document, self._made).pieces()
        if self._made & PLAIN:
            pieces = source_pieces(plain_of(document), pieces)
        # Mark +1 at each span's start and -1 at its end. The running sum is then positive inside any span.
        marks = np.zeros(len(pieces) + 1, np.int64)
        first_sentences = spans & ((1 << 32) - 1)
        span_lengths = spans >> 32
        np.add.at(marks, first_sentences, 1)
        np.add.at(marks, np.minimum(first_sentences + span_lengths, len(pieces)), -1)
        is_removed = (np.cumsum(marks[:-1]) > 0).tolist()
        self.tally.event("sentences", len(pieces))
        self.tally.event("sentences_removed", sum(is_removed))
        if len(self.shown) < _MAX_SHOWN:
            text = "".join([piece for piece, removed in zip(pieces, is_removed, strict=True) if removed])
            item = excerpt(Document(id=document.id, url=document.url, text=text.strip()), "")
            self.shown.append(item | {"note": f"{sum(is_removed)} of {len(pieces)} sentences"})
        self.remove_pieces(document, pieces, is_removed)
        document.text = document.text.lstrip()
