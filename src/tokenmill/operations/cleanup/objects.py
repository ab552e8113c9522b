"""Find and delete the stored Python objects of earlier calls, for ``tokenmill gc --superseded``.

An object is kept if its folder is named in the record of a run, or of a job that is kept. The search covers
the runs that ``NeededResults`` knows. A model is also kept if ``export`` has marked it as the base of an
adapter, since no search could find the exported adapter.
"""

import logging
import re
from collections.abc import Collection
from pathlib import Path

from tokenmill import storage
from tokenmill.operations.cleanup.needed import NeededResults, is_complete
from tokenmill.run_folder.files.paths import list_folder_names, locate_job_folder, locate_run_file
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.files.removal import Remover
from tokenmill.storage.names import (
    COMMAND_JSON,
    JOB_YAML,
    OBJECT_COMPLETE,
    OBJECT_EXPORTED,
    OBJECTS,
    RECORD_JSON,
    RUN_JSON,
)

_OBJECT_NAME = re.compile(r"[\w-]+-[0-9a-f]+")
_log = logging.getLogger(__name__)


def find_unread_objects(run_url: str, removed_jobs: Collection[str], needed: NeededResults) -> list[str]:
    """Return the folders of a local run's objects that nothing needs once ``removed_jobs`` are deleted."""
    unused_names = _list_settled_objects(run_url) if is_complete(run_url) else []
    runs = needed.list_searched_runs() if unused_names else None
    if runs is None:  # there are no objects, or an unknown run may use them
        return []
    removed = set(map(resolve_links, removed_jobs))
    # An object is in use if its name occurs anywhere in the bytes of a record.
    for searched_run in runs:
        for url in _list_records(searched_run, removed):
            record = storage.read_bytes(url)
            unused_names = [name for name in unused_names if name.encode() not in record]
    folders = [storage.join(run_url, OBJECTS, name) for name in unused_names]
    return [folder for folder in folders if not storage.exists(storage.join(folder, OBJECT_EXPORTED))]


def keep_exported_base(base: str) -> None:
    """Protect the base model of an exported adapter from ``gc``, if that model is a stored object.

    A model that was passed from Python may have no other copy, and the adapter is useless without it.
    """
    path = Path(base)
    for folder in (path, path.parent):
        is_stored = (
            path.is_absolute() and folder.parent.name == OBJECTS and (folder / OBJECT_COMPLETE).exists()
        )
        if is_stored and not (folder / OBJECT_EXPORTED).exists():
            try:
                (folder / OBJECT_EXPORTED).touch()
            except OSError as error:  # a user may export from a run without write access
                _log.warning(
                    "cannot protect the adapter's base model %s from `gc --superseded` (%s), so keep a copy "
                    "of that folder",
                    base,
                    error.strerror,
                )


def _list_settled_objects(run_url: str) -> list[str]:
    """Return the names of the objects that were stored before the run's last start.

    A newer object may belong to a call that is just starting.
    """
    started_ns = storage.local_path(locate_run_file(run_url)).stat().st_mtime_ns
    completion_markers = storage.local_path(run_url).glob(f"{OBJECTS}/*/{OBJECT_COMPLETE}")
    names = sorted(mark.parent.name for mark in completion_markers if mark.stat().st_mtime_ns < started_ns)
    return list(filter(_OBJECT_NAME.fullmatch, names))


def _list_records(run_url: str, removed_jobs: Collection[str]) -> list[str]:
    """Return the URLs of the records of a run and of its remaining jobs, which may name objects."""
    urls = [storage.join(run_url, name) for name in (RUN_JSON, RECORD_JSON, COMMAND_JSON)]
    jobs = [locate_job_folder(run_url, name) for name in list_folder_names(run_url)]
    urls += [storage.join(job, JOB_YAML) for job in jobs if resolve_links(job) not in removed_jobs]
    return list(filter(storage.exists, urls))


def remove_object(run_url: str, folder: str) -> None:
    """Delete an object's folder.

    Its completion marker is deleted first, so that no call mistakes a partly deleted object for a whole one.
    """
    path = storage.join(OBJECTS, folder.rpartition("/")[2])
    remover = Remover(run_url, f"{OBJECTS}/.+")
    if remover.remove(storage.join(path, OBJECT_COMPLETE)):
        remover.remove_tree(path)
