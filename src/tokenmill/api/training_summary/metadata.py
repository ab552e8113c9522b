"""Look up the language, date, licence and opt-outs of the documents that a model has read.

Token shards record only a document's id, file and URL, so the step ``metadata`` reads the tokenized files
again. Documents are matched by id and URL, and not by position, since held-out documents and removals shift
the positions.
"""

import hashlib
import re
from array import array
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from tokenmill import storage
from tokenmill.api.training_summary.tally import DocumentTraits
from tokenmill.data.document import Document
from tokenmill.data.filters.consent import recorded_names
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.readers import read_again
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.tokens.packing import Array

_MAX_VALUE_CHARACTERS = 60
_MONTH = re.compile(r"[12]\d{3}-(0[1-9]|1[0-2])(?!\d)")
TraitSums = dict[tuple[int, DocumentTraits], list[int]]
"""The tokens, distinct tokens and documents for each pair of a file's index and document traits.

The index is -1 if the file is unknown.
"""


def hash_names(document_id: str, url: str) -> int:
    """Return a 64-bit hash of a document's id and URL, which is the same in every process.

    A lone surrogate hashes like the escape with which a token shard's provenance stores it.
    """
    names = f"{document_id}\0{url}".encode(errors="backslashreplace")
    return int.from_bytes(hashlib.blake2b(names, digest_size=8).digest(), "little", signed=True)


def sum_by_traits(files: Sequence[tuple[Piece, ReaderConfig]], rows: Array) -> TraitSums:
    """Sum the token counts of documents by their metadata, such as language and date, from ``files``.

    Each row of ``rows`` has a document's ``hash_names``, its tokens read, and its distinct tokens.
    """
    try:
        hashes, labels, label_keys = _read_traits(files)
    except (InputError, FormatError):
        return {(-1, DocumentTraits(gap="documents_gone")): [*rows[:, 1:].sum(axis=0).tolist(), len(rows)]}
    unmatched_label = len(label_keys)

    # Sort the files' documents by hash, and find the range of documents with each row's hash.
    order = np.lexsort((labels, hashes))
    hashes = hashes[order]
    labels = np.append(labels[order], unmatched_label)  # for rows whose hash is above all others
    range_starts = np.searchsorted(hashes, rows[:, 0], "left")
    range_ends = np.searchsorted(hashes, rows[:, 0], "right")
    # Several documents may share an id and a URL. They match only if all have the same file and traits.
    is_matched = (range_starts < range_ends) & (labels[range_starts] == labels[range_ends - 1])
    row_labels = np.where(is_matched, labels[range_starts], unmatched_label)

    # Add up the tokens, the distinct tokens and the documents of each label.
    sums = np.zeros((len(label_keys) + 1, 3), np.int64)
    np.add.at(sums, row_labels, np.column_stack([rows[:, 1:], np.ones(len(rows), np.int64)]))
    keys = [*label_keys, (-1, DocumentTraits(gap="not_matched"))]
    return {key: totals for key, totals in zip(keys, sums.tolist(), strict=True) if totals[0]}


def _read_traits(
    files: Sequence[tuple[Piece, ReaderConfig]],
) -> tuple[Array, Array, list[tuple[int, DocumentTraits]]]:
    """Return each document's hash and label, and the (file index, traits) pair that each label means."""
    hashes = array("q")
    labels = array("q")
    label_by_key: dict[tuple[int, DocumentTraits], int] = {}
    for file_index, (piece, reader) in enumerate(files):
        for document in read_again(_with_current_size(piece), replace(reader, max_broken_share=1.0)):
            hashes.append(hash_names(document.id, document.url))
            labels.append(
                label_by_key.setdefault((file_index, describe_document(document)), len(label_by_key))
            )
    return np.array(hashes, np.int64), np.array(labels, np.int64), list(label_by_key)


def _with_current_size(piece: Piece) -> Piece:
    """Update the size of a piece of a job's output, which a removal may have changed.

    A piece of an external input is returned as it was planned.
    """
    if piece.version:
        return piece
    size = storage.read_range(piece.url, 0, 1).num_bytes
    return replace(piece, end=size, num_bytes=size)


def describe_document(document: Document) -> DocumentTraits:
    """Return a document's traits. A metadata value of an unexpected type counts as not recorded."""
    metadata = document.metadata
    opt_outs = recorded_names(document, "opt_outs")
    disallowed_crawlers = recorded_names(document, "robots_txt_disallows")
    month = _MONTH.match(_as_text(metadata.get("date")))
    return DocumentTraits(
        language=_as_text(metadata.get("language")),
        month=month[0] if month else "",
        licence=_as_text(metadata.get("licence") or metadata.get("license")),
        is_examined=opt_outs is not None,
        has_robots_txt=disallowed_crawlers is not None,
        is_opted_out=bool(opt_outs or disallowed_crawlers),
    )


def _as_text(value: object) -> str:
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        value = ", ".join(value)
    return value[:_MAX_VALUE_CHARACTERS].strip() if isinstance(value, str) else ""
