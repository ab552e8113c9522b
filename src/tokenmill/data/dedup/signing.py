"""Compute the signatures of a shard's documents: the code that MinHash and exact hashing share.

``minhash`` and ``exact`` each supply a ``Hasher``. ``sign_pieces`` reads the documents, collects their hashes
and the sort keys by which survivors are chosen, and sorts each band by hash.
"""

import itertools
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.batches import MAX_COLUMN_ROWS
from tokenmill.data.dedup.order import PriorityConfig, SortKeys, hash_contents, runs_of
from tokenmill.data.dedup.signatures import Band, Rows, SignatureFile, Signatures, SystemPrompts
from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns
from tokenmill.data.formats.flat_lines import parse_flat_lines
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import ReaderConfig, read_lazily
from tokenmill.data.row_text import RowText
from tokenmill.data.task_reading import account_of, keep_rows, report_reading
from tokenmill.data.text.plain import encode_plain_forms
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.ledger import open_job_folder

_MAX_SINGLE_SHARE = 0.1
"""If more of a batch's documents are needed, building all from their columns is faster than one by one."""


class Hasher(Protocol):
    """Hashes documents into bands. Two documents that agree in any band are duplicates.

    A hasher may also have a faster ``hash_batch``, as ``MinHasher`` does. ``hash`` is then called only for
    the documents that ``hash_batch`` has left out.
    """

    num_bands: int
    has_checks: bool
    """Whether a hash has 128 bits."""
    settings: int
    """Digest of all settings that the hashes depend on."""
    unhashed: str
    """Counter name for the documents that ``hash`` skips."""

    def hash(self, document: Document, text_hash: tuple[int, int], row: Rows) -> bool:
        """Write a document's band hashes into ``row``, or return False if there is nothing to hash.

        With 128-bit hashes, the second halves follow after all first halves.
        """


def sign_pieces(
    task: Task, pieces: Sequence[Piece], reader: ReaderConfig, hasher: Hasher, priority: PriorityConfig
) -> Signatures:
    """Read and hash the documents of the pieces, and return their signatures sorted by band and hash.

    Also adds the counts of what was read and hashed to the task's counters.
    """
    account = account_of(task)
    keep_rows(task, account, selecting=reader)
    if hasattr(hasher, "hash_batch"):  # other hashers need the documents
        account.parse_flat_lines = parse_flat_lines
    width = hasher.num_bands * (2 if hasher.has_checks else 1)
    # Each batch's hashes are transposed while they are in the processor's cache, since bands are sorted.
    blocks = [np.empty((width, 0), np.uint64)]
    sort_keys = SortKeys(priority)
    ends: list[int] = []
    compares_text = task.job.config.get("by") not in ("id", "url")
    other_content = OtherContent(task)

    def track_pieces() -> Iterator[Piece]:
        for piece in pieces:
            yield piece
            ends.append(len(sort_keys))  # runs when the reader has finished this piece and asks for the next

    def sign(batch: Sequence[Document]) -> int:
        """Add a batch's documents to the tables, and return how many had nothing to hash."""
        hashes = np.empty((len(batch), width), np.uint64)
        text_hashes, is_hashed = _hash_batch(hasher, batch, hashes)
        if compares_text:
            other_content.add_to_hashes(batch, hashes)
        hashed = batch
        if not is_hashed.all():
            hashed = list(itertools.compress(batch, is_hashed.tolist()))
            hashes = hashes[is_hashed]
            text_hashes = text_hashes[is_hashed]
        sort_keys.extend(hashed, text_hashes[:, 0])
        blocks.append(hashes.T.copy())
        return len(batch) - len(hashed)

    batches = read_lazily(track_pieces(), reader, account, max_documents=MAX_COLUMN_ROWS)
    num_skipped = sum(count for _, count in DocumentGuard(task, "hashing").batches(batches, sign))
    report_reading(task, account)
    task.counters.add("signatures/documents", len(sort_keys))
    task.counters.add(f"signatures/{hasher.unhashed}", num_skipped)
    if priority.by:
        task.counters.add("signatures/without_priority", sort_keys.without_priority)
    all_hashes = np.concatenate(blocks, axis=1).T
    blocks.clear()
    signatures = sort_signatures(hasher, all_hashes, sort_keys.rows(), ends)
    return replace(signatures, system_prompts=other_content.system_prompts)


def _hash_batch(hasher: Hasher, batch: Sequence[Document], hashes: Rows) -> tuple[Rows, NDArray[np.bool_]]:
    """Write a batch's band hashes into ``hashes``.

    Returns the content hashes of the texts, and a mask of the documents that were hashed.
    """
    texts = encode_plain_forms(batch)
    text_hashes = hash_contents(texts)
    is_hashed = np.zeros(len(batch), np.bool_)
    if hasattr(hasher, "hash_batch"):
        is_hashed = hasher.hash_batch(batch, texts, hashes)
    unhashed = np.flatnonzero(~is_hashed).tolist()
    if len(unhashed) > _MAX_SINGLE_SHARE * len(batch):
        batch = list(batch)
    for index in unhashed:
        first_half, second_half = text_hashes[index].tolist()
        is_hashed[index] = hasher.hash(batch[index], (first_half, second_half), hashes[index])
    return text_hashes, is_hashed


class OtherContent:
    """Makes the hashes of table rows differ if they have other system messages, images or tool calls.

    A job that returns the user's table also distinguishes the rows (x, "") and ("", x). In a corpus these
    count as the same text.
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self.system_prompts = SystemPrompts.ABSENT

    def add_to_hashes(self, batch: Sequence[Document], hashes: Rows) -> None:
        """Change the band hashes of a batch's rows by their other content."""
        if type(batch) is DocumentColumns and not (batch.row_layout and batch.row_layout.text_from):
            return
        for index, document in enumerate(batch):
            layout = document.row_layout
            if not (layout and layout.text_from):
                continue
            row = RowText(document)
            if self.system_prompts == SystemPrompts.ABSENT and row.system_prompts:
                self.system_prompts = _find_rule_of_job(self._task)
            content = row.describe_other_content(
                with_empty_columns=layout.is_whole, with_system=self.system_prompts == SystemPrompts.HASHED
            )
            if content:
                hashes[index] ^= np.uint64(zlib.crc32(content.encode()))


def _find_rule_of_job(task: Task) -> SystemPrompts:
    """Return how the finished shards of a job treat system prompts, since all its shards must agree."""
    outputs = (output for commit in open_job_folder(task).commits() for output in commit["outputs"])
    for output in outputs:
        url = storage.join(task.job_url, output["path"])
        if not output["name"].startswith("signatures/") or not storage.exists(url):
            continue
        with storage.open_input(url) as file:
            rule = SignatureFile(file, url).system_prompts
        if rule != SystemPrompts.ABSENT:
            return rule
    return SystemPrompts.HASHED


def _sort_stably(column: Rows) -> tuple[Rows, NDArray[np.intp]]:
    """Return the sorted hashes and their stable ``argsort``, faster than NumPy's own.

    NumPy sorts numbers much faster than indices. So each hash gets its index in place of its lowest bits, and
    these numbers are sorted. That misplaces only the rare hashes that differ in nothing but those bits.
    """
    index_mask = np.uint64((1 << len(column).bit_length()) - 1)
    packed = column & ~index_mask
    packed |= np.arange(len(column), dtype=np.uint64)
    packed.sort()
    packed &= index_mask
    order = packed.view(np.intp)
    hashes = column.take(order)
    if (hashes[1:] < hashes[:-1]).any():
        correction = np.argsort(hashes, kind="stable")  # quick, since the hashes are almost sorted
        return hashes[correction], order[correction]
    return hashes, order


def sort_signatures(hasher: Hasher, hashes: Rows, documents: Rows, ends: Sequence[int]) -> Signatures:
    """Sort each band by hash, and return the contents of a signature file.

    Args:
        hasher: the hasher that made the hashes.
        hashes: [documents, bands], or twice as wide if the second halves of 128-bit hashes follow.
        documents: [documents, 4]: key, priority, hash of the text, hash of the name.
        ends: one past the last document of each piece.
    """
    start = 0
    for end in ends:  # readers normally yield ascending keys; sort a piece for which that is not so
        order = np.argsort(documents[start:end, 0], kind="stable")
        if (np.diff(order) < 0).any():
            documents[start:end] = documents[start:end][order]
            hashes[start:end] = hashes[start:end][order]
        start = end
    bands = []
    for band in range(hasher.num_bands):
        # Equal hashes stay in the order of their keys, on any processor.
        column, order = _sort_stably(hashes[:, band])
        checks = hashes[order, hasher.num_bands + band] if hasher.has_checks else column
        bands.append(Band(hashes=column, checks=checks, numbers=order.astype(np.uint32)))
    runs = runs_of(documents[:, 0], ends)
    return Signatures(settings=hasher.settings, bands=bands, documents=documents, runs=runs)
