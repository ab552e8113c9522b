"""Return a user's table from the batch job with all its rows, and the answers as one more column.

``batch.rows`` and ``batch.shard`` use this module when the job's input is a table that the user gave, such as
a CSV file.
"""

from dataclasses import replace
from itertools import islice

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.document import Document
from tokenmill.data.folder import find_whole_input
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import number_documents
from tokenmill.data.row_layout import find_free_name
from tokenmill.data.task_reading import reads_given_table
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type

NO_TEXT = "no_text"
"""The reason given for a row whose prompt cells are empty. Such a row does not count as failed."""
_SAMPLE_ROWS = 1000


def returns_table(config: BatchConfig, task: Task) -> bool:
    """Return whether the job adds a column to the user's own rows."""
    if config.format == "openai" or config.column == "text":
        return False
    return reads_given_table(task, config.reader)


def choose_column_names(config: BatchConfig, task: Task) -> dict[str, str]:
    """Return the names of the new columns ``answer``, ``sample`` and ``score``.

    A default name gets a prefix if the table already has that column. Every shard checks the first rows of
    the whole input, so that all shards choose the same names.
    """
    has_default_column = config.column == BatchConfig.column
    taken_names = _list_columns(config, task) if has_default_column or config.num_samples else set()
    column = find_free_name(config.column, "model_", taken_names) if has_default_column else config.column
    others = {name: find_free_name(name, "model_", {*taken_names, column}) for name in ("sample", "score")}
    return {"answer": column, **others}


def _list_columns(config: BatchConfig, task: Task) -> set[str]:
    """Return the columns in the first rows of the user's table, if the job returns that table."""
    shard_pieces = pieces_of(task, config.reader.input)
    if not shard_pieces or not returns_table(config, task):
        return set()
    tables = (
        piece
        for piece in find_whole_input(task, shard_pieces[0]).pieces
        if find_type(piece.url).format in ROW_FORMATS
    )
    taken_names: set[str] = set()
    account = Account(returns_table=lambda: True)
    # Do not fail here on a file that lacks the text column. The shard that reads that file reports it.
    reader = replace(config.reader, missing_column="count")
    for _, document in islice(number_documents(task, tables, reader, account), _SAMPLE_ROWS):
        if document.row_layout is not None:
            taken_names.update(document.metadata, document.row_layout.columns)
    return taken_names


def append_column(document: Document, column: str, column_type: str) -> Document:
    """Return a row with ``column`` appended to its layout. The cell is empty unless the metadata has it."""
    layout = document.row_layout
    assert layout is not None
    types = (*layout.types, (column, f'"{column_type}"'))
    layout = layout._replace(columns=(*layout.columns, column), types=types)
    return replace(document, metadata={column: None, **document.metadata}, row_layout=layout)
