"""Batches of documents, which share the cost of the guard, the clock and the calls of kernels."""

from collections.abc import Iterable, Iterator

import orjson

from tokenmill.data.document import Document

__all__: list[str] = []

Batch = list[Document]
MAX_BATCH_DOCUMENTS = 1024
MAX_BATCH_BYTES = 1 << 18
"""A batch ends once it has reached this size, so that it stays in the processor's cache."""
_PAGE_FACTOR = 4
"""Batches of undecoded pages are so much larger, or the blocks' tables would leave that cache."""


def cut_batches(documents: Iterable[Document], max_documents: int = MAX_BATCH_DOCUMENTS) -> Iterator[Batch]:
    """Yield the documents in batches. No document is read before the batch that it belongs to is asked for.

    >>> [len(batch) for batch in cut_batches([Document("", "a" * 100_000)] * 4)]
    [3, 1]
    """
    batch: Batch = []
    size = 0
    for document in documents:
        batch.append(document)
        if len(batch) < max_documents:
            if type(document) is Document:
                size += len(document.text)  # characters are close enough, and need no encoding
            else:
                size += _measure_page(document)
            if document.metadata:
                size += _measure_metadata(document)
            if size < MAX_BATCH_BYTES:
                continue
        yield batch
        batch = []
        size = 0
    if batch:
        yield batch


def _measure_page(document: Document) -> int:
    content = document.content
    return len(content) if isinstance(content, str) else len(content) // _PAGE_FACTOR


def _measure_metadata(document: Document) -> int:
    """Return the bytes of the metadata, since a short text may be the caption of a large image."""
    try:
        return len(orjson.dumps(document.metadata))
    except orjson.JSONEncodeError:  # the writer will report it
        return MAX_BATCH_BYTES
