"""Build the report of a run: ``report.json`` for programs and ``report.html`` for people.

The driver and `tokenmill report` call ``write_report``.

    run.json, job folders ──collect──> plain values ──dump──> report.json
                                                    ──html_page─> report.html

A job's manifest already holds the merged counters of its shards. Here the counters of all jobs are merged
into totals for the run.
"""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from tokenmill import storage
from tokenmill.backends.queues import queue_of
from tokenmill.errors import InputError
from tokenmill.executors.launch import is_queued
from tokenmill.executors.run_state import JobStatus, job_status
from tokenmill.operations import cost
from tokenmill.operations.billing.bill import make_bill
from tokenmill.operations.billing.records import read_records, refresh_records
from tokenmill.operations.curves.stored import is_curve
from tokenmill.operations.funnel import funnel_of, reading_of
from tokenmill.operations.goodput import AttemptHistory, update_message
from tokenmill.operations.job_labels import state_of_run
from tokenmill.operations.lost_documents import fail_if_lost
from tokenmill.operations.planning.budget import with_times
from tokenmill.operations.report_page import html_page
from tokenmill.operations.report_sections.files import build_text_warnings
from tokenmill.operations.report_sections.protection import protection_figures
from tokenmill.operations.report_sections.samples import build_sample_figures
from tokenmill.operations.sources import list_source_rows
from tokenmill.operations.sweep import summarise_sweep
from tokenmill.operations.training_labels import collect_events
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.archives import read_file
from tokenmill.run_folder.files.commits import merge_commits
from tokenmill.run_folder.files.logs import read_log_end
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.masking import Mask, find_masks
from tokenmill.run_folder.reading import driver_of, find_replaced_folders, read_run
from tokenmill.run_folder.reporting.telemetry import Counters, is_warning
from tokenmill.run_folder.secrets import Redactor
from tokenmill.run_folder.secrets.declared import run_redactor

_FORMAT = 1
_ACCOUNTING_SECONDS = 20.0
"""Timeout of sacct. It is longer than in ``tokenmill status``, since a report is stored."""
_MAX_OUTPUTS = 1000
_MAX_FAILURES = 20
_MAX_EVENTS = 50
_LOG_TAIL_LINES = 40
_LOG_TAIL_BYTES = 20_000
FAILED_OUTCOMES = ("error", "forgiven", "lost")
"""Outcomes of attempts that failed."""
_REDACTED_KEYS = ("message", "config", "figures", "curves", "curve_notes", "failures", "inputs", "recent")
"""Keys whose text comes from entries, users or other programs, and so may contain secrets."""


def write_report(run_url: str, redactor: Redactor | None = None) -> str:
    """Write ``report.json`` and ``report.html`` into a run folder, and return the URL of the page.

    Raises:
        InputError: the folder is not a run.
    """
    run_url = storage.absolute(run_url)
    refresh_records(run_url, _ACCOUNTING_SECONDS)
    report = collect(run_url, redactor)
    storage.write_atomic(storage.join(run_url, "report.json"), storage.dump_json(report, indent=1))
    url = storage.join(run_url, "report.html")
    storage.write_atomic(url, html_page(report).encode())
    return url


def collect(run_url: str, redactor: Redactor | None = None, *, with_curves: bool = True) -> dict[str, Any]:
    """Collect the report of a run as plain values, without writing a file.

    The run does not have to be complete.

    Args:
        run_url: the run's folder.
        redactor: hides further secrets, in addition to those that the run declares.
        with_curves: whether to read the per-step metrics of training jobs, for their ``curves``.

    Raises:
        InputError: the folder is not a run.
    """
    report = _build_report(storage.absolute(run_url))
    if with_curves:
        report["jobs"] = [add_curves(job) for job in report["jobs"]]
    redactor = run_redactor(run_url) | (redactor or Redactor())
    for section in (report["run"], report["events"], report.get("sweep", {}), *report["jobs"]):
        section.update({key: redactor.value(section[key]) for key in _REDACTED_KEYS if key in section})
    return report


def add_curves(job: dict[str, Any]) -> dict[str, Any]:
    """Return a job's report entry, with ``curves`` and ``curve_notes`` added if it is a training job."""
    if job["state"] == "waiting":
        return job
    if job["layout"] != "gang":  # a training job with a single rank does not have to be a gang
        has_one_shard = job["num_shards"] == 1
        if not (has_one_shard and storage.list_names(storage.join(job["folder"], "curves"))):
            return job
    from tokenmill.operations.report_sections.curves import collect_curves  # it imports numpy

    has_plots = any(is_curve(job, figure) for figure in job["figures"])
    is_complete = job["state"] == "complete"
    return job | collect_curves(JobFolder(job["folder"]), is_complete=is_complete, has_plots=has_plots)


def _build_report(run_url: str) -> dict[str, Any]:
    """Build the values of a report, still without curves and without redaction."""
    run = read_run(run_url)
    now = time.time()
    driven = driver_of(run_url) is not None
    queue = queue_of(run_url)
    trackers = _make_trackers(run_url, run["jobs"])
    masks = find_masks(tracker.folder.job for tracker in trackers.values())

    # Build each job's entry, and its row of the timeline.
    jobs = []
    timeline = []
    for listed_job in run["jobs"]:
        tracker = trackers[listed_job["name"]]
        status = job_status(tracker.folder, driven=driven, queue=queue)
        records = _read_attempts(tracker, alive=bool(status.running))
        attempts = close_dead_attempts(tracker.folder, records, driven=driven)
        job = _job(tracker.folder, status, attempts, tracker.usage)
        job["parents"] = [*listed_job["parents"], *_list_recipe_inputs(job, run["recipe"]["inputs"])]
        # A job that has lost documents counts as failed, but has the figures of a complete job.
        checked_status = fail_if_lost(status)
        if checked_status is not status:
            job.update(state=checked_status.state, message=checked_status.message)
        if mask := masks.get(job["name"]):
            _mask_quotations(job, mask)
        jobs.append(job)
        attempt_times = _spans(attempts, status.state, now)
        timeline.append({"name": status.name, "state": job["state"], **attempt_times})
    first_start = min((start for row in timeline for start, _ in row["spans"]), default=run["created"])
    _shift_timeline(timeline, first_start)

    # Mark the jobs whose outputs no other job reads as last, and merge the counters of all jobs.
    counters = Counters()
    parent_names = {name for job in jobs for name in job["parents"]}
    for job in jobs:
        job["is_swept"] = job["name"] in (run.get("sweep") or {}).get("jobs", ())
        # The jobs of a sweep are not marked as last, since the sweep's table shows their results.
        job["is_last"] = job["name"] not in parent_names and not job["is_swept"]
        counters.merge(job["counters"])

    states = {job["name"]: job["state"] for job in jobs}
    sweep = summarise_sweep(run_url, states)
    report: dict[str, Any] = {
        "format": _FORMAT,
        "run": {
            "url": run_url,
            "recipe": run["name"],
            "tokenmill": run["tokenmill"],
            "created": run["created"],
            "reported": now,
            "inputs": {name: list(urls) for name, urls in run["recipe"]["inputs"].items()},
        },
        "totals": {
            "state": state_of_run(run_url, states, driven=driven),
            **_compute_totals(
                jobs, timeline, cost.total([job_tracker.usage for job_tracker in trackers.values()])
            ),
        },
        "bill": make_bill(run_url, read_records(run_url), trackers),
        "counters": counters.values,
        "jobs": jobs,
        "timeline": timeline,
        "events": collect_events(run_url, _MAX_EVENTS),
        "funnel": funnel_of(jobs),
        "sources": list_source_rows(jobs),
        "reading": reading_of(jobs),
    }
    if budget := run["recipe"].get("budget"):
        report["budget"] = with_times(budget, timeline)
    if sweep:
        report["sweep"] = sweep
    return report


def _mask_quotations(job: dict[str, Any], mask: Mask) -> None:
    """Hide personal data in the parts of a job's report entry that may quote its documents."""
    job["message"] = mask.text(job["message"])
    for figure in job["figures"]:
        figure.update({key: mask.value(figure[key]) for key in ("rows", "items") if key in figure})
    for failure in job["failures"]:
        failure.update(error=mask.text(failure["error"]), log_tail=mask.log(failure["log_tail"]))


def _make_trackers(run_url: str, rows: Sequence[Mapping[str, Any]]) -> dict[str, cost.UsageTracker]:
    """Create a tracker of resource usage for each job that ``run.json`` lists, by job name."""
    prices = cost.prices_of(run_url)
    replaced_folders = find_replaced_folders(run_url)
    folders = {job["name"]: JobFolder(storage.join(run_url, job["folder"])) for job in rows}
    return {
        name: cost.UsageTracker(folder, prices, replaced_folders.get(name, ()))
        for name, folder in folders.items()
    }


def _shift_timeline(timeline: Sequence[dict[str, Any]], first_start: float) -> None:
    """Make the times of a timeline relative to the start of the run's first attempt."""
    for row in timeline:
        row["spans"] = [[start - first_start, end - first_start] for start, end in row["spans"]]
        row["failed"] = [moment - first_start for moment in row["failed"]]


def _read_attempts(tracker: cost.UsageTracker, *, alive: bool) -> list[AttemptRecord]:
    """Read a job's attempt records, and add their usage to ``tracker``.

    For a large gang, the result has only rank 0's records of earlier attempts, and the records of all ranks
    of the last attempt.
    """
    folder = tracker.folder
    if not cost.is_large_gang(folder):
        attempts = folder.read_attempts()
        tracker.count(attempts, alive=alive)
        return attempts
    rank0_records = sorted(folder.read_first_ranks(), key=lambda record: record.started)
    tracker.update((cost.weighted(record.stored) for record in rank0_records), alive=alive)
    last_attempt_name = rank0_records[-1].attempt
    return [*rank0_records[:-1], *folder.read_attempts(f"{last_attempt_name}.")]


def _list_recipe_inputs(job: Mapping[str, Any], inputs: Mapping[str, Any]) -> list[str]:
    """Return the names of the recipe's inputs that a job reads, without duplicates."""
    return list(dict.fromkeys(name for name in job["inputs"].values() if name in inputs))


def _list_figures(name: str, result: Mapping[str, Any], *, is_complete: bool) -> list[dict[str, Any]]:
    """Return the figures that a job recorded, followed by figures derived from its counters.

    A warning that several shards or ranks reported is listed once.
    """
    figures = [dict(figure) for figure in result["figures"]]
    for figure in figures:
        if is_warning(figure):
            figure["rows"] = list({str(row): row for row in figure["rows"]}.values())
    figures += build_sample_figures(name, result["counters"])
    warnings = build_text_warnings(name, result["counters"])
    return figures + warnings + protection_figures(name, result["counters"], is_complete=is_complete)


def _job(
    folder: JobFolder, status: JobStatus, attempts: Sequence[AttemptRecord], usage: cost.Usage
) -> dict[str, Any]:
    """Build the report entry of one job."""
    job = folder.job
    result = folder.manifest() or merge_commits(folder.record, folder.commits())
    writer = job.config.get("writer")  # in a custom job it may be anything
    rejected_port = writer.get("rejected_port") if isinstance(writer, Mapping) else None
    rejected_prefix = f"{rejected_port or 'rejected'}/"
    failures = _failures(folder, attempts)
    training = AttemptHistory(folder).view(status.state)
    return {
        "name": job.name,
        "state": status.state,
        "message": update_message(status, training).message,
        "entry": job.entry,
        "kind": asdict(job.kind),
        "layout": job.layout,
        "identity": folder.record["identity"],
        "folder": folder.url,
        "inputs": dict(job.inputs),
        "config": dict(job.config),
        "num_shards": status.num_shards,
        "done": status.done,
        "failed": status.failed,
        "outcomes": dict(Counter(attempt.outcome for attempt in attempts if not attempt.rank)),
        "seconds": usage.attempt_seconds,
        "cpu_seconds": result["cpu_seconds"],
        "core_hours": usage.core_hours,
        "gpu_hours": usage.gpu_hours,
        "max_rss_bytes": usage.max_rss_bytes,
        "usage": asdict(usage),
        "training": asdict(training) if training else None,
        "counters": result["counters"],
        "figures": _list_figures(job.name, result, is_complete=status.state == "complete"),
        "released": sorted(released_ports(folder.url)),
        "num_outputs": len(result["outputs"]),
        "output_bytes": sum(output["bytes"] for output in result["outputs"]),
        "port_bytes": _sum_bytes_by_port(result["outputs"]),
        "kept_bytes": sum(
            output["bytes"] for output in result["outputs"] if not output["name"].startswith(rejected_prefix)
        ),
        "outputs": [
            {key: output[key] for key in ("name", "bytes", "sha256")}
            for output in result["outputs"][:_MAX_OUTPUTS]
        ],
        "outputs_left_out": max(0, len(result["outputs"]) - _MAX_OUTPUTS),
        "failures": failures[:_MAX_FAILURES],
        "failures_left_out": max(0, len(failures) - _MAX_FAILURES),
    }


def _sum_bytes_by_port(outputs: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    num_bytes: Counter[str] = Counter()
    for output in outputs:
        num_bytes[output["name"].partition("/")[0]] += output["bytes"]
    return dict(num_bytes)


def _failures(folder: JobFolder, attempts: Sequence[AttemptRecord]) -> list[dict[str, Any]]:
    """List the failed attempts at shards that are still not done, newest first.

    Only the first ``_MAX_FAILURES`` entries get the tail of their log.
    """
    done_shards = folder.done()
    failed_attempts = [
        attempt
        for attempt in reversed(attempts)
        if attempt.outcome in FAILED_OUTCOMES and attempt.shard not in done_shards
    ]
    failures = []
    for index, attempt in enumerate(failed_attempts):
        failure = {key: attempt.stored[key] for key in ("shard", "attempt", "rank", "host", "started")}
        failure["class"] = attempt.recorded_kind
        failure["error"] = attempt.failure.message or "it ended without a message"
        is_shown = index < _MAX_FAILURES
        failure["log_tail"] = log_tail(folder.attempt_files.find_log(attempt.stored)) if is_shown else ""
        failures.append(failure)
    return failures


def mark_lost(
    folder: JobFolder, attempts: Sequence[Mapping[str, Any]], *, driven: bool
) -> list[dict[str, Any]]:
    """Return attempt records as dictionaries, with attempts that died unnoticed marked as ended.

    This is ``close_dead_attempts`` for records that are plain dictionaries.
    """
    closed = close_dead_attempts(folder, list(map(AttemptRecord, attempts)), driven=driven)
    return [dict(record.stored) for record in closed]


def close_dead_attempts(
    folder: JobFolder, attempts: Sequence[AttemptRecord], *, driven: bool
) -> list[AttemptRecord]:
    """Return the attempt records, with attempts that died unnoticed marked as lost or done.

    Only attempts of the job's newest launch can still be running. That also requires a live driver
    (``driven``), or a launch that was submitted to a scheduler.
    """
    launches = folder.launch_order()
    live_launch = ""  # empty if no launch can still be running
    if launches and folder.manifest() is None:
        live_launch = launches[-1]
    if live_launch and not (driven or is_queued(folder, live_launch)):
        live_launch = ""
    return [
        AttemptRecord(cost.final_record(folder, attempt.stored))
        if attempt.outcome == "running" and attempt.launch != live_launch
        else attempt
        for attempt in attempts
    ]


def log_tail(url: str, num_lines: int = _LOG_TAIL_LINES) -> str:
    """Return the last lines of a log, or a note if the log is missing.

    The log may be a file of its own or a member of an archive.
    """
    if (archived_log := read_file(url)) is not None:
        return "\n".join(archived_log.decode(errors="replace").splitlines()[-num_lines:])
    # Read only the end of the file, allowing at least 500 bytes for each line.
    _, data = read_log_end(url, max(_LOG_TAIL_BYTES, 500 * num_lines))
    if not data:
        return _explain_lack_of_lines(url)
    return "\n".join(data.decode(errors="replace").splitlines()[-num_lines:])


def _explain_lack_of_lines(url: str) -> str:
    """Return a note for a log that is missing or cannot be read. An empty log needs no note."""
    try:
        storage.read_range(url, 0, 1)
    except InputError as error:
        return f"(no log at {url}: {error.what})"
    return ""


def _spans(attempts: Sequence[AttemptRecord], state: str, now: float) -> dict[str, Any]:
    """Return the start and end time of every attempt, and the times of the failures.

    An attempt without a recorded end lasts until ``now`` if the job is running, and otherwise until the job's
    last recorded time.
    """
    last_recorded_time = max((attempt.ended or attempt.started for attempt in attempts), default=0.0)
    default_end = now if state == "running" else last_recorded_time
    spans = [[attempt.started, attempt.ended or default_end] for attempt in attempts]
    failed = [attempt.ended or attempt.started for attempt in attempts if attempt.outcome in FAILED_OUTCOMES]
    return {"spans": spans, "failed": failed}


def _compute_totals(
    jobs: Sequence[Mapping[str, Any]], timeline: Sequence[Mapping[str, Any]], usage: cost.Usage
) -> dict[str, Any]:
    outcomes: Counter[str] = Counter()
    for job in jobs:
        outcomes.update(job["outcomes"])
    return {
        "jobs": len(jobs),
        "complete": sum(job["state"] == "complete" for job in jobs),
        "shards": sum(job["num_shards"] or 0 for job in jobs),
        "done": sum(job["done"] for job in jobs),
        "attempts": outcomes.total(),
        "failed_attempts": sum(outcomes[name] for name in FAILED_OUTCOMES),
        "wall_seconds": max((end for row in timeline for _, end in row["spans"]), default=0.0),
        "core_hours": usage.core_hours,
        "gpu_hours": usage.gpu_hours,
        "usage": asdict(usage),
        "outputs": sum(job["num_outputs"] for job in jobs),
        "output_bytes": sum(job["output_bytes"] for job in jobs),
    }
