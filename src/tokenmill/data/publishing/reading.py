"""Read the documents that are to be published.

The survey job and the job that writes Parquet both read through this module, because the columns that the
survey finds must fit the rows that are written.
"""

import functools
from collections.abc import Iterator

from tokenmill.data.batches import Batch
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.readers import ReaderConfig, read_batches
from tokenmill.data.row_layout import Pairs
from tokenmill.data.task_reading import account_of, keep_rows, report_reading
from tokenmill.run_folder.jobs.job import Task

_FLOAT_TYPES = ('"halffloat"', '"float"', '"double"')
"""The JSON forms of Arrow's floating-point types, as a row's layout declares them."""


def read_published(
    task: Task, reader: ReaderConfig, *, keeps_rows: bool, keeps_columns: bool
) -> Iterator[Batch]:
    """Yield the shard's documents in batches, and then report the reader's statistics.

    Args:
        task: a task of the survey job or of the job that writes Parquet.
        reader: the job's reader options.
        keeps_rows: whether documents that are read from a table keep the layout of their row.
        keeps_columns: whether all rows are published as they are, even those without a text.
    """
    account = account_of(task)
    if keeps_rows:
        keep_rows(task, account, selecting=reader if keeps_columns else None)
    yield from read_batches(pieces_of(task, reader.input), reader, account)
    report_reading(task, account)


def restore_infinities(batch: Batch) -> None:
    """Convert the strings "inf" and "-inf" in float columns back to floats, in place.

    A row stores infinities as strings, which would otherwise give the column mixed types.
    """
    for document in batch:
        if document.row_layout is None:
            continue
        for name in _list_float_columns(document.row_layout.types):
            if document.metadata.get(name) in ("inf", "-inf"):
                document.metadata[name] = float(document.metadata[name])


@functools.lru_cache(maxsize=64)
def _list_float_columns(types: Pairs) -> list[str]:
    return [name for name, declared in types if declared in _FLOAT_TYPES]
