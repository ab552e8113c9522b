r"""Cut the values of a row down to a span of the row's text.

    cells  ["One two", "Three", "Four"]     span  "two\nThree"     result  ["two", "Three"]

``row_text`` uses this when a row is split into parts. The time grows only with the size of the result. List
items outside the span are removed, except system messages. An item without text, such as an image or a tool
call, stays with the text before it.
"""

import bisect
import functools
import json
from collections.abc import Sequence
from typing import Any

from tokenmill.data.formats.text_cells import TextCell, is_system_message

_Branches = dict[Any, "_Branches"]
"""The addresses of some cells within a row, as a tree of nested keys."""


class CellTree:
    """The text columns of a row as a tree, in which each cell knows its offsets in the joined text."""

    def __init__(self, row: dict[str, Any], joined_cells: Sequence[TextCell]) -> None:
        self._cells = joined_cells
        self._starts: list[int] = []
        self._ends: list[int] = []
        self._root = _Node(row, 0)
        start = 0
        for cell in joined_cells:
            self._root.add(cell, start)
            self._starts.append(start)
            self._ends.append(start + len(cell.text))
            # The cells are joined with a newline.
            start = self._ends[-1] + 1

    def cut(self, start: int, end: int) -> dict[str, Any]:
        """Return the row with only the text from ``start`` to ``end``.

        Values that lose nothing are not copied.
        """
        first_cell = bisect.bisect_right(self._ends, start)
        end_cell = bisect.bisect_left(self._starts, end)
        branches: _Branches = {}
        for cell in self._cells[first_cell:end_cell]:
            branch = branches
            for key in cell.address:
                branch = branch.setdefault(key, {})
        return dict(self._root.cut(branches, start, end))


class _Node:
    """A text cell, or a list or object that contains text cells, with its span in the joined text."""

    def __init__(self, value: Any, start: int) -> None:
        self.value = value
        self.start = start
        self.end = start
        self.text = ""
        self.children: dict[Any, _Node] = {}

    def add(self, cell: TextCell, start: int) -> None:
        """Add the next text cell, which begins at offset ``start``, and the nodes on the path to it."""
        node = self
        node.end = start + len(cell.text)
        for key in cell.address:
            if key not in node.children:
                node.children[key] = _Node(node.container[key], start)
            node = node.children[key]
            node.end = self.end
        node.text = cell.text

    @functools.cached_property
    def container(self) -> Any:
        """The node's list or object, parsed if it is stored as a JSON string."""
        return json.loads(self.value) if isinstance(self.value, str) else self.value

    @functools.cached_property
    def _items_without_text(self) -> tuple[list[int], dict[int | None, list[int]]]:
        """The indices of a list's items that add nothing to the joined text.

        The first value lists the system messages. The second has the other items, by the index of the text
        item before them, or by None if there is none.
        """
        system_messages = []
        followers: dict[int | None, list[int]] = {}
        previous = None
        for index, item in enumerate(self.container):
            if index in self.children:
                previous = index
            elif is_system_message(item):
                system_messages.append(index)
            else:
                followers.setdefault(previous, []).append(index)
        return system_messages, followers

    def cut(self, branches: _Branches, start: int, end: int) -> Any:
        """Return the node's value cut to a span of the text.

        ``branches`` has the addresses of the cells that overlap the span.
        """
        if start <= self.start and self.end <= end:
            return self.value
        if not self.children:
            return self.text[max(0, start - self.start) : max(0, end - self.start)]
        value: Any
        if isinstance(self.container, list):
            value = [self._cut_item(key, branches, start, end) for key in self._choose(branches, start, end)]
        else:
            value = {key: self._cut_item(key, branches, start, end) for key in self.container}
        return json.dumps(value, ensure_ascii=False) if isinstance(self.value, str) else value

    def _cut_item(self, key: Any, branches: _Branches, start: int, end: int) -> Any:
        if key not in self.children:
            return self.container[key]
        return self.children[key].cut(branches.get(key, {}), start, end)

    def _choose(self, branches: _Branches, start: int, end: int) -> list[int]:
        """Return the indices of the items that stay in a list."""
        system_messages, followers = self._items_without_text
        indices = [*system_messages, *branches]
        # An item without text stays if the span includes the end of the text before it, or the list's start.
        if start <= self.start < end:
            indices += followers.get(None, ())
        for index in branches:
            if self.children[index].end <= end:
                indices += followers.get(index, ())
        return sorted(indices)
