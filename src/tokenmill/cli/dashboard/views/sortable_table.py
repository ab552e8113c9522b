"""An HTML table that is sorted by clicking a column heading, for the start page of the web UI.

The server does the sorting. Each heading links to the same page with the query parameter ``sort=KEY``, or
``sort=-KEY`` for descending order.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from tokenmill.cli.dashboard.query import Query
from tokenmill.run_folder.reporting.markup import Html, join, tag

Row = TypeVar("Row")


@dataclass(frozen=True, kw_only=True)
class TableColumn(Generic[Row]):
    """A column of a table of runs."""

    key: str
    """The column's name in the URL's ``sort`` parameter."""
    cell: Callable[[Row], object]
    sort_value: Callable[[Row], Any] | None = None
    """Returns a row's sort key, or None for a row that comes last in either direction.

    A column without this function cannot be sorted.
    """
    title: str = ""
    """The column's heading. The default is the key."""
    subtitles: Sequence[str] = ()
    group: str = ""
    """The shared heading above adjacent columns of the same group."""
    num_characters: int = 0
    """The length of the longest text in the column, or 0 if it is not known."""
    is_number: bool = False
    is_higher_better: bool = False
    """Whether the first click puts the highest value first."""


def sort_rows(rows: Sequence[Row], columns: Sequence[TableColumn[Row]], order: str) -> list[Row]:
    """Sort rows by the column whose key is ``order``, in descending order for ``-KEY``.

    If the key is unknown or the column is not sortable, the order of the rows is kept.
    """
    key = order.removeprefix("-")
    sort_value = next((column.sort_value for column in columns if column.key == key), None)
    if sort_value is None:
        return list(rows)
    pairs = [(sort_value(row), row) for row in rows]
    known = [pair for pair in pairs if pair[0] is not None]
    known.sort(key=lambda pair: pair[0], reverse=order.startswith("-"))
    return [row for _, row in known] + [row for value, row in pairs if value is None]


def read_number(text: str) -> float | None:
    """Parse an option's text as a finite number, or return None.

    >>> read_number("1e-05"), read_number("auto"), read_number("nan")
    (1e-05, None, None)
    """
    try:
        number = float(text)
    except ValueError:
        return None
    return number if math.isfinite(number) else None


def render_table(rows: Sequence[Row], columns: Sequence[TableColumn[Row]], query: Query, kind: str) -> Html:
    """Render a horizontally scrolling table with the CSS classes ``runs`` and ``kind``."""
    classes = [".number" if column.is_number else "" for column in columns]
    for index in range(1, len(columns)):
        if columns[index].group != columns[index - 1].group:
            classes[index] += ".first-of-group"
    styled = list(zip(columns, classes, strict=True))
    headings = tag("tr", *(_render_heading(column, style, query) for column, style in styled))
    lines = (tag("tr", *(tag(f"td{style}", column.cell(row)) for column, style in styled)) for row in rows)
    head = tag("thead", _render_groups(columns), headings)
    return tag("div.scroll", tag(f"table.runs.{kind}", head, tag("tbody", *lines)))


def _render_groups(columns: Sequence[TableColumn[Row]]) -> Html:
    """Render the header row of group titles, or nothing if no column has a group."""
    if not any(column.group for column in columns):
        return join()
    cells = [tag("th")]  # the first column stays in place while the others scroll
    for group, members in itertools.groupby(columns[1:], key=lambda column: column.group):
        is_first = len(cells) == 1 and group == columns[0].group
        cells.append(tag("th" if is_first else "th.first-of-group", group, colspan=len(list(members))))
    return tag("tr.groups", *cells)


def _render_heading(column: TableColumn[Row], style: str, query: Query) -> Html:
    """Render a column's heading as a link that sorts by the column, or reverses the current order."""
    title = column.title or column.key
    subtitles = [tag("small", subtitle) for subtitle in column.subtitles]
    if column.sort_value is None:
        return tag(f"th{style}", title, *subtitles)
    ascending = column.key
    descending = f"-{column.key}"
    order = query.text("sort")
    first_click, second_click = (
        (descending, ascending) if column.is_higher_better else (ascending, descending)
    )
    address = query.address(sort=second_click if order == first_click else first_click, page="", others="")
    arrow = {ascending: " ↑", descending: " ↓"}.get(order, "")
    direction = {ascending: "ascending", descending: "descending"}.get(order, False)
    return tag(f"th{style}", tag("a", title, arrow, *subtitles, href=address), aria_sort=direction)
