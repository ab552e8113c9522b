"""Read the files of duplicate pairs that the ``buckets`` job writes, for the clustering job."""

from collections.abc import Iterator, Sequence

from tokenmill import storage
from tokenmill.data.dedup.components import Pairs
from tokenmill.data.dedup.tables import TableFile
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece

_BLOCK_PAIRS = 1 << 20


def read_pairs(pieces: Sequence[Piece], total: int | None) -> Iterator[Pairs]:
    """Yield the pairs of the given files in blocks.

    ``total`` is the number of all documents. Unless it is None, a pair with a document number of ``total`` or
    more raises FormatError.
    """
    for piece in pieces:
        with storage.open_input(piece.url) as file:
            for pairs in TableFile(file, "pairs", piece.url).blocks(_BLOCK_PAIRS):
                _check_pairs(pairs, total, piece.url)
                yield pairs


def _check_pairs(pairs: Pairs, total: int | None, url: str) -> None:
    """Raise FormatError for a document number that is out of range. The kernels do not check bounds."""
    if total is not None and int(pairs.max()) >= total:
        raise FormatError(
            "the duplicate pairs were computed from different signatures than this job reads",
            where=url,
            expected=f"document numbers below {total}",
            got=str(pairs.max()),
            fix="give this job the same signatures as the job that found the pairs",
        )
