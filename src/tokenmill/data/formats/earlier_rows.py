"""Find the text of a stored row whose ``RowLayout`` lacks ``has_text_cells``.

This module reads the earlier version of the row format, which lacks that field. The text of such a row joins
all values of a chat message except the speaker. A job that reads the row must find the same cells, to detect
whether a block has changed the text and to write the change back.
"""

from typing import Any

from tokenmill.data.formats.text_cells import SPEAKERS, Address, CellFinder, CellKind


class EarlierCellFinder(CellFinder):
    """A ``CellFinder`` that also joins the names, ids, tool calls and images of messages.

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
    """Return the class that finds the cells of a row's text, given that field of the row's layout."""
    return CellFinder if has_text_cells else EarlierCellFinder
