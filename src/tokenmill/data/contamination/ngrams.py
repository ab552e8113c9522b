"""The rule of published recipes: a document is contaminated if it shares any one n-gram with an item.

Both are normalised (lower case, no diacritics, no punctuation, numbers as 0). Brown et al. 2020, "Language
Models are Few-Shot Learners", arXiv 2005.14165, appendix C. A document is split into the words of its
language.

The *owner* of an n-gram is the first item that contains it.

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

import functools
import hashlib
import struct
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import orjson

from tokenmill.data.contamination.index import IndexedItem
from tokenmill.data.contamination.lookup import Sieve, build_sieve, look_up
from tokenmill.data.document import ByteSink, Document
from tokenmill.data.text.mapped import BinaryFormat, map_format
from tokenmill.data.words import Hashes, words_of
from tokenmill.data.words.chunks import Offsets, chunk_layout, letters_of, ngram_hashes
from tokenmill.data.words.languages import list_unspaced_languages, segmentation_of, segmenter
from tokenmill.errors import FormatError, MissingExtraError

MAGIC = b"TMNGRAMS"
_HEADER = struct.Struct("<8sIIQQQQ32s48x")
_FORMAT = BinaryFormat(name="an n-gram index", magic=MAGIC, version=1, header=_HEADER)

Owners = npt.NDArray[np.uint32]


def hash_ngrams(texts: Sequence[str], ngram_words: int, language: str) -> Hashes:
    """Return the distinct n-grams of texts, split as ``language`` and as each of their unspaced scripts."""
    hashes = [np.empty(0, np.uint64)]
    for text in texts:
        for splitter in {language, *filter(_has_splitter, list_unspaced_languages(text))}:
            words = words_of(Document(id="", text=text), splitter)
            hashes.append(ngram_hashes(words.normal_hashes, ngram_words))
    return np.unique(np.concatenate(hashes))


@functools.cache
def _has_splitter(language: str) -> bool:
    """Return whether a language's word splitter is installed.

    A missing splitter hides no match, since the filter job stops at a document that needs it.
    """
    try:
        segmenter(segmentation_of(language))
    except MissingExtraError:
        return False
    return True


def assign_owners(item_ngrams: Sequence[Hashes], max_items: int) -> tuple[Hashes, Owners]:
    """Return the sorted n-grams that at most ``max_items`` items have (0: no limit), and their owners."""
    owners = np.repeat(np.arange(len(item_ngrams)), [len(ngrams) for ngrams in item_ngrams] or 0)
    every_ngram = np.concatenate([np.empty(0, np.uint64), *item_ngrams])
    ngrams, first_indices, counts = np.unique(every_ngram, return_index=True, return_counts=True)
    is_kept = counts <= max_items if max_items else np.ones(len(ngrams), bool)
    return ngrams[is_kept], owners[first_indices[is_kept]].astype(np.uint32)


def write_ngram_index(
    sink: ByteSink,
    ngrams: Hashes,
    owners: Owners,
    items: Sequence[IndexedItem],
    *,
    ngram_words: int,
) -> None:
    """Write an n-gram index file.

    ``ngrams`` must be sorted and distinct. ``owners`` gives, for each n-gram, the index of its item in
    ``items``.
    """
    sieve = build_sieve(ngrams)
    items_json = orjson.dumps([[item.task, item.id, item.text] for item in items])
    padding = bytes(-4 * len(owners) % 8)
    body = b"".join(
        (ngrams.astype("<u8").tobytes(), owners.astype("<u4").tobytes(), padding, sieve.tobytes(), items_json)
    )
    counts = (len(ngrams), len(items), 8 * len(sieve), len(items_json))
    checksum = hashlib.sha256(body).digest()
    sink.write(_HEADER.pack(_FORMAT.magic, _FORMAT.version, ngram_words, *counts, checksum))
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
        self.owners: Owners = body[8 * num_ngrams : 12 * num_ngrams].view("<u4")
        self._sieve: Sieve = body[sieve_start:items_start]
        self.items = [
            IndexedItem(task=task, id=name, text=text)
            for task, name, text in orjson.loads(body[items_start:].tobytes())
        ]
        assert len(self.items) == num_items

    def find(self, document: Document) -> tuple[Offsets, Owners]:
        """Return the first word and the owner of each indexed n-gram in a document."""
        hashes = ngram_hashes(words_of(document).normal_hashes, self.ngram_words)
        starts, rows = look_up(hashes, self.ngrams, self._sieve)
        return starts, self.owners[rows]

    def locate(self, document: Document, starts: Offsets) -> list[tuple[int, int]]:
        """Return the character spans of the n-grams that start at the given words."""
        words = words_of(document)
        # Character spans are known per chunk of text, and a chunk may hold several words. So map each
        # n-gram's first and last word to its chunk.
        chunk_spans, _ = chunk_layout(letters_of(document.text), words.lengths, words.chunk_words)
        chunk_of_word = np.repeat(np.arange(len(chunk_spans)), words.chunk_normal_words)
        first_chunks = chunk_of_word[starts]
        last_chunks = chunk_of_word[starts + self.ngram_words - 1]
        return list(
            zip(chunk_spans[first_chunks, 0].tolist(), chunk_spans[last_chunks, 1].tolist(), strict=True)
        )
