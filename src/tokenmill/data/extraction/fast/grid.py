"""Write a page's data tables as Markdown, with each cell in its column (HTML Standard, 4.9.12.1).

``layout`` calls ``find_tables``. Markdown has no spans, so a cell is repeated in the rows that it spans, and
the further columns that it spans stay empty.
"""

from collections import defaultdict
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from tokenmill.data.extraction.fast.attributes import parse_integer
from tokenmill.data.extraction.fast.block_text import block_texts, find_runs, read_numbering
from tokenmill.data.extraction.fast.names import CELL, tag_number
from tokenmill.data.extraction.fast.scan import ScannedPage
from tokenmill.data.extraction.tables import is_data, table_text

MAX_COLUMNS = 64
"""Wider tables are written with one cell per line, since padding could take quadratic space."""
_TABLE, _TR, _TH, _THEAD = map(tag_number, ("table", "tr", "th", "thead"))
_MAX_HEADED_CELL = 1000
"""Longest cell of a table with a header, in characters. A header marks data even if cells are long."""
_MAX_BLOCKS_PER_CELL = 3
"""Maximum mean number of blocks per cell in a data table. The cells of a layout table hold many."""
_MAX_REPEATED = 10
"""Limit on the text that row spans repeat, as a multiple of the table's own text."""


def find_tables(page: ScannedPage, is_kept: npt.NDArray[np.bool_]) -> Iterator[tuple[int, int, str]]:
    """Yield the first block, the end block and the Markdown of each data table with a kept block."""
    parents = page.elements["parent"]
    tags = page.elements["tag"]
    cells = page.elements["cell"][page.blocks["element"]]
    if not cells[is_kept].any():
        return
    # Find each block's table, which is the parent of its row or of the row's section. It is 0 outside a table
    # row.
    table_of_block = parents[parents[cells]]
    table_of_block = np.where(tags[table_of_block] == _TABLE, table_of_block, parents[table_of_block]) * (
        tags[parents[cells]] == _TR
    )
    for start, end in find_runs(table_of_block):
        is_possible = is_kept[start:end].any() and not page.blocks["is_code"][start:end].any()
        if not is_possible:
            continue
        text = _write_table(page, np.arange(start, end), int(table_of_block[start]))
        if text:
            yield start, end, text


def _write_table(page: ScannedPage, indices: npt.NDArray[np.intp], table: int) -> str:
    """Return the Markdown for the given blocks of a table, or "" if it is a layout table."""
    elements = page.elements
    parents = elements["parent"]
    # Skip the blocks that are hidden within the table.
    indices = indices[
        elements["num_unseen"][page.blocks["element"][indices]] <= elements["num_unseen"][table]
    ]
    cells = elements["cell"][page.blocks["element"][indices]].tolist()
    if not cells:
        return ""
    has_crowded_cells = len(cells) > _MAX_BLOCKS_PER_CELL * len(set(cells))
    has_single_row = parents[cells[0]] == parents[cells[-1]]
    if has_crowded_cells or has_single_row:
        return ""
    if elements["column"][cells[0]] >= MAX_COLUMNS:
        return ""
    texts: dict[int, list[str]] = defaultdict(list)
    for cell, text in zip(cells, block_texts(page, indices), strict=True):
        texts[cell].append(text.replace("|", "\\|"))
    rows = _place_cells(page, table, {cell: " ".join(parts) for cell, parts in texts.items()})
    first_row = parents[cells[0]]
    is_header_cell = elements["tag"][cells][parents[cells] == first_row] == _TH
    has_head = bool(is_header_cell.all() or elements["tag"][parents[first_row]] == _THEAD)
    holds_data = is_data(rows, max_cell=_MAX_HEADED_CELL) if has_head else is_data(rows)
    return table_text(rows, has_head=has_head) if holds_data else ""


def _list_rows(page: ScannedPage, table: int, indices: npt.NDArray[np.intp]) -> dict[int, list[int]]:
    """Map each row of a table to its visible cells, including empty ones, within ``indices``."""
    elements = page.elements
    parents = elements["parent"]
    indices = indices[elements["num_unseen"][indices] <= elements["num_unseen"][table]]
    is_in_table = (parents[indices] == table) | (parents[parents[indices]] == table)
    rows: dict[int, list[int]] = {
        row: [] for row in indices[is_in_table & (elements["tag"][indices] == _TR)].tolist()
    }
    cells = indices[elements["kind"][indices] & CELL > 0]
    for cell, row in zip(cells.tolist(), parents[cells].tolist(), strict=True):
        if row in rows:
            rows[row].append(cell)
    return rows


def _place_cells(page: ScannedPage, table: int, texts: dict[int, str]) -> list[list[str]]:
    """Arrange the cells' texts in a grid, without the rows and columns that have no text.

    Returns no rows if the table has too many columns.
    """
    parents = page.elements["parent"]
    indices = np.arange(parents[min(texts)], max(texts) + 1)
    span_attributes = read_numbering(page, indices)
    repeat_budget = _MAX_REPEATED * sum(map(len, texts.values()))  # characters that row spans may repeat
    grid: list[dict[int, str]] = []
    open_spans: dict[int, tuple[float, str]] = {}  # column -> the row at which a span ends, and its text
    section = table
    for row_number, (row, cells) in enumerate(_list_rows(page, table, indices).items()):
        # Start the row with the cells that reach into it from above. A span ends with its section.
        open_spans = {
            column: (end_row, text)
            for column, (end_row, text) in open_spans.items()
            if end_row > row_number and parents[row] == section
        }
        section = parents[row]
        repeat_budget -= sum(len(text) for _, text in open_spans.values())
        line = {column: text if repeat_budget > 0 else "" for column, (_, text) in open_spans.items()}

        # Put each of the row's own cells in the next free column.
        column = 0
        for cell in cells:
            while column in line:
                column += 1
            line[column] = texts.get(cell, "")
            if cell in span_attributes:
                width = min(max(parse_integer(span_attributes[cell].get("colspan"), 1), 1), MAX_COLUMNS)
                # rowspan=0 spans all remaining rows of the section.
                end = row_number + (parse_integer(span_attributes[cell].get("rowspan"), 1) or np.inf)
                open_spans |= {
                    spanned: (end, line.setdefault(spanned, "")) for spanned in range(column, column + width)
                }
            if column > 2 * MAX_COLUMNS:
                return []
        if any(cell in texts for cell in cells):
            grid.append(line)

    used_columns = sorted({column for line in grid for column, text in line.items() if text})
    if len(used_columns) > MAX_COLUMNS:
        return []
    return [[line.get(column, "") for column in used_columns] for line in grid]
