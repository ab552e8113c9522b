"""Write tables as flat Parquet files, whose columns keep the types that they had in the input.

``--output`` and the recipe ``publish`` convert each shard to an Arrow table here, and join these tables into
a file.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import orjson

from tokenmill.base.extras import optional
from tokenmill.data.document import ByteSink
from tokenmill.data.flat_tables.batches import RowBatch
from tokenmill.data.flat_tables.survey import ColumnPlan, TablePlan, TableSurvey, has_mixed_part
from tokenmill.data.formats.arrow_arrays import build_array
from tokenmill.data.formats.cells import format_cell
from tokenmill.data.formats.declared_types import (
    FEATURES_KEY,
    DeclaredType,
    build_arrow_type,
    name_type,
    read_back,
    split_type,
)
from tokenmill.data.formats.tables import ArrowFile

_GROUP_BYTES = 32_000_000
"""Target size of a row group, in bytes of Arrow memory."""
_MAX_CHUNKS = 16
"""A shard with more batches than this is copied into one Arrow chunk.

Each Arrow array has an overhead that its reported size leaves out.
"""


def _build_column(values: Sequence[Any], column: ColumnPlan, *, has_nan: bool = False) -> Any:
    spell = None if column.is_declared else format_cell
    return build_array(values, orjson.loads(column.arrow_type), spell, has_nan=has_nan)


def _find_feature(kind: DeclaredType) -> Any:
    """Return the Hugging Face ``datasets`` feature that is stored in a column's type, or None."""
    form, parts = split_type(kind)
    return parts[1] if form == "feature" else None


def build_schema(plan: TablePlan) -> Any:
    """Return the Arrow schema of a table, with the ``datasets`` features that its columns had."""
    arrow = optional("pyarrow", "writing Parquet")
    schema = arrow.schema({name: _build_column([], column).type for name, column in plan.columns.items()})
    features = {name: _find_feature(orjson.loads(column.arrow_type)) for name, column in plan.columns.items()}
    features = {name: feature for name, feature in features.items() if feature}
    if not features:
        return schema
    return schema.with_metadata({FEATURES_KEY: orjson.dumps({"info": {"features": features}})})


def convert_to_arrow(batches: Sequence[RowBatch], plan: TablePlan) -> Any:
    """Convert a shard's batches to an Arrow table."""
    arrow = optional("pyarrow", "writing Parquet")
    columns = {}
    for name, column in plan.columns.items():
        arrays = []
        for batch in batches:
            array = batch.arrays.get((name, column.arrow_type))  # the survey may have built it already
            if array is None:
                has_nan = name in batch.types.nan_columns
                array = _build_column(plan.read_values(batch, name), column, has_nan=has_nan)
            arrays.append(array)
        columns[name] = arrow.chunked_array(arrays or [_build_column([], column)])
    table = arrow.table(columns)
    return table.combine_chunks() if len(batches) > _MAX_CHUNKS else table


def join_parquet(
    parts: Iterable[Any], plan: TablePlan, sink: ByteSink, *, level: int = 1, group_bytes: int = _GROUP_BYTES
) -> list[str]:
    """Write Arrow tables as one Parquet file, compressed with zstd at ``level``.

    Returns no notes, since those for Parquet come from ``describe_type_changes``.
    """
    arrow = optional("pyarrow", "writing Parquet")
    parquet = optional("pyarrow.parquet", "writing Parquet")
    file = ArrowFile(sink)
    with parquet.ParquetWriter(
        file, build_schema(plan), compression="zstd", compression_level=level
    ) as writer:
        try:
            for group in _group_parts(parts, group_bytes):
                writer.write_table(arrow.concat_tables(group))
        except BaseException:
            # Closing the writer would still write a footer. Keep that out of the failed file.
            file.is_muted = True
            raise
    return []


def _group_parts(parts: Iterable[Any], group_bytes: int) -> Iterator[list[Any]]:
    """Yield the non-empty Arrow tables in groups of about ``group_bytes``."""
    group = []
    num_bytes = 0
    for part in parts:
        if not part.num_rows:
            continue
        group.append(part)
        num_bytes += part.nbytes
        if num_bytes >= group_bytes:
            yield group
            group = []
            num_bytes = 0
    if group:
        yield group


def describe_type_changes(survey: TableSurvey) -> list[str]:
    """Return a note for each column whose type changes in Parquet."""
    if not survey.columns:
        return []
    plan = survey.make_plan()
    schema = read_back(build_schema(plan))
    notes = []
    for name, column in survey.columns.items():
        written = schema.field(name).type
        planned = orjson.loads(plan.columns[name].arrow_type)
        declared = [kind for kind in column.list_declared() if kind != "null"]
        if changed := [kind for kind in declared if not _is_same_type(kind, written)]:
            former = " and ".join(dict.fromkeys(map(name_type, changed)))
            notes.append(f"the column {name} had the type {former}, and is written as {written}")
        elif not plan.columns[name].is_declared and has_mixed_part(planned):
            notes.append(f"the column {name} has values without a common type, which are written as strings")
        elif any(split_type(kind)[0] == "feature" for kind in declared) and not _find_feature(planned):
            notes.append(f"the column {name} loses its Hugging Face datasets feature, such as class names")
    return notes


def _is_same_type(kind: DeclaredType, written: Any) -> bool:
    try:
        return bool(build_arrow_type(kind) == written)
    except ValueError:
        return False
