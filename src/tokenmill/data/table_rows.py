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
        formats = {piece.file_index: find_type(piece.url).format for piece in pieces}
        self._table_files = {index for index, name in formats.items() if name in ROW_FORMATS}
        self._other_files = formats.keys() - self._table_files

    def is_raw_page(self, document: Document) -> bool:
        """Return whether this job has read a document as a page, from a web archive or an HTML file."""
        # Only the readers of pages record both keys. The keys stay after the extraction, but the document is
        # then read from a file of rows.
        is_marked = "encoding" in document.metadata and "opt_outs" in document.metadata
        return is_marked and document.row_layout is None and document.file_index in self._other_files

    def __contains__(self, document: Document) -> bool:
        layout = document.row_layout
        # The readers of web pages record an encoding, which stays in the metadata through later jobs. So that
        # key marks a page, unless it is one of the row's own columns.
        if "encoding" in document.metadata and (layout is None or "encoding" not in layout.columns):
            return False
        return layout is not None or document.file_index in self._table_files
