"""Marks of released ports in a job's folder, and the error for one that is needed; see ``release``."""

import contextlib
import shlex

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.paths import split_job_url
from tokenmill.run_folder.files.removal import Remover

__all__ = [
    "FOLDER",
    "RESTORING",
    "end_restoring",
    "mark_url",
    "refuse_released",
    "released_ports",
    "was_restored",
]

FOLDER = "released"
RESTORING = "withdrawn/restoring"
"""Folder of what ``restore`` needs to take its work back."""


def mark_url(job_url: str, port: str) -> str:
    """URL of the mark of a port."""
    return storage.join(job_url, FOLDER, f"{port}.json")


def released_ports(job_url: str) -> set[str]:
    """Ports of a job whose files may be missing because they were released."""
    names = storage.list_names(storage.join(job_url, FOLDER))
    return {name.removesuffix(".json") for name in names if name.endswith(".json")}


def mark_superseded(job_url: str, port: str) -> None:
    """Mark a port as released until its job is a part of the run again."""
    storage.write_atomic(
        mark_url(job_url, port), storage.dump_json({"is_whole": True, "is_superseded": True})
    )


def is_superseded(job_url: str, port: str) -> bool:
    """Whether a released port has that mark, also while it is being computed again."""
    for folder in (job_url, storage.join(job_url, "withdrawn")):
        with contextlib.suppress(InputError):
            return bool(storage.read_json(mark_url(folder, port)).get("is_superseded"))
    return False


def was_restored(job_url: str) -> bool:
    """Whether released outputs of a job were computed again, so that older plans name other files."""
    return bool(storage.list_names(storage.join(job_url, "withdrawn", FOLDER)))


def end_restoring(job_url: str) -> None:
    """Remove the commits that ``restore`` has kept, so that they never count again."""
    paths = [f"{RESTORING}/{name}" for name in storage.list_names(storage.join(job_url, RESTORING))]
    Remover(job_url, rf"{RESTORING}/([0-9a-f]{{8}}\.jsonl|.+\.port)", is_state=True).remove_all(paths)


def refuse_released(job_url: str, port: str, where: str, *, is_same_run: bool = False) -> None:
    """Raise ``InputError`` if a port of a job, or any if ``port`` is empty, was released."""
    released = sorted(each for each in released_ports(job_url) if port in ("", each))
    if not released:
        return
    path = split_job_url(job_url)
    job = path.job
    run = shlex.quote(path.run_url)
    keep = shlex.quote(f"jobs.{job}.keep=[{released[0]}]")
    again = f"tokenmill resume {run}" if is_same_run else f"the command that made {run}, with --set {keep},"
    raise InputError(
        f"the result {job}.{released[0]} was released to save space",
        where=where,
        expected="its files",
        got=mark_url(job_url, released[0]),
        fix=f"{again} computes it again",
    )
