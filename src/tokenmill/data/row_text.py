r"""Keep a document's text in sync with the table cells that it was joined from.

Blocks edit either the document's text or single cells of its row, and this module updates the other side:

    cells   "Rowers win", "Ask ann@example.net."   ──join──>   text   "Rowers win\nAsk ann@example.net."
            "Rowers win", "Ask us."                <──write──         "Rowers win\nAsk us."

A row with one plain text column needs none of this, since its only cell is the document's text.
"""

import functools
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any

from tokenmill.data.document import Document
from tokenmill.data.formats.cell_tree import CellTree
from tokenmill.data.formats.earlier_rows import choose_finder
from tokenmill.data.formats.kept_rows import list_cell_keys, restore_values, spell_cells, store_values
from tokenmill.data.formats.text_cells import (
    Address,
    TextCell,
    join_cells,
    list_text_columns,
    replace_cells,
)
from tokenmill.data.row_layout import find_free_name
from tokenmill.data.text.json_text import quote_replaced_numbers
from tokenmill.data.text.line_matching import DividedText, divide_text
from tokenmill.errors import FormatError

Span = tuple[int, int]
"""A range of characters: the start offset and the exclusive end offset."""


def has_joined_text(document: Document) -> bool:
    """Return whether a document's text is only a copy of its row's text cells."""
    return document.row_layout is not None and bool(document.row_layout.text_from)


class RowText:
    """A snapshot of the text cells of a table row whose cells were joined to form a document's text.

    Attributes:
        cells: the cells that a block may rewrite, including system messages and the arguments of tool calls.
        joined_cells: the cells that make up the document's text.
        argument_keys: the keys in the arguments of tool calls, which ``write`` accepts like cells.
        text: the text of ``joined_cells``, joined.
        is_complete: False if a block has deleted a text column.
    """

    def __init__(self, document: Document) -> None:
        layout = document.row_layout
        assert layout is not None
        self._layout = layout
        values, _ = restore_values(document, layout)
        columns = list_text_columns(layout.text_from, layout.columns)
        values = {name: values[name] for name in columns if name in values}
        self._values = spell_cells(values, layout)
        if isinstance(values.get("metadata"), dict):  # its keys are stored one by one
            self._values["metadata"] = values["metadata"]
        finder = choose_finder(layout.has_text_cells)(self._values, layout.text_from)
        self._all_cells = finder.cells
        self.argument_keys = [
            TextCell(address, key, "hidden") for address, key in finder.argument_keys.items()
        ]
        self.cells = [cell for cell in self._all_cells if cell.kind != "attachment" and cell.value != ""]
        self.joined_cells = [cell for cell in self.cells if cell.kind == "joined"]
        self.text = join_cells(self.joined_cells)
        self.is_complete = bool(values) and len(values) == len(columns)

    @property
    def full_text(self) -> str:
        """The text, followed by the other cells, such as system messages and the arguments of tool calls."""
        return "\n".join(cell.text for cell in self._list_joined_first())

    def _list_joined_first(self) -> list[TextCell]:
        return [*self.joined_cells, *(cell for cell in self.cells if cell.kind != "joined")]

    def write(self, document: Document, edits: Iterable[tuple[TextCell, str]]) -> None:
        """Give some cells new texts, and join the document's text again."""
        changed = ((cell, text) for cell, text in edits if text != cell.text)
        self._store(
            document, {cell.address: quote_replaced_numbers(cell.text, text) for cell, text in changed}
        )

    def divide(self, text: str) -> DividedText:
        """Return the part of an edited text that belongs to each of ``joined_cells``."""
        return divide_text([cell.text for cell in self.joined_cells], text)

    def write_text(self, document: Document) -> None:
        """Write the document's text, which has been edited, into the cells.

        Raises:
            FormatError: some lines of the text may belong to any of several cells.
        """
        if document.text == self.text:
            return
        if not document.text:  # for example after an opt-out, when no cell may keep any text
            self.write(document, [(cell, "") for cell in self.cells])
        elif self.is_complete and self.joined_cells:
            division = self.divide(document.text)
            if not division.is_certain:
                raise FormatError(
                    "a row's text was changed so that it cannot be written back into the row's cells",
                    where=f"document {document.id!r}",
                    expected="removed or edited lines",
                    got=f"{len(self.joined_cells)} cells, and the text {document.text[:60]!r}",
                    fix="edit the cells in the metadata instead, or make a new Document with the new text",
                )
            self.write(document, zip(self.joined_cells, division.parts, strict=True))
        else:
            # No cell can take the edited text, and the remaining cells might keep what was removed from it.
            # So drop the cells, and store the text as a new column.
            keys = list_cell_keys(self._layout)
            document.metadata = {key: value for key, value in document.metadata.items() if key not in keys}
            add_text_column(document, "text", "tokenmill_")

    def replace_spans(self, document: Document, spans: Sequence[Span], replacement: str) -> None:
        """Replace sorted spans of ``full_text`` in the cells.

        If a span covers several cells, the replacement goes into the first of them.
        """
        self.write(document, zip(self._list_joined_first(), self._cut(spans, replacement), strict=True))

    def keep_span(self, document: Document, span: Span) -> None:
        """Cut the row's cells down to one character range of the joined text.

        Chat messages and other list items that are outside the span are removed from their lists.
        """
        values = self._tree.cut(*span)
        changed = {name for name in values if values[name] is not self._values[name]}
        self._store_columns(document, values, changed, changed & self._columns_with_numbers)

    @functools.cached_property
    def _tree(self) -> CellTree:
        return CellTree(self._values, self.joined_cells)

    @functools.cached_property
    def _columns_with_numbers(self) -> set[str | int]:
        return {cell.address[0] for cell in self.joined_cells if type(cell.value) is not str}

    @property
    def system_prompts(self) -> list[str]:
        """The texts of the row's system messages."""
        return [cell.text for cell in self.cells if cell.kind == "system"]

    def describe_other_content(self, *, with_empty_columns: bool = True, with_system: bool = True) -> str:
        """Describe the content that can distinguish two rows with equal texts.

        This is the positions of the empty text columns, the system messages, the arguments of tool calls, and
        the attachments.
        """
        other_content = self.system_prompts if with_system else []
        other_content += [cell.text for cell in self._all_cells if cell.kind in ("argument", "attachment")]
        keys = self._layout.text_from
        empty_indices = []
        if with_empty_columns and len(keys) > 1:
            finder = choose_finder(self._layout.has_text_cells)
            texts = (join_cells(finder(self._values, [key]).cells) for key in keys)
            empty_indices = [number for number, text in enumerate(texts) if not text]
        return "\n".join([str(empty_indices), *other_content]) if empty_indices or other_content else ""

    def _cut(self, spans: Sequence[Span], replacement: str) -> list[str]:
        """Return the text of each cell after replacing the given spans of ``full_text``."""
        text = self.full_text
        texts = []
        span_index = 0  # of the first span that does not end before the cell
        num_replaced = 0
        cell_start = 0
        for cell in self._list_joined_first():
            cell_end = cell_start + len(cell.text)
            parts = []
            position = cell_start
            while span_index < len(spans) and spans[span_index][0] < cell_end:
                span_start, span_end = spans[span_index]
                if span_end > cell_start:
                    parts.append(text[position:span_start])
                    # A span that began in an earlier cell has already got its replacement there.
                    parts.append(replacement if span_index >= num_replaced else "")
                    num_replaced = span_index + 1
                    position = span_end
                if span_end > cell_end:  # the span continues in the next cell
                    break
                span_index += 1
            texts.append("".join([*parts, text[position:cell_end]]))
            cell_start = cell_end + 1  # skip the newline between cells
        return texts

    def _store(self, document: Document, edits: Mapping[Address, Any]) -> None:
        """Store edited cells in the document, and join its text again."""
        if not edits:
            document.text = self.text
            return
        values = replace_cells(self._values, edits)
        changed = {address[0] for address in edits}
        # A rewritten number or date is now a string, whatever type its file declared.
        retyped = {
            cell.address[0] for cell in self.cells if cell.address in edits and type(cell.value) is not str
        }
        # A declared type may list the keys of an object, so renaming a key invalidates that type too.
        retyped |= {key.address[0] for key in self.argument_keys if key.address in edits}
        self._store_columns(document, values, changed, retyped)

    def _store_columns(
        self, document: Document, values: dict[str, Any], changed: Set[str | int], retyped: Set[str | int]
    ) -> None:
        """Store the changed columns in the document, and join its text again.

        The columns in ``retyped`` lose their declared types, as do changed columns whose type has no string
        in it.
        """
        retyped |= changed & {name for name, declared in self._layout.types if "string" not in declared}
        store_values(document, {name: values[name] for name in values if name in changed}, retyped)
        finder = choose_finder(self._layout.has_text_cells)
        document.text = join_cells(finder(values, self._layout.text_from).cells)


def read_cells(document: Document) -> RowText | None:
    """Return the cells of a document's row, after writing any edit of its text back into them.

    Returns None if no cell can hold the edited text.
    """
    row = RowText(document)
    if row.text == document.text:
        return row
    row.write_text(document)  # another program has edited the text of a stored row
    return RowText(document) if has_joined_text(document) else None


def write_back(document: Document) -> None:
    """Write a document's text into its row's cells, if it is a joined text and was edited."""
    if has_joined_text(document) and isinstance(document.text, str):  # the writer reports any other type
        RowText(document).write_text(document)


def add_text_column(document: Document, name: str, prefix: str) -> None:
    """Store a document's joined text as a new column of its row, leaving the other cells unchanged.

    The column's name gets ``prefix`` if it is already taken.
    """
    layout = document.row_layout
    assert layout is not None
    name = find_free_name(name, prefix, layout.columns)
    document.row_layout = layout._replace(
        columns=(*layout.columns, name),
        places=(*layout.places, (name, "text")),
        text_from=(),
        has_text_cells=False,
    )
