"""Store tables that are in memory, such as a DataFrame or a ``Dataset``, as Parquet files.

``objects.arguments`` calls this module. A table then has the same reader as its own Parquet file, and keeps
its column types. Rows without such types go to ``json_rows``: a list of dicts, the result of a dataset's
transform, and a table that Parquet cannot hold, such as one with texts and numbers in one column.

A model learns a label as text, and is scored by that text. So unless the rows are documents, ``ClassLabel``
values become their names, and integers that pandas has turned into floats become integers again.
"""

import functools
import hashlib
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import orjson

from tokenmill.api.objects.json_rows import build_empty_error, describe_rows
from tokenmill.api.objects.store import ObjectFiles
from tokenmill.base.extras import optional
from tokenmill.config.yaml_values import name_type
from tokenmill.errors import ConfigError, InputError
from tokenmill.tokens.chat.row_formats import without_nulls

TABLE_KINDS = "a DataFrame, a Dataset, an Arrow table or a list of dicts"
_GROUP_ROWS = 1000
_TABLE_NAME = re.compile(r"\w[\w-]*")
_ReadGroups = Callable[[], Iterable[Any]]
"""A function that returns the rows of a table as Arrow tables of ``_GROUP_ROWS`` rows."""


def is_instance(value: object, module: str, name: str) -> bool:
    """Return whether a value is an instance of an optional library's class, without importing the library."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))


def is_table(value: object) -> bool:
    """Return whether a value is a DataFrame, a ``Dataset``, an Arrow table or a list of dicts."""
    if isinstance(value, list | tuple):
        return bool(value) and isinstance(value[0], Mapping)
    return (
        is_instance(value, "pandas", "DataFrame")
        or is_instance(value, "datasets", "Dataset")
        or is_instance(value, "pyarrow", "Table")
    )


def check_named_tables(tables: Mapping[Any, object], keyword: str) -> None:
    """Raise ConfigError unless a mapping, such as a ``DatasetDict``, has tables under plain names."""
    if not tables:
        raise ConfigError("the mapping is empty", where=keyword, expected=f"names, each with {TABLE_KINDS}")
    for name, table in tables.items():
        if not is_table(table):
            raise ConfigError(
                "a value of the mapping is not a table",
                where=f"{keyword}[{name!r:.60}]",
                expected=TABLE_KINDS,
                got=name_type(table),
                fix="for a mapping of columns, pass pandas.DataFrame(columns); pass paths as a list",
            )
        if not isinstance(name, str) or not _TABLE_NAME.fullmatch(name):
            expected = "letters, digits, _ and -"
            raise ConfigError(
                "a key of the mapping is not a valid table name",
                where=keyword,
                expected=expected,
                got=f"{name!r:.60}",
            )


def describe_table(table: Any, keyword: str, name: str, *, is_documents: bool = False) -> ObjectFiles:
    """Describe the file ``NAME.parquet`` or ``NAME.jsonl`` that a table is stored as.

    Raises:
        InputError: the table has no rows, two columns of one name, or a value that cannot be stored.
    """
    is_dataset = is_instance(table, "datasets", "Dataset")
    if isinstance(table, list | tuple) or (is_dataset and table.format["type"] == "custom"):
        return describe_rows(lambda: table, keyword, name)
    if not len(table):
        raise build_empty_error(keyword)
    if is_dataset:
        return _describe_groups(functools.partial(_read_dataset, table, is_documents), keyword, name)
    arrow = optional("pyarrow", "storing a table")
    if is_instance(table, "pandas", "DataFrame"):
        frame = _prepare_frame(table, keyword, is_documents)
        try:
            table = arrow.Table.from_pandas(frame, preserve_index=False)
        except (arrow.ArrowException, TypeError, OverflowError):  # a column has no common type
            return describe_rows(functools.partial(_read_frame_rows, frame), keyword, name)
    _check_columns(table.column_names, keyword)
    starts = range(0, len(table), _GROUP_ROWS)
    return _describe_groups(lambda: (table.slice(start, _GROUP_ROWS) for start in starts), keyword, name)


def describe_splits(tables: Mapping[str, object], keyword: str, *, is_documents: bool = False) -> ObjectFiles:
    """Describe a folder with one file for each table, which jobs read like the splits of a data set."""
    parts = [
        describe_table(tables[name], f"{keyword}[{name!r}]", name, is_documents=is_documents)
        for name in sorted(tables)
    ]
    return _describe_folder(parts, keyword)


def _describe_folder(parts: Sequence[ObjectFiles], keyword: str) -> ObjectFiles:
    digest = hashlib.sha256(" ".join(part.digest for part in parts).encode())

    def write(folder: Path) -> None:
        folder.mkdir()
        for part in parts:
            part.write(folder / part.name)

    def describe_equal() -> ObjectFiles:
        return _describe_folder([part.describe_equal() or part for part in parts], keyword)

    return ObjectFiles(
        keyword=keyword, name="splits", digest=digest.hexdigest(), write=write, describe_equal=describe_equal
    )


def _describe_groups(read_groups: _ReadGroups, keyword: str, name: str) -> ObjectFiles:
    """Describe the Parquet file of a table. Its digest depends only on the columns, types and values."""
    # deferred: only a table needs them, and they take long to import
    from tokenmill.data.flat_tables.conversions import is_json_type
    from tokenmill.data.formats.declared_types import describe_columns, read_back

    def describe_as_rows() -> ObjectFiles:
        return describe_rows(functools.partial(_read_group_rows, read_groups), keyword, name)

    arrow = optional("pyarrow", "storing a table")
    schema = next(iter(read_groups())).schema
    try:
        read_back(schema)
    except arrow.ArrowException:  # such as for an object without keys
        return describe_as_rows()
    types = describe_columns(schema)
    digest = hashlib.sha256(orjson.dumps([name, schema.names, types]))
    for group in read_groups():
        for column in group.columns:
            # Python's own dates cannot hold nanoseconds.
            cells = column.cast(arrow.string()) if arrow.types.is_timestamp(column.type) else column
            digest.update(ascii(cells.to_pylist()).encode())

    def write(path: Path) -> None:
        with optional("pyarrow.parquet", "storing a table").ParquetWriter(path, schema) as writer:
            for group in read_groups():
                writer.write_table(group)

    # If JSON has all the types, the table equals the list of its rows, which the run may have stored already.
    has_json_types = all(is_json_type(orjson.loads(kind)) for kind in types)
    return ObjectFiles(
        keyword=keyword,
        name=f"{name}.parquet",
        digest=digest.hexdigest(),
        write=write,
        describe_equal=lambda: describe_as_rows() if has_json_types else None,
    )


def _read_group_rows(read_groups: _ReadGroups) -> Iterator[dict[str, Any]]:
    for group in read_groups():
        yield from map(without_nulls, group.to_pylist())


def _check_columns(names: Iterable[str], where: str) -> None:
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        fix = "rename or remove one of them"
        raise InputError("two columns have the same name", where=where, got=repeated[0], fix=fix)


def _prepare_frame(frame: Any, where: str, is_documents: bool) -> Any:
    """Return a DataFrame with strings as column names, and with its named index as its last columns."""
    if frame.columns.nlevels > 1:
        fix = 'join the levels: frame.columns = ["_".join(map(str, names)) for names in frame.columns]'
        raise InputError("the DataFrame has multi-level column names", where=where, fix=fix)
    frame = frame.rename(columns=str)
    _check_columns(frame.columns, where)
    for level, name in enumerate(frame.index.names):
        if name is not None and str(name) not in frame.columns:
            frame[str(name)] = frame.index.get_level_values(level)
    if not is_documents:
        # pandas turns integers into floats if one is missing, and a model would learn the answer 3 as 3.0.
        for name in frame.columns:
            if frame[name].dtype.kind == "f" and frame[name].hasnans:
                frame[name] = frame[name].convert_dtypes()
    return frame


def _read_frame_rows(frame: Any) -> Iterator[dict[str, Any]]:
    for cells in zip(*(column.array for _, column in frame.items()), strict=True):
        yield dict(zip(frame.columns, cells, strict=True))


def _read_dataset(dataset: Any, is_documents: bool) -> Iterator[Any]:
    """Yield the row groups of a ``Dataset``, in the order of any ``select`` or ``shuffle``."""
    datasets = sys.modules["datasets"]
    arrow = optional("pyarrow", "storing a table")
    selected = None if dataset.format["output_all_columns"] else dataset.format["columns"]
    features = {name: kind for name, kind in dataset.features.items() if selected is None or name in selected}
    class_names = {
        name: kind.names
        for name, kind in features.items()
        if isinstance(kind, datasets.ClassLabel) and not is_documents
    }
    schema = datasets.Features(features | dict.fromkeys(class_names, datasets.Value("string"))).arrow_schema
    for group in dataset.with_format("arrow").iter(_GROUP_ROWS):
        columns = {name: group[name] for name in features}
        for name, names in class_names.items():
            columns[name] = [_name_class(label, names) for label in group[name].to_pylist()]
        yield arrow.table(columns, schema=schema)


def _name_class(label: int | None, names: list[str]) -> str | None:
    """Return the name of a ``ClassLabel`` value, or None for -1, which marks a row without a class."""
    return None if label is None or label < 0 else names[label]
