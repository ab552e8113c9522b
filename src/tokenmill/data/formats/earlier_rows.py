"""The old way of building a row's text, for jobs that started before ``Change.TEXT_CELLS``.

Such a job must continue with the same results. It joins all values of a chat message except the speaker,
removes a nested text from the column that held it, and deletes a row's text columns once a block has changed
the text. The text of a row that such a job has stored is joined in the old way by later jobs too.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.data.document import Document
from tokenmill.data.formats.kept_rows import add_columns, restore_values, spell_cells
from tokenmill.data.formats.text_cells import SPEAKERS, Address, CellFinder, CellKind, join_cells


class EarlierCellFinder(CellFinder):
    """The old ``CellFinder``, which also joins the names, ids, tool calls and images of messages.

    It does not parse strings that hold JSON.
    """

    def _holds_json(self, text: str, address: Address, kind: CellKind) -> bool:
        return False

    def _visit_object(self, value: dict[str, Any], path: str, address: Address, kind: CellKind) -> None:
        if path:
            self._follow(value, path, address, kind)
            return
        is_message = "content" in value or "value" in value
        keys = value.keys() - {*SPEAKERS} if is_message else value.keys()
        self._visit_keys(value, sorted(keys), address, kind)


def choose_finder(has_text_cells: bool) -> type[CellFinder]:
    """Return the current or the old ``CellFinder`` class, which finds the cells of a row's text."""
    return CellFinder if has_text_cells else EarlierCellFinder


def remove_nested_text(value: Any, path: list[str]) -> None:
    """Remove the value at a path from a record, so that the metadata does not duplicate the text."""
    items = value if isinstance(value, list) else [value]
    for item in items:
        if not isinstance(item, dict):
            continue
        if len(path) == 1:
            item.pop(path[0], None)
        elif path[0] in item:
            remove_nested_text(item[path[0]], path[1:])


def without_stale_cells(document: Document) -> Document:
    """Delete a row's text cells if a block has changed its text, since they still hold the old text.

    Returns a new document in that case, and otherwise the same one.
    """
    layout = document.row_layout
    if layout is None or layout.is_whole or not layout.text_from:
        return document
    values, other_metadata = restore_values(document, layout)
    row: Mapping[str, Any] = spell_cells(values, layout)
    if join_cells(choose_finder(layout.has_text_cells)(row, layout.text_from).cells) == document.text:
        return document
    for key in layout.text_from:
        values.pop(key if key in values else key.partition(".")[0], None)
    return replace(document, metadata=add_columns(other_metadata, values, "input_"), row_layout=None)
