"""Find the rows of a JSON file whose only value is a whole table.

    {"text": {"0": "a", "1": "b"}}                  DataFrame.to_json(), also with another orient
    {"text": ["a", "b"], "label": [1, 2]}           a dictionary of lists
    {"data": [{"text": "a"}, {"text": "b"}]}        rows under a key, which the input names as #field=data

Read as one record, such a file would become a single document. A file may also hold one real record, such as
an article with a list of paragraphs. Where the two cannot be told apart, the file is refused. The lines of a
``.jsonl`` file are records, unless the only one has a form that only pandas writes.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from tokenmill.data.formats.columns import MissingColumnError
from tokenmill.data.formats.reading import ReadContext, find_text
from tokenmill.data.formats.text_cells import SPEAKERS
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.run_folder.listing.options import join_names
from tokenmill.tokens.chat.row_formats import NAMES

Rows = list[Any]
_NUMBER = re.compile(r"-?\d+")
_ROW_KEYS = frozenset(
    ("data", "rows", "records", "items", "examples", "instances", "results", "train", "test")
)
"""The usual keys under which a file holds its rows."""
_DOCUMENT_KEY = re.compile(r"title|url|(.*_)?id|.*[a-z]Id")
"""Matches a key that identifies a single document."""
_ROWS_WITHOUT_NAMES = re.compile(rb"\s*\[\s*\[\s*[^\s\[\]{]")
_SAVE_AS_ROWS_FIX = 'save each row as an object, as in frame.to_json(PATH, orient="records", lines=True)'
_ONE_RECORD_FIX = "if the file is a single record, enclose it in [ and ]"


class WholeTableError(MissingColumnError):
    """A JSON file holds a table whose rows cannot be found without the user's help."""


def check_named_columns(head: bytes, source: ReadContext) -> None:
    """Raise ``WholeTableError`` if a file begins as an array of arrays, whose columns have no names."""
    is_checked = source.form in ("documents", "rows") and source.config.missing_column == "stop"
    if is_checked and _ROWS_WITHOUT_NAMES.match(head):
        raise WholeTableError(
            "the rows of a JSON table are arrays without column names",
            where=source.piece.url,
            fix=_SAVE_AS_ROWS_FIX,
        )


def read_field(record: Any, field: str, source: ReadContext) -> Rows:
    """Return the rows under a key or dotted path of a record. The path may lead through lists.

    Raises:
        WholeTableError: the record lacks the key.
    """
    is_key = isinstance(record, dict) and field in record
    path = [field] if is_key else field.split(".")
    rows = [record]
    for key in path:
        for row in rows:
            if not isinstance(row, dict) or key not in row:
                raise WholeTableError(
                    "#field names a key that the JSON file does not have",
                    where=source.piece.url,
                    expected=repr(key),
                    got=", ".join(row) if isinstance(row, dict) else type(row).__name__,
                    fix="correct #field, or remove it",
                )
        rows = [inner for row in rows for inner in _list_rows(row[key], key, source)]
    return rows


def _list_rows(value: Any, key: str, source: ReadContext) -> Rows:
    """Return the rows of the value under ``key``. A plain value becomes a row with that column."""
    if isinstance(value, dict):
        return _find_table(value, source) or [value]
    items = value if isinstance(value, list) else [value]
    return [item if isinstance(item, dict) else {key: item} for item in items]


def find_rows(record: Any, source: ReadContext) -> Rows | None:
    """Return the rows of a file's only value, or None if that value is a single record.

    Raises:
        WholeTableError: the rows are under a key, or the value may be either a table or a record.
    """
    if not isinstance(record, dict) or not record:
        return None
    if find_type(source.piece.name).extension in ("jsonl", "ndjson"):
        return _find_pandas_table(record)
    rows = _find_table(record, source)
    if rows is None:
        _refuse_hidden_rows(record, source)
    return rows


def _find_table(value: Mapping[str, Any], source: ReadContext) -> Rows | None:
    rows = _find_pandas_table(value)
    if rows is None:
        rows = _find_lists(value)
    return _find_labelled_table(value, source) if rows is None else rows


def _find_pandas_table(value: Mapping[str, Any]) -> Rows | None:
    """Return the rows of the orients split and table, or of columns and index if the index has numbers."""
    data = value.get("data")
    if value.keys() - {"index"} == {"columns", "data"} and _has_only(list, [value["columns"], data]):
        names = list(map(str, value["columns"]))
        if all(isinstance(row, list) and len(row) == len(names) for row in value["data"]):
            rows = [dict(zip(names, row, strict=True)) for row in value["data"]]
            return _add_labels(rows, value["index"] if isinstance(value.get("index"), list) else [])
    schema = value.get("schema")
    if len(value) == 2 and isinstance(schema, dict) and "fields" in schema and isinstance(data, list):
        if schema.get("primaryKey") != ["index"] or not _has_only(dict, data):
            return data
        rows = [{name: cell for name, cell in row.items() if name != "index"} for row in data]
        return _add_labels(rows, [row.get("index") for row in data])
    return _find_numbered_table(value)


def _find_numbered_table(value: Mapping[str, Any]) -> Rows | None:
    """Return the rows of an object of objects, if the keys of one of its two levels are numbers."""
    if not _has_only(dict, value.values()):
        return None
    if _have_same_keys(value.values()) and _are_numbers(next(iter(value.values()))):
        return _transpose(value)
    if not _are_numbers(value):
        return None
    # Other programs write this form too, with the id of each row as its key.
    return _add_labels(list(value.values()), list(value))


def _find_lists(value: Mapping[str, Any]) -> Rows | None:
    """Return the rows of a dictionary of lists. One conversation or one tokenized example is no table."""
    columns = list(value.values())
    if not _has_only(list, columns) or len(set(map(len, columns))) > 1:
        return None
    if all(_has_only(dict, column) for column in columns) or any(map(_is_conversation, columns)):
        return None
    if _has_only(int, value.get("input_ids", ())):
        return None
    return [dict(zip(value, cells, strict=True)) for cells in zip(*columns, strict=True)]


def _find_labelled_table(value: Mapping[str, Any], source: ReadContext) -> Rows | None:
    """Return the rows of an object of objects. The columns are on the level that has a wanted name."""
    objects = list(value.values())
    if len(objects) < 2 or not _has_only(dict, objects) or _is_conversation(objects):
        return None
    text_key = source.config.text_key
    if "." in text_key and isinstance(find_text(value, text_key), str):
        return None
    wanted_names = _list_wanted_names(source)
    if not wanted_names.isdisjoint(value):
        return _transpose(value) if _have_same_keys(objects) else None
    if all(not wanted_names.isdisjoint(row) for row in objects):
        return _add_labels(objects, list(value))
    return None


def _refuse_hidden_rows(record: Mapping[str, Any], source: ReadContext) -> None:
    """Raise ``WholeTableError`` if reading a value as one record would miss its rows, or join them."""
    if _list_wanted_names(source).isdisjoint(record):
        keys = [key for key, cell in record.items() if _holds_rows(key, cell)]
        if keys and source.config.missing_column == "stop":
            raise _build_field_error(max(keys, key=lambda key: len(record[key])), record, source)
        return
    text_key = source.config.text_key if source.form == "documents" else ""
    key = text_key if text_key in record else text_key.partition(".")[0]
    cell = record.get(key)
    if not isinstance(cell, list | dict) or len(cell) < 2:
        return
    is_document = any(map(_DOCUMENT_KEY.fullmatch, record))
    if isinstance(cell, dict):
        may_be_table = key == text_key and len(record) == 1
    elif _holds_rows(key, cell) or key in _ROW_KEYS:
        if key in _ROW_KEYS or not is_document:
            raise _build_field_error(key, record, source)
        return
    else:
        lengths = [len(other) for other in record.values() if isinstance(other, list)]
        may_be_table = lengths.count(len(cell)) > 1 and not (is_document or _is_conversation(cell))
    if may_be_table:
        raise WholeTableError(
            f"the JSON file may be a table, whose column {key} would be joined into one document",
            where=source.piece.url,
            got=", ".join(record),
            fix=f"{_SAVE_AS_ROWS_FIX}; {_ONE_RECORD_FIX}",
        )


def _build_field_error(key: str, record: Mapping[str, Any], source: ReadContext) -> WholeTableError:
    """Build the error for rows under ``key``, with the options that read the same cells from each row."""
    text_key = source.config.text_key
    options = f"#field={join_names([key])}"
    if text_key.startswith(f"{key}."):
        field, _, column = text_key.rpartition(".")
        options = f"#field={join_names([field])}#text={join_names([column])}"
    return WholeTableError(
        f"the JSON file has its rows under the key {key}",
        where=source.piece.url,
        got=", ".join(record),
        fix=f"add {options} to the end of the input path; {_ONE_RECORD_FIX}",
    )


def _list_wanted_names(source: ReadContext) -> set[str]:
    """Return the column names by which a record is recognized."""
    config = source.config
    if config.text_key and source.form == "documents":
        return {config.text_key, config.text_key.partition(".")[0]}
    return {*config.known_columns, *(name for names in NAMES.values() for name in names)}


def _holds_rows(key: str, cell: Any) -> bool:
    if not isinstance(cell, list) or key in NAMES["messages"]:
        return False
    return _has_only(dict, cell) and not _is_conversation(cell)


def _is_conversation(items: Sequence[Any]) -> bool:
    return _has_only(dict, items) and all(not item.keys().isdisjoint(SPEAKERS) for item in items)


def _transpose(columns: Mapping[str, Mapping[str, Any]]) -> Rows:
    labels = list(next(iter(columns.values())))
    return _add_labels([{name: cells[label] for name, cells in columns.items()} for label in labels], labels)


def _add_labels(rows: Rows, labels: Sequence[Any]) -> Rows:
    """Return rows with their labels as the column ``index``, unless the labels only number the rows."""
    if len(labels) != len(rows) or set(map(str, labels)) == set(map(str, range(len(rows)))):
        return rows
    return [{"index": label} | row for label, row in zip(labels, rows, strict=True)]


def _has_only(kind: type, values: Iterable[Any]) -> bool:
    return set(map(type, values)) == {kind}


def _have_same_keys(objects: Collection[Mapping[str, Any]]) -> bool:
    first_keys = next(iter(objects)).keys()
    return all(item.keys() == first_keys for item in objects)


def _are_numbers(labels: Collection[Any]) -> bool:
    return bool(labels) and all(_NUMBER.fullmatch(str(label)) for label in labels)
