"""Report a shard's progress, from the position of its reader in the input files."""

from collections.abc import Callable, Iterator
from typing import BinaryIO, TypeVar

from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.reporting.units import counted, size

_Record = TypeVar("_Record")


class ReadProgress:
    """Reports the number of documents and of stored bytes as they are read.

    Set ``with_eta`` if no long work follows the reading, so that the remaining time can be estimated from it.
    """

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
        """Pass through the documents from a byte range of a file, reporting the progress at intervals.

        If the items are batches, ``count`` gives the number of documents in each.
        """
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
        pieces = next((listed for listed in self._task.shard.inputs.values() if piece in listed), None)
        if pieces is None:  # the job's entry has made its own pieces, so the total is unknown
            self._meter.update(text)
            return
        sizes = [listed_piece.end - listed_piece.start for listed_piece in pieces]
        total = sum(sizes)
        done = sum(sizes[: pieces.index(piece)]) + max(0, min(position, piece.end) - piece.start)
        if done < total:  # otherwise an unknown amount is still in the reader's buffer
            text += f", {size(done)} of {size(total)}"
        self._meter.update(text, done, total if self._with_eta else 0)
