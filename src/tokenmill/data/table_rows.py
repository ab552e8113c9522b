"""Distinguishes the rows of tables from pages and other whole files, for blocks that treat HTML specially."""

from collections.abc import Iterable

from tokenmill.data.document import Document
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type


class TableRows:
    """Tests with ``in`` whether a document of an input is a table row.

    A row that has only a text may have no ``row_layout``, and is recognized by the format of its file.
    """

    def __init__(self, pieces: Iterable[Piece]) -> None:
        self._table_files = {
            piece.file_index for piece in pieces if find_type(piece.url).format in ROW_FORMATS
        }

    def __contains__(self, document: Document) -> bool:
        layout = document.row_layout
        # The readers of web pages record an encoding, which stays in the metadata through later jobs. So that
        # key marks a page, unless it is one of the row's own columns.
        if "encoding" in document.metadata and (layout is None or "encoding" not in layout.columns):
            return False
        return layout is not None or document.file_index in self._table_files
