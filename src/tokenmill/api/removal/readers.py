"""Find the jobs of other runs that read a run's files.

A removal must not rewrite files while such a job is active, and it reports which of these jobs may hold
copies. On a local disk, a reading job leaves a note in the run that it reads. Runs in nearby folders are
searched too.
"""

import os
import shlex
from collections.abc import Callable, Iterable

from tokenmill import storage
from tokenmill.backends.queues import queue_of
from tokenmill.errors import IdentityError, TokenmillError
from tokenmill.executors.run_state import job_status
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.files.places import read_run_id, resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_readers, list_nearby_runs, list_parents
from tokenmill.run_folder.reading import driver_of, folders_of, list_job_folders
from tokenmill.training.samples.cuts import accept_changed_data, has_changed_data


def find_reading_jobs(run_url: str, warn: Callable[[str], None]) -> list[JobFolder]:
    """Return the jobs of other runs that have an input in the run at ``run_url``.

    The runs that have registered there as readers and the runs in nearby folders are searched.
    """
    this_run = resolve_links(run_url)
    # For each job: the registered reading runs that were found, and those that were not.
    registered = [find_readers(folder) for folder in list_job_folders(this_run)]
    for url in sorted({url for _, lost in registered for url in lost}):
        warn(f"warning: {url} has read this run, but was not found; if it moved, repeat the removal there")
    nearby_runs = list_nearby_runs([this_run, *(url for found, _ in registered for url in found)])
    readers = []
    for url in sorted({*nearby_runs, *_list_beside(this_run, warn)} - {this_run}):
        try:
            folders = list_job_folders(url) if is_run(url) else []
            readers += [folder for folder in folders if _reads_run(folder, this_run)]
            if copies := ", ".join(_list_copies_read(folders, this_run)):
                warn(f"warning: {url} reads a copy of this run, {copies}; repeat the removal on both")
        except (TokenmillError, OSError, LookupError, TypeError, ValueError):
            warn(f"warning: {url} cannot be read, so it is unknown whether its jobs read this run")
    return readers


def _list_beside(run_url: str, warn: Callable[[str], None]) -> list[str]:
    """Return the folders next to a run in an object store, where reading runs do not register.

    The list is empty for a local run.
    """
    parent = os.path.dirname(run_url)
    try:
        names = storage.list_names(parent)
    except TokenmillError:
        warn(f"warning: {parent} cannot be listed, so it is unknown whether other runs read this one")
        return []
    return [] if storage.is_local(parent) else [storage.join(parent, name) for name in names]


def _list_copies_read(folders: Iterable[JobFolder], run_url: str) -> list[str]:
    """Return the copies of the run at ``run_url`` that the jobs in ``folders`` read.

    After a run was renamed, its readers may follow a copy instead.
    """
    run_id = read_run_id(run_url)
    read_runs = {
        resolve_links(parent.run_url)
        for folder in folders
        for parent in list_parents(folder)
        if parent.run_url != folder.run_url
    }
    return sorted(url for url in read_runs - {run_url} if run_id and read_run_id(url) == run_id)


def _reads_run(folder: JobFolder, run_url: str) -> bool:
    urls = [url for source in folder.sources.values() for url in source.urls]
    urls += [parent.url for parent in list_parents(folder)]
    return any(resolve_links(url).startswith(f"{run_url}/") for url in urls)


def refuse_active(readers: list[JobFolder]) -> None:
    """Raise IdentityError if one of ``readers`` is running, queued, or about to be started."""
    for folder in readers:
        run_url = folder.run_url
        if has_manifest(folder.url):
            continue
        if folder.url not in (current.url for current in folders_of(run_url).values()):  # superseded
            continue
        status = None if driver_of(run_url) else job_status(folder, driven=False, queue=queue_of(run_url))
        if status is None or status.state == "running" or status.activity in ("queued", "running", "silent"):
            raise IdentityError(
                "a job of another run is reading these files, or is about to",
                where=run_url,
                got=f"job {folder.job.name}",
                fix=f"wait until it has ended, or tokenmill cancel {shlex.quote(run_url)}",
            )


def accept_trainings(run_url: str) -> list[tuple[str, int]]:
    """Allow a run's training jobs to continue on changed shards, and return each job's name and step."""
    changed = filter(has_changed_data, list_job_folders(run_url))
    return [(folder.job.name, accept_changed_data(folder)) for folder in changed]
