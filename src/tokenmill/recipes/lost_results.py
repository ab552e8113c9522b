"""Fail a run whose jobs have ended without an error, but whose result is not what was asked for.

The API calls this module when the driver returns.
"""

from collections.abc import Sequence

from tokenmill.errors import JobError
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.lost_documents import find_loss
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import excused_jobs

__all__: list[str] = []


def refuse_lost_results(recipe: Recipe, run_url: str, statuses: Sequence[JobStatus]) -> None:
    """Check the results of a run's complete jobs, and of its sweep if that has ended.

    Raises:
        InputError: a job has lost documents; see ``find_loss``.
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
