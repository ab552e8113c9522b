"""The number of tasks that read from Common Crawl's web server at once.

It answers too many requests with 403, and may block a client; its own downloader opens ten connections
(commoncrawl/cc-downloader). Mirrors and S3 have no such limit.
"""

from dataclasses import replace

from tokenmill.executors.inputs import crawl
from tokenmill.executors.inputs.listing import list_input, needs_pin
from tokenmill.executors.job import Job, Recipe

__all__ = ["MAX_CRAWL_TASKS", "describe_task_limits", "with_task_limits"]

MAX_CRAWL_TASKS = 10


def with_task_limits(recipe: Recipe) -> Recipe:
    """Recipe whose jobs that read from that server have few tasks, unless it names their number."""
    jobs = [
        replace(job, resources=replace(job.resources, tasks=MAX_CRAWL_TASKS))
        if job.layout == "array" and not job.resources.tasks and _reads_server(job, recipe)
        else job
        for job in recipe.jobs
    ]
    return replace(recipe, jobs=tuple(jobs))


def describe_task_limits(recipe: Recipe) -> list[str]:
    """A line for each job of a loaded recipe that is at the limit."""
    return [
        f"{job.name}: at most {MAX_CRAWL_TASKS} tasks, since data.commoncrawl.org refuses clients that "
        "send many requests; FSSPEC_COMMONCRAWL_MIRROR=s3://commoncrawl has no limit, and "
        f"--set jobs.{job.name}.resources.tasks=N sets another"
        for job in recipe.jobs
        if job.resources.tasks == MAX_CRAWL_TASKS and _reads_server(job, recipe)
    ]


def _reads_server(job: Job, recipe: Recipe) -> bool:
    texts = (text for reference in job.inputs.values() for text in recipe.inputs.get(reference, ()))
    remote = (text for text in texts if needs_pin(text) and text not in recipe.results)
    return any(crawl.is_on_public_server(file.url) for text in remote for file in list_input(text))
