"""The ids of copies of documents.

A copy of ``ID`` is ``ID#copy=NAME``. The mark is in the id, not in the metadata, so that it survives every
file format and every block that derives ids. Tokenization reads it to keep held-out text out of training.
"""

import re
from collections.abc import Iterable

__all__: list[str] = []

_MARK = "#copy="
_COPY = re.compile(rf"{_MARK}\w+")


def copy_id(document_id: str, name: str) -> str:
    """Id of a copy or a rewrite; ``name`` consists of letters, digits and underscores."""
    return f"{document_id}{_MARK}{name}"


def original_id(document_id: str) -> str:
    """The id without the marks of copies.

    >>> original_id("book#copy=2/7"), original_id("book/7")
    ('book/7', 'book/7')
    """
    return _COPY.sub("", document_id) if _MARK in document_id else document_id


def has_copies(ids: Iterable[str]) -> bool:
    """Return whether any of some ids may be that of a copy, by one search."""
    return _MARK in "".join(ids)
