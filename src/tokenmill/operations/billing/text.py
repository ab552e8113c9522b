"""Format a run's bill as a table with notes, for `tokenmill status` and the report."""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.tables import print_heading, print_table, print_wrapped
from tokenmill.run_folder.reporting import units

_COLUMNS = {
    "billing_hours": "billing-hours",
    "cost": "billed cost",
    "core_hours": "core-hours",
    "task_core_hours": "in tasks",
    "used_core_hours": "CPU used",
    "gpu_hours": "GPU-hours",
    "task_gpu_hours": "in tasks",
}
"""The heading of each column of a bill's table, by the key of its value in the bill."""


def bill_title(bill: Mapping[str, Any]) -> str:
    """Return the heading of a bill, which says whether it is an estimate or from SLURM's accounting."""
    source = "an estimate" if bill["is_estimate"] else "by SLURM's accounting"
    weights = ", with the site's billing_weights" if bill.get("has_site_weights") else ""
    return f"Allocated and billed: {source}{weights}"


def bill_table(bill: Mapping[str, Any]) -> tuple[list[str], list[list[str]]]:
    """Return the column headings and rows of a bill's table.

    Each job gets a row. Jobs that shared an allocation share a row, and so do the controllers.
    """
    # Leave out the columns about GPUs and about cost if the bill has none.
    keys = [key for key in _COLUMNS if bill["gpu_hours"] or "gpu" not in key]
    if not bill["cost"]:
        keys.remove("cost")
    lines = [(_name_line(line), line) for line in bill["lines"]]
    if len(lines) > 1:
        lines.append(("together", bill))
    rows = []
    for name, line in lines:
        cells = [units.price(line[key]) if key == "cost" else units.hours(line[key]) for key in keys]
        # Mark the billing-hours of an estimated line as approximate.
        if line["is_estimate"]:
            cells[0] = units.about(cells[0])
        rows.append([name, *cells])
    return ["for", *(_COLUMNS[key] for key in keys)], rows


def _name_line(line: Mapping[str, Any]) -> str:
    """Return the label of a line of the bill: the names of its jobs, or ``controllers``."""
    jobs = line["jobs"]
    if len(jobs) > 2:
        return f"{jobs[0]} and {len(jobs) - 1} more"
    return " and ".join(jobs) or "controllers"


def bill_notes(bill: Mapping[str, Any]) -> list[str]:
    """Return the notes below a bill: the charge to each account, and anything estimated or missing."""
    notes = []
    if any(bill["accounts"]):  # at least one account has a name
        for account, charge in bill["accounts"].items():
            name = f"Account {account}" if account else "The default account"
            notes.append(f"{name}: {units.hours(charge['billing_hours'])} billing-hours.")
    if bill["as_of"]:
        notes.append(f"Some jobs had not ended when sacct answered, at {units.moment(bill['as_of'])}.")
    if any(line["is_estimate"] for line in bill["lines"]):
        notes.append("Estimates count only the time in which tasks ran, so the real bill is higher.")
    if bill["num_unknown"]:
        notes.append(
            f"Not in billing-hours: {units.counted(bill['num_unknown'], 'submission')} of unknown size."
        )
    if bill["problem"]:
        notes.append(f"Accounting is missing: {bill['problem']}.")
    return [units.printable(note) for note in notes]


def print_bill(bill: Mapping[str, Any] | None, *, is_brief: bool = False) -> None:
    """Print a bill, unless nothing has been allocated yet. With ``is_brief``, print only its total."""
    if not bill or not bill["lines"]:
        return
    if is_brief:
        is_partial = bill["num_unknown"] or any(line["is_estimate"] for line in bill["lines"])
        caveat = " (an estimate; the real bill is higher)" if is_partial else ""
        cost = f", {units.price(bill['cost'])} in cost" if bill["cost"] else ""
        print(f"billing-hours: {units.hours(bill['billing_hours'])}{cost}{caveat}")
        return
    print_heading(bill_title(bill))
    print_table(*bill_table(bill))
    for note in bill_notes(bill):
        print_wrapped(note)
