"""The UI's Jobs view: a run's jobs, or one job with its shards and an explanation of its state."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.pagination import paginate
from tokenmill.cli.dashboard.query import Query
from tokenmill.executors.launch import is_queued
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.submissions import submission_of
from tokenmill.operations.explain import explain
from tokenmill.operations.job_labels import rate_label, state_label, tasks_label
from tokenmill.operations.report import add_curves
from tokenmill.operations.report_sections.jobs import job_html
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.masking import Mask
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, choices, join, link, note, pill, section, table, tag
from tokenmill.run_folder.reporting.page import meter

_PAGE_SIZE = 50
_MAX_MESSAGE = 300
_SECONDS_PER_SHARD = 0.015
"""Time per shard for which a job's explanation is cached, since it reads every shard's records."""
_MIN_EXPLAIN_SECONDS = 10.0
_SHARD_STATES = ("failed", "running", "to be tried again", "done", "waiting")


def render(run: OpenRun, query: Query) -> list[Html]:
    """Return the table of jobs, or the job or shard that the query names."""
    now = run.now
    if not query.text("job"):
        return [_render_job_table(run, list(now.jobs.values()), query)]
    job = query.choice("job", now.jobs)
    job_query = query.only("run", "view", "job")
    parts = [_render_job_table(run, [now.jobs[job]], query)]
    if query.text("shard"):
        shard = query.count("shard")
        records = [record.stored for record in run.read_attempts(job) if record.shard == shard]
        return [
            *parts,
            _render_explanation(run, job, f"{job}/{shard}"),
            attempt_table(run, records, job, query),
        ]
    pages = {"shards": job_query.address(), "figures, outputs and options": job_query.address(part="report")}
    if query.text("part"):
        report = run.report()
        job_reports = [
            job_html(add_curves(job_report), report["run"]["reported"])
            for job_report in report["jobs"]
            if job_report["name"] == job
        ]
        return [*parts, choices(pages, "figures, outputs and options"), *job_reports]
    return [
        *parts,
        choices(pages, "shards"),
        _render_explanation(run, job, job),
        _render_shard_table(run, job, query),
    ]


def _render_job_table(run: OpenRun, views: Sequence[JobView], query: Query) -> Html:
    rows = [
        [
            link(tag("b", view.status.name), query.only("run").address(view="jobs", job=view.status.name)),
            pill(state_label(view.status)),
            _render_progress(view),
            rate_label(view),
            tasks_label(view),
            _render_message(run, view, query),
        ]
        for view in views
    ]
    return tag("section", table(["job", "state", "progress", "ETA", "tasks", ""], rows, "jobs"))


def _render_message(run: OpenRun, view: JobView, query: Query) -> Html:
    """Render a job's message or else its counters. A failed job also gets a link to its log."""
    status = view.status
    if not view.words:
        return join(", ".join(f"{name} {units.si(count)}" for name, count in view.counters.items()))
    mask = run.find_mask(status.name)
    may_quote_document = status.state == "failed" or not status.message  # an error, or a line of the log
    message = tag(
        "div.message", _shorten(mask.text(view.words) if mask and may_quote_document else view.words)
    )
    if status.state != "failed":
        return message
    return join(message, link("Open the log", query.only("run").address(view="logs", job=status.name)))


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_MESSAGE else f"{text[:_MAX_MESSAGE]} …"


def _render_progress(view: JobView) -> Html:
    if view.training:
        steps = view.training
        return meter(steps.step, steps.num_steps, "c0", f"step {steps.step:,} of {steps.num_steps:,}")
    if (total := view.status.num_shards) is None:
        return join()
    return meter(view.status.done, total, "c0", f"shards: {view.status.done:,} of {total:,}")


def _render_explanation(run: OpenRun, job: str, target: str) -> Html:
    """Return a section with the output of ``tokenmill explain`` for a job or one of its shards."""
    now = run.now
    status = now.jobs[job].status
    is_complete = status.state == "complete"

    def compute() -> Html:
        folder = now.folder(job)
        # The run's own executor and site are not loaded: they may be code and files of another user.
        launches = folder.launch_order()[-1:]
        is_slurm = any(submission_of(folder, launch) for launch in launches)
        if not (is_slurm or is_complete) and any(is_queued(folder, launch) for launch in launches):
            return note("This page cannot query the queue of a custom executor; use `tokenmill explain`.")
        executor = SlurmExecutor(Site(name="ui"), only_look=True) if is_slurm else LocalExecutor()
        sentences = explain(run.url, target, executor).sentences
        mask = run.find_mask(job)
        if mask and status.state == "failed":  # the error may quote a document
            sentences = mask.value(sentences)
        as_of = "" if is_complete else note(f"As of {units.moment(time.time())}.")
        return join(*(tag("p.sentence", sentence) for sentence in sentences), as_of)

    period = max(_MIN_EXPLAIN_SECONDS, _SECONDS_PER_SHARD * (status.num_shards or 0))
    version = (now.stage(job), 0 if is_complete else time.monotonic() // period)
    return section(f"Explain {target}", run.remember(("explain", target), version, compute))


def _render_shard_table(run: OpenRun, job: str, query: Query) -> Html:
    """Return a page of a job's shards, with the failed and running ones first."""
    by_shard: dict[int, list[AttemptRecord]] = {}
    for record in run.read_attempts(job):
        by_shard.setdefault(record.shard, []).append(record)
    states = _list_shard_states(run, job, by_shard)
    counts = Counter(states)
    labels = {"all": "all"} | {state: f"{counts[state]:,} {state}" for state in _SHARD_STATES}
    selected_state = query.choice("only", labels)
    filter_links = {
        labels[state]: query.address(only=state, page="")
        for state in labels
        if counts[state] or state == "all"
    }
    shards = [shard for shard, state in enumerate(states) if selected_state in ("all", state)]
    shown, pages = paginate(
        sorted(shards, key=lambda shard: _SHARD_STATES.index(states[shard])), query, _PAGE_SIZE
    )
    mask = run.find_mask(job)
    rows = [
        [
            link(shard, query.only("run").address(view="jobs", job=job, shard=shard)),
            pill(states[shard]),
            len({record.attempt for record in by_shard.get(shard, ())}),
            *(_attempt_cells(by_shard[shard][0], job, query, mask) if shard in by_shard else [""] * 4),
        ]
        for shard in shown
    ]
    shards_table = table(["shard", "state", "attempts", "last node", "time", "log", "error"], rows)
    return (
        section("Shards", choices(filter_links, labels[selected_state]), shards_table, pages)
        if states
        else join()
    )


def _list_shard_states(run: OpenRun, job: str, attempts: Mapping[int, Sequence[AttemptRecord]]) -> list[str]:
    """Return the state of each shard. ``attempts`` has each shard's attempts, the latest first."""
    now = run.now
    status = now.jobs[job].status
    if status.state == "complete":
        return ["done"] * status.done

    def read_settled() -> dict[int, str]:
        """Return the states of the shards that will not run again."""
        folder = now.folder(job)
        return dict.fromkeys(folder.quarantined(), "failed") | dict.fromkeys(folder.done(), "done")

    states = {
        shard: "running" if records[0].outcome == "running" and status.running else "to be tried again"
        for shard, records in attempts.items()
    }
    states |= run.remember(("settled", job), (now.stage(job), status.done), read_settled)
    return [states.get(shard, "waiting") for shard in range(status.num_shards or 0)]


def attempt_table(run: OpenRun, records: Sequence[Mapping[str, Any]], job: str, query: Query) -> Html:
    """Return a page of attempts, with a link to each one's log."""
    shown, pages = paginate(records, query, _PAGE_SIZE)
    rows = (
        [
            attempt.shard,
            attempt.rank,
            units.moment(attempt.started),
            pill("error" if attempt.outcome == "forgiven" else attempt.outcome),
            *_attempt_cells(attempt, job, query, run.find_mask(job)),
        ]
        for attempt in map(AttemptRecord, shown)
    )
    columns = ["shard", "rank", "started", "outcome", "node", "time", "log", "error"]
    return section("Attempts", table(columns, rows), pages)


def _attempt_cells(record: AttemptRecord, job: str, query: Query, mask: Mask | None) -> list[object]:
    """Return the table cells for an attempt's node, duration, log and error."""
    seconds = "" if record.seconds is None else units.duration(record.seconds)
    error = _shorten(mask.text(record.failure.message) if mask else record.failure.message)
    return [
        record.host,
        seconds,
        link(record.attempt, log_address(record.stored, job, query)),
        tag("div.message", error),
    ]


def log_address(record: Mapping[str, Any], job: str, query: Query) -> str:
    """Return the address of an attempt's log."""
    typed = AttemptRecord(record)
    return query.only("run").address(
        view="logs", job=job, shard=typed.shard, attempt=typed.attempt, rank=typed.rank
    )
