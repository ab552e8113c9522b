"""Find the text in a document's other columns, such as a title, which stays in the corpus with the document.

It is appended to the document's text, so one search covers both, and finds a question in a title whose answer
is in the text. Values of one word, such as dates and URLs, are left out. A crawled page has hardly any other.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from tokenmill.data.document import Document
from tokenmill.data.formats.kept_rows import list_cell_keys, restore_values, store_values
from tokenmill.data.formats.text_cells import Address, replace_cells
from tokenmill.data.row_layout import find_owners
from tokenmill.data.row_text import RowText, Span

ColumnText = tuple[Address, str]
"""A string's place in the metadata, and the string."""
_OWN_ANNOTATIONS = ("contaminated_by", "contaminated_text", "contaminated_ngram")


def list_column_texts(document: Document, row: RowText | None) -> list[ColumnText]:
    """Return the strings of a document's metadata that may hold an item, except the cells of ``row``."""
    texts: list[ColumnText] = []
    layout = document.row_layout
    cell_keys = list_cell_keys(layout) if row and layout else ()
    for key, value in document.metadata.items():
        if row and layout and key in cell_keys:
            if key not in layout.text_from:  # the text is only a part of this column, as `page.body` is
                searched = {cell.text for cell in row.cells}
                texts += [found for found in _find_texts((key,), value) if found[1] not in searched]
        elif key not in _OWN_ANNOTATIONS:
            texts += _find_texts((key,), value)
    return texts


def _find_texts(address: Address, value: Any) -> Iterator[ColumnText]:
    if isinstance(value, str):
        if " " in value or "\n" in value or not value.isascii():  # some scripts have no spaces
            yield address, value
    elif isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in items:
            yield from _find_texts((*address, key), item)


def append_columns(text: str, columns: Sequence[ColumnText]) -> str:
    """Return a text followed by those of some columns, each on a new line."""
    return "\n".join([text, *(column_text for _, column_text in columns)]) if columns else text


def clip_spans(spans: Sequence[Span], start: int, end: int) -> list[Span]:
    """Return the parts of spans that are within a range, counted from the start of that range."""
    return [
        (max(first, start) - start, min(last, end) - start)
        for first, last in spans
        if max(first, start) < min(last, end)
    ]


def mask_columns(
    document: Document, columns: Sequence[ColumnText], spans: Sequence[Span], start: int, replacement: str
) -> None:
    """Replace sorted spans of the result of ``append_columns``, whose first column is at offset ``start``."""
    edits = {}
    for address, text in columns:
        masked = text
        for first, last in reversed(clip_spans(spans, start, start + len(text))):
            masked = masked[:first] + replacement + masked[last:]
            edits[address] = masked
        start += len(text) + 1
    if not edits:
        return
    document.metadata = replace_cells(document.metadata, edits)
    if layout := document.row_layout:
        # The layout may still have the original spelling of a changed cell.
        keys = {address[0] for address in edits}
        changed = {name for key, name in find_owners(layout).items() if key in keys}
        if not changed.issubset(layout.columns):
            changed.add("metadata")
        values, _ = restore_values(document, layout)
        store_values(document, {name: values[name] for name in changed if name in values}, ())
