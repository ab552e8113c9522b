"""Checks of whether a folder holds a run, a job, or a complete job."""

from tokenmill import storage
from tokenmill.object_store.names import JOB_YAML, MANIFEST_JSON, RUN_JSON

__all__: list[str] = []


def locate_run_file(run_url: str) -> str:
    """Return the URL of the file that lists a run's jobs."""
    return storage.join(run_url, RUN_JSON)


def is_run(url: str) -> bool:
    """Whether a folder holds a run."""
    return storage.exists(locate_run_file(url))


def is_job(url: str) -> bool:
    """Whether a folder holds a job, which may not have started yet."""
    return storage.exists(storage.join(url, JOB_YAML))


def has_manifest(job_url: str) -> bool:
    """Whether a job is complete."""
    return storage.exists(storage.join(job_url, MANIFEST_JSON))
