"""Cut Parquet and Arrow files into batches of a bounded decoded size.

The stored size says little about the memory that rows need. A dictionary holds a long text once, although a
thousand rows repeat it. So Parquet is decoded in small steps, which are measured and joined into batches.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from tokenmill.base.extras import optional

_BATCH_BYTES = 4 << 20
_MAX_BATCH_BYTES = 2 * _BATCH_BYTES
_MAX_ROWS = 1024
_FIRST_STEP_ROWS = 8
_MAX_STEP_ROWS = 256
"""Maximum number of rows that are decoded at once. Smaller steps would slow down files of short rows."""


def read_group_batches(table: Any, index: int, columns: Sequence[str], wanted_rows: int = 0) -> Iterator[Any]:
    """Yield the batches of the row group ``index`` of a ``ParquetFile``.

    ``wanted_rows`` is the size of the job's own batches.
    """
    group = table.metadata.row_group(index)
    row_limit = _limit_rows(table.schema_arrow, wanted_rows)
    max_rows = min(row_limit, _count_fitting_rows(group.num_rows, group.total_byte_size))
    steps = []
    num_rows = 0
    num_bytes = 0
    # A task has one CPU, on which threads would only take turns.
    for step in table.iter_batches(
        min(_FIRST_STEP_ROWS, max_rows), row_groups=[index], columns=columns, use_threads=False
    ):
        step_bytes = step.get_total_buffer_size()
        steps.append(step)
        num_rows += step.num_rows
        num_bytes += step_bytes
        if num_rows >= max_rows or num_bytes >= _MAX_BATCH_BYTES:
            yield from _join_steps(steps, row_limit)
            steps = []
            num_rows = 0
            num_bytes = 0
        fitting_rows = _count_fitting_rows(step.num_rows, step_bytes)
        table.reader.set_batch_size(min(_MAX_STEP_ROWS, max_rows - num_rows, fitting_rows))
    yield from _join_steps(steps, row_limit)


def _limit_rows(schema: Any, wanted_rows: int) -> int:
    """Return the maximum number of rows in a batch.

    The stored ``RowLayout`` of floats and bytes depends on the other rows of their batch. So that outputs can
    be reproduced, such tables have the same batches in every job.
    """
    described = " ".join(map(str, schema.types))
    if any(name in described for name in ("float", "double", "binary")):
        return _MAX_ROWS
    return max(_MAX_ROWS, wanted_rows)


def _count_fitting_rows(num_rows: int, num_bytes: int) -> int:
    """Return the number of rows for a batch, given the size of some rows."""
    return max(1, _BATCH_BYTES * num_rows // max(1, num_bytes))


def _join_steps(steps: Sequence[Any], max_rows: int) -> Iterator[Any]:
    if len(steps) > 1:
        steps = optional("pyarrow", "reading tables").Table.from_batches(steps).combine_chunks().to_batches()
    for batch in steps:
        yield from cut_batch(batch, max_rows)


def cut_batch(batch: Any, max_rows: int = _MAX_ROWS) -> Iterator[Any]:
    """Yield slices of a valid record batch, each of which is one row or within ``_MAX_BATCH_BYTES``."""
    for start in range(0, batch.num_rows, max_rows):
        yield from _halve(batch.slice(start, max_rows))


def _halve(batch: Any) -> Iterator[Any]:
    if batch.num_rows == 1 or _is_small(batch):
        yield batch
        return
    yield from _halve(batch.slice(0, batch.num_rows // 2))
    yield from _halve(batch.slice(batch.num_rows // 2))


def _is_small(batch: Any) -> bool:
    """Return whether a batch's decoded values are within ``_MAX_BATCH_BYTES``."""
    types = optional("pyarrow", "reading tables").types
    categoricals = [index for index, kind in enumerate(batch.schema.types) if types.is_dictionary(kind)]
    # The size of the buffers is quick to get, but includes the rows outside a slice.
    if not categoricals and batch.get_total_buffer_size() <= _MAX_BATCH_BYTES:
        return True
    num_bytes = batch.nbytes
    for column in map(batch.column, categoricals):
        num_bytes += _measure_categories(column) - column.dictionary.nbytes
    return bool(num_bytes <= _MAX_BATCH_BYTES)


def _measure_categories(column: Any) -> int:
    """Return the bytes of a categorical's texts, of which each row gets its own copy."""
    if str(column.type.value_type).removeprefix("large_") not in ("string", "binary"):
        return 0
    compute = optional("pyarrow.compute", "reading tables")
    return int(compute.sum(compute.binary_length(column.dictionary).take(column.indices)).as_py() or 0)
