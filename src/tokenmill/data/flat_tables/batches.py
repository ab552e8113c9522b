"""Batches of rows, which let the table writers process a whole column at a time.

A document that was read from a table keeps a ``RowLayout``, which says how to restore its row.
``restore_batches`` restores whole columns at once where it can, and single rows otherwise.
"""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

from tokenmill.data.document import Document
from tokenmill.data.formats.big_integers import restore_big_integers
from tokenmill.data.formats.formulas import escape_formula
from tokenmill.data.formats.kept_rows import restore_row
from tokenmill.data.row_layout import Pairs, RowLayout, list_text_cells

Columns = Mapping[str, Sequence[Any]]
_ReadColumn = Callable[[Sequence[Document]], list[Any]]
_MARKED_ID = "7"
"""The id of the marker document with which ``_trace_columns`` finds where each column is stored."""


class CellTypes(NamedTuple):
    """The types and formats that a row's values had in their source file, from its ``RowLayout``."""

    declared: Pairs = ()
    """The column types that the source file declared, as in ``RowLayout.types``."""
    texts: frozenset[str] = frozenset()
    """The columns from CSV and Excel whose cells are strings, even if they look like another type."""
    source: str = ""
    number_formats: Pairs = ()
    has_byte_order_mark: bool = False
    nan_columns: tuple[str, ...] = ()
    unescaped: frozenset[str] = frozenset()
    """The columns whose cells were in a CSV file without an apostrophe before them."""
    unescaped_names: frozenset[str] = frozenset()
    """The column names, such as ``@id``, that were in a CSV file without the apostrophe of other texts."""


@functools.lru_cache(maxsize=64)
def find_cell_types(layout: RowLayout | None) -> CellTypes:
    """Return the cell types of the rows with this layout."""
    if layout is None:
        return CellTypes()
    texts = list_text_cells(layout)
    csv_columns = texts if layout.source == "csv" else frozenset[str]()
    return CellTypes(
        declared=layout.types,
        texts=texts,
        source=layout.source,
        number_formats=layout.number_formats,
        has_byte_order_mark=layout.has_byte_order_mark,
        nan_columns=layout.nan_columns,
        unescaped=csv_columns.difference(layout.escaped),
        unescaped_names=frozenset(
            name for name in csv_columns.difference(layout.escaped_names) if escape_formula(name) != name
        ),
    )


class RowBatch:
    """Consecutive table rows whose values had the same types in their source, as rows or as columns.

    Attributes:
        columns: the cells of each column, with None where a row lacks the column.
        arrays: the Arrow arrays that were built while the column types were checked, by the column's name and
            the JSON of the type.
        notes: messages for the user on how the rows differ from those of the input. The dict is an ordered
            set.
    """

    def __init__(
        self, types: CellTypes, *, rows: Sequence[Mapping[str, Any]] = (), columns: Columns | None = None
    ) -> None:
        if columns is None:
            names = dict.fromkeys(itertools.chain.from_iterable(rows))
            columns = {name: [row.get(name) for row in rows] for name in names}
        self.types = types
        self.columns = columns
        self.num_rows = len(rows) or len(next(iter(columns.values()), ()))
        self.arrays: dict[tuple[str, str], Any] = {}
        self.notes: dict[str, None] = {}
        self._rows = rows

    def read_cells(self, name: str) -> Sequence[Any]:
        """Return the cells of a column, or a None for each row if this batch lacks the column."""
        return self.columns.get(name) or [None] * self.num_rows

    def list_rows(self) -> list[dict[str, Any]]:
        """Return a copy of each row, with only its own columns."""
        if self._rows:
            return list(map(dict, self._rows))
        rows: list[dict[str, Any]] = [{} for _ in range(self.num_rows)]
        for name, cells in self.columns.items():
            for row, cell in zip(rows, cells, strict=True):
                row[name] = cell
        return rows


def group_rows(rows: Iterable[tuple[Mapping[str, Any], RowLayout | None]]) -> Iterator[RowBatch]:
    """Group (row, layout) pairs into batches of consecutive rows with equal cell types."""
    for types, group in itertools.groupby(rows, lambda pair: find_cell_types(pair[1])):
        yield RowBatch(types, rows=[row for row, _ in group])


def restore_batches(documents: Sequence[Document]) -> list[RowBatch]:
    """Restore the original rows of documents, as ``restore_row`` does, and return them in batches."""
    layouts = list(map(attrgetter("row_layout"), documents))
    if layouts and layouts.count(layouts[0]) == len(layouts):
        columns = _restore_columns(documents, layouts[0])
        if columns:
            return [RowBatch(find_cell_types(layouts[0]), columns=columns)]
    return list(group_rows(zip(map(_restore_exact_row, documents), layouts, strict=True)))


def _restore_exact_row(document: Document) -> dict[str, Any]:
    row = restore_row(document)
    layout = document.row_layout
    return restore_big_integers(row, layout.big_integers) if layout and layout.big_integers else row


def _restore_columns(documents: Sequence[Document], layout: RowLayout | None) -> Columns:
    """Restore whole columns from documents that share one layout.

    Returns an empty mapping if each row must be restored separately.
    """
    # The spelling of a cell depends on its value.
    if layout and (layout.source or layout.spellings or layout.big_integers):
        return {}
    keys = dict.fromkeys(itertools.chain.from_iterable(map(attrgetter("metadata"), documents)))
    readers = _trace_columns(layout, tuple(keys))
    try:
        return {name: read(documents) for name, read in readers.items()}
    except (KeyError, ValueError):  # some documents lack a column, or a block has changed an integer id
        return {}


@functools.lru_cache(maxsize=64)
def _trace_columns(layout: RowLayout | None, keys: tuple[str, ...]) -> dict[str, _ReadColumn]:
    """Return, for each column, a function that reads its cells from a list of documents.

    Only ``restore_row`` knows where each column is stored. So it is given a document whose values are
    markers, and the row that it returns shows where each marker went. The result is empty if some cell is not
    a plain copy of one stored value.
    """
    metadata = {key: f"metadata {key}" for key in keys}
    marked = Document(_MARKED_ID, "marked text", "marked url", metadata, row_layout=layout)
    readers: dict[object, _ReadColumn] = {
        int(_MARKED_ID): _read_integer_ids,
        None: lambda documents: [None] * len(documents),
        "": lambda documents: [""] * len(documents),
    }
    for field in ("id", "text", "url"):
        readers[getattr(marked, field)] = functools.partial(_read_field, field)
    for key, marker in metadata.items():
        readers[marker] = functools.partial(_read_metadata, key)
    row = restore_row(marked)
    if any(isinstance(cell, dict | list) or cell not in readers for cell in row.values()):
        return {}
    return {name: readers[cell] for name, cell in row.items()}


def _read_field(field: str, documents: Sequence[Document]) -> list[Any]:
    return list(map(attrgetter(field), documents))


def _read_metadata(key: str, documents: Sequence[Document]) -> list[Any]:
    return list(map(itemgetter(key), map(attrgetter("metadata"), documents)))


def _read_integer_ids(documents: Sequence[Document]) -> list[Any]:
    texts = _read_field("id", documents)
    numbers = list(map(int, texts))
    if list(map(str, numbers)) != texts:
        raise ValueError("an id cannot be converted to an integer without changing it")
    return numbers
