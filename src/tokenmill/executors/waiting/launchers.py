"""Record the users' own SLURM jobs in which commands have started a run.

Such a job is a *launcher*. SLURM may requeue it, and then runs its batch script again from the first line.
Its record, ``launchers/JOBID.json`` in the run folder, serves two purposes. ``status``, ``explain`` and
``cancel`` find the job in the queue by it, and a command learns from it that SLURM is repeating it.
"""

import contextlib
import os
from dataclasses import asdict, dataclass

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.config.values import build
from tokenmill.errors import TokenmillError
from tokenmill.storage.sharing import user_name

_FOLDER = "launchers"


@dataclass(frozen=True, kw_only=True)
class LauncherCommand:
    """A command of a launcher's batch script that has started the run."""

    words_digest: str
    """Digest of the command line, which may itself hold a secret."""
    recipe: str = ""
    """The recipe as it was typed, or "" if the command names none."""
    recipe_digest: str = ""
    """Digest of the user's recipe file when the command first ran, or "" for a shipped recipe."""
    num_restarts: int = 0
    """The job's restart count when the command last ran."""


@dataclass(frozen=True, kw_only=True)
class Launcher:
    """A user's SLURM job that has started a run."""

    job_id: str
    """The id as squeue prints it, such as 7, or 7_3 for a task of a job array."""
    name: str
    cluster: str
    run_path: str
    """The folder that the job's commands name. A copy of that folder is not the job's run."""
    num_restarts: int
    """The job's restart count when it last started the run."""
    is_detached: bool = False
    """Whether the job has only submitted the run, which then continues without it."""
    commands: tuple[LauncherCommand, ...] = ()


def count_restarts() -> int:
    """Return how often SLURM has requeued the job that this process runs in."""
    return int(variable("SLURM_RESTART_COUNT") or 0)


def describe_own_launcher(run_url: str) -> Launcher | None:
    """Return this process's SLURM job as a launcher without commands.

    Returns None outside a job, and for a run in an object store.
    """
    job_id = variable("SLURM_JOB_ID")
    if not job_id or not storage.is_local(run_url):
        return None
    if array_id := variable("SLURM_ARRAY_JOB_ID"):
        job_id = f"{array_id}_{variable('SLURM_ARRAY_TASK_ID')}"
    return Launcher(
        job_id=job_id,
        name=variable("SLURM_JOB_NAME"),
        cluster=variable("SLURM_CLUSTER_NAME"),
        run_path=storage.absolute(run_url),
        num_restarts=count_restarts(),
    )


def read_own_launcher(run_url: str) -> Launcher | None:
    """Return what a run has recorded of this process's SLURM job, or None if the job has not started it."""
    own = describe_own_launcher(run_url)
    recorded = _read_launcher(run_url, f"{own.job_id}.json") if own else None
    if own is None or recorded is None:
        return None
    # SLURM reuses ids, and other clusters have the same ids.
    is_same_job = (recorded.name, recorded.cluster) == (own.name, own.cluster)
    return recorded if is_same_job and recorded.num_restarts <= own.num_restarts else None


def write_launcher(launcher: Launcher) -> None:
    """Write a launcher's record into its run."""
    url = storage.join(launcher.run_path, _FOLDER, f"{launcher.job_id}.json")
    storage.write_atomic(url, storage.dump_json(asdict(launcher)))


def list_launchers(run_url: str) -> list[tuple[Launcher, str]]:
    """Return the launchers that have driven a run, each with the name of the user who has submitted it."""
    if not storage.is_local(run_url):
        return []
    found = []
    for file_name in storage.list_names(storage.join(run_url, _FOLDER)):
        launcher = _read_launcher(run_url, file_name)
        if launcher and not launcher.is_detached:
            # The file's owner counts, so that a record cannot name the job of another user.
            path = storage.local_path(storage.join(run_url, _FOLDER, file_name))
            found.append((launcher, user_name(path.stat().st_uid)))
    return found


def _read_launcher(run_url: str, file_name: str) -> Launcher | None:
    """Return a launcher's record, or None if it is missing, damaged, or copied from another run."""
    url = storage.join(run_url, _FOLDER, file_name)
    with contextlib.suppress(TokenmillError, OSError):
        launcher = build(Launcher, storage.read_json(url), url)
        if file_name == f"{launcher.job_id}.json" and os.path.samefile(
            launcher.run_path, storage.local_path(run_url)
        ):
            return launcher
    return None
