"""From a row to the layout of its document, and from both back to the row; see ``data.row_layout``."""

import contextlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import orjson

from tokenmill.data.document import Document
from tokenmill.data.formats.cells import format_cell, is_spelling_of
from tokenmill.data.row_layout import (
    LAYOUT_KEY,
    Pairs,
    RowLayout,
    find_free_name,
    find_layout,
    list_text_cells,
)

__all__: list[str] = []

_CONSTANTS = {"null": None, "empty": ""}
_INTEGER = re.compile(r"-?\d{1,100}")
_FIELDS = ("id", "text", "url")
_SPEAKERS = ("role", "from")


def join_cells(row: Mapping[str, Any], keys: Sequence[str]) -> str:
    r"""Return one text for some columns or dotted paths of a row, whatever their types.

    >>> chat = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Why?"}]
    >>> join_cells({"year": 1999, "note": None, "chat": chat}, ["year", "note", "chat"])
    '1999\nWhy?'
    >>> join_cells({"role": "developer", "chat": chat}, ["chat.content"])
    'Why?'
    >>> join_cells({"chat": [{"role": "system", "text": "Be brief."}, chat[1]]}, ["chat"])
    'Why?'
    >>> join_cells({"thread": [{"role": "developer", "text": "Fixed."}]}, ["thread.text"])
    'Fixed.'
    """
    return "\n".join(filter(None, (_join_value(row, key) for key in keys)))


def _join_value(value: Any, path: str) -> str:
    if isinstance(value, list):
        # A long system prompt that all conversations share would make them near-duplicates.
        items = (item for item in value if not _is_system_message(item))
        return "\n".join(filter(None, (_join_value(item, path) for item in items)))
    if path and isinstance(value, str):  # CSV holds a conversation as JSON
        with contextlib.suppress(orjson.JSONDecodeError):
            return _join_value(orjson.loads(value), path)
    if not isinstance(value, dict):
        return format_cell(value)
    if path:
        head, _, rest = (path, "", "") if path in value else path.partition(".")
        return _join_value(value.get(head), rest)
    is_message = "content" in value or "value" in value
    return join_cells(value, [key for key in sorted(value) if key and not (is_message and key in _SPEAKERS)])


def _is_system_message(value: Any) -> bool:
    if not isinstance(value, dict):
        return False
    speaker = value.get("role", value.get("from"))
    if "content" in value or "value" in value:
        return speaker in ("system", "developer")
    # Only OpenAI's format has that second name. With other keys, a developer is a person.
    return speaker == "system" and ("text" in value or "parts" in value)


def find_spellings(row: Mapping[str, Any], cells: Mapping[str, Any], layout: RowLayout) -> Pairs:
    """Return the cells that ``spell_cells`` could not make from the values of a row."""
    spellings = []
    for name, cell in cells.items():
        value = row.get(name, cell)
        if value is not cell and cell != (format_cell(value) if layout.source else value):
            spellings.append((name, cell))
    return tuple(spellings)


def place_cells(
    document: Document, row: Mapping[str, Any], taken: Mapping[str, str], layout: RowLayout
) -> RowLayout:
    """Complete the layout of a new document, and add the cells that it lacks to its metadata.

    Args:
        document: the document that was built from the row.
        row: all cells.
        taken: the columns that were taken out of the row, each with the document's field that it was for.
        layout: all that the file's format has shown.
    """
    places = {}
    homeless = []
    for name, field in taken.items():
        if name not in row:
            continue
        if place := _find_place(row[name], field, document):
            places[name] = place
        else:
            homeless.append(name)
    nested = tuple(row["metadata"]) if places.get("metadata") == "object" else ()
    homeless += [key for key in nested if key in row and key not in taken]
    moved = []
    for name in homeless:
        key = find_free_name(name, "input_", document.metadata)
        document.metadata[key] = row[name]
        moved.append((name, key))
    return layout._replace(
        columns=tuple(row), places=tuple(places.items()), nested=nested, moved=tuple(moved)
    )


def _find_place(value: Any, field: str, document: Document) -> str:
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
    """Take the layout out of a record that tokenmill wrote, and return its document; None if it has none."""
    layout = find_layout(record.get("metadata")) if type(record) is dict else None
    if layout is None:
        return None
    del record["metadata"][LAYOUT_KEY]
    identity, text, url = (format_cell(record.get(key)) for key in _FIELDS)
    # Another program may have added columns to the file since.
    added = {key: value for key, value in record.items() if key not in _FIELDS and key != "metadata"}
    return Document(
        identity, text, url, added | record["metadata"], row_layout=layout.open() if added else layout
    )


def restore_values(document: Document, layout: RowLayout) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the user's columns as the document has them now, and the rest of its metadata."""
    rest = dict(document.metadata)
    places = dict(layout.places)
    moved = dict(layout.moved)
    row: dict[str, Any] = {}
    for name in layout.columns:
        place = places.get(name, "")
        if place in _FIELDS:
            row[name] = getattr(document, place)
        elif place == "integer_id":
            row[name] = int(document.id) if _INTEGER.fullmatch(document.id) else document.id
        elif place == "object":
            keys = {key: moved.get(f"metadata.{key}", key) for key in layout.nested}
            row[name] = {key: rest.pop(stored) for key, stored in keys.items() if stored in rest}
        elif place in _CONSTANTS:
            row[name] = _CONSTANTS[place]
        elif moved.get(name, name) in rest:  # a block may have deleted it
            row[name] = rest.pop(moved.get(name, name))
    return row, rest


def spell_cells(values: Mapping[str, Any], layout: RowLayout) -> dict[str, Any]:
    """Return a row's values as their file had them, which for CSV and Excel is as texts."""
    row = dict(values)
    for name in list_text_cells(layout).intersection(values):
        row[name] = format_cell(row[name])
    spellings = (pair for pair in layout.spellings if pair[0] in values)
    return row | {name: text for name, text in spellings if is_spelling_of(text, values[name])}


def restore_row(document: Document) -> dict[str, Any]:
    """Return a document as a flat row: the user's columns, and then those that blocks have added."""
    layout = document.row_layout
    if layout is None:
        row = {"id": document.id, "text": document.text, "url": document.url}
        return _add_columns(row, document.metadata, "metadata_")
    values, rest = restore_values(document, layout)
    row = spell_cells(values, layout)
    return row if layout.is_whole else _add_columns(row, rest, "tokenmill_")


def _add_columns(row: dict[str, Any], more: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    for name, value in more.items():
        row[find_free_name(name, prefix, row)] = value
    return row


def list_empty_cells(document: Document) -> list[int]:
    """Return the numbers of the empty ones among several cells that were joined to a whole row's text."""
    layout = document.row_layout
    if layout is None or not layout.is_whole or len(layout.text_from) < 2:
        return []
    row = restore_row(document)
    return [number for number, key in enumerate(layout.text_from) if not _join_value(row, key)]


def drop_outdated_cells(document: Document) -> Document:
    """Return a document without the cells that its text was copied from, if a block has changed the text.

    They would still have all that the block has removed, such as personal data.
    """
    layout = document.row_layout
    if layout is None or layout.is_whole or not layout.text_from:
        return document
    values, rest = restore_values(document, layout)
    if join_cells(spell_cells(values, layout), layout.text_from) == document.text:
        return document
    for key in layout.text_from:
        values.pop(key if key in values else key.partition(".")[0], None)
    return replace(document, metadata=_add_columns(rest, values, "input_"), row_layout=None)
