"""The columns that both tables of the start page share: a run's name, state, progress and usage.

``dashboard.views.run_list`` uses them in the table of trained models and in the table of other runs.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from tokenmill import storage
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.run_facts import RunFacts
from tokenmill.cli.dashboard.views.sortable_table import TableColumn
from tokenmill.operations.runs.disk import DiskUse
from tokenmill.operations.runs.listing import RunSummary
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, link, note, pill, tag
from tokenmill.run_folder.reporting.page import meter

_MAX_MESSAGE = 140
"""The most characters of a run's message that the progress column shows."""
_GROUP = "whole run"


@dataclass(frozen=True, kw_only=True)
class RunRow:
    """A row in a table of the start page, for a run or for one of its trained models."""

    name: str
    """The name of the run, followed by the job's name if the run trains several models."""
    run_name: str
    run: RunSummary
    facts: RunFacts
    state: str
    address: str
    """The URL that the row's name links to."""


Row = TypeVar("Row", bound=RunRow)


def time_left(run: RunSummary) -> str:
    """Format a run's estimated remaining time, or return "" if it is unknown."""
    if run.left_seconds is None:
        return ""
    return ("at least " if run.is_lower_bound else "") + units.rough_duration(run.left_seconds)


def cost(run: RunSummary) -> str:
    """Format the GPU-hours or core-hours that a run has used, with their price if it is known."""
    hours = f"{units.hours(run.gpu_hours or run.core_hours)} {_name_unit(run)}"
    return f"{units.price(run.cost)} for {hours}" if run.cost else hours


def _name_unit(run: RunSummary) -> str:
    return "GPU-hours" if run.gpu_hours else "core-hours"


def build_run_row(name: str, run: RunSummary, facts: RunFacts) -> RunRow:
    """Return the row of a whole run."""
    address = Query().address(run=name)
    return RunRow(name=name, run_name=name, run=run, facts=facts, state=run.state, address=address)


def list_leading_columns(rows: Sequence[Row]) -> list[TableColumn[Row]]:
    """Return the name and state columns, plus progress and ETA if any row has something to show there."""
    columns: list[TableColumn[Row]] = [
        TableColumn(key="run", cell=_render_name, sort_value=lambda row: row.name.casefold()),
        TableColumn(key="state", cell=lambda row: pill(row.state), sort_value=lambda row: row.state),
    ]
    if any(row.state != "complete" or row.facts.problem for row in rows):
        columns.append(
            TableColumn(key="progress", cell=_render_progress, sort_value=lambda row: row.run.progress)
        )
    if any(time_left(row.run) for row in rows):
        columns.append(
            TableColumn(
                key="ETA", cell=lambda row: time_left(row.run), sort_value=lambda row: row.run.left_seconds
            )
        )
    return columns


def list_usage_columns(rows: Sequence[Row], sizes: Mapping[str, DiskUse]) -> list[TableColumn[Row]]:
    """Return the columns for the cost, disk usage and start time of each row's run.

    ``sizes`` is read only when a cell is rendered, so the caller may fill it later.
    """
    # If all rows share a unit, put it in the heading. That leaves more room for options and scores.
    used_units = {_name_unit(row.run) for row in rows}
    unit = used_units.pop() if len(used_units) == 1 and not any(row.run.cost for row in rows) else ""
    columns: list[TableColumn[Row]] = [
        TableColumn(
            key="cost",
            title=unit,
            group=_GROUP,
            cell=lambda row: cost(row.run).removesuffix(unit).rstrip(),
            sort_value=lambda row: (row.run.cost or 0.0, row.run.gpu_hours, row.run.core_hours),
            is_number=True,
        ),
        TableColumn(
            key="on disk",
            group=_GROUP,
            cell=lambda row: sizes[row.run.url].describe() if row.run.url in sizes else "",
            is_number=True,
        ),
        TableColumn(
            key="started",
            title="started (UTC)",
            group=_GROUP,
            cell=_render_start,
            sort_value=lambda row: row.run.created,
        ),
    ]
    if any(storage.is_local(row.run.url) for row in rows):
        return columns
    return [column for column in columns if column.key != "on disk"]  # an object store is not measured


def _render_name(row: RunRow) -> Html:
    box = tag("input", type="checkbox", name="pick", value=row.run_name, aria_label=f"compare {row.name}")
    return join(box, link(tag("b", row.name), row.address))


def _render_progress(row: RunRow) -> Html:
    run = row.run
    if row.state == "complete" and not row.facts.problem:
        return join()
    message = (run.problem or run.message or row.facts.problem).partition("\n")[0][:_MAX_MESSAGE]
    progress = meter(run.progress, 1.0, "c0", f"{run.jobs_complete} of {run.num_jobs} jobs")
    return join(progress, tag("div.text", note(message)) if message else "")


def _render_start(row: RunRow) -> Html:
    if not row.run.created:
        return join()
    minute = time.strftime("%Y-%m-%d %H:%M", time.gmtime(row.run.created))
    return tag("span", minute, title=units.moment(row.run.created))
