"""Look up a document's cells by column name, for the conditions of the ``where`` block.

The columns are those of the user's table, plus the annotations that blocks have added.
"""

import contextlib
import functools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import orjson

from tokenmill.data.document import Document
from tokenmill.data.formats.kept_rows import restore_values, spell_cells
from tokenmill.data.formats.text_cells import list_text_columns
from tokenmill.data.row_layout import Pairs, RowLayout, find_free_name, list_text_cells

_ABSENT = object()
_IN_NULL = object()
"""Lookup result for a field inside an object that is null in this row."""
_NO_LAYOUT = RowLayout()
_MAX_LISTED_DEPTH = 3


class Cell(NamedTuple):
    """The content of one column in one row."""

    value: Any = None
    """The cell's value as the reader has parsed it."""
    spelling: str | None = None
    """The value's original text if its file has no types, such as CSV. Otherwise None."""
    declared_type: str = ""
    """The name of the cell's Arrow type, if its file declares one."""
    proves_column: bool = True
    """Whether this value shows that its column exists. A field of a null object does not."""
    has_number_format: bool = False
    """Whether the value is a text that the workbook reader has made of a number or a date."""


class RowColumns:
    """The columns of one document.

    As in an output table, a user's column keeps its name, and an annotation of the same name is called
    ``tokenmill_NAME``. The names ``id``, ``text``, ``url`` and ``metadata`` mean the document's own fields,
    unless the user has such a column.
    """

    def __init__(self, document: Document) -> None:
        self._document = document
        self._layout = document.row_layout or _NO_LAYOUT
        self._values, annotations = restore_values(document, self._layout)
        for name, value in annotations.items():
            self._values[find_free_name(name, "tokenmill_", self._values)] = value

    def find(self, column: str) -> Cell | None:
        """Return the cell of a column or a dotted path, or None if the row has no such column."""
        value = _find_path(self._values, column)
        declared_type = _find_declared_type(self._layout.types, column)
        if (value is _ABSENT or value is _IN_NULL) and declared_type:  # a field of a null struct
            return Cell()
        # The row has no such column, so try the document's own fields and its metadata.
        if value is _ABSENT:
            document = self._document
            fields = {"id": document.id, "text": document.text, "url": document.url or None}
            value = _find_path({**document.metadata, **fields, "metadata": document.metadata}, column)
            if value is not _IN_NULL:
                return None if value is _ABSENT else Cell(value)
        if value is _IN_NULL:
            return Cell(proves_column=False)
        if column in list_text_cells(self._layout):
            spelling = spell_cells({column: value}, self._layout)[column]
            number_formats = self._layout.number_formats
            if number_formats and type(value) is str:
                return Cell(value, spelling, has_number_format=column in dict(number_formats))
            return Cell(value, spelling)
        return Cell(value, declared_type=declared_type)

    def has_beside_text(self, column: str) -> bool:
        """Return whether a column or a dotted path is in the user's table, and outside its text columns."""
        names = _list_other_columns(self._layout.columns, self._layout.places, self._layout.text_from)
        value = _find_path({name: self._values[name] for name in names if name in self._values}, column)
        return value is not _ABSENT and value is not _IN_NULL

    def list_names(self) -> list[str]:
        """Return the names of the columns and the paths into their objects, for messages."""
        return list(dict.fromkeys([*_list_paths(self._values, _MAX_LISTED_DEPTH), "id", "text", "url"]))


@functools.lru_cache(maxsize=256)
def _list_other_columns(columns: tuple[str, ...], places: Pairs, text_from: tuple[str, ...]) -> list[str]:
    """Return the columns of a layout that are not its text, nor a part of it."""
    text_columns = list_text_columns(text_from, columns) + [name for name, place in places if place == "text"]
    return [name for name in columns if name not in text_columns]


def _find_path(value: Any, path: str) -> Any:
    """Return the value at a dotted path, in which a key may itself contain dots.

    Returns ``_ABSENT`` if there is no such path, and ``_IN_NULL`` if the path leads through a null.
    """
    if isinstance(value, str) and value.startswith("{"):  # CSV holds an object as JSON
        with contextlib.suppress(orjson.JSONDecodeError):
            value = orjson.loads(value)
    if value is None:
        return _IN_NULL
    if not isinstance(value, dict):
        return _ABSENT
    if path in value:
        return value[path]
    for key, inner in value.items():
        if path.startswith(f"{key}."):
            found = _find_path(inner, path.removeprefix(f"{key}."))
            if found is not _ABSENT:
                return found
    return _ABSENT


@functools.lru_cache(maxsize=256)
def _find_declared_type(types: tuple[tuple[str, str], ...], column: str) -> str:
    found = _find_path({name: orjson.loads(text) for name, text in types}, column)
    return found if isinstance(found, str) else ""


def _list_paths(values: Mapping[str, Any], depth: int) -> Iterator[str]:
    for name, value in values.items():
        yield str(name)
        if isinstance(value, dict) and depth > 1:
            yield from (f"{name}.{path}" for path in _list_paths(value, depth - 1))
