"""Render results of the Python API for a notebook or the Python prompt, as a heading with tables.

The objects in ``api.runs`` and ``api.plan_view`` use this module for their text and HTML representations.
"""

import contextlib
import io
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from tokenmill.errors import TokenmillError
from tokenmill.operations.results import SCORE_TITLES
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting import markup

_MAX_TABLES = 8
_MAX_ROWS = 30
_TEXT_WIDTH = 110


@dataclass(frozen=True)
class ShownTable:
    """A table whose cells are texts or numbers."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[Any]]


def read_score_tables(find_folders: Callable[[], Mapping[str, JobFolder]]) -> list[ShownTable]:
    """Return the tables of scores and verdicts of a run's complete jobs.

    The list is empty if the run cannot be read. A ``repr`` must not raise, since debuggers and tracebacks
    call it too.
    """
    tables: list[ShownTable] = []
    with contextlib.suppress(TokenmillError, OSError):
        for folder in find_folders().values():
            # A job that merges one shard repeats that shard's tables.
            tables += [table for table in _read_job_tables(folder) if table not in tables]
    return tables


def _read_job_tables(folder: JobFolder) -> list[ShownTable]:
    figures = (folder.manifest() or {}).get("figures", ())
    return [
        ShownTable(figure["title"], figure["columns"], figure["rows"])
        for figure in figures
        if figure["kind"] == "table" and figure["title"].startswith(SCORE_TITLES)
    ]


def render_text(heading: str, tables: Sequence[ShownTable]) -> str:
    """Return a heading and tables as plain text."""
    file = io.StringIO()
    console = Console(file=file, width=_TEXT_WIDTH, color_system=None, force_jupyter=False)
    for shown in _abridge(tables):
        table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
        for column in shown.columns:
            table.add_column(Text(column))
        for row in shown.rows:
            table.add_row(*(Text(_format_cell(cell)) for cell in row))
        console.print()
        console.print(Text(shown.title))
        console.print(table)
    return "\n".join([heading, *(line.rstrip() for line in file.getvalue().splitlines())])


def render_html(heading: str, tables: Sequence[ShownTable]) -> str:
    """Return a heading and tables as HTML, in the notebook's own style for tables."""
    parts = [markup.tag("p", markup.tag("code", heading))]
    for shown in _abridge(tables):
        parts.append(markup.tag("p", markup.tag("b", shown.title)))
        parts.append(markup.table(shown.columns, [list(map(_format_cell, row)) for row in shown.rows]))
    # Without these classes, a notebook reads the text between two dollar signs as a formula.
    return str(markup.tag("div", *parts, **{"class": "tex2jax_ignore mathjax_ignore"}))


def _abridge(tables: Sequence[ShownTable]) -> list[ShownTable]:
    """Keep only the last tables and their first rows, and say in the titles what was left out."""
    abridged = []
    for table in tables[-_MAX_TABLES:]:
        title = table.title
        if len(table.rows) > _MAX_ROWS:
            title += f" (the first {_MAX_ROWS} of {len(table.rows):,} rows)"
        abridged.append(ShownTable(title, table.columns, table.rows[:_MAX_ROWS]))
    if len(tables) > _MAX_TABLES:
        abridged.append(ShownTable(f"report.html has {len(tables) - _MAX_TABLES:,} more tables", (), ()))
    return abridged


def _format_cell(cell: object) -> str:
    if cell is None:
        return "-"
    if isinstance(cell, float):
        return f"{cell:,.0f}" if abs(cell) >= 1e4 else f"{cell:.4g}"
    return str(cell)
