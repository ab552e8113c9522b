"""Refuse a ``where`` condition that names a column which no row has.

A task sees only its own shard, so the check uses the counters of the block ``where``, summed over a job.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.errors import InputError
from tokenmill.operations.funnel import list_configured_blocks
from tokenmill.run_folder.reporting.units import counted


def refuse_missing_columns(report: Mapping[str, Any]) -> None:
    """Raise InputError if a condition names a column that all rows of a job lack.

    A block with ``missing_column: count`` accepts that.
    """
    for job in report["jobs"]:
        if any(block.get("missing_column") == "count" for block in list_configured_blocks(job["config"])):
            continue
        counters = job["counters"]
        for name, count in counters.items():
            block_name, _, column = name.partition("/rows_without/")
            if column and count == counters.get(f"{block_name}/documents_in"):
                raise InputError(
                    f"the condition found no column {column!r} in {counted(int(count), 'row')}",
                    where=f"job {job['name']}, block {block_name}",
                    fix="check the spelling of the column; to treat it as null in every row, add "
                    f"--set jobs.{job['name']}.config.blocks.where.missing_column=count",
                )
