"""Detect changes of the data that a command names, but of which its tasks record no versions.

Listing a large folder would delay every task, and a file below a folder such as /opt may differ from node to
node. So the command that would reuse a result compares the times of such data with those of the work.
"""

import os
import stat
from collections.abc import Iterable, Sequence

from tokenmill.mapping.item_files import NODE_FOLDERS, holds_any, is_system_file
from tokenmill.storage.fingerprints import has_few_files, list_folder

__all__: list[str] = []


def list_changed_paths(paths: Iterable[str], periods: Sequence[Sequence[float]], run_url: str) -> list[str]:
    """Return the unwatched inputs among some paths that have changed since a result was computed.

    ``periods`` has the Unix times at which each job with results began and ended. A path that was written
    during one of them is an output.
    """
    changed = []
    for path in paths:
        statuses = _read_statuses(path) if _is_unwatched(path, run_url) else []
        is_output = any(start < status.st_mtime <= end for start, end in periods for status in statuses)
        first_end = min(end for _, end in periods)
        if not is_output and any(status.st_ctime > first_end for status in statuses):
            changed.append(path)
    return changed


def _is_unwatched(path: str, run_url: str) -> bool:
    if is_system_file(path) or not os.path.exists(path):
        return False
    if not os.path.isdir(path):
        return path.startswith(NODE_FOLDERS)
    if os.stat(path).st_mode & stat.S_ISVTX or holds_any(path, (".", run_url)):
        return False
    return path.startswith(NODE_FOLDERS) or not has_few_files(path)


def _read_statuses(path: str) -> list[os.stat_result]:
    """Return the status of a file, or those of a folder's files and of the folders that hold them."""
    if not os.path.isdir(path):
        return [os.stat(path)]
    files = list_folder(path).statuses
    folders = {os.path.join(path, os.path.dirname(name)) for name in files}
    return [*files.values(), *map(os.stat, folders)]
