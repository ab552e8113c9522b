"""Format the states of jobs and runs as short labels.

`tokenmill status`, progress lines, reports and notifications share these labels.
"""

import contextlib
from collections.abc import Mapping, Sequence

from tokenmill.errors import TokenmillError
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.reading import excused_jobs
from tokenmill.run_folder.reporting.units import duration, rate


def shards_done(status: JobStatus) -> str:
    """Format a job's shard counts as ``done/total``, or ``-`` if the job is not planned yet."""
    return "-" if status.num_shards is None else f"{status.done}/{status.num_shards}"


def time_left_label(view: JobView) -> str:
    """Format the remaining time of a job. The label is empty if that time is unknown."""
    return "" if view.left_seconds is None else f"{duration(view.left_seconds)} left"


def state_label(status: JobStatus) -> str:
    """Return the state of a job as it is shown to users.

    A job that is briefly ``planned`` between two shards is shown as running.
    """
    if status.state == "failed" and status.running:  # its other shards are still running
        return "running"
    if status.state != "planned":
        return status.state
    # A planned job has no running shard, so the state of its newest launch is more informative.
    if status.activity in ("queued", "ending", "silent"):
        return status.activity
    is_between_shards = status.done and status.activity != "ended"
    return "running" if is_between_shards else "planned"


def rate_label(view: JobView, *, left: bool = True) -> str:
    """Format a job's rate of shards, followed by its remaining time if ``left`` is true."""
    shard_rate = rate(view.rate) if view.rate else ""
    time_left = time_left_label(view) if left else ""
    return ", ".join(text for text in (shard_rate, time_left) if text)


def tasks_label(view: JobView) -> str:
    """Format the numbers of a job's live and unresponsive tasks."""
    silent = f", {view.silent} silent" if view.silent else ""
    return f"{view.alive} alive{silent}" if view.alive or view.silent else ""


def state_of_run(run_url: str, states: Mapping[str, str], *, driven: bool = False) -> str:
    """Return the state of a run, given the state of each job by name.

    Members of a sweep that have diverged do not count, unless all copies of a job have diverged.
    """
    diverged_jobs: set[str] = set()
    # A notification must be sent even if the run folder is unreachable.
    with contextlib.suppress(TokenmillError, OSError):
        if "failed" in states.values():
            diverged_jobs = excused_jobs(run_url)
    return overall_state(
        [state for name, state in states.items() if name not in diverged_jobs], driven=driven
    )


def overall_state(states: Sequence[str], *, driven: bool = False) -> str:
    """Return the state of a run from the states of its jobs and whether a driver is working on it.

    >>> overall_state(["complete", "running", "waiting"]), overall_state(["complete", "failed"])
    ('running', 'failed')
    >>> overall_state(["complete", "planned"], driven=True), overall_state(["complete", "planned"])
    ('running', 'unfinished')
    """
    if all(state == "complete" for state in states):
        return "complete"
    if driven or "running" in states:
        return "running"
    if "failed" in states:
        return "failed"
    if "cancelled" in states:
        return "cancelled"
    has_started = "complete" in states or "stopped" in states
    return "unfinished" if has_started else "waiting"
