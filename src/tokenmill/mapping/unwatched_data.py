"""Detect changes of the data that a command names, but of which its tasks record no versions.

Listing a large folder would delay every task, and a file below a folder such as /opt may differ from node to
node. So the command that would reuse a result compares the times of such data with those of the work.
"""

import os
import stat
from collections.abc import Iterable, Sequence
from pathlib import PurePath

from tokenmill.mapping.item_files import NODE_FOLDERS, holds_any, is_system_file
from tokenmill.storage.fingerprints import has_few_files, is_hidden, list_folder


def list_changed_paths(paths: Iterable[str], periods: Sequence[Sequence[float]], run_url: str) -> list[str]:
    """Return the unwatched inputs among some paths that have changed since a result was computed.

    ``periods`` has the Unix times at which each job with results began and ended. A path that was written
    during one of them is an output.
    """
    return [path for path in paths if _is_unwatched(path, run_url) and _has_changed(path, periods)]


def _is_unwatched(path: str, run_url: str) -> bool:
    if is_system_file(path) or not os.path.exists(path):
        return False
    if not os.path.isdir(path):
        return path.startswith(NODE_FOLDERS)
    if os.stat(path).st_mode & stat.S_ISVTX or holds_any(path, (".", run_url)):
        return False
    return path.startswith(NODE_FOLDERS) or not has_few_files(path)


def _has_changed(path: str, periods: Sequence[Sequence[float]]) -> bool:
    files = list_folder(path).statuses if os.path.isdir(path) else {}
    folders = {str(parent) for name in files for parent in PurePath(name).parents}
    places = {name: os.stat(os.path.join(path, name)) for name in folders}
    if os.path.isfile(path):
        places = {".": os.stat(path)}
    # A hidden lock or cache that the work has written does not make its input an output.
    visible = [status for name, status in {**files, **places}.items() if name == "." or not is_hidden(name)]
    if any(start < status.st_mtime <= end for start, end in periods for status in visible):
        return False
    # A file's status also changes by `chmod` or a new hard link. Its folder's shows a file that was moved in.
    times = [status.st_mtime for status in files.values()] + [status.st_ctime for status in places.values()]
    return max(times, default=0.0) > min(end for _, end in periods)
