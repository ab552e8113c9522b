"""Record the data that the command of a script job names, so that a later ``submit`` notices a change.

The files and small folders are observed as those of a map's command are (see ``item_files``). Only those that
the command has left unchanged count as its data, and those that it names as inputs, as with ``--data``. Code
and configs belong to ``executors.frozen.script_code``.
"""

import contextlib
import os
import stat
import time
from collections.abc import Iterator, Mapping, Sequence

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.frozen.archives import MAX_DATA_BYTES, is_private
from tokenmill.executors.frozen.script_history import is_written_by_run, read_periods
from tokenmill.executors.frozen.scripts import list_data_paths, list_input_paths, list_output_paths
from tokenmill.mapping.item_files import (
    NODE_FOLDERS,
    FileVersion,
    FileWatch,
    FolderVersions,
    ItemPaths,
    holds_any,
)
from tokenmill.mapping.unwatched_data import (
    DataDigests,
    digest_paths,
    has_input_folder_changed,
    is_below,
    list_changed_paths,
)
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.storage.fingerprints import LocalFiles, has_few_files, list_folder

_FILE = "named_data.json"
_PATHS_FILE = "named_paths.json"
"""Holds the named paths and inputs, the period of the command, and the inputs that changed in that period."""
_DIGESTS_FILE = "named_digests.json"


def digest_named_data(command: Sequence[str], working_dir: str, run_url: str) -> dict[str, DataDigests]:
    """Return the digests of the data that a command names, and that its tasks do not observe."""
    return digest_paths(list_data_paths(command, os.path.abspath(working_dir)), run_url)


def record_digests(folder: JobFolder, digests: Mapping[str, DataDigests]) -> None:
    """Store the result of ``digest_named_data`` in the job's folder."""
    if digests:
        storage.write_atomic(folder.at(_DIGESTS_FILE), storage.dump_json(digests))


@contextlib.contextmanager
def record_named_data(folder: JobFolder, command: Sequence[str], working_dir: str) -> Iterator[None]:
    """Store the versions of the command's data in the job's folder, if the block succeeds."""
    paths = list_data_paths(command, working_dir)
    watched = [path for path in paths if not path.startswith(NODE_FOLDERS)]
    watch = FileWatch(ItemPaths(own=(), shared=watched), FolderVersions(folder.run_url))
    inputs = list_input_paths(command, working_dir)
    outputs = _list_outputs_inside(inputs, command, working_dir)
    stamps = {path: stamp for path, stamp in _stamp_inputs(inputs).items() if not is_below(path, outputs)}
    folders_before = _list_small_folders(inputs, folder.run_url)
    start = time.time()
    yield
    folders_after = _list_small_folders(inputs, folder.run_url)
    if existing := list(filter(os.path.exists, paths)):
        edited = [path for path, stamp in stamps.items() if _read_stamp(path) not in (stamp, None)]
        edited += _list_grown_folders(folders_before, folders_after, outputs)
        record = {
            "paths": existing,
            "inputs": inputs,
            "outputs": outputs,
            "period": [start, time.time()],
            "edited_inputs": edited,
        }
        storage.write_atomic(folder.at(_PATHS_FILE), storage.dump_json(record))
    versions = [_hide_checksum(version) for version in watch.list_versions() if version.use == "read"]
    # An input folder stays an input, even if the command has written into it.
    unversioned = set(watched).difference(version.path for version in versions)
    versions += [
        FileVersion(path, num_bytes=0, mtime_ns=0, is_shared=True, folder=files.take_fingerprint())
        for path, files in folders_after.items()
        if path in unversioned
    ]
    if versions:
        storage.write_atomic(folder.at(_FILE), storage.dump_json([list(version) for version in versions]))


def _list_outputs_inside(inputs: Sequence[str], command: Sequence[str], working_dir: str) -> list[str]:
    """Return the command's named outputs that are inside one of its inputs, and hold no input themselves."""
    named = list_output_paths(command, working_dir)
    outputs = [os.path.normpath(os.path.join(working_dir, path)) for path in named]
    return [
        output
        for output in outputs
        if is_below(output, inputs) and not any(is_below(path, [output]) for path in inputs)
    ]


def _list_small_folders(paths: Sequence[str], run_url: str) -> dict[str, LocalFiles]:
    """Return the files of each small folder among some paths.

    Left out are shared folders such as /tmp, and those that contain the working folder or the run folder.
    """
    folders = [path for path in paths if os.path.isdir(path) and not os.stat(path).st_mode & stat.S_ISVTX]
    return {
        path: list_folder(path)
        for path in folders
        if not holds_any(path, (".", run_url)) and has_few_files(path)
    }


def _list_grown_folders(
    before: Mapping[str, LocalFiles], after: Mapping[str, LocalFiles], outputs: Sequence[str]
) -> list[str]:
    """Return the folders that have gained data, given two results of ``_list_small_folders``.

    A folder that had no data does not count, since the command has filled it, as with a download. Files below
    the command's named ``outputs`` do not count either.
    """
    grown = []
    for path, files in before.items():
        names = _name_data_files(files)
        if not (names and os.path.isdir(path)):
            continue
        files_after = after[path] if path in after else list_folder(path)
        added = _name_data_files(files_after) - names
        if any(not is_below(os.path.join(path, name), outputs) for name in added):
            grown.append(path)
    return grown


def _name_data_files(files: LocalFiles) -> set[str]:
    """Return the names of the files that are neither hidden nor empty, as locks are."""
    return {name for name, (num_bytes, _) in files.describe_visible().items() if num_bytes}


def _stamp_inputs(paths: Sequence[str]) -> dict[str, tuple[int, str]]:
    """Return the stamp of each file among some paths, and of the files of small folders.

    Left out are empty files, such as locks.
    """
    files = list(filter(os.path.isfile, paths))
    for path in paths:
        if os.path.isdir(path) and has_few_files(path):
            files += [os.path.join(path, name) for name in list_folder(path).statuses]
    stamps = {path: _read_stamp(path) for path in files}
    return {path: stamp for path, stamp in stamps.items() if stamp and stamp[0]}


def _read_stamp(path: str) -> tuple[int, str] | None:
    """Return the size of a file, with its checksum if it is small, or else with its time."""
    try:
        status = os.stat(path)
        is_small = status.st_size <= MAX_DATA_BYTES
        return status.st_size, storage.sha256_of(path) if is_small else str(status.st_mtime_ns)
    except (OSError, TokenmillError):  # deleted, or unreadable
        return None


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
    record = storage.read_json(folder.at(_PATHS_FILE)) if storage.exists(folder.at(_PATHS_FILE)) else {}
    input_folders = list(filter(os.path.isdir, record.get("inputs", [])))
    # A file server may have hidden from the first node that another node has written a file.
    changed = {
        path for path in changed if path in input_folders or not is_written_by_run(folder.run_url, path)
    }
    if record:
        digests_url = folder.at(_DIGESTS_FILE)
        digests = storage.read_json(digests_url) if storage.exists(digests_url) else {}
        periods = [record["period"], *((period.start, period.end) for period in read_periods(folder))]
        last_end = max(end for _, end in periods)
        changed.update(list_changed_paths(record["paths"], [(digests, last_end)], periods, folder.run_url))
        changed.update(record.get("edited_inputs", []))
        outputs = record.get("outputs", [])
        for path in input_folders:
            if has_input_folder_changed(path, digests.get(path), periods, folder.run_url, outputs):
                changed.add(path)
    return sorted(changed)
