"""Record where a row's cells are stored in its document, and restore the row from the document.

A reader moves a row's columns into the document's id, text, URL and metadata. The ``RowLayout`` (see
``data.row_layout``) records which of these holds each column, called the column's *place*. It also records
the *spelling* of a cell, which is its original text, such as ``4,5``, if the parsed value does not reproduce
that text. Writers and blocks use the layout to restore or update the user's row.
"""

import re
from collections.abc import Container, Mapping
from typing import Any

from tokenmill.data.document import Document
from tokenmill.data.formats.cells import format_cell, is_spelling_of
from tokenmill.data.formats.text_cells import list_text_columns
from tokenmill.data.row_layout import (
    LAYOUT_KEY,
    Pairs,
    RowLayout,
    find_free_name,
    find_layout,
    find_owners,
    list_text_cells,
)

_BLANK_VALUES = {"null": None, "empty": ""}
"""The value that is restored for a cell that the layout records as ``null`` or ``empty``."""
_INTEGER = re.compile(r"-?\d{1,100}")
_DOCUMENT_FIELDS = ("id", "text", "url")


def find_spellings(row: Mapping[str, Any], cells: Mapping[str, Any], layout: RowLayout) -> Pairs:
    """Return the original text of each cell whose parsed value does not reproduce that text.

    Args:
        row: the parsed values, by column.
        cells: the cells as the file had them, by column.
        layout: the row's layout, which says whether the file's cells were all strings.
    """
    spellings = []
    for name, cell in cells.items():
        value = row.get(name, cell)
        if value is cell:
            continue
        restored = format_cell(value) if layout.source else value
        if cell != restored:
            spellings.append((name, cell))
    return tuple(spellings)


def place_cells(
    document: Document, row: Mapping[str, Any], taken: Mapping[str, str], layout: RowLayout
) -> RowLayout:
    """Record where a new document stores each cell of its row, and return the completed layout.

    A cell that could not be restored from the document is first added to the document's metadata.

    Args:
        document: the document that was built from the row.
        row: all cells of the row.
        taken: for each column that was taken out of the row, the document's field that it was meant for.
        layout: the parts of the layout that the file's format has provided.
    """
    # Find the place of each column that was taken out of the row.
    places = {}
    unstored_columns = []
    for name, field in taken.items():
        if name not in row:
            continue
        if place := _find_place(row[name], field, document):
            places[name] = place
        else:
            unstored_columns.append(name)
    nested_keys = tuple(row["metadata"]) if places.get("metadata") == "object" else ()
    # A column with the same name as a key of the column ``metadata`` needs another key.
    unstored_columns += [key for key in nested_keys if key in row and key not in taken]

    # Store the columns that have no place in the metadata, under keys that are still free.
    moved = []
    for name in unstored_columns:
        key = find_free_name(name, "input_", document.metadata)
        document.metadata[key] = row[name]
        moved.append((name, key))
    return layout._replace(
        columns=tuple(row), places=tuple(places.items()), nested=nested_keys, moved=tuple(moved)
    )


def _find_place(value: Any, field: str, document: Document) -> str:
    """Return where the document holds a cell's value, such as ``text`` or ``integer_id``.

    ``field`` is the document's field that the cell was meant for. Returns "" if the value cannot be restored
    from the document.
    """
    if value is None:
        return "null"
    if field == "metadata":
        return "object"
    if value == getattr(document, field):
        return field
    if field == "id" and type(value) is int:
        return "integer_id"
    return "empty" if value == "" else ""


def read_stored_row(record: Any) -> Document | None:
    """Return the document of a row that tokenmill has stored, or None if the record has no layout.

    The layout is removed from the record's metadata.
    """
    layout = find_layout(record.get("metadata")) if type(record) is dict else None
    if layout is None:
        return None
    del record["metadata"][LAYOUT_KEY]
    identity, text, url = (format_cell(record.get(key)) for key in _DOCUMENT_FIELDS)
    # Another program may have added columns to the file since.
    added_columns = {
        key: value for key, value in record.items() if key not in _DOCUMENT_FIELDS and key != "metadata"
    }
    return Document(
        identity,
        text,
        url,
        added_columns | record["metadata"],
        row_layout=layout.open() if added_columns else layout,
    )


def restore_values(document: Document, layout: RowLayout) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the user's columns with their current values in a document, and its remaining metadata."""
    other_metadata = dict(document.metadata)
    places = dict(layout.places)
    moved = dict(layout.moved)
    row: dict[str, Any] = {}
    for name in layout.columns:
        place = places.get(name, "")
        if place in _DOCUMENT_FIELDS:
            row[name] = getattr(document, place)
        elif place == "integer_id":
            row[name] = int(document.id) if _INTEGER.fullmatch(document.id) else document.id
        elif place == "object":  # the user's own column ``metadata``, whose keys were stored one by one
            stored_keys = {key: moved.get(f"metadata.{key}", key) for key in layout.nested}
            row[name] = {
                key: other_metadata.pop(stored_key)
                for key, stored_key in stored_keys.items()
                if stored_key in other_metadata
            }
        elif place in _BLANK_VALUES:
            row[name] = _BLANK_VALUES[place]
        elif moved.get(name, name) in other_metadata:  # a block may have deleted it
            row[name] = other_metadata.pop(moved.get(name, name))
    return row, other_metadata


def store_values(document: Document, values: Mapping[str, Any], retyped: Container[object]) -> None:
    """Set new values for some columns of a row. The ``retyped`` columns lose their declared types.

    The metadata is replaced instead of changed, since copies of the document may share it. The original texts
    that the layout has for these cells are deleted, since they would preserve what a block has removed.
    """
    layout = document.row_layout
    assert layout is not None
    metadata = dict(document.metadata)
    places = dict(layout.places)
    moved = dict(layout.moved)
    for name, value in values.items():
        place = places.get(name, "")
        if place == "object":
            metadata.update({moved.get(f"metadata.{key}", key): item for key, item in value.items()})
        elif place == "integer_id":
            document.id = value
        elif place in _DOCUMENT_FIELDS:
            setattr(document, place, value)
        else:
            metadata[moved.get(name, name)] = value
    document.metadata = metadata
    document.row_layout = layout._replace(
        spellings=tuple((name, text) for name, text in layout.spellings if name not in values),
        types=tuple((name, column_type) for name, column_type in layout.types if name not in retyped),
        number_formats=tuple((name, code) for name, code in layout.number_formats if name not in values),
    )


def list_cell_keys(layout: RowLayout) -> list[str]:
    """Return the metadata keys that hold the cells from which a row's text was joined."""
    columns = list_text_columns(layout.text_from, layout.columns)
    if "metadata" in columns:
        columns += [f"metadata.{key}" for key in layout.nested]
    return [key for key, owner in find_owners(layout).items() if owner in columns]


def spell_cells(values: Mapping[str, Any], layout: RowLayout) -> dict[str, Any]:
    """Return a row's values in the form that their file had, which for CSV and Excel is strings."""
    row = dict(values)
    for name in list_text_cells(layout).intersection(values):
        row[name] = format_cell(row[name])
    # A cell's original text is used only while it still matches the cell's value.
    spellings = ((name, text) for name, text in layout.spellings if name in values)
    return row | {name: text for name, text in spellings if is_spelling_of(text, values[name])}


def restore_row(document: Document) -> dict[str, Any]:
    """Return a document as a flat row: the user's columns, and then those that blocks have added.

    The added columns are omitted if the last job only selected rows of the user's table.
    """
    layout = document.row_layout
    if layout is None:
        row = {"id": document.id, "text": document.text, "url": document.url}
        return add_columns(row, document.metadata, "metadata_")
    values, other_metadata = restore_values(document, layout)
    row = spell_cells(values, layout)
    return row if layout.is_whole else add_columns(row, other_metadata, "tokenmill_")


def add_columns(row: dict[str, Any], more: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    """Append columns to a row in place, and return the row. A name that is taken gets ``prefix``."""
    for name, value in more.items():
        row[find_free_name(name, prefix, row)] = value
    return row
