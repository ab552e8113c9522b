"""Select the sample of documents that a tokenizer is trained on.

``tokenizer_training`` iterates over a ``TextSample``. The sample is spread over the whole input, so that a
large input is not represented by its first files alone.
"""

import itertools
import math
from collections.abc import Generator, Iterator, Sequence
from dataclasses import replace

from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.heldout import is_chosen
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.listing.file_formats import is_splittable

_MAX_SAMPLE_PARTS = 256
_MAX_COMPRESSION = 16
"""The assumed upper limit on the bytes of text per stored byte."""


class TextSample:
    """An iterable of documents with up to ``max_bytes`` of text, taken from all over the input.

    The input is divided into parts, and each part contributes an equal amount. If some parts are too small,
    the others make up for them, so an input with less text than ``max_bytes`` is read completely.
    ``num_bytes`` and ``num_documents`` are updated during the iteration.
    """

    def __init__(
        self, task: Task, pieces: Sequence[Piece], reader: ReaderConfig, share: float, max_bytes: int
    ) -> None:
        self._task = task
        self._pieces = pieces
        self._reader = reader
        self._share = share
        self._max_bytes = max_bytes
        self.num_bytes = 0
        self.num_documents = 0
        self.whole_account: Account | None = None
        """The reader's statistics. They are set only if the sample has turned out to be the whole input."""

    def __iter__(self) -> Iterator[Document]:
        account = account_of(self._task, progress="none")
        unfinished: list[tuple[list[Piece], int]] = []
        parts = _spread(self._pieces, self._max_bytes)
        # First pass: each part fills the sample up to its cumulative share.
        for number, part in enumerate(parts, 1):
            num_documents_before = self.num_documents
            limit = self._max_bytes * number // len(parts)
            is_exhausted = yield from self._take(self._chosen(part, account), limit)
            if not is_exhausted:
                unfinished.append((part, self.num_documents - num_documents_before))
        # Second pass: if the sample is still short, continue in the parts that have documents left.
        for part, num_taken in unfinished:
            if self.num_bytes < self._max_bytes:
                unread_documents = itertools.islice(
                    self._chosen(part, account_of(self._task, progress="none")), num_taken, None
                )
                yield from self._take(unread_documents, self._max_bytes)
        if not unfinished:
            self.whole_account = account

    def _chosen(self, part: Sequence[Piece], account: Account) -> Iterator[Document]:
        documents = read_documents(part, self._reader, account)
        return (document for document in documents if is_chosen("tokenizer", document.id, self._share))

    def _take(self, documents: Iterator[Document], limit: int) -> Generator[Document, None, bool]:
        """Yield documents until the sample has ``limit`` bytes, and return whether they ran out first."""
        for document in documents:
            if self.num_bytes >= limit:
                return False
            self.num_bytes += document.num_bytes
            self.num_documents += 1
            yield document
        return True


def _spread(pieces: Sequence[Piece], max_bytes: int) -> list[list[Piece]]:
    """Divide an input into parts of equal size, as far as its files can be split.

    An input whose whole text should fit into ``max_bytes`` stays a single part.
    """
    total_bytes = sum(piece.end - piece.start for piece in pieces)
    if total_bytes * _MAX_COMPRESSION <= max_bytes:
        return [list(pieces)]
    # A larger sample is drawn from more parts.
    num_parts = min(_MAX_SAMPLE_PARTS, 1 + math.isqrt(max_bytes) // 100)
    part_bytes = -(-total_bytes // num_parts)  # rounded up
    parts: dict[int, list[Piece]] = {}
    offset = 0  # in the concatenation of all pieces
    for piece in pieces:
        # Cut the piece wherever the offset is a multiple of the part size.
        cuts = range(piece.start + part_bytes - offset % part_bytes, piece.end, part_bytes)
        borders = [piece.start, *(cuts if is_splittable(piece.name) else ()), piece.end]
        for start, end in itertools.pairwise(borders):
            parts.setdefault(offset // part_bytes, []).append(replace(piece, start=start, end=end))
            offset += end - start
    return list(parts.values())
