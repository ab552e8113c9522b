"""Build and recognise the ids of copied documents.

A copy of the document ``ID`` has the id ``ID#copy=NAME``. Jobs that upsample or rephrase documents create
such ids. The marker is in the id, not in the metadata, so that it survives every file format and every block
that derives ids. Tokenization reads the marker to keep held-out text out of training.
"""

import re
from collections.abc import Iterable

_MARK = "#copy="
_COPY = re.compile(rf"{_MARK}\w+")


def copy_id(document_id: str, name: str) -> str:
    """Return the id for a copy or a rewrite of a document.

    ``name`` must consist of letters, digits and underscores.
    """
    return f"{document_id}{_MARK}{name}"


def original_id(document_id: str) -> str:
    """Return a document id with all ``#copy=NAME`` markers removed.

    >>> original_id("book#copy=2/7"), original_id("book/7")
    ('book/7', 'book/7')
    """
    return _COPY.sub("", document_id) if _MARK in document_id else document_id


def has_copies(ids: Iterable[str]) -> bool:
    """Return whether any of the ids may belong to a copy.

    This is a quick check that searches the joined ids once.
    """
    return _MARK in "".join(ids)
