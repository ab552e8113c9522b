"""Requests from operators to a training job, stored as empty files in the job's folder.

    save-<token>.request    save a checkpoint now; rank 0 removes the file when the checkpoint is complete
    skip-<step>.request     the next start may skip this checkpoint if it cannot be loaded

The file name is the whole request, and the job finds it by listing the folder. So a request arrives whatever
its author's umask is, and even though NFS caches for a while that a name was missing.
"""

import secrets
from collections.abc import Iterable

from tokenmill import storage

_SUFFIX = ".request"


def request_save(job_url: str) -> str:
    """Ask a training job to save a checkpoint, and return the name of the request file."""
    name = f"save-{secrets.token_hex(8)}{_SUFFIX}"
    storage.write_atomic(storage.join(job_url, name), b"")
    return name


def pending_saves(job_url: str) -> list[str]:
    """Return the file names of the checkpoint requests that have not been served yet."""
    return _names(job_url, "save-")


def allow_skips(job_url: str, steps: Iterable[int]) -> None:
    """Allow a job's next start to skip the checkpoints of these steps if it cannot load them."""
    for step in steps:
        storage.write_atomic(storage.join(job_url, f"skip-{step}{_SUFFIX}"), b"")


def allowed_skips(job_url: str) -> dict[int, str]:
    """Return the request file name of each step whose checkpoint may be skipped, by step."""
    steps = {name: name.removeprefix("skip-").removesuffix(_SUFFIX) for name in _names(job_url, "skip-")}
    return {int(step): name for name, step in steps.items() if step.isdecimal()}


def remove_requests(job_url: str, names: Iterable[str]) -> None:
    """Remove request files that have been served."""
    for name in names:
        storage.remove(storage.join(job_url, name))


def _names(job_url: str, prefix: str) -> list[str]:
    """Return the names of a job's request files that start with ``prefix``."""
    return [
        name for name in storage.list_names(job_url) if name.startswith(prefix) and name.endswith(_SUFFIX)
    ]
