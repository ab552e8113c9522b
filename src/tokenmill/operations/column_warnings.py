"""Warn about a column that a ``where`` condition names, but that no row has.

The run fails if that condition has kept no row. Otherwise the report and the final summary show a warning. A
task sees only its own shard, so both are based on the counters of the block ``where``, summed over a job.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill.errors import InputError
from tokenmill.html.units import counted
from tokenmill.operations.funnel import list_configured_blocks

__all__: list[str] = []


def list_column_warnings(report: Mapping[str, Any]) -> list[str]:
    """Return a warning for each column of a condition that is missing from all rows of a job."""
    return [
        f"{job['name']} found no column {column!r} in {counted(num_rows, 'row')}, so its "
        "condition treated every such cell as null.\n  fix: check the spelling of the column"
        for job in report["jobs"]
        for _, column, num_rows in _list_missing_columns(job)
    ]


def refuse_missing_columns(report: Mapping[str, Any]) -> None:
    """Raise InputError if a condition has dropped every row of a job, and names a column that no row has.

    A block with ``missing_column: count`` accepts that.
    """
    for job in report["jobs"]:
        if any(block.get("missing_column") == "count" for block in list_configured_blocks(job["config"])):
            continue
        for block_name, column, num_rows in _list_missing_columns(job):
            if not job["counters"].get(f"{block_name}/documents_out"):
                raise InputError(
                    f"the condition has kept no row, and none of {counted(num_rows, 'row')} has its column "
                    f"{column!r}",
                    where=f"job {job['name']}, block {block_name}",
                    fix="check the spelling of the column; to accept an empty result, add "
                    f"--set jobs.{job['name']}.config.blocks.where.missing_column=count",
                )


def _list_missing_columns(job: Mapping[str, Any]) -> Iterator[tuple[str, str, int]]:
    """Yield the block, the column and the number of rows for each column that all rows of a job lack."""
    counters = job.get("counters", {})
    for name, count in counters.items():
        block, _, column = name.partition("/rows_without/")
        if column and count == counters.get(f"{block}/documents_in"):
            yield block, column, int(count)
