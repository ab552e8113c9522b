"""Detect changes of the data that a command names, but of which its tasks record no versions.

Listing a large folder would delay every task, and a file below a folder such as /opt may differ from node to
node. So the driver records digests of the names, sizes and modification times of such data before the work
starts, and the command that would reuse a result compares them.
"""

import hashlib
import os
import stat
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import TypedDict

from tokenmill.mapping.item_files import NODE_FOLDERS, holds_any, is_system_file
from tokenmill.storage.fingerprints import has_few_files, is_hidden, list_folder

_Statuses = Mapping[str, os.stat_result]
_Periods = Sequence[Sequence[float]]


class DataDigests(TypedDict):
    """The state of a path before a job started."""

    visible: str
    hidden: str
    """Hidden files have their own digest, since a job may write a lock or a cache into its input."""
    taken_at: float


def digest_paths(paths: Iterable[str], run_url: str) -> dict[str, DataDigests]:
    """Return the digests of the unwatched data among some paths."""
    digests = {}
    for path in paths:
        if _is_unwatched(path, run_url):
            visible, hidden = _list_files(path)
            digests[path] = DataDigests(
                visible=_digest(visible), hidden=_digest(hidden), taken_at=time.time()
            )
    return digests


def list_changed_paths(
    paths: Iterable[str],
    jobs: Sequence[tuple[Mapping[str, DataDigests], float]],
    periods: _Periods,
    run_url: str,
) -> list[str]:
    """Return the unwatched inputs among some paths that have changed since a result was computed.

    ``jobs`` has the digests of each job with results, and the Unix time of its last result. ``periods`` has
    the times at which the work began and ended. A path with a file that was written during one is an output.
    """
    changed = []
    for path in paths:
        if not (any(path in digests for digests, _ in jobs) or _is_unwatched(path, run_url)):
            continue
        visible, hidden = _list_files(path)
        # Users delete or empty a folder to free disk space.
        if not (visible or hidden) or _was_written(visible, periods):
            continue
        if any(_has_changed(path, visible, hidden, digests.get(path), periods, end) for digests, end in jobs):
            changed.append(path)
    return changed


def has_input_folder_changed(
    path: str, recorded: DataDigests | None, periods: _Periods, run_url: str, outputs: Sequence[str]
) -> bool:
    """Return whether an unwatched folder that is known to be an input has changed since the work began.

    ``list_changed_paths`` would take the folder for an output if it changed during one of the ``periods``.
    Files below the command's named ``outputs`` are left out.
    """
    if not (recorded or _is_unwatched(path, run_url)):
        return False
    files, _ = _list_files(path)
    visible = {name: status for name, status in files.items() if not is_below(f"{path}/{name}", outputs)}
    if recorded is None:  # the job may have filled the folder, as with a download
        last_end = max(end for _, end in periods)
        return any(status.st_mtime > last_end for status in visible.values())
    if _digest(visible) == recorded["visible"]:
        return False
    first_start = min(start for start, _ in periods)
    statuses = {**visible, **_list_folders(path, visible)}
    return any(status.st_ctime > first_start for status in statuses.values())


def is_below(path: str, folders: Iterable[str]) -> bool:
    """Return whether an absolute path is one of some folders, or is inside one. Links are not followed."""
    return any(f"{path}/".startswith(os.path.join(folder, "")) for folder in folders)


def _is_unwatched(path: str, run_url: str) -> bool:
    if is_system_file(path) or not os.path.exists(path):
        return False
    if not os.path.isdir(path):
        return path.startswith(NODE_FOLDERS)
    if os.stat(path).st_mode & stat.S_ISVTX or holds_any(path, (".", run_url)):
        return False
    return path.startswith(NODE_FOLDERS) or not has_few_files(path)


def _has_changed(
    path: str,
    visible: _Statuses,
    hidden: _Statuses,
    recorded: DataDigests | None,
    periods: _Periods,
    end: float,
) -> bool:
    """Return whether a path's files differ from those that a job saw, which ended at the time ``end``."""
    files = {**visible, **hidden}
    if recorded is None:  # the path was missing or small when the job started, or no driver has recorded it
        folders = _list_folders(path, files)
        is_newer = any(status.st_mtime > end for status in {**files, **folders}.values())
        return is_newer and not _was_written(folders, periods)

    last_end = max(period_end for _, period_end in periods)
    is_cache = _was_written(hidden, periods) and all(
        status.st_mtime <= last_end for status in hidden.values()
    )
    if _digest(visible) == recorded["visible"] and (is_cache or _digest(hidden) == recorded["hidden"]):
        return False
    # A job that deletes files, or keeps their times as `mv` does, shows only in the times of status changes.
    last_change = max(status.st_ctime for status in {**files, **_list_folders(path, files)}.values())
    is_by_this_job = recorded["taken_at"] < last_change <= end
    return not (is_by_this_job or any(start < last_change <= period_end for start, period_end in periods))


def _list_files(path: str) -> tuple[_Statuses, _Statuses]:
    """Return the statuses of the visible and of the hidden files of a folder, or that of a single file."""
    if os.path.isfile(path):
        return {".": os.stat(path)}, {}
    files = list_folder(path).statuses
    visible = {name: status for name, status in files.items() if not is_hidden(name)}
    return visible, {name: status for name, status in files.items() if name not in visible}


def _list_folders(path: str, files: _Statuses) -> _Statuses:
    """Return the statuses of the folders that hold some files, from ``path`` down."""
    names = {str(parent) for name in files for parent in PurePath(name).parents}
    return {name: os.stat(os.path.join(path, name)) for name in names}


def _was_written(statuses: _Statuses, periods: _Periods) -> bool:
    return any(start < status.st_mtime <= end for start, end in periods for status in statuses.values())


def _digest(files: _Statuses) -> str:
    stamps = [(name, status.st_size, status.st_mtime_ns) for name, status in files.items()]
    return hashlib.sha256(ascii(stamps).encode()).hexdigest()
