"""The UI's Logs view. The page's script loads the log's text, and appends to it as it grows."""

from tokenmill.cli.dashboard.logs import find_attempt
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.views.jobs import attempt_table, log_address
from tokenmill.run_folder.reporting.markup import Html, choices, note, pill, section, tag


def render(run: OpenRun, query: Query) -> list[Html]:
    """Return the job selector, the container for one attempt's log, and a table of the job's attempts."""
    job, record = find_attempt(run, query)
    job_selector = choices({name: query.only("run", "view").address(job=name) for name in run.now.jobs}, job)
    if record is None:
        missing = "There is no such attempt." if run.read_attempts(job) else "This job has not started yet."
        return [job_selector, section(job, note(missing, " ", run.now.jobs[job].status.message))]
    title = f"{job}, shard {record.shard}, rank {record.rank}"
    log_container = tag(
        "pre", id="log", data_query=log_address(record.stored, job, query).removeprefix("#"), tabindex=0
    )
    newest_first = sorted(run.read_attempts(job), key=lambda attempt: -attempt.started)
    heading = tag("h2", title, " ", pill(record.outcome) if record.has_failed else "")
    return [
        job_selector,
        tag("section", heading, note(f"attempt {record.attempt} on {record.host}"), log_container),
        attempt_table(run, [attempt.stored for attempt in newest_first], job, query),
    ]
