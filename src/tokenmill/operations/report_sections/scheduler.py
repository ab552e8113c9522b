"""The report's Scheduler section: failures, goodput, events, job graph, timeline and resource usage."""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.operations.billing.text import bill_notes, bill_table, bill_title
from tokenmill.operations.planning import budget
from tokenmill.operations.report_sections.parts import (
    preformatted,
    segment,
    tiles,
)
from tokenmill.operations.training_labels import goodput_label, goodput_rows, progress_label
from tokenmill.run_folder.reporting import svg, units
from tokenmill.run_folder.reporting.markup import Html, join, scrolling_table, tag
from tokenmill.run_folder.reporting.page import card, collapsed, meter, table

_PART_COLOURS = {
    "steps": "c2",
    "queue": "c7",
    "restarts": "c1",
    "lost_steps": "bad",
    "rollbacks": "c4",
    "checkpoints": "c0",
    "evaluation": "c5",
    "other": "c6",
}
"""The CSS class that colours each activity in the goodput bar, by the keys of ``goodput.PARTS``."""


def scheduler_html(report: Mapping[str, Any]) -> Html:
    """Return the totals of a run and the sections about its execution."""
    return join(tiles(_totals(report)), _final_failures(report), _execution(report))


def folded_scheduler_html(report: Mapping[str, Any]) -> Html:
    """Render the Scheduler section compactly, with only the totals and a failed run's failures open."""
    totals = (tag("span", f"{value} {label}") for value, label in _totals(report))
    folded = collapsed("Goodput, events, timeline and resource usage", _execution(report))
    return join(tag("h2", "Scheduler"), tag("p.facts-line", *totals), _final_failures(report), folded)


def _has_failed(report: Mapping[str, Any]) -> bool:
    return any(job["state"] == "failed" for job in report["jobs"])


def _final_failures(report: Mapping[str, Any]) -> Html:
    """Render the failed attempts if a job has failed, and otherwise nothing."""
    return _failures(report["jobs"]) if _has_failed(report) else Html()


def _execution(report: Mapping[str, Any]) -> Html:
    """Return the sections about a run's execution, except the failures of a failed run."""
    jobs = report["jobs"]
    graph = svg.job_graph([_graph_job(job) for job in jobs], list(report["run"]["inputs"]))
    sections = [
        card("Goodput", join(*(_goodput(job) for job in jobs if job.get("training")))),
        card("Events", _events(report["events"])) if "events" in report else "",
        # A long training job recovers from many failures, so they are prominent only if the run has failed.
        "" if _has_failed(report) else _failures(jobs),
        _budget(report["budget"]) if "budget" in report else "",
        card("Jobs", graph),
        card("Timeline", svg.timeline(report["timeline"])),
        card("Resource usage", _usage(jobs, report["totals"]["usage"])),
        _bill(report.get("bill")),
    ]
    return join(*sections)


def _totals(report: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the value and label of each tile with a total of the run."""
    totals = report["totals"]
    num_stopped = sum(job["outcomes"].get("stopped", 0) for job in report["jobs"])
    scope = " in tasks" if report.get("bill") else ""  # to tell these hours from the allocated ones
    total_tiles = [
        (f"{totals['complete']} / {totals['jobs']}", "jobs complete"),
        (f"{totals['done']:,}", f"of {units.counted(totals['shards'], 'shard')} done"),
        (units.duration(totals["wall_seconds"]), "wall time"),
        (units.hours(totals["core_hours"]), f"core-hours{scope}"),
    ]
    if totals["gpu_hours"]:
        total_tiles.append((units.hours(totals["gpu_hours"]), f"GPU-hours{scope}"))
    total_tiles += _cost_tiles(report)
    total_tiles += [
        (units.size(totals["output_bytes"]), f"in {units.counted(totals['outputs'], 'output file')}"),
        (f"{totals['failed_attempts']:,}", f"of {units.counted(totals['attempts'], 'attempt')} failed"),
    ]
    if num_stopped:
        total_tiles.append((f"{num_stopped:,}", "stopped, as by a preemption"))
    return total_tiles


def _bill(bill: Mapping[str, Any] | None) -> Html:
    if not bill or not bill["lines"]:
        return Html()
    notes = join(*(tag("p.quiet", note) for note in bill_notes(bill)))
    return card(bill_title(bill), join(table(*bill_table(bill)), notes))


def _cost_tiles(report: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return tiles for the billed hours and their price. Without a bill, the tasks' hours are priced."""
    bill = report.get("bill")
    cost = report["totals"]["usage"]["cost"]
    shown = []
    if bill and bill["lines"]:
        cost = bill["cost"]
        label = "billing-hours for allocations" + (", estimated" if bill["is_estimate"] else "")
        shown.append((units.hours(bill["billing_hours"]), label))
    return [*shown, (units.price(cost), "cost")] if cost else shown


def _budget(split: Mapping[str, Any]) -> Html:
    warnings = join(*(tag("p.quiet", text) for text in split["warnings"]))
    return card(budget.title_of(split), join(table(*budget.table_of(split)), warnings))


def _goodput(job: Mapping[str, Any]) -> Html:
    """Render the wall-clock time of a training job as a stacked bar, with a table of its parts."""
    training = job["training"]
    segments = []
    lines = []
    for part, label, spent, share in goodput_rows(training):
        colour = _PART_COLOURS[part]
        segments.append(segment(colour, training["seconds"][part], training["wall_seconds"]))
        head = tag("th", tag(f"i.key.{colour}"), label)
        lines.append(tag("tr", head, tag("td.number", spent), tag("td.number", share)))
    return tag(
        "article.goodput",
        tag("h3", f"{job['name']}: {goodput_label(training)}"),
        tag("p.quiet", progress_label(training)),
        tag("div.meter", *segments),
        tag("table", tag("tbody", *lines)),
    )


def _events(events: Mapping[str, Any]) -> Html:
    """Render the table of a run's recent events, newest first."""
    notes = join(*(tag("p.quiet", problem) for problem in events["unreadable"]))
    if not events["recent"]:
        return notes
    counts = join(
        *(tag("span", f"{count:,} {kind.replace('_', ' ')}") for kind, count in events["counts"].items())
    )
    rows = [
        (units.moment(event["time"]), event["kind"].replace("_", " "), event["job"], event["text"])
        for event in reversed(events["recent"])
    ]
    listed = table(["time", "kind", "job", "event"], rows, sum(events["counts"].values()) - len(rows))
    return join(tag("p.facts-line", counts), tag("div.events", listed), notes)


def _graph_job(job: Mapping[str, Any]) -> dict[str, Any]:
    shards = job["num_shards"]
    progress = f"{job['done']} of {shards}" if job["done"] < (shards or 0) else f"{shards} done"
    note = progress if shards else job["state"]
    return {"name": job["name"], "state": job["state"], "parents": job["parents"], "note": note}


def _failures(jobs: Sequence[Mapping[str, Any]]) -> Html:
    items = [_failure(job["name"], failure) for job in jobs for failure in job["failures"]]
    left_out = sum(job["failures_left_out"] for job in jobs)
    more = (
        tag("p.quiet", f"and {left_out} more: ", tag("code", "tokenmill logs RUN --failed"))
        if left_out
        else ""
    )
    return card("Failures", join(*items, more)) if items else Html()


def _failure(job: str, failure: Mapping[str, Any]) -> Html:
    kind = f"{failure['class']}, " if failure.get("class") else ""
    details = f"{kind}attempt {failure['attempt']}, rank {failure['rank']}, {failure['host']}"
    return tag(
        "article.failure",
        tag("h3", f"{job}, shard {failure['shard']:d} ", tag("small", details)),
        preformatted(failure["error"]),
        collapsed("End of its log", preformatted(failure["log_tail"])),
    )


def _usage(jobs: Sequence[Mapping[str, Any]], total_usage: Mapping[str, Any]) -> Html:
    """Render the table of requested, used and wasted core-hours, memory and cost, per job and in total."""
    rows = [
        (tag("a", job["name"], href=f"#job-{job['name']}"), job["usage"])
        for job in jobs
        if job["usage"]["tasks"]
    ]
    if not rows:
        return Html()
    if len(rows) > 1:
        rows.append((join("together"), {**total_usage, "memory_bytes": 0}))

    has_gpus = bool(total_usage["gpu_hours"])
    has_cost = bool(total_usage["cost"])
    columns = ["tasks", "task time", "core-hours"]
    if has_gpus:
        columns.append("GPU-hours")
    columns.append("memory")
    if has_cost:
        columns.append("cost")

    lines = []
    for heading, usage in rows:
        cells = zip(columns, _usage_cells(usage, has_gpus=has_gpus, has_cost=has_cost), strict=True)
        lines.append(
            tag("tr", tag("th", heading), *(tag("td", cell, data_label=label) for label, cell in cells))
        )
    failures = ", ".join(f"{count:,} {kind}" for kind, count in total_usage["failures"].items())
    note = f"; failed and lost attempts: {failures}" if failures else ""
    legend = join(
        tag("i.key.c2"),
        "used by CPUs ",
        tag("i.key.bad"),
        "requested by attempts whose work was lost ",
        tag("i.key"),
        "the rest of the request",
    )
    return join(scrolling_table(["job", *columns], lines, "usage"), tag("p.quiet", legend, note))


def _usage_cells(usage: Mapping[str, Any], *, has_gpus: bool, has_cost: bool) -> list[str]:
    """Return the cells of one row of the usage table, without the job's name."""
    core_hours = _core_hours_meter(usage)
    memory = units.size(usage["max_rss_bytes"])
    if limit := usage["memory_bytes"]:
        memory = meter(
            min(usage["max_rss_bytes"], limit), limit, "c1", f"{memory} of {units.size(limit)} requested"
        )
    cells = [f"{usage['tasks']:,}", units.duration(usage["task_seconds"]), core_hours]
    if has_gpus:
        cells.append(units.hours(usage["gpu_hours"]))
    cells.append(memory)
    if has_cost:
        cells.append(units.price(usage["cost"]))
    return cells


def _core_hours_meter(usage: Mapping[str, Any]) -> Html:
    """Render a bar of the used and the wasted share of the requested core-hours, with its label."""
    requested = usage["core_hours"]
    wasted = usage["wasted_core_hours"]
    used = max(0.0, min(usage["used_core_hours"], requested - wasted))  # so that both segments fit the bar
    used_percent = 100 * used / requested if requested else 0
    wasted_percent = 100 * wasted / requested if requested else 0
    text = f"{units.hours(requested)} requested, {units.percent(usage['used_core_hours'], requested)} used"
    if wasted:
        text += f", {units.percent(wasted, requested)} wasted"
    return join(
        tag(
            "div.meter",
            tag("i.c2", style=f"width:{used_percent:.2f}%"),
            tag("i.bad", style=f"width:{wasted_percent:.2f}%"),
        ),
        tag("span", text),
    )
