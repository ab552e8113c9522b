"""The order that picks which of several duplicates survives, whatever the sharding and file names.

The best priority wins. Ties go to the smallest hash of the text, then of the id and URL. The position in the
input decides only between documents that are equal in all of these, and hence interchangeable.

The rows of a user's table are an exception: without a priority the first row survives, as with pandas'
``drop_duplicates``.
"""

import io
import math
import struct
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Any

import numpy as np

from tokenmill.config.values import added
from tokenmill.data.dedup.signatures import Rows
from tokenmill.data.document import Document, first_key
from tokenmill.data.document_columns import DocumentColumns, list_field
from tokenmill.data.packed_texts import PackedTexts
from tokenmill.data.row_layout import RowLayout
from tokenmill.data.words.hashes import Bytes

_LAST = (1 << 64) - 1
_SIGN = 1 << 63
_DOUBLE = struct.Struct("<d")
_WORD = struct.Struct("<Q")
_PAIR = struct.Struct("<QQ")


@dataclass(frozen=True, kw_only=True)
class PriorityConfig:
    """The rule that chooses which document of a cluster is kept. Ties are broken by hash."""

    by: str = ""
    """The value to rank by: ``length`` (characters), or a metadata key with a number or ISO 8601 date.

    If empty, the first of a table's rows is kept, and there is no preference among other documents.
    """
    smallest: bool = False
    """Prefer the smallest value in place of the largest."""
    values: tuple[str, ...] = ()
    """The possible values of the key ``by``, best first, if it holds names such as those of sources."""
    first: bool = added(False)
    """Without ``by``, prefer the first in the input among all documents, as among the rows of a table."""


def priority_of(document: Document, config: PriorityConfig) -> int | None:
    """Return a document's priority as a 64-bit number, where smaller is better.

    Returns None if the document has no usable value.

    >>> config = PriorityConfig(by="score")
    >>> low, high = (Document(id="", text="", metadata={"score": value}) for value in (-1.5, 2))
    >>> priority_of(high, config) < priority_of(low, config)
    True
    """
    if not config.by:
        return document.key if _prefers_first(document.row_layout, config) else 0
    value = len(document.text) if config.by == "length" else document.metadata.get(config.by)
    if config.values:
        return config.values.index(str(value)) if str(value) in config.values else None
    number = _number(value)
    if number is None or math.isnan(number):
        return None
    (bits,) = _WORD.unpack(_DOUBLE.pack(number))
    # Map the float's bits to an integer with the same order: flip all bits of a negative number, and set the
    # sign bit of any other.
    ascending: int = bits ^ _LAST if bits & _SIGN else bits | _SIGN
    return ascending if config.smallest else ascending ^ _LAST


def _prefers_first(layout: RowLayout | None, config: PriorityConfig) -> bool:
    """Return whether a document without a priority value is ranked by its position in the input."""
    return config.first or (layout is not None and layout.is_whole)


def _number(value: object) -> float | None:
    """Convert a number, a numeric string or an ISO 8601 date to a float, or return None."""
    if isinstance(value, int | float):
        return float(value)
    if not isinstance(value, str):
        return None
    try:
        return float(value)
    except ValueError:
        pass
    try:
        moment = datetime.fromisoformat(value)
    except ValueError:
        return None
    return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()


def content_hash(data: Bytes) -> tuple[int, int]:
    """Return the 128-bit BLAKE2b hash of a UTF-8 text, as two 64-bit halves."""
    return _PAIR.unpack(blake2b(data.data, digest_size=16).digest())


def hash_contents(texts: PackedTexts) -> Rows:
    """Return the ``content_hash`` of texts without gaps between them, as an array of shape [texts, 2]."""
    sizes = texts.sizes
    assert sizes.sum() == len(texts.data)
    # A stream cuts the texts out faster than slices do.
    return _hash_all(map(io.BytesIO(texts.data.data).read, sizes.tolist()), num_words=2)


def hash_names(documents: Sequence[Document]) -> Rows:
    """Return a 64-bit hash of each document's id and URL, as an array of shape [documents, 1]."""
    ids = list_field(documents, "id")
    urls = list_field(documents, "url")
    if type(documents) is DocumentColumns and not any(urls):
        # All names are encoded at once, unless an id has a line end.
        encoded = "\0\n".join([*ids, ""]).encode("utf-8", "surrogatepass").split(b"\n")[:-1]
        if len(encoded) == len(ids):
            return _hash_all(encoded, num_words=1)
    names = [f"{document_id}\0{url}" for document_id, url in zip(ids, urls, strict=True)]
    try:
        encoded = list(map(str.encode, names))  # this is much faster without further arguments
    except UnicodeEncodeError:
        encoded = [name.encode("utf-8", "surrogatepass") for name in names]
    return _hash_all(encoded, num_words=1)


def _hash_all(messages: Iterable[bytes], num_words: int) -> Rows:
    """Return the BLAKE2b digests as little-endian words, in an array of shape [messages, num_words]."""
    new_state = blake2b(digest_size=8 * num_words).copy  # a copy is faster than parsing the arguments again
    digests = []
    for message in messages:
        state = new_state()
        state.update(message)
        digests.append(state.digest())
    return np.frombuffer(bytearray().join(digests), "<u8").reshape(-1, num_words)


def hash_name(document: Document) -> int:
    """Return a 64-bit hash of a document's id and URL."""
    name = f"{document.id}\0{document.url}".encode("utf-8", "surrogatepass")
    return int.from_bytes(blake2b(name, digest_size=8).digest(), "little")


def list_keys(documents: Sequence[Document]) -> Rows:
    """Return the ``key`` of all documents, without building those that are kept as columns."""
    if type(documents) is DocumentColumns:
        if isinstance(rows := documents.positions, range):
            positions = np.arange(rows.start, rows.stop, rows.step, dtype=np.uint64)
        else:
            positions = np.fromiter(rows, np.uint64, len(rows))
        assert (positions < first_key(1)).all()
        return positions | np.uint64(first_key(documents.file_index))
    return np.frombuffer(array("Q", [document.key for document in documents]), np.uint64)


class SortKeys:
    """Collects, for each document, the values by which a cluster's survivor is chosen.

    Attributes:
        without_priority: the number of documents that lack the priority's value. They rank last.
    """

    def __init__(self, config: PriorityConfig) -> None:
        self._config = config
        self._rows = array("Q")
        self.without_priority = 0

    def __len__(self) -> int:
        return len(self._rows) // 4

    def add(self, document: Document, text_hash: int) -> None:
        """Add a document, with the first half of its text's hash."""
        self.extend([document], np.array([text_hash], np.uint64))

    def extend(self, documents: Sequence[Document], text_hashes: Rows) -> None:
        """Add several documents with their text hashes. After an error, none of them is added."""
        rows = np.empty((len(documents), 4), np.uint64)
        rows[:, 0] = list_keys(documents)
        num_without_priority = 0
        if type(documents) is DocumentColumns and not self._config.by:
            rows[:, 1] = rows[:, 0] if _prefers_first(documents.row_layout, self._config) else 0
        else:
            priorities = [priority_of(document, self._config) for document in documents]
            rows[:, 1] = array("Q", [_LAST if priority is None else priority for priority in priorities])
            num_without_priority = priorities.count(None)
        rows[:, 2] = text_hashes
        rows[:, 3:] = hash_names(documents)
        self._rows.frombytes(rows.tobytes())
        self.without_priority += num_without_priority

    def rows(self) -> Rows:
        """Return a [documents, 4] array of key, priority, hash of the text, and hash of id and URL."""
        return np.array(self._rows, np.uint64).reshape(-1, 4)


def settings_digest(*values: Any) -> int:
    """Return a 64-bit digest of settings, which distinguishes files made with different ones."""
    return int(_WORD.unpack(blake2b(repr(values).encode(), digest_size=8).digest())[0])


def runs_of(keys: Rows, ends: Sequence[int]) -> Rows:
    """Return the first key, last key and number of documents of each non-empty input piece.

    ``ends`` has the index in ``keys`` at which each piece ends. The result has shape [runs, 3].
    """
    runs = []
    start = 0
    for end in ends:
        if end > start:
            runs.append((int(keys[start]), int(keys[end - 1]), end - start))
        start = end
    return np.array(runs, np.uint64).reshape(-1, 3)
