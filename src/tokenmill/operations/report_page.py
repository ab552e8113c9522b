"""``report.html`` of a run. Its texts come from web pages and from users: everything passes ``escape``."""

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

from tokenmill.html import svg, units
from tokenmill.html.page import details, figure_grid, meter, page_section, table, whole_page
from tokenmill.operations.planning import budget
from tokenmill.operations.results import results_of
from tokenmill.operations.training_labels import goodput_label, goodput_rows, progress_label
from tokenmill.storage import dump_json

__all__: list[str] = []

_OF_TRAININGS = ("Size of the model", "Loss", "Loss of the method")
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
_PASSING_STATES = ("waiting", "planned", "running")
"""States that may end without a new report, since a driver that is killed writes none."""


def html_page(report: Mapping[str, Any]) -> str:
    """The page of a report, from the values of ``report.json``."""
    run, jobs, totals = report["run"], report["jobs"], report["totals"]
    has_failed = any(job["state"] == "failed" for job in jobs)
    body = [
        _header(report),
        page_section("Sweep", figure_grid(report["sweep"]["figures"])) if "sweep" in report else "",
        _failures(jobs) if has_failed else "",
        page_section("Goodput", "".join(_goodput(job) for job in jobs if job.get("training"))),
        page_section("Events", _events(report["events"])) if "events" in report else "",
        "" if has_failed else _failures(jobs),  # a long training has many, from which it has recovered
        _budget(report["budget"]) if "budget" in report else "",
        page_section("From documents to results", _funnel(report["funnel"])),
        page_section("Results", _results(jobs)),
        page_section("Trainings", _trainings(jobs)) if "budget" in report else "",
        page_section("Jobs", svg.job_graph([_graph_job(job) for job in jobs], list(run["inputs"]))),
        page_section("Timeline", svg.timeline(report["timeline"])),
        page_section("Resource usage", _usage(jobs, totals["usage"])),
        *(_job(job, run["reported"]) for job in jobs),
        f"<footer>tokenmill {escape(run['tokenmill'])}, {units.moment(run['reported'])}</footer>",
    ]
    return whole_page(f"{run['recipe']} · tokenmill report", body)


def _header(report: Mapping[str, Any]) -> str:
    run, totals = report["run"], report["totals"]
    stopped = sum(job["outcomes"].get("stopped", 0) for job in report["jobs"])
    facts = {
        "run folder": run["url"],
        "started": units.moment(run["created"]),
        **{f"input {name}": ", ".join(urls) for name, urls in run["inputs"].items()},
    }
    tiles = [
        (f"{totals['complete']} / {totals['jobs']}", "jobs complete"),
        (f"{totals['done']:,}", f"of {totals['shards']:,} shards done"),
        (units.duration(totals["wall_seconds"]), "wall time"),
        (units.hours(totals["core_hours"]), "core-hours"),
        *([(units.hours(totals["gpu_hours"]), "GPU-hours")] if totals["gpu_hours"] else []),
        *([(units.price(totals["usage"]["cost"]), "cost")] if totals["usage"]["cost"] else []),
        (units.size(totals["output_bytes"]), f"in {totals['outputs']:,} output files"),
        (f"{totals['failed_attempts']:,}", f"of {totals['attempts']:,} attempts failed"),
        *([(f"{stopped:,}", "stopped, as by a preemption")] if stopped else []),
    ]
    cells = "".join(
        f"<div><b>{escape(value)}</b><span>{escape(label)}</span></div>" for value, label in tiles
    )
    pill = _pill(totals["state"], run["reported"])
    note = (
        '<p class="quiet">This page is not updated. <code>tokenmill status RUN</code> shows whether the run '
        "is still alive, and <code>tokenmill report RUN</code> writes the page again.</p>"
        if totals["state"] in _PASSING_STATES
        else ""
    )
    return (
        f'<header><p class="kicker">tokenmill</p><h1>{escape(run["recipe"])} {pill}</h1>'
        f'{note}{_facts(facts)}<div class="tiles">{cells}</div></header>'
    )


def _budget(split: Mapping[str, Any]) -> str:
    warnings = "".join(f'<p class="quiet">{escape(text)}</p>' for text in split["warnings"])
    return page_section(budget.title_of(split), table(*budget.table_of(split)) + warnings)


def _goodput(job: Mapping[str, Any]) -> str:
    """The wall-clock time of a training as one bar, and its parts."""
    training = job["training"]
    rows = goodput_rows(training)
    bar = "".join(
        _segment(_PART_COLOURS[part], training["seconds"][part], training["wall_seconds"])
        for part, *_ in rows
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


def _facts(facts: Mapping[str, str]) -> str:
    rows = (f"<dt>{escape(key)}</dt><dd>{escape(value)}</dd>" for key, value in facts.items() if value)
    return f'<dl class="facts">{"".join(rows)}</dl>'


def _pill(state: str, reported: float) -> str:
    """Return the badge of a state; one that may have ended since the report names its time."""
    text = f"was {state} at {units.moment(reported)}" if state in _PASSING_STATES else state
    return f'<span class="pill {escape(state)}">{escape(text)}</span>'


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
        f'<article class="failure"><h3>{escape(job)}, shard {failure["shard"]} <small>{place}</small></h3>'
        f"{_pre(failure['error'])}{details('End of its log', _pre(failure['log_tail']))}</article>"
    )


def _funnel(rows: Sequence[Mapping[str, Any]]) -> str:
    """Documents and bytes that each job keeps, with its drop reasons."""
    largest = {
        "documents": max((max(row["documents_in"], row["documents"]) for row in rows), default=0),
        "bytes": max((row["bytes"] for row in rows), default=0),
    }
    lines = []
    for row in rows:
        unread = [[f"not readable: {kind}", count] for kind, count in row["unread"]]
        dropped = ", ".join(f"{reason} {count:,}" for reason, count in [*unread, *row["dropped"]])
        of = "of" if row["documents"] <= row["documents_in"] else "parts of"
        text = f"{row['documents']:,} {of} {row['documents_in']:,}"
        documents = meter(row["documents"], largest["documents"], "c0", text)
        written = meter(row["bytes"], largest["bytes"], "c1", units.size(row["bytes"]))
        lines.append(
            f'<tr><th><a href="#job-{escape(row["name"])}">{escape(row["name"])}</a></th>'
            f'<td data-label="documents kept">{documents}</td><td data-label="bytes written">{written}</td>'
            f'<td class="quiet">{escape(dropped)}</td></tr>'
        )
    if not lines:
        return ""
    return (
        '<div class="scroll"><table class="funnel"><thead><tr><th>job</th><th>documents kept</th>'
        f"<th>bytes written</th><th>dropped</th></tr></thead><tbody>{''.join(lines)}</tbody></table></div>"
        f"{_block_funnel(rows)}"
    )


def _block_funnel(rows: Sequence[Mapping[str, Any]]) -> str:
    """Documents that each block keeps, as a share of its input and of the whole run."""
    blocks = [(row["name"], block) for row in rows for block in row.get("blocks", ())]
    largest = max((block["documents_in"] for _, block in blocks), default=0)
    lines = []
    for job, block in blocks:
        kept, num_in = block["documents"], block["documents_in"]
        dropped = ", ".join(f"{reason} {count:,}" for reason, count in block["dropped"])
        text = f"{kept:,} of {num_in:,}, {_percent(kept, num_in)}; {_percent(kept, largest)} of all"
        size = f"{units.size(block['bytes'])}, {_percent(block['bytes'], block['bytes_in'])}"
        written = meter(block["bytes"], max(block["bytes_in"], block["bytes"]), "c1", size)
        lines.append(
            f'<tr><th>{escape(block["name"])} <span class="quiet">{escape(job)}</span></th>'
            f'<td data-label="documents kept"><div class="meter">{_segment("c0", kept, largest)}'
            f"{_segment('bad', num_in - kept, largest)}</div><span>{text}</span></td>"
            f'<td data-label="text kept">{written}</td>'
            f'<td class="quiet">{escape(dropped)}</td></tr>'
        )
    return (
        '<h3>Block by block</h3><div class="scroll"><table class="funnel blocks"><thead><tr><th>block</th>'
        "<th>documents kept</th><th>text kept</th><th>dropped</th></tr></thead>"
        f"<tbody>{''.join(lines)}</tbody></table></div>"
        '<p class="quiet"><i class="key c0"></i>kept <i class="key bad"></i>dropped here; text is what is '
        "kept, and its share of the input text</p>"
        if blocks
        else ""
    )


def _segment(colour: str, part: float, whole: float) -> str:
    share = 100 * max(0.0, part) / whole if whole else 0
    return f'<i class="{colour}" style="width:{share:.2f}%"></i>' if share else ""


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
    text = f"{units.hours(requested)} asked, {_percent(usage['used_core_hours'], requested)} used"
    text += f", {_percent(wasted, requested)} wasted" if wasted else ""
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


def _percent(part: float, whole: float) -> str:
    return f"{100 * part / whole:.0f} %" if whole else "–"


def _job(job: Mapping[str, Any], reported: float) -> str:
    facts = [
        f"{job['done']} of {job['num_shards']} shards done" if job["num_shards"] else "",
        "attempts: " + ", ".join(f"{count} {outcome}" for outcome, count in job["outcomes"].items()),
        f"{units.duration(job['seconds'])} over all tasks" if job["seconds"] else "",
        f"at most {units.size(job['max_rss_bytes'])} of memory" if job["max_rss_bytes"] else "",
        f"{units.size(job['output_bytes'])} in {job['num_outputs']:,} files" if job["num_outputs"] else "",
    ]
    known = "".join(f"<span>{escape(fact)}</span>" for fact in facts if fact and job["outcomes"])
    values = {"entry": job["entry"], "folder": job["folder"], "identity": job["identity"]}
    config = _pre(dump_json(job["config"], indent=2).decode()) if job["config"] else ""
    figures = "" if job["is_last"] else figure_grid(job["figures"])
    pill = _pill(job["state"], reported)
    return (
        f'<section id="job-{escape(job["name"])}"><h2>{escape(job["name"])} {pill}</h2>'
        f'<p class="facts-line">{known}</p>{_pre(job["message"]) if job["message"] else ""}{figures}'
        f'<div class="more">{details("Counters", _counters(job["counters"]))}'
        f"{details('Outputs', _outputs(job))}{details('Definition', _facts(values) + config)}</div></section>"
    )


def _results(jobs: Sequence[Mapping[str, Any]]) -> str:
    """Tables that the terminal shows, and figures of the jobs that no other job reads; notes come last."""
    last = [figure for job in jobs if job["is_last"] for figure in job["figures"]]
    read = {job["name"] for job in jobs if not job["is_last"]}
    earlier = [
        {key: value for key, value in result.items() if key != "job"}
        for result in results_of({"jobs": jobs})
        if result["job"] in read and result["kind"] == "table"
    ]
    figures = [figure for figure in earlier if figure not in last] + last
    return figure_grid(
        sorted(figures, key=lambda one: (one.get("columns") == ["note"], one["kind"] == "texts"))
    )


def _trainings(jobs: Sequence[Mapping[str, Any]]) -> str:
    """The model's size and the curves of all trainings, side by side."""
    figures = [
        {**figure, "title": f"{job['name']}: {figure['title']}"}
        for job in jobs
        for figure in job["figures"]
        if figure["title"] in _OF_TRAININGS
    ]
    return figure_grid(figures)


def _pre(text: str) -> str:
    return f"<pre>{escape(text)}</pre>"


def _counters(counters: Mapping[str, float]) -> str:
    return table(["counter", "value"], counters.items()) if counters else ""


def _outputs(job: Mapping[str, Any]) -> str:
    rows = [(output["name"], units.size(output["bytes"]), output["sha256"]) for output in job["outputs"]]
    return table(["file", "size", "SHA-256"], rows, job["outputs_left_out"]) if rows else ""
