"""Read files of conversations, preferences and prompts as rows.

Fine-tuning and evaluation load their datasets through this module. It uses the readers of the data pipeline,
so it accepts the same file formats, and returns each record as a dictionary of columns.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from tokenmill.data.formats.account import Account
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.readers import read_documents
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.tokens.chat.row_formats import COLUMNS, NAMES, Row, without_nulls

_COLUMNAR = ("parquet", "arrow")
"""Formats that store a null wherever a row lacks a key that another row has."""


def read_chat_rows(
    pieces: Sequence[Piece],
    reader: ReaderConfig,
    columns: Mapping[str, str],
    account: Account,
    only: Sequence[str] = (),
) -> Iterator[tuple[str, Row]]:
    """Yield the location and the columns of each row in the input files.

    Args:
        pieces: the files, or byte ranges of files, to read.
        reader: the reader options.
        columns: maps a standard column name to the name that the files use.
        account: counts the records that are read, skipped or broken.
        only: if not empty, the names of the columns to keep.
    """
    known_columns = (*(name for names in NAMES.values() for name in names), *columns.values())
    # Without text, id and URL columns, the reader puts every column into the document's metadata.
    reader = replace(reader, text_key="", id_key="", url_key="")
    reader = replace(reader, known_columns=reader.known_columns or known_columns)
    columnar_files = {piece.file_index for piece in pieces if find_type(piece.name).format in _COLUMNAR}
    for document in read_documents(pieces, reader, account):
        row = {"text": document.text} if document.text else document.metadata
        if only:
            row = {name: value for name, value in row.items() if name in only}
        # Match the standard column names regardless of case.
        row = {name.lower() if name.lower() in COLUMNS else name: value for name, value in row.items()}
        yield document.id, without_nulls(row) if document.file_index in columnar_files else row
