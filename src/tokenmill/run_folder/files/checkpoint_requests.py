"""Requests of operators to a training, as empty files in its job's folder.

    save-<token>.request    save now; rank 0 removes it when that checkpoint is complete
    skip-<step>.request     the next start may pass over this checkpoint if it cannot be loaded

The name is the whole request, and is found by listing the folder. So it arrives whatever the umask of its
author, and although NFS remembers for a while that a name was missing.
"""

import secrets
from collections.abc import Iterable

from tokenmill import storage

__all__ = ["allow_skips", "allowed_skips", "pending_saves", "remove_requests", "request_save"]

_SUFFIX = ".request"


def request_save(job_url: str) -> str:
    """Ask a training for a checkpoint; return the name of the request."""
    name = f"save-{secrets.token_hex(8)}{_SUFFIX}"
    storage.write_atomic(storage.join(job_url, name), b"")
    return name


def pending_saves(job_url: str) -> list[str]:
    """Return the names of the requests for a checkpoint that are not served yet."""
    return _names(job_url, "save-")


def allow_skips(job_url: str, steps: Iterable[int]) -> None:
    """Let the next start pass over the checkpoints of these steps, as far as it cannot load them."""
    for step in steps:
        storage.write_atomic(storage.join(job_url, f"skip-{step}{_SUFFIX}"), b"")


def allowed_skips(job_url: str) -> dict[int, str]:
    """Return the steps that ``allow_skips`` has named, each with the name of its request."""
    numbers = {name: name.removeprefix("skip-").removesuffix(_SUFFIX) for name in _names(job_url, "skip-")}
    return {int(number): name for name, number in numbers.items() if number.isdecimal()}


def remove_requests(job_url: str, names: Iterable[str]) -> None:
    """Mark requests as served."""
    for name in names:
        storage.remove(storage.join(job_url, name))


def _names(job_url: str, prefix: str) -> list[str]:
    return [
        name for name in storage.list_names(job_url) if name.startswith(prefix) and name.endswith(_SUFFIX)
    ]
