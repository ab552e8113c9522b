"""Write a wiki table as Markdown, in the same form as the extractor for web pages.

``render`` passes in the cells with their spans. A cell that spans several rows is repeated in each of them. A
cell that spans several columns fills only the first, and the others stay empty.
"""

from collections.abc import Sequence
from typing import NamedTuple

from tokenmill.data.extraction.tables import is_data, table_text

_MAX_COLUMNS = 128
"""Wider tables are written with one cell per line, since padding their rows could take quadratic space."""
_MAX_CELL = 2000
"""Maximum characters in a cell of a data table.

The limit is high, because wikis seldom use tables for layout but often put a plot summary or a remark into a
cell.
"""
_MAX_REPEATED = 10
"""Repeating cells across rows may add at most this multiple of a table's original text."""


class TableCell(NamedTuple):
    """A table cell, with its text on one line and the numbers of rows and columns that it spans."""

    text: str
    is_head: bool = False
    num_rows: int = 1
    num_columns: int = 1


def write_table(rows: Sequence[Sequence[TableCell]]) -> str:
    """Return a table as Markdown, or "" if it is not a data table."""
    placed_rows = _place_cells(rows)
    used_columns = sorted({column for line in placed_rows for column, text in line.items() if text})
    grid = [[line.get(column, "").replace("|", "\\|") for column in used_columns] for line in placed_rows]
    if not is_data(grid, max_cell=_MAX_CELL):
        return ""
    first_row = next(row for row in rows if any(cell.text for cell in row))
    return table_text(grid, has_head=all(cell.is_head for cell in first_row if cell.text))


def _place_cells(rows: Sequence[Sequence[TableCell]]) -> list[dict[int, str]]:
    """Assign the cells to columns, and return a map from column to text for each non-empty row.

    The result is empty if the table is too wide.
    """
    repeat_budget = _MAX_REPEATED * sum(len(cell.text) for row in rows for cell in row)
    placed = []
    # For each column that a cell spans: the row at which the span ends, and the cell's text.
    open_spans: dict[int, tuple[int, str]] = {}
    for row_index, row in enumerate(rows):
        # Repeat the cells from earlier rows that reach into this row, while the budget of characters lasts.
        open_spans = {column: span for column, span in open_spans.items() if span[0] > row_index}
        repeat_budget -= sum(len(text) for _, text in open_spans.values())
        text_by_column = {
            column: text if repeat_budget > 0 else "" for column, (_, text) in open_spans.items()
        }
        # Put the row's own cells into the columns that are still free.
        column = 0
        for cell in row:
            while column in text_by_column:
                column += 1
            if column >= _MAX_COLUMNS:
                return []
            text_by_column[column] = cell.text
            for spanned in range(column, min(column + cell.num_columns, _MAX_COLUMNS)):
                open_spans[spanned] = (row_index + cell.num_rows, text_by_column.setdefault(spanned, ""))
        if any(cell.text for cell in row):
            placed.append(text_by_column)
    return placed
