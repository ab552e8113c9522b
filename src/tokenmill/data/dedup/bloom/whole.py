"""A Bloom filter that is held in memory as a whole: its settings, its bits and its file.

A filter file, version 1, little endian: the magic ``TMBLOOM`` and a zero, the version (uint32), the hashes
per item (uint32), the numbers of bits and of items (uint64), the first and the last document key (uint64),
the SHA-256 of the settings (32 bytes), and zeros up to byte 128. The bits follow as uint64. In a filter
without documents, the first key is above the last.
"""

import hashlib
import math
import struct
from dataclasses import dataclass, replace
from typing import Literal, Self

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.config import values
from tokenmill.config.values import check_range
from tokenmill.data.dedup.bloom import kernels, sparse
from tokenmill.data.dedup.bloom.kernels import (
    Bits,
    Positions,
    find_positions,
    insert_lines,
)
from tokenmill.data.document import ByteSink
from tokenmill.data.text.mapped import BinaryFormat, unpack_header
from tokenmill.data.words.chunks import Offsets
from tokenmill.data.words.hashes import Hashes
from tokenmill.errors import FormatError
from tokenmill.executors.planning.estimate import EstimateRequest

VERSION = 1
_HEADER = struct.Struct("<8sIIQQQQ32s48x")
_FORMAT = BinaryFormat(name="a Bloom filter", magic=b"TMBLOOM\0", version=VERSION, header=_HEADER)
_NO_KEY = (1 << 64) - 1
_BLOCK_WORDS = 1 << 20


@dataclass(frozen=True, kw_only=True)
class BloomConfig:
    """Contents and size of a Bloom filter."""

    unit: Literal["ngrams", "document", "lines", "paragraphs"] = "ngrams"
    """Items to compare: word n-grams, all words of a document, stripped lines, or n-grams within a line."""
    ngram_words: int = 13
    """Number of words in an n-gram."""
    duplicate_threshold: float = 0.8
    """A document, or a paragraph, is dropped if more than this share of its n-grams were seen."""
    expected_items: int = 100_000_000
    """The number of distinct items (n-grams, documents or lines) that the filter is sized for.

    With 0, the number comes from the input ``counts``, which ``bloom_size.run_count`` writes.
    """
    false_positive_rate: float = 0.01
    """False positive rate once the expected items have been added."""
    numbers_alike: bool = values.added(False)
    """Treat all numbers as equal in n-grams and documents."""

    def __post_init__(self) -> None:
        check_range(self, "false_positive_rate", above=0, below=1)
        check_range(self, "expected_items", at_least=0)
        check_range(self, "ngram_words", at_least=1)

    @property
    def num_bits(self) -> int:
        """The filter's size in bits: -n ln p / (ln 2) ** 2, rounded up to a multiple of 64."""
        bits = -self.expected_items * math.log(self.false_positive_rate) / math.log(2) ** 2
        return 64 * math.ceil(bits / 64)

    @property
    def num_hashes(self) -> int:
        """The optimal number of hash functions per item: (m / n) ln 2, rounded."""
        return max(1, round(self.num_bits / self.expected_items * math.log(2)))

    @property
    def sha256(self) -> bytes:
        """Digest of the settings that must agree for filters to be joined."""
        width = self.ngram_words if self.unit in ("ngrams", "paragraphs") else 0
        name = f"{self.unit} {width} {self.num_bits} {self.num_hashes}"
        name += " numbers" if self.unit != "lines" and not self.numbers_alike else ""
        return hashlib.sha256(name.encode()).digest()

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return a filter whose size suits a sample."""
        return replace(self, expected_items=min(self.expected_items, 1_000_000))


class Bloom:
    """A Bloom filter in memory.

    Attributes:
        bits: the bit array, as 64-bit words.
        num_items: the number of added items that were new.
        num_joined: how many of ``num_items`` came from stored filters.
        first_key: the smallest key of the added documents. It is above ``last_key`` if there are none.
        last_key: the largest key of the added documents.
    """

    def __init__(self, config: BloomConfig, bits: Bits | None = None) -> None:
        self.config = config
        self.bits = np.zeros(config.num_bits // 64, np.uint64) if bits is None else bits
        self.num_items = 0
        self.num_joined = 0
        self.first_key = _NO_KEY
        self.last_key = 0

    def advance(self, key: int) -> None:
        """Load the bits for the document with this key. Only a sparse filter has anything to load."""

    def locate(self, items: Hashes) -> Positions:
        """Return where the bits of each item are in ``bits``."""
        return find_positions(items, np.uint64(self.config.num_bits), self.config.num_hashes)

    def count_set(self) -> int:
        """Return the number of set bits."""
        return int(np.bitwise_count(self.bits).sum())

    def has(self, items: Hashes) -> npt.NDArray[np.bool_]:
        """Whether each item was seen."""
        return kernels.look_up(self.bits, self.locate(items))

    def add(self, items: Hashes, key: int) -> npt.NDArray[np.bool_]:
        """Add a document's items in turn, and return whether each was seen before, even in this document."""
        seen = kernels.insert(self.bits, self.locate(items))
        self._note_added(int((~seen).sum()), key)
        return seen

    def add_lines(self, items: Hashes, counts: Offsets, key: int) -> Offsets:
        """Add a document's items line by line, and return how many of each line's were seen before it.

        ``counts`` has the number of items in each line.
        """
        num_seen, num_new = insert_lines(self.bits, self.locate(items), counts)
        self._note_added(num_new, key)
        return num_seen

    def _note_added(self, num_new: int, key: int) -> None:
        self.num_items += num_new
        self.first_key = min(self.first_key, key)
        self.last_key = max(self.last_key, key)

    def false_positive_rate(self) -> float:
        """Current false positive rate."""
        share = self.count_set() / self.config.num_bits
        return float(share**self.config.num_hashes)

    def join(self, url: str) -> None:
        """Add the bits of a stored filter to this one. Raises the errors of ``read_header``."""
        num_items = join_stored(url, self.config, self.bits, range(sparse.NUM_CELLS))
        self.num_items += num_items
        self.num_joined += num_items

    def write(self, sink: ByteSink) -> None:
        """Write the filter."""
        config = self.config
        counts = (config.num_hashes, config.num_bits, self.num_items, self.first_key, self.last_key)
        sink.write(_HEADER.pack(_FORMAT.magic, VERSION, *counts, config.sha256))
        for start in range(0, len(self.bits), _BLOCK_WORDS):
            sink.write(self.bits[start : start + _BLOCK_WORDS].astype("<u8", copy=False).tobytes())


def join_stored(url: str, config: BloomConfig, bits: Bits, cells: range) -> int:
    """Add a range of a stored filter's bits to ``bits``, and return the filter's number of items.

    ``cells`` selects some of the ``sparse.NUM_CELLS`` equal ranges of the filter. A sparse filter counts no
    items, and returns 0.
    """
    if url.endswith(sparse.SUFFIX):
        sparse.insert_sparse(url, config.sha256, config.num_bits, bits, cells)
        return 0
    header = read_header(url, config)
    first_word = min(config.num_bits // 64, cells.start * sparse.count_cell_words(config.num_bits))
    target_words = bits[: config.num_bits // 64 - first_word]
    with storage.open_input(url) as file:
        file.seek(_HEADER.size + 8 * first_word)
        for start in range(0, len(target_words), _BLOCK_WORDS):
            block = target_words[start : start + _BLOCK_WORDS]
            block |= np.frombuffer(file.read(block.nbytes), "<u8")
    return header.num_items


@dataclass(frozen=True, kw_only=True)
class Header:
    """Header of a stored filter."""

    num_items: int
    """The number of items that were new when they were added."""
    first_key: int
    """The smallest key of the filter's documents. It is above ``last_key`` if there are none."""
    last_key: int
    """Largest key of its documents."""


def read_header(url: str, config: BloomConfig) -> Header:
    """Read and check the header of a stored filter.

    Raises:
        FormatError: the file is not a filter, is truncated, or was made with other settings.
        VersionError: it is of another version.
    """
    stored = storage.read_range(url, 0, _HEADER.size)
    header = unpack_header(stored.data, url, _FORMAT)
    num_hashes, num_bits, num_items, first_key, last_key, sha256 = header
    if sha256 != config.sha256:
        raise FormatError(
            "a Bloom filter was made with other settings",
            where=url,
            expected=f"{config.num_bits} bits, {config.num_hashes} hashes, of {config.unit}",
            got=f"{num_bits} bits, {num_hashes} hashes",
            fix=sparse.SETTINGS_FIX,
        )
    if stored.num_bytes != _HEADER.size + num_bits // 8:
        raise FormatError("a Bloom filter is truncated", where=url, got=f"{stored.num_bytes} bytes")
    return Header(num_items=int(num_items), first_key=int(first_key), last_key=int(last_key))
