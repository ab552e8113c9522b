"""The text writer of version 1 of the extractor ``fast``.

A job that an earlier release started must finish with the same output, so this module's behaviour does not
change. ``text.main_text`` calls it for the models of version 1.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from tokenmill.data.extraction.fast.block_text import block_texts, drop_repeats
from tokenmill.data.extraction.fast.features import (
    Floats,
)
from tokenmill.data.extraction.fast.grid import MAX_COLUMNS
from tokenmill.data.extraction.fast.names import CELL, tag_number
from tokenmill.data.extraction.fast.scan import ScannedPage
from tokenmill.data.extraction.tables import is_data, table_text

_TABLE, _TR, _TH, _LI = map(tag_number, ("table", "tr", "th", "li"))


def write_first_version(
    page: ScannedPage, is_kept: npt.NDArray[np.bool_], lengths: Floats, tables: bool
) -> str:
    """Return the text of the kept blocks, as version 1 writes it.

    A data table is kept or dropped as a whole. It is kept if ``tables`` is set and at least half of its text
    is in kept blocks.
    """
    kept = np.flatnonzero(is_kept)
    lines = dict(zip(kept.tolist(), block_texts(page, kept), strict=True))
    drop_repeats(page, lines)
    holders = page.blocks["holder"]
    # Put a dash before the first block of each list item.
    is_item = page.elements["tag"][holders[kept]] == _LI
    for index in kept[is_item].tolist():
        if index == 0 or holders[index - 1] != holders[index]:
            lines[index] = lines[index] and f"- {lines[index]}"
    for indices, text in _data_tables(page, is_kept):
        for index in indices.tolist():
            lines.pop(index, None)
        if tables and 2 * lengths[indices[is_kept[indices]]].sum() >= lengths[indices].sum():
            lines[int(indices[0])] = text
    return "\n".join(line for _, line in sorted(lines.items()) if line)


def _data_tables(
    page: ScannedPage, is_kept: npt.NDArray[np.bool_]
) -> Iterator[tuple[npt.NDArray[np.intp], str]]:
    """Yield the block indices and the Markdown of each data table that has a kept block."""
    elements, cells = page.elements, page.blocks["holder"]
    parents, tags = elements["parent"], elements["tag"]
    cells = np.where(elements["kind"][cells] & CELL, cells, parents[cells])  # cells often hold a paragraph
    is_cell = (elements["kind"][cells] & CELL > 0) & (tags[parents[cells]] == _TR)
    if not (is_cell & is_kept).any():
        return
    # Find each block's table, or 0 for none. A row's parent is the table or a section such as ``tbody``.
    table_of_block = parents[parents[cells]]
    table_of_block = np.where(
        is_cell, np.where(tags[table_of_block] == _TABLE, table_of_block, parents[table_of_block]), 0
    )
    run_edges = [0, *(np.flatnonzero(np.diff(table_of_block)) + 1).tolist(), len(table_of_block)]
    for start, end in itertools.pairwise(run_edges):
        if table_of_block[start] and is_kept[start:end].any() and not page.blocks["is_code"][start:end].any():
            indices = np.arange(start, end)
            if text := _table(page, indices, cells[indices]):
                yield indices, text


def _table(page: ScannedPage, indices: npt.NDArray[np.intp], cells: npt.NDArray[np.int32]) -> str:
    """Return a Markdown table of the blocks ``indices``, which are in the elements ``cells``.

    Returns "" if the table only serves the page's layout.
    """
    cell_elements = page.elements[cells]
    width = int(cell_elements["column"].max()) + 1
    if not 1 < width <= MAX_COLUMNS:
        return ""
    rows: dict[int, list[list[str]]] = defaultdict(lambda: [[] for _ in range(width)])
    positions = zip(cell_elements["parent"].tolist(), cell_elements["column"].tolist(), strict=True)
    for (row, column), text in zip(positions, block_texts(page, indices), strict=True):
        rows[row][column].append(text.replace("|", "\\|"))
    texts = [[" ".join(cell) for cell in row] for row in rows.values()]
    has_head = bool(
        (cell_elements["tag"][cell_elements["parent"] == cell_elements["parent"][0]] == _TH).all()
    )
    return table_text(texts, has_head=has_head) if is_data(texts) else ""
