"""Find the input file that lacks a column used in the condition of a ``where`` block.

A JSON row may leave out a key, and a shard may hold any part of several files. So only the user's original
files show whether a missing cell is just a null, or whether a whole file lacks the column.
"""

from dataclasses import replace

from tokenmill.config.values import build
from tokenmill.data.conditions.columns import RowColumns
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.ledger import JobFolder, open_job_folder
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type
from tokenmill.run_folder.source_files import list_source_files

_MAX_OPENED_FILES = 200
"""Maximum number of files to check, since every shard with a missing cell opens them.

For a larger input, the condition itself must allow missing cells.
"""


def find_file_without(task: Task, column: str) -> str | None:
    """Return the URL of a source file in which no row has the given column.

    Returns None if every file has the column, and "" if that cannot be determined.
    """
    # Leave out the files that only describe a data set.
    sources = [
        (folder, piece)
        for folder, piece in list_source_files([open_job_folder(task)])
        if find_type(piece.url).group != "description"
    ]
    table_files = [(folder, piece) for folder, piece in sources if find_type(piece.url).format in ROW_FORMATS]
    for folder, piece in table_files[:_MAX_OPENED_FILES]:
        try:
            if _lacks_column(folder, piece, column):
                return piece.url
        except InputError:  # the input of another run may be gone
            return ""
    # It is certain that every file has the column only if all files are tables, and all were opened.
    has_checked_all = 0 < len(sources) == len(table_files) <= _MAX_OPENED_FILES
    return None if has_checked_all else ""


def _lacks_column(folder: JobFolder, piece: Piece, column: str) -> bool:
    """Return whether a file has rows, but none with the column.

    Reading stops at the first row that has the column.
    """
    reader = build(ReaderConfig, folder.job.config["reader"], folder.job.name)
    account = Account(keeps_rows=lambda: True)
    # Tolerate broken records. The job that reads this file reports them, and may have skipped the file.
    lenient = replace(reader, missing_column="count", on_broken="count", max_broken_share=1.0)
    has_rows = False
    for document in read_documents([piece], lenient, account):
        cell = RowColumns(document).find(column)
        if cell is not None and cell.proves_column:
            return False
        has_rows = True
    return has_rows
