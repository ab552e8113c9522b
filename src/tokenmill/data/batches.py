"""Group a stream of documents into batches that fit the processor's cache.

The block runner and other data jobs work batch by batch. This spreads the fixed cost of error handling
(``guard``), timing and kernel calls over many documents.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import overload

import orjson

from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns, ReadItem
from tokenmill.data.packed_texts import PackedTexts, measure_lengths

Batch = list[Document]
MAX_BATCH_DOCUMENTS = 1024
MAX_COLUMN_ROWS = 4096
"""The size of batches in a job that works on columns, where a short row costs far less than a batch."""
MAX_BATCH_BYTES = 1 << 18
"""A batch ends once it has reached this size, so that it stays in the processor's cache."""
MAX_PACKED_BYTES = 11 * MAX_BATCH_BYTES
"""Texts that stay in UTF-8 need so little work that the fixed cost of a batch matters more than the cache."""
_PAGE_FACTOR = 4
"""Batches of undecoded pages may be this many times larger than ``MAX_BATCH_BYTES``.

With smaller batches, the blocks' lookup tables would be evicted from the processor's cache.
"""


@overload
def cut_batches(documents: Iterable[Document], max_documents: int = ...) -> Iterator[Batch]: ...


@overload
def cut_batches(documents: Iterable[ReadItem], max_documents: int = ...) -> Iterator[Sequence[Document]]: ...


def cut_batches(
    documents: Iterable[ReadItem], max_documents: int = MAX_BATCH_DOCUMENTS
) -> Iterator[Sequence[Document]]:
    """Yield the documents in batches, limited by count and by size.

    The input is consumed lazily: no document is read before its batch is requested. Columns, which a reader
    has already cut with ``cut_columns``, are a batch of their own.

    >>> [len(batch) for batch in cut_batches([Document("", "a" * 100_000)] * 4)]
    [3, 1]
    """
    batch: Batch = []
    size = 0
    for document in documents:
        # Test for the usual type first, since ``isinstance`` is slow for an abstract sequence.
        if type(document) is not Document and isinstance(document, DocumentColumns):
            if batch:
                yield batch
            yield document
            batch = []
            size = 0
            continue
        batch.append(document)
        if len(batch) < max_documents:
            if type(document) is Document:
                size += len(document.text)  # characters are close enough, and need no encoding
            else:  # a subclass, such as a web page whose bytes are decoded only on demand
                size += _measure_page(document)
            if document.metadata:
                size += _measure_metadata(document.metadata)
            if size < MAX_BATCH_BYTES:
                continue
        yield batch
        batch = []
        size = 0
    if batch:
        yield batch


def cut_columns(columns: DocumentColumns, max_documents: int) -> Iterator[DocumentColumns]:
    """Yield the documents in batches with the limits of ``cut_batches``.

    Each document counts with the mean size of the metadata, which is measured for all of them at once.
    """
    sizes = measure_lengths(columns.texts)
    if columns.metadata:
        sizes += _measure_metadata(columns.metadata) // len(columns)
    ends = sizes.cumsum()
    max_bytes = MAX_PACKED_BYTES if type(columns.texts) is PackedTexts else MAX_BATCH_BYTES
    start = 0
    while start < len(columns):
        last_row = int(ends.searchsorted(ends[start] - sizes[start] + max_bytes))
        end = min(last_row + 1, start + max_documents, len(columns))
        yield columns if end - start == len(columns) else columns[start:end]
        start = end


def _measure_page(document: Document) -> int:
    """Return the size that a page counts for in a batch, without decoding the page."""
    content = document.content
    return len(content) if isinstance(content, str) else len(content) // _PAGE_FACTOR


def _measure_metadata(metadata: object) -> int:
    """Return the size of some metadata in bytes.

    The metadata counts towards the batch size because a short text may be the caption of a large image.
    """
    try:
        return len(orjson.dumps(metadata))
    except orjson.JSONEncodeError:  # the writer will report it
        return MAX_BATCH_BYTES
