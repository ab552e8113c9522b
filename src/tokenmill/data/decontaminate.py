"""The n-gram index of evaluation sets, and the block that finds their items in documents.

``decontaminate_jobs`` builds the index, and the ``decontaminate`` block searches documents with it.

An item matches if a document contains ``ngram_words`` of its words in a row, both normalised (lower case, no
diacritics, no punctuation, numbers as 0). Brown et al. 2020, "Language Models are Few-Shot Learners", arXiv
2005.14165, appendix C.

The *owner* of an n-gram is the first item that contains it. The *sieve* is a bitmap over the leading bits of
the hashes. Like a Bloom filter, it rules out most n-grams of a document before the binary search.

An index file, version 1, little endian:

    0    magic         8 bytes   TMNGRAMS
    8    version       uint32    1
    12   ngram_words   uint32
    16   num_ngrams    uint64
    24   num_items     uint64
    32   sieve_bits    uint64    a power of two: bits of the sieve
    40   items_bytes   uint64
    48   checksum      32 bytes  SHA-256 of all that follows the header
    80   zeros         48 bytes
    128  ngrams        num_ngrams · uint64: hashes, ascending
    …    owners        num_ngrams · uint32: the owner of each n-gram; then zeros up to a multiple of 8
    …    sieve         sieve_bits / 8 bytes: bit (hash >> (64 - log2 sieve_bits)) is set for each hash
    …    items         JSON: [[task, id, start of the text], ...]
"""

import hashlib
import itertools
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt
import orjson

from tokenmill import storage
from tokenmill.base.jit import compiled
from tokenmill.data.document import ByteSink, Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.row_text import read_cells
from tokenmill.data.text.mapped import BinaryFormat, map_format
from tokenmill.data.words import Hashes, words_of
from tokenmill.data.words.chunks import Offsets, chunk_layout, letters_of, ngram_hashes
from tokenmill.errors import ConfigError, FormatError, InputError

VERSION = 1
_HEADER = struct.Struct("<8sIIQQQQ32s48x")
_FORMAT = BinaryFormat(name="an n-gram index", magic=b"TMNGRAMS", version=VERSION, header=_HEADER)
_SIEVE_BITS_PER_NGRAM = 16
_MAX_SHOWN = 8  # example matches that are kept for the report
_SHOWN_CHARACTERS = 300


@dataclass(frozen=True, kw_only=True)
class IndexedItem:
    """An item of an evaluation set."""

    task: str
    """Name of the evaluation set."""
    id: str
    """The item's name or number in the evaluation set."""
    text: str
    """The beginning of the item's text, for the report."""


def write_index(
    sink: ByteSink,
    ngrams: Hashes,
    owners: npt.NDArray[np.uint32],
    items: Sequence[IndexedItem],
    *,
    ngram_words: int,
) -> None:
    """Write an n-gram index file.

    ``ngrams`` must be sorted and distinct. ``owners`` gives, for each n-gram, the index of its item in
    ``items``.
    """
    # Round the size of the sieve up to a power of two, so that the leading bits of a hash address it.
    sieve_bits = max(64, 1 << (_SIEVE_BITS_PER_NGRAM * len(ngrams) - 1).bit_length()) if len(ngrams) else 64
    bit_indices = ngrams >> np.uint64(64 - (sieve_bits.bit_length() - 1))
    sieve = np.zeros(sieve_bits // 8, np.uint8)
    np.bitwise_or.at(
        sieve, bit_indices >> np.uint64(3), np.uint8(1) << (bit_indices & np.uint64(7)).astype(np.uint8)
    )
    items_json = orjson.dumps([[item.task, item.id, item.text] for item in items])
    padding = bytes(-4 * len(owners) % 8)
    body = b"".join(
        (ngrams.astype("<u8").tobytes(), owners.astype("<u4").tobytes(), padding, sieve.tobytes(), items_json)
    )
    counts = (len(ngrams), len(items), sieve_bits, len(items_json))
    checksum = hashlib.sha256(body).digest()
    sink.write(_HEADER.pack(_FORMAT.magic, VERSION, ngram_words, *counts, checksum))
    sink.write(body)


class NgramIndex:
    """An n-gram index opened for reading.

    A local file is memory-mapped, so that the processes of one node share it.

    Attributes:
        ngram_words: the number of words in an n-gram.
        ngrams: the hashes of the n-grams, in ascending order.
        owners: for each n-gram, the index of the first item that contains it.

    Raises:
        InputError: the file does not exist.
        FormatError: the file is not an n-gram index, or is damaged.
        VersionError: the file has another format version.
    """

    def __init__(self, url: str) -> None:
        if not storage.exists(url):
            raise InputError(
                "the n-gram index is missing",
                where=url,
                fix="--set jobs.JOB.config.blocks.N.index_path=FILE; the entry "
                "tokenmill.data.decontaminate_jobs.run_index builds an index",
            )
        header, file_bytes = map_format(url, _FORMAT)
        ngram_words, num_ngrams, num_items, sieve_bits, items_bytes, checksum = header
        body = file_bytes[_HEADER.size :]
        # Each n-gram takes 8 bytes for its hash and 4 for its owner. Padding to a multiple of 8 follows.
        sieve_start = 12 * num_ngrams + -4 * num_ngrams % 8
        items_start = sieve_start + sieve_bits // 8
        if len(body) != items_start + items_bytes or hashlib.sha256(body.data).digest() != checksum:
            raise FormatError(
                "the n-gram index is truncated or damaged", where=url, fix="build the index again"
            )
        self.ngram_words = int(ngram_words)
        self.ngrams: Hashes = body[: 8 * num_ngrams].view("<u8")
        self.owners: npt.NDArray[np.uint32] = body[8 * num_ngrams : 12 * num_ngrams].view("<u4")
        self._sieve: npt.NDArray[np.uint8] = body[sieve_start:items_start]
        self._shift = 64 - (int(sieve_bits).bit_length() - 1)
        self.items = [
            IndexedItem(task=task, id=name, text=text)
            for task, name, text in orjson.loads(body[items_start:].tobytes())
        ]
        assert len(self.items) == num_items

    def find(self, words: Hashes) -> tuple[Offsets, Offsets]:
        """Find the indexed n-grams in a sequence of normalised word hashes.

        Returns the position of the first word of each match, and the row of each match in ``ngrams``.
        """
        hashes = ngram_hashes(words, self.ngram_words)
        return find_hashes(hashes, self.ngrams, self._sieve, self._shift)


@compiled
def find_hashes(
    hashes: Hashes, known: Hashes, sieve: npt.NDArray[np.uint8], shift: int
) -> tuple[Offsets, Offsets]:
    """Return the positions in ``hashes`` and in ``known`` of the hashes that occur in both.

    Args:
        hashes: hashes to look for.
        known: hashes, ascending.
        sieve: one bit for every value of a hash's leading bits.
        shift: low bits of a hash that the sieve ignores.
    """
    hits = np.empty(len(hashes), np.int64)
    rows = np.empty(len(hashes), np.int64)
    count = 0
    for index in range(len(hashes)):
        bit = hashes[index] >> np.uint64(shift)
        if sieve[bit >> np.uint64(3)] & (np.uint8(1) << np.uint8(bit & np.uint64(7))):
            row = np.searchsorted(known, hashes[index])
            if row < len(known) and known[row] == hashes[index]:
                hits[count] = index
                rows[count] = row
                count += 1
    return hits[:count].copy(), rows[:count].copy()


@dataclass(frozen=True, kw_only=True)
class DecontaminateConfig:
    """Settings of the decontamination."""

    kind: Literal["decontaminate"] = "decontaminate"
    """Block type."""
    index_path: str = ""
    """Path of the n-gram index. It may be empty if the job receives the index as an input."""
    action: Literal["drop", "mask"] = "drop"
    """``drop`` removes a contaminated document. ``mask`` replaces only the matching text."""
    min_ngrams: int = 1
    """Minimum number of matching n-grams for a document to count as contaminated."""
    replacement: str = " "
    """Replacement for masked text."""


class Decontaminate(Filter, takes_batches=True):
    """Drops or masks documents that contain items of evaluation sets.

    Raises:
        ConfigError: no index is named.
        InputError: no such index.
        FormatError: the index is damaged.
        VersionError: the index is of another version.
    """

    def __init__(self, config: DecontaminateConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        if not config.index_path:
            fix = (
                "--set jobs.JOB.config.blocks.N.index_path=FILE, or use the job "
                "tokenmill.data.decontaminate_jobs.run_filter"
            )
            raise ConfigError("decontamination needs an index", where="index_path", fix=fix)
        self.index = NgramIndex(config.index_path)
        self.shown: list[list[str]] = []
        self.changes_nothing = not len(self.index.ngrams)

    def judge(self, document: Document) -> str | None:
        """Drop or mask a contaminated document, and record the first matching item in its metadata."""
        spans = self._search(document, document)
        if not spans:
            return None
        if self._config.action == "drop":
            return "contaminated"
        # Cut the text at the ends of each span, so that the odd pieces are the matches.
        cuts = [0, *itertools.chain.from_iterable(spans), len(document.text)]
        pieces = [document.text[start:end] for start, end in itertools.pairwise(cuts)]
        is_masked = [index % 2 == 1 for index in range(len(pieces))]
        self.remove_pieces(document, pieces, is_masked, self._config.replacement)
        return None if document.text.strip() else "contaminated"

    def judge_row(self, document: Document) -> str | None:
        """Search the text of all columns of a table row, and drop or mask the row if it is contaminated.

        All columns count, since a model also trains on system messages and tool calls.
        """
        row = read_cells(document)
        if row is None:
            return self.judge(document)
        # The metadata names the language, which selects the word splitter.
        spans = self._search(Document(document.id, row.full_text, metadata=document.metadata), document)
        if not spans:
            return None
        if self._config.action == "drop":
            return "contaminated"
        row.replace_spans(document, spans, self._config.replacement)
        return None if document.text.strip() else "contaminated"

    def _search(self, searched: Document, document: Document) -> list[tuple[int, int]]:
        """Return the character spans of ``searched`` that match evaluation items.

        The matches are also counted, and recorded in the metadata of ``document``.
        """
        if not len(self.index.ngrams):
            self.tally.event("unjudged/no_ngrams" if self.index.items else "unjudged/no_evaluation_sets")
            return []
        starts, rows = self.index.find(words_of(searched).normal_hashes)
        if not len(starts) or len(starts) < self._config.min_ngrams:
            return []
        owners, counts = np.unique(self.index.owners[rows], return_counts=True)
        item = self.index.items[int(self.index.owners[rows[0]])]
        spans = self._spans(searched, starts)
        matched_text = searched.text[spans[0][0] : spans[0][1]]
        document.annotate(
            {
                "contaminated_by": f"{item.task}/{item.id}",
                "contaminated_ngram": matched_text[:_SHOWN_CHARACTERS],
                "contaminated_ngrams": len(starts),
            }
        )
        for task in sorted({self.index.items[owner].task for owner in owners.tolist()}):
            self.tally.event(f"documents_with/{task}")
        self.tally.event("ngrams", int(counts.sum()))
        if len(self.shown) < _MAX_SHOWN:
            self.shown.append([item.task, item.id, item.text, _context(searched.text, spans[0])])
        return spans

    def _spans(self, document: Document, starts: Offsets) -> list[tuple[int, int]]:
        """Return the character spans of the n-grams that start at the given words, merging overlaps."""
        words = words_of(document)
        # Character spans are known per chunk of text, and a chunk may hold several words. So map each
        # n-gram's first and last word to its chunk.
        chunk_spans, _ = chunk_layout(letters_of(document.text), words.lengths, words.chunk_words)
        chunk_of_word = np.repeat(np.arange(len(chunk_spans)), words.chunk_normal_words)
        first_chunks = chunk_of_word[starts]
        last_chunks = chunk_of_word[starts + self.index.ngram_words - 1]
        merged_spans: list[tuple[int, int]] = []
        for start, end in zip(
            chunk_spans[first_chunks, 0].tolist(), chunk_spans[last_chunks, 1].tolist(), strict=True
        ):
            if merged_spans and start <= merged_spans[-1][1]:
                merged_spans[-1] = (merged_spans[-1][0], max(end, merged_spans[-1][1]))
            else:
                merged_spans.append((start, end))
        return merged_spans


def _context(text: str, span: tuple[int, int]) -> str:
    """Return the start of a matched span with up to 60 characters of text on each side."""
    return text[max(0, span[0] - 60) : min(span[1], span[0] + _SHOWN_CHARACTERS) + 60]
