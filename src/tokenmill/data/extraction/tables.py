r"""Tables as text: Markdown rows for data tables, plain lines for layout tables.

>>> table_text([["Month", "Boats"], ["May", "12"]], has_head=True)
'| Month | Boats |\n|---|---|\n| May | 12 |'
>>> without_layout("| A sentence beside a picture. |  | \nThe next one.")
'A sentence beside a picture.\nThe next one.'
"""

import itertools
import re
from collections.abc import Sequence

_BAR = re.compile(r"(?<!\\)\|")
_MAX_CELL = 200
"""Longest cell of a data table, in characters."""
_MIN_ROWS = 2


def is_data(rows: Sequence[Sequence[str]], *, max_cell: int = _MAX_CELL) -> bool:
    """Return whether a table holds data, rather than serving as page layout.

    All cells must be short. At least two rows, and half of the non-empty rows, must have several filled
    cells.
    """
    num_multi_cell_rows = sum(sum(map(bool, row)) > 1 for row in rows)
    is_short = all(len(cell) <= max_cell for row in rows for cell in row)
    return is_short and num_multi_cell_rows >= _MIN_ROWS and 2 * num_multi_cell_rows >= sum(map(any, rows))


def table_text(rows: Sequence[Sequence[str]], *, has_head: bool) -> str:
    """Format rows as a Markdown table. With ``has_head``, the first row is the header."""
    lines = [f"| {' | '.join(row)} |" for row in rows]
    if has_head:
        lines.insert(1, "|" + "---|" * len(rows[0]))
    return "\n".join(lines)


def without_layout(text: str) -> str:
    """Flatten the layout tables in trafilatura's output to one line per cell."""
    if "|" not in text:
        return text
    lines: list[str] = []
    for is_table, run in itertools.groupby(text.split("\n"), key=_is_row):
        group = list(run)
        rows = [_cells_of(line) for line in group] if is_table else []
        if is_table and not is_data([row for row in rows if not _is_rule(row)]):
            group = [cell for row in rows if not _is_rule(row) for cell in row if cell]
        lines += group
    return "\n".join(lines)


def _is_row(line: str) -> bool:
    return line.startswith("|") and line.rstrip().endswith("|")


def _cells_of(line: str) -> list[str]:
    return [cell.replace("\\|", "|").strip() for cell in _BAR.split(line.strip()[1:-1])]


def _is_rule(row: Sequence[str]) -> bool:
    """Return whether a row is the line of dashes under a Markdown table's header."""
    return all(cell and not cell.strip("-") for cell in row)
