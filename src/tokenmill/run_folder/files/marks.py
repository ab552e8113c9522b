"""The marker files that record which outputs of a job were released.

To *release* an output (a *port*) is to delete its files to save space once no job needs them. The marker is
``<job>/released/PORT.json``. ``quota.release`` releases ports, and ``run_folder.restore`` computes them
again. Readers call ``refuse_released`` to get a clear error instead of a missing file.
"""

import contextlib
import shlex

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.paths import split_job_url
from tokenmill.run_folder.files.removal import Remover

FOLDER = "released"
RESTORING = "withdrawn/restoring"
"""The folder with the records that ``restore`` needs to cancel a recomputation."""


def mark_url(job_url: str, port: str) -> str:
    """Return the URL of the file that marks a job's output as deleted to save space."""
    return storage.join(job_url, FOLDER, f"{port}.json")


def released_ports(job_url: str) -> set[str]:
    """Return the outputs of a job that are marked as deleted to save space.

    Some of their files may still exist.
    """
    names = storage.list_names(storage.join(job_url, FOLDER))
    return {name.removesuffix(".json") for name in names if name.endswith(".json")}


def mark_superseded(job_url: str, port: str) -> None:
    """Mark a job's output as deleted because the job was replaced by one with other options.

    The port is computed again if the run returns to this job.
    """
    storage.write_atomic(
        mark_url(job_url, port), storage.dump_json({"is_whole": True, "is_superseded": True})
    )


def is_superseded(job_url: str, port: str) -> bool:
    """Return whether a port was marked by ``mark_superseded``, even if it is being computed again."""
    for folder in (job_url, storage.join(job_url, "withdrawn")):
        with contextlib.suppress(InputError):
            return bool(storage.read_json(mark_url(folder, port)).get("is_superseded"))
    return False


def was_restored(job_url: str) -> bool:
    """Return whether a job's outputs were deleted for space and then scheduled to be recomputed.

    Recomputed files get new names.
    """
    return bool(storage.list_names(storage.join(job_url, "withdrawn", FOLDER)))


def end_restoring(job_url: str) -> None:
    """Delete the commit records that ``restore`` has set aside, so that they cannot be put back."""
    paths = [f"{RESTORING}/{name}" for name in storage.list_names(storage.join(job_url, RESTORING))]
    Remover(job_url, rf"{RESTORING}/([0-9a-f]{{8}}\.jsonl|.+\.port)", is_state=True).remove_all(paths)


def refuse_released(job_url: str, port: str, where: str, *, is_same_run: bool = False) -> None:
    """Raise ``InputError`` if a job's output was deleted to save space.

    An empty ``port`` checks all outputs.
    """
    released = sorted(name for name in released_ports(job_url) if port in ("", name))
    if not released:
        return
    path = split_job_url(job_url)
    job = path.job
    run = shlex.quote(path.run_url)
    keep = shlex.quote(f"jobs.{job}.keep=[{released[0]}]")
    command = f"tokenmill resume {run}" if is_same_run else f"the command that made {run}, with --set {keep},"
    raise InputError(
        f"the result {job}.{released[0]} was released (deleted) to save space",
        where=where,
        expected="its files",
        got=mark_url(job_url, released[0]),
        fix=f"{command} computes it again",
    )
