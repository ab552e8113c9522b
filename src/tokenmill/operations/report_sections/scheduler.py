"""The execution of a run: failures, goodput, events, the job graph, the timeline and resource usage."""

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

from tokenmill.html import svg, units
from tokenmill.html.page import details, meter, page_section, table
from tokenmill.operations.planning import budget
from tokenmill.operations.report_sections.parts import (
    preformatted,
    segment,
    tiles,
)
from tokenmill.operations.training_labels import goodput_label, goodput_rows, progress_label

__all__ = ["scheduler_html"]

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


def scheduler_html(report: Mapping[str, Any]) -> str:
    """Return the totals of a run and the sections about its execution."""
    jobs = report["jobs"]
    has_failed = any(job["state"] == "failed" for job in jobs)
    graph = svg.job_graph([_graph_job(job) for job in jobs], list(report["run"]["inputs"]))
    sections = [
        tiles(_totals(report)),
        _failures(jobs) if has_failed else "",
        page_section("Goodput", "".join(_goodput(job) for job in jobs if job.get("training"))),
        page_section("Events", _events(report["events"])) if "events" in report else "",
        "" if has_failed else _failures(jobs),  # a long training has many, from which it has recovered
        _budget(report["budget"]) if "budget" in report else "",
        page_section("Jobs", graph),
        page_section("Timeline", svg.timeline(report["timeline"])),
        page_section("Resource usage", _usage(jobs, report["totals"]["usage"])),
    ]
    return "".join(sections)


def _totals(report: Mapping[str, Any]) -> list[tuple[str, str]]:
    totals = report["totals"]
    stopped = sum(job["outcomes"].get("stopped", 0) for job in report["jobs"])
    return [
        (f"{totals['complete']} / {totals['jobs']}", "jobs complete"),
        (f"{totals['done']:,}", f"of {units.counted(totals['shards'], 'shard')} done"),
        (units.duration(totals["wall_seconds"]), "wall time"),
        (units.hours(totals["core_hours"]), "core-hours"),
        *([(units.hours(totals["gpu_hours"]), "GPU-hours")] if totals["gpu_hours"] else []),
        *([(units.price(totals["usage"]["cost"]), "cost")] if totals["usage"]["cost"] else []),
        (units.size(totals["output_bytes"]), f"in {units.counted(totals['outputs'], 'output file')}"),
        (f"{totals['failed_attempts']:,}", f"of {units.counted(totals['attempts'], 'attempt')} failed"),
        *([(f"{stopped:,}", "stopped, as by a preemption")] if stopped else []),
    ]


def _budget(split: Mapping[str, Any]) -> str:
    warnings = "".join(f'<p class="quiet">{escape(text)}</p>' for text in split["warnings"])
    return page_section(budget.title_of(split), table(*budget.table_of(split)) + warnings)


def _goodput(job: Mapping[str, Any]) -> str:
    """The wall-clock time of a training as one bar, and its parts."""
    training = job["training"]
    rows = goodput_rows(training)
    bar = "".join(
        segment(_PART_COLOURS[part], training["seconds"][part], training["wall_seconds"]) for part, *_ in rows
    )
    lines = "".join(
        f'<tr><th><i class="key {_PART_COLOURS[part]}"></i>{label}</th>'
        f'<td class="number">{spent}</td><td class="number">{share}</td></tr>'
        for part, label, spent, share in rows
    )
    return (
        f'<article class="goodput"><h3>{escape(job["name"])}: {escape(goodput_label(training))}</h3>'
        f'<p class="quiet">{escape(progress_label(training))}</p><div class="meter">{bar}</div>'
        f"<table><tbody>{lines}</tbody></table></article>"
    )


def _events(events: Mapping[str, Any]) -> str:
    """The recent events, newest first."""
    notes = "".join(f'<p class="quiet">{escape(problem)}</p>' for problem in events["unreadable"])
    if not events["recent"]:
        return notes
    counts = "".join(
        f"<span>{count:,} {escape(kind.replace('_', ' '))}</span>" for kind, count in events["counts"].items()
    )
    rows = [
        (units.moment(event["time"]), event["kind"].replace("_", " "), event["job"], event["text"])
        for event in reversed(events["recent"])
    ]
    listed = table(["time", "kind", "job", "event"], rows, sum(events["counts"].values()) - len(rows))
    return f'<p class="facts-line">{counts}</p><div class="events">{listed}</div>{notes}'


def _graph_job(job: Mapping[str, Any]) -> dict[str, Any]:
    shards = job["num_shards"]
    progress = f"{job['done']} of {shards}" if job["done"] < (shards or 0) else f"{shards} done"
    note = progress if shards else job["state"]
    return {"name": job["name"], "state": job["state"], "parents": job["parents"], "note": note}


def _failures(jobs: Sequence[Mapping[str, Any]]) -> str:
    items = [_failure(job["name"], failure) for job in jobs for failure in job["failures"]]
    left_out = sum(job["failures_left_out"] for job in jobs)
    more = (
        f'<p class="quiet">and {left_out} more: <code>tokenmill logs RUN --failed</code></p>'
        if left_out
        else ""
    )
    return page_section("Failures", "".join(items) + more) if items else ""


def _failure(job: str, failure: Mapping[str, Any]) -> str:
    kind = f"{failure['class']}, " if failure.get("class") else ""
    place = escape(f"{kind}attempt {failure['attempt']}, rank {failure['rank']}, {failure['host']}")
    return (
        f'<article class="failure"><h3>{escape(job)}, shard {failure["shard"]:d} <small>{place}</small></h3>'
        f"{preformatted(failure['error'])}"
        f"{details('End of its log', preformatted(failure['log_tail']))}</article>"
    )


def _usage(jobs: Sequence[Mapping[str, Any]], whole: Mapping[str, Any]) -> str:
    """Core-hours requested, used and wasted, memory and cost, per job and in total."""
    rows = [(job["name"], job["usage"]) for job in jobs if job["usage"]["tasks"]]
    if not rows:
        return ""
    has = {key: bool(whole[key]) for key in ("gpu_hours", "cost")}
    names = ["job", "tasks", "task time", "core-hours", "GPU-hours", "memory", "cost"]
    left_out = [name for name, key in (("GPU-hours", "gpu_hours"), ("cost", "cost")) if not has[key]]
    names = [name for name in names if name not in left_out]
    head = "".join(f"<th>{name}</th>" for name in names)
    shown = [(f'<a href="#job-{escape(name)}">{escape(name)}</a>', usage) for name, usage in rows]
    if len(rows) > 1:
        shown.append(("together", {**whole, "memory_bytes": 0}))
    lines = [
        f"<tr><th>{name}</th>"
        + "".join(
            f'<td data-label="{label}">{cell}</td>'
            for label, cell in zip(names[1:], _usage_cells(usage, has), strict=True)
        )
        + "</tr>"
        for name, usage in shown
    ]
    failures = ", ".join(f"{count:,} {kind}" for kind, count in whole["failures"].items())
    note = f"; failed and lost attempts: {escape(failures)}" if failures else ""
    legend = (
        '<i class="key c2"></i>used by CPUs <i class="key bad"></i>asked by attempts of which nothing is '
        'left <i class="key"></i>the rest of the request'
    )
    return (
        f'<div class="scroll"><table class="usage"><thead><tr>{head}</tr></thead>'
        f'<tbody>{"".join(lines)}</tbody></table></div><p class="quiet">{legend}{note}</p>'
    )


def _usage_cells(usage: Mapping[str, Any], has: Mapping[str, bool]) -> list[str]:
    requested, wasted = usage["core_hours"], usage["wasted_core_hours"]
    used = max(0.0, min(usage["used_core_hours"], requested - wasted))
    shares = [100 * part / requested if requested else 0 for part in (used, wasted)]
    text = f"{units.hours(requested)} asked, {units.percent(usage['used_core_hours'], requested)} used"
    text += f", {units.percent(wasted, requested)} wasted" if wasted else ""
    hours = (
        f'<div class="meter"><i class="c2" style="width:{shares[0]:.2f}%"></i>'
        f'<i class="bad" style="width:{shares[1]:.2f}%"></i></div><span>{text}</span>'
    )
    memory = units.size(usage["max_rss_bytes"])
    if limit := usage["memory_bytes"]:
        memory = meter(
            min(usage["max_rss_bytes"], limit), limit, "c1", f"{memory} of {units.size(limit)} asked"
        )
    cells = [f"{usage['tasks']:,}", units.duration(usage["task_seconds"]), hours]
    cells += [units.hours(usage["gpu_hours"])] * has["gpu_hours"]
    return [*cells, memory, *[units.price(usage["cost"])] * has["cost"]]
