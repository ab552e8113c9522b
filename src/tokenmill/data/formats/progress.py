"""The progress of a shard, from the position of its reader in the input."""

from collections.abc import Callable, Iterator
from typing import BinaryIO, TypeVar

from tokenmill.html.units import counted, size
from tokenmill.run_folder.jobs.job import Piece, Task

__all__ = ["ReadProgress"]

_Record = TypeVar("_Record")


class ReadProgress:
    """Reports documents and stored bytes as they are read; ``with_eta`` if no long work follows."""

    def __init__(self, task: Task, *, with_eta: bool) -> None:
        self._task = task
        self._with_eta = with_eta
        self._meter = task.progress_meter()
        self._num_documents = 0

    def follow(
        self,
        documents: Iterator[_Record],
        piece: Piece,
        file: BinaryIO,
        count: Callable[[_Record], int] = lambda _: 1,
    ) -> Iterator[_Record]:
        """Pass on the documents of a planned piece's file; ``count`` gives the size of a batch."""
        is_due = self._meter.is_due
        for item in documents:
            yield item
            self._num_documents += count(item)
            if is_due():
                self._report(piece, piece.end if file.closed else file.tell())

    def finish(self) -> None:
        """Report that the reading has ended."""
        self._meter.finish(f"{counted(self._num_documents, 'document')} read")

    def _report(self, piece: Piece, position: int) -> None:
        text = f"{counted(self._num_documents, 'document')} read"
        pieces = next((each for each in self._task.shard.inputs.values() if piece in each), None)
        if pieces is None:  # the entry has cut its input itself
            self._meter.update(text)
            return
        sizes = [each.end - each.start for each in pieces]
        total = sum(sizes)
        done = sum(sizes[: pieces.index(piece)]) + max(0, min(position, piece.end) - piece.start)
        if done < total:  # else the rest is in the reader's buffer, and its amount is unknown
            text += f", {size(done)} of {size(total)}"
        self._meter.update(text, done, total if self._with_eta else 0)
