"""The jobs in which the documents of a recipe end."""

from collections.abc import Sequence

from tokenmill.run_folder.jobs.job import Job

__all__: list[str] = []


def find_document_ends(jobs: Sequence[Job]) -> list[str]:
    """Return the jobs that write documents and that no other job reads; a file can hold only one of them."""
    read = {source.partition(".")[0] for job in jobs for source in job.inputs.values() if "." in source}
    return [job.name for job in jobs if "writer" in job.config and job.name not in read]
