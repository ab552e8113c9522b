"""Fail a run whose jobs have ended without an error, but whose result is not what was asked for.

A task sees only its own shard, so such a loss shows only in the counters of a whole job. The API calls this
module when the driver returns. The jobs stay complete, so a command that accepts the loss repeats no work
unless it changes a job's config.
"""

from collections.abc import Sequence

from tokenmill import storage
from tokenmill.config.yaml_values import parse_overrides
from tokenmill.errors import JobError
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.column_warnings import refuse_missing_columns
from tokenmill.operations.language_warnings import refuse_lost_languages
from tokenmill.operations.report_sections.protection import refuse_unchecked_blocklists
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import excused_jobs
from tokenmill.storage.names import COMMAND_JSON

__all__: list[str] = []


def refuse_lost_results(recipe: Recipe, run_url: str, statuses: Sequence[JobStatus]) -> None:
    """Check the result of a run that has ended. A run with jobs left to do passes.

    So does a run without a saved command, such as a pilot, since it has no flags that could accept a loss.

    Raises:
        InputError: language identification or a misspelled column has dropped most documents, or the
            user's blocklists had no URL to check.
        JobError: a job that needs all members of a sweep cannot run, because one has diverged.
    """
    command_url = storage.join(run_url, COMMAND_JSON)
    if not storage.exists(command_url):
        return
    diverged = excused_jobs(run_url) if recipe.sweep else set()
    counters_by_job = {status.name: status.counters for status in statuses if status.state == "complete"}
    if any(job.name not in counters_by_job and job.name not in diverged for job in recipe.jobs):
        return
    blocked_jobs = sorted(diverged - recipe.sweep.jobs.keys()) if recipe.sweep else []
    if blocked_jobs:
        raise JobError(
            f"these jobs need every member of the sweep, so they have not run: {', '.join(blocked_jobs)}",
            where=run_url,
            got=f"diverged: {', '.join(sorted(diverged.difference(blocked_jobs)))}",
            fix="run again with a --sweep that lacks the diverged values; finished members are kept",
        )
    # The checks read the parts of a report that the warnings of the same losses are built from.
    jobs = [
        {"name": job.name, "config": job.config, "counters": counters_by_job.get(job.name, {})}
        for job in recipe.jobs
    ]
    report = {"run": {"recipe": recipe.name, "inputs": recipe.inputs}, "jobs": jobs}
    refuse_missing_columns(report)
    overrides = parse_overrides(storage.read_json(command_url)["overrides"])
    refuse_lost_languages(report, [override.key for override in overrides])
    refuse_unchecked_blocklists(report)
