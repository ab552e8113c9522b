"""The jobs that read a run's files: its own, and those of the runs in the same parent folder."""

import os
import shlex
from collections.abc import Callable, Iterator

from tokenmill import storage
from tokenmill.backends.queues import queue_of
from tokenmill.errors import IdentityError, TokenmillError
from tokenmill.executors.run_state import job_status
from tokenmill.object_store.names import RUN_JSON
from tokenmill.run_folder.files.paths import has_manifest, is_job, is_run
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import driver_of, folders_of
from tokenmill.training.samples.cuts import accept_changed_data, has_changed_data, resolve_url

__all__: list[str] = []


def list_job_folders(run_url: str) -> list[JobFolder]:
    """Return the folders of a run's jobs, superseded ones included."""
    jobs_url = storage.join(run_url, "jobs")
    folders = (JobFolder(storage.join(jobs_url, name)) for name in storage.list_names(jobs_url))
    return [folder for folder in folders if is_job(folder.url)]


def find_readers_beside(run_url: str, warn: Callable[[str], None]) -> list[JobFolder]:
    """Return the jobs of the runs beside one that have an input in it."""
    own = resolve_url(run_url)
    parent = own.rpartition("/")[0]
    readers = []
    for url in (storage.join(parent or "/", name) for name in _list_beside(parent or "/", warn)):
        try:
            if resolve_url(url) != own and is_run(url):
                readers += [each for each in list_job_folders(url) if _reads_run(each, own)]
        except (TokenmillError, OSError, LookupError, TypeError, ValueError):
            if not storage.is_local(url) or os.path.lexists(storage.local_path(url) / RUN_JSON):
                warn(f"warning: {url} cannot be read, so it is unknown whether its jobs read this run")
    return readers


def _list_beside(parent: str, warn: Callable[[str], None]) -> list[str]:
    try:
        return storage.list_names(parent)
    except TokenmillError:
        warn(f"warning: {parent} cannot be listed, so it is unknown whether other runs read this one")
        return []


def _reads_run(folder: JobFolder, run_url: str) -> bool:
    return any(resolve_url(url).startswith(f"{run_url}/") for url in _list_inputs(folder))


def _list_inputs(folder: JobFolder) -> Iterator[str]:
    for source in folder.sources.values():
        # The sources of a copied run name the original's jobs until it is resumed.
        for part in () if source.folder else (source, *source.parts):
            yield from filter(None, (part.folder, *part.paths))


def refuse_active(readers: list[JobFolder]) -> None:
    """Raise ``IdentityError`` if one of the jobs of other runs is running, queued, or about to be started."""
    for folder in readers:
        run_url = folder.run_url
        if has_manifest(folder.url) or folder.url not in (each.url for each in folders_of(run_url).values()):
            continue
        status = None if driver_of(run_url) else job_status(folder, driven=False, queue=queue_of(run_url))
        if status is None or status.state == "running" or status.activity in ("queued", "running", "silent"):
            raise IdentityError(
                "a job of another run reads these files",
                where=run_url,
                got=f"job {folder.job.name}",
                fix=f"wait until it has ended, or tokenmill cancel {shlex.quote(run_url)}",
            )


def accept_trainings(run_url: str) -> list[tuple[str, int]]:
    """Let a run's trainings continue on changed shards; return the name and the step of each."""
    changed = filter(has_changed_data, list_job_folders(run_url))
    return [(folder.job.name, accept_changed_data(folder)) for folder in changed]
