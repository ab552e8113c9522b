"""Fail a run whose jobs have ended without an error, but whose result is not what was asked for.

The API calls this module when the driver returns.
"""

import shlex
from collections.abc import Sequence

from tokenmill.errors import InputError, JobError
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.lost_documents import find_loss
from tokenmill.operations.sweep import summarise_sweep
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import excused_jobs


def refuse_lost_results(recipe: Recipe, run_url: str, statuses: Sequence[JobStatus]) -> None:
    """Check the results of a run's complete jobs, and of its sweep if that has ended.

    Raises:
        InputError: a job has lost documents; see ``find_loss``. Or no job has the sweep's metric.
        JobError: a job that needs all members of a sweep cannot run, because one has diverged.
    """
    for status in statuses:
        if loss := find_loss(status):
            raise loss
    if not recipe.sweep:
        return
    diverged = excused_jobs(run_url)
    blocked_jobs = sorted(diverged - recipe.sweep.jobs.keys())
    has_ended = all(status.state == "complete" or status.name in diverged for status in statuses)
    if blocked_jobs and has_ended:
        raise JobError(
            f"these jobs need every member of the sweep, so they have not run: {', '.join(blocked_jobs)}",
            where=run_url,
            got=f"diverged: {', '.join(sorted(diverged.difference(blocked_jobs)))}",
            fix="run again with a --sweep that lacks the diverged values; finished members are kept",
        )
    if recipe.sweep.metric and has_ended:
        _refuse_missing_metric(run_url, statuses)


def _refuse_missing_metric(run_url: str, statuses: Sequence[JobStatus]) -> None:
    """Raise InputError if a sweep has complete members, but none has the metric by which they are ranked."""
    summary = summarise_sweep(run_url, {status.name: status.state for status in statuses})
    if summary is None:
        return
    values = [row["value"] for row in summary["rows"] if row["state"] == "complete"]
    if values and all(value is None for value in values):
        raise InputError(
            f"the sweep has no best member, since no job has the metric {summary['metric']!r}",
            where=run_url,
            fix="add --set sweep.metric=NAME to the same command, which reruns no job; "
            f"the known metrics are listed by tokenmill status {shlex.quote(run_url)}",
        )
