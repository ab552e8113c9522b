"""Record the data that the command of a script job names, so that a later ``submit`` notices a change.

The files and small folders are observed as those of a map's command are (see ``item_files``). Only those that
the command has left unchanged count as its data. Code and configs belong to ``executors.frozen.script_code``.
"""

import contextlib
import os
import time
from collections.abc import Iterator, Sequence

from tokenmill import storage
from tokenmill.executors.frozen.archives import is_private
from tokenmill.executors.frozen.script_history import is_written_by_run
from tokenmill.executors.frozen.scripts import list_data_paths
from tokenmill.mapping.item_files import NODE_FOLDERS, FileVersion, FileWatch, FolderVersions, ItemPaths
from tokenmill.mapping.unwatched_data import list_changed_paths
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []

_FILE = "named_data.json"
_PATHS_FILE = "named_paths.json"
"""Holds all named paths and the period in which the command ran, for ``unwatched_data``."""


@contextlib.contextmanager
def record_named_data(folder: JobFolder, command: Sequence[str], working_dir: str) -> Iterator[None]:
    """Store the versions of the command's data in the job's folder, if the block succeeds."""
    paths = list_data_paths(command, working_dir)
    watched = [path for path in paths if not path.startswith(NODE_FOLDERS)]
    watch = FileWatch(ItemPaths(own=(), shared=watched), FolderVersions(folder.run_url))
    start = time.time()
    yield
    if existing := list(filter(os.path.exists, paths)):
        record = {"paths": existing, "period": [start, time.time()]}
        storage.write_atomic(folder.at(_PATHS_FILE), storage.dump_json(record))
    versions = [_hide_checksum(version) for version in watch.list_versions() if version.use == "read"]
    if versions:
        storage.write_atomic(folder.at(_FILE), storage.dump_json([list(version) for version in versions]))


def _hide_checksum(version: FileVersion) -> FileVersion:
    """Drop the checksum of a private file, from which a colleague could guess a password in it."""
    with contextlib.suppress(OSError):
        if not is_private(os.stat(version.path)):
            return version
    return version._replace(sha256="")


def list_changed_data(folder: JobFolder) -> list[str]:
    """Return the data of a finished script job that has changed since, or may have.

    Deleted data is no change, since users free disk space and some files exist only on the nodes.
    """
    url = folder.at(_FILE)
    versions = [FileVersion(*fields) for fields in storage.read_json(url)] if storage.exists(url) else []
    changed = {version.path for version in versions if version.compare() in ("changed", "unknown")}
    if storage.exists(folder.at(_PATHS_FILE)):
        record = storage.read_json(folder.at(_PATHS_FILE))
        changed.update(list_changed_paths(record["paths"], [record["period"]], folder.run_url))
    # A file server may have hidden from the first node that another node has written a file.
    return sorted(path for path in changed if not is_written_by_run(folder.run_url, path))
