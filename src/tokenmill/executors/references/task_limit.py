"""Limit the number of tasks that read from Common Crawl's web server at once.

The server answers too many requests with status 403, and may block the client. Common Crawl's own downloader
opens ten connections (commoncrawl/cc-downloader), so recipe loading applies the same limit. Mirrors and S3
have no such limit.
"""

from collections.abc import Sequence
from dataclasses import replace

from tokenmill.executors.control.preview import JobPreview
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.listing import crawl
from tokenmill.run_folder.listing.locations import is_local_input, list_input
from tokenmill.run_folder.reporting import units

MAX_CRAWL_TASKS = 10


def with_task_limits(recipe: Recipe) -> Recipe:
    """Return the recipe with a task limit on each job that reads from Common Crawl's web server.

    A job for which the recipe sets the number of tasks keeps that number.
    """
    limits = _find_limits(recipe)
    jobs = []
    for job in recipe.jobs:
        if job.name in limits:
            num_tasks = job.resources.tasks or limits[job.name]
            jobs.append(replace(job, resources=replace(job.resources, tasks=num_tasks)))
        else:
            jobs.append(job)
    return replace(recipe, jobs=tuple(jobs))


def describe_task_limits(recipe: Recipe) -> list[str]:
    """Return a note for each job of a loaded recipe whose number of tasks equals the limit."""
    limits = _find_limits(recipe)
    return [
        f"{job.name}: at most {units.counted(job.resources.tasks, 'task')}, since data.commoncrawl.org "
        "refuses clients that send many requests; FSSPEC_COMMONCRAWL_MIRROR=s3://commoncrawl has no limit, "
        f"and --set jobs.{job.name}.resources.tasks=N sets another number"
        for job in recipe.jobs
        if job.resources.tasks == limits.get(job.name)
    ]


def describe_reading_times(recipe: Recipe, previews: Sequence[JobPreview]) -> list[str]:
    """Return a note with the estimated download time of each incomplete job that is limited."""
    limits = _find_limits(recipe)
    lines = []
    for job in previews:
        if job.name not in limits or job.state == "complete":
            continue
        seconds = job.size.seconds / job.tasks
        if seconds:
            days = seconds / 86400
            time = f"{days:,.0f} days" if days >= 2 else units.rough_duration(seconds)
            lines.append(
                f"{job.name}: downloading {units.size(job.size.input_bytes)} over "
                f"{units.counted(job.tasks, 'connection')} takes about {time}, or longer if the server "
                f"sends less than {units.size(job.size.input_bytes / seconds)}/s"
            )
    return lines


def _find_limits(recipe: Recipe) -> dict[str, int]:
    """Return the task limit of each job that reads from the server.

    Jobs that can run at the same time share the limit.
    """
    readers = [job.name for job in recipe.jobs if job.layout == "array" and _reads_server(job, recipe)]
    if not readers:
        return {}
    ancestors: dict[str, set[str]] = {}  # the ancestors of each job
    for job in recipe.in_order():
        ancestors[job.name] = {
            name for parent in recipe.parents(job) for name in (parent, *ancestors[parent])
        }
    limits = {}
    for name in readers:
        # The count includes the job itself.
        num_concurrent = sum(
            other not in ancestors[name] and name not in ancestors[other] for other in readers
        )
        limits[name] = max(1, MAX_CRAWL_TASKS // num_concurrent)
    return limits


def _reads_server(job: Job, recipe: Recipe) -> bool:
    texts = (text for reference in job.inputs.values() for text in recipe.inputs.get(reference, ()))
    remote = (text for text in texts if not is_local_input(text) and text not in recipe.results)
    return any(crawl.is_on_public_server(file.url) for text in remote for file in list_input(text))
