"""Computing signatures: the part that MinHash and exact hashing share."""

import zlib
from collections.abc import Iterator, Sequence
from typing import Protocol

import numpy as np

from tokenmill.data.dedup.order import PriorityConfig, SortKeys, content_hash, runs_of
from tokenmill.data.dedup.signatures import Band, Rows, Signatures
from tokenmill.data.document import Document
from tokenmill.data.formats.kept_rows import list_empty_cells
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import ReaderConfig, account_of, choose_row_mode, read_documents, report_reading
from tokenmill.data.text.plain import plain_of
from tokenmill.run_folder.jobs.job import Piece, Task

__all__: list[str] = []

_FIRST_ROWS = 1024


class Hasher(Protocol):
    """Hashes documents such that agreement in any band makes a pair."""

    num_bands: int
    has_checks: bool
    """Whether a hash has 128 bits."""
    settings: int
    """Digest of all that the hashes depend on."""
    unhashed: str
    """Counter name for the documents that ``hash`` skips."""

    def hash(self, document: Document, text_hash: tuple[int, int], row: Rows) -> bool:
        """Fill a row with the bands' hashes (then their second halves); False if there is nothing to hash."""


class HashTable:
    """Growable array with ``width`` hashes per document."""

    def __init__(self, width: int) -> None:
        self._rows = np.empty((_FIRST_ROWS, width), np.uint64)

    def row(self, index: int) -> Rows:
        """A row to write to."""
        if index == len(self._rows):
            self._rows = np.concatenate([self._rows, np.empty_like(self._rows)])
        row: Rows = self._rows[index]
        return row

    def rows(self, count: int) -> Rows:
        """The first rows."""
        return self._rows[:count]


def sign_pieces(
    task: Task, pieces: Sequence[Piece], reader: ReaderConfig, hasher: Hasher, priority: PriorityConfig
) -> Signatures:
    """Signatures of the documents of some pieces, sorted by band and hash; counts what was read."""
    account = account_of(task)
    account.row_mode = choose_row_mode(task, reader)
    table = HashTable(hasher.num_bands * (2 if hasher.has_checks else 1))
    ordered = SortKeys(priority)
    ends: list[int] = []
    compares_text = task.job.config.get("by") not in ("id", "url")

    def track_pieces() -> Iterator[Piece]:
        for piece in pieces:
            yield piece
            ends.append(len(ordered))  # the reader asks for the next piece once this one has no more

    def sign(document: Document) -> bool:
        text_hash = content_hash(plain_of(document).data)
        hashes = table.row(len(ordered))
        is_hashed = hasher.hash(document, text_hash, hashes)
        if compares_text and (empty := list_empty_cells(document)):
            # The rows (x, "") and ("", x) have the same text, but must not have the same hashes.
            hashes ^= np.uint64(zlib.crc32(str(empty).encode()))
        if is_hashed:
            ordered.add(document, text_hash[0])
        return is_hashed

    documents = read_documents(track_pieces(), reader, account)
    num_skipped = sum(not is_hashed for _, is_hashed in DocumentGuard(task, "hashing").each(documents, sign))
    report_reading(task, account)
    task.counters.add("signatures/documents", len(ordered))
    task.counters.add(f"signatures/{hasher.unhashed}", num_skipped)
    if priority.by:
        task.counters.add("signatures/without_priority", ordered.without_priority)
    return sort_signatures(hasher, table.rows(len(ordered)), ordered.rows(), ends)


def sort_signatures(hasher: Hasher, hashes: Rows, documents: Rows, ends: Sequence[int]) -> Signatures:
    """Sorted signatures.

    Args:
        hasher: what made the hashes.
        hashes: [documents, bands], or twice as wide: the second halves follow.
        documents: [documents, 4]: key, priority, hash of the text, hash of the name.
        ends: one past the last document of each piece.
    """
    start = 0
    for end in ends:  # readers yield ascending keys; sort the piece if one does not
        order = np.argsort(documents[start:end, 0], kind="stable")
        if (np.diff(order) < 0).any():
            documents[start:end], hashes[start:end] = documents[start:end][order], hashes[start:end][order]
        start = end
    bands = []
    for band in range(hasher.num_bands):
        column = np.ascontiguousarray(hashes[:, band])
        order = np.argsort(column, kind="stable")  # equal hashes in order of keys, on every processor
        column = column[order]
        checks = hashes[order, hasher.num_bands + band] if hasher.has_checks else column
        bands.append(Band(hashes=column, checks=checks, numbers=order.astype(np.uint32)))
    runs = runs_of(documents[:, 0], ends)
    return Signatures(settings=hasher.settings, bands=bands, documents=documents, runs=runs)
