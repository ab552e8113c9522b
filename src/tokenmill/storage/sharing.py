"""Set the permissions in a run folder: private by default, or shared with a Unix group.

A run's records, pickles and logs may hold a secret, such as a signed URL or the output of a script. So
``make_run_folder`` creates a run folder with mode 0700. The user may have made the folder, so it also
leaves a marker file, below which ``choose_mode`` and ``make_folders`` close everything to other accounts,
except the results of jobs. Those follow the umask.

A run folder is open to its group if the group may write to it, or may enter it and it has the setgid bit::

    mkdir RUN            0755    records 0600    results 0644
    mkdir -m 2750 RUN    2750    records 0640    results 0644

Files are replaced and never edited in place, so a colleague who continues a run needs to write to every
folder and to read every file. ``make_run_folder`` leaves a second marker in a folder that its group may write
to. Below that marker, ``make_folders`` and ``share_file`` grant those permissions whatever the umask is.
"""

import contextlib
import grp
import os
import pwd
import re
import shlex
import stat

from tokenmill.storage import lookup
from tokenmill.storage.names import JOB_YAML, OBJECTS, PICKLES, RECORD_JSON, RUN_JSON

_RUN_MARKER_FILE = ".private-records"
_MARKER_FILE = ".shared-with-group"
_FOLDER_BITS = stat.S_IRWXG | stat.S_ISGID
_CODE_RECORD_PATH = re.compile(
    rf"/({re.escape(RUN_JSON)}|{re.escape(RECORD_JSON)}|{re.escape(JOB_YAML)}|"
    rf"{PICKLES}/[^/]+|(data/results|progress/mapped)/.+\.bin|"
    r"(placement|telling|command)\.json|(code|code/site|container|sources)/[^/]+)$"
)
"""Matches the paths of a run's files that hold or name code to execute."""
_RESULT_PATH = re.compile(rf"jobs(/[^/]+(/(data|progress)(/.+)?)?)?|(latest|{OBJECTS})(/.+)?")
"""Matches a run's results and the folders that lead to them, relative to the run folder."""
_MAP_RESULT_PATH = re.compile(r"jobs/[^/]+/(data/results/.+\.bin|progress/mapped(/.+)?)")
"""Matches the results of a map, which are pickles with captured output."""
_CODE_COPY_PATH = re.compile(r"code/(?!site$)[^/]+|sources/.+")
"""Matches the copies of the user's modules, which ``executors.frozen`` gives the modes of the originals.

The folders around them are as private as the records.
"""
_runs_by_folder: dict[str, str] = {}
"""The run folder around each folder that this process has written to, to save lookups."""


def choose_mode(path: str) -> int:
    """Return the mode of a new file, before the umask is applied.

    A record that names code to execute is writable only by its owner. Colleagues can replace it but not edit
    it, so its owner is its author. ``executors.control.trust`` relies on this.
    """
    mode = 0o644 if _CODE_RECORD_PATH.search(path) else 0o666
    return mode & _find_allowed_bits(path)


def _find_allowed_bits(path: str) -> int:
    """Return the permission bits that a new file or folder may have, which are fewer in a run's records."""
    path = os.path.abspath(path)
    run = _find_run(os.path.dirname(path))
    if not run:
        return 0o777
    path_in_run = path[len(run) + 1 :]
    if _RESULT_PATH.fullmatch(path_in_run) and not _MAP_RESULT_PATH.fullmatch(path_in_run):
        return 0o777
    if _CODE_COPY_PATH.fullmatch(path_in_run):
        return 0o777
    return _find_private_bits(run)


def _find_private_bits(folder: str) -> int:
    """Return the permission bits for the owner, and also for the group if the folder is open to it."""
    try:
        mode = os.stat(folder).st_mode
    except FileNotFoundError:  # the folder was deleted
        return 0o700
    return 0o770 if _is_group_folder(mode) or _is_open_to_group(mode) else 0o700


def _find_run(folder: str) -> str:
    """Return the nearest run folder at or above an absolute path, or "" if there is none."""
    if folder in _runs_by_folder:
        return _runs_by_folder[folder]
    parent = os.path.dirname(folder)
    if parent == folder:
        return ""
    run = folder if os.path.lexists(os.path.join(folder, _RUN_MARKER_FILE)) else _find_run(parent)
    if run:  # any other folder may still become a run
        _runs_by_folder[folder] = run
    return run


def _is_group_folder(mode: int) -> bool:
    """Return whether a folder was set up for its group, with the setgid bit. No umask gives that bit."""
    return bool(mode & stat.S_ISGID and mode & stat.S_IXGRP)


def _is_open_to_group(mode: int) -> bool:
    """Return whether a folder's mode lets group members replace each other's files.

    They cannot if the sticky bit is set, as on /tmp.
    """
    return bool(mode & stat.S_IWGRP) and not mode & stat.S_ISVTX


def _make_private_folder(folder: str) -> None:
    """Create a missing folder with mode 0700, unless its parent was set up for a group."""
    folder = os.path.abspath(folder)
    parent = os.path.dirname(folder)
    make_folders(parent)
    if not _is_group_folder(os.stat(parent).st_mode) and not _is_shared(parent):
        with contextlib.suppress(FileExistsError):
            os.mkdir(folder, 0o700)
    make_folders(folder)


def make_private_file(path: str | os.PathLike[str]) -> None:
    """Give a pickle or log that another library writes the mode of a run's records.

    The file's own folder takes the place of the run folder. Both are created if they are missing.
    """
    folder = os.path.dirname(os.path.abspath(path))
    _make_private_folder(folder)
    allowed_bits = _find_private_bits(folder)
    os.close(os.open(path, os.O_RDONLY | os.O_CREAT, 0o666 & allowed_bits))
    with contextlib.suppress(OSError):  # only the owner may chmod, and not on every file system
        os.chmod(path, os.stat(path).st_mode & allowed_bits)


def make_run_folder(folder: str) -> None:
    """Create a private run folder and mark it as one. Also mark it as shared if its group may write to it.

    New files in a shared folder inherit its group, through the setgid bit.
    """
    _make_private_folder(folder)
    _mark(folder, _RUN_MARKER_FILE)
    mode = os.stat(folder).st_mode
    if not _is_open_to_group(mode) or lookup.exists(os.path.join(folder, _MARKER_FILE)):
        return
    with contextlib.suppress(OSError):  # only the owner may chmod, and not on every file system
        os.chmod(folder, stat.S_IMODE(mode) | stat.S_ISGID)
    _mark(folder, _MARKER_FILE)


def _mark(folder: str, name: str) -> None:
    """Create an empty marker file in a folder, unless it exists."""
    with contextlib.suppress(FileExistsError):
        os.close(os.open(os.path.join(folder, name), os.O_RDONLY | os.O_CREAT | os.O_EXCL, 0o644))


def is_shared_with_team(folder: str) -> bool:
    """Return whether users other than the owner may write to a folder through its group.

    Group write permission is not enough: with umask 002, the group may be the owner's private group.
    """
    try:
        status = os.stat(folder)
    except OSError:
        return False
    if not _is_open_to_group(status.st_mode):
        return False
    try:
        group = grp.getgrgid(status.st_gid)
    except KeyError:
        return True
    is_private_group = {group.gr_name, *group.gr_mem} == {user_name(status.st_uid)}
    return not is_private_group


def _is_shared(folder: str) -> bool:
    """Return whether a folder is marked as shared, or is below a marked folder.

    The search upwards stops at the first folder that is not open to its group.
    """
    folder = os.path.abspath(folder)
    while _is_open_to_group(os.stat(folder).st_mode) and folder != "/":
        if lookup.exists(os.path.join(folder, _MARKER_FILE)):
            return True
        folder = os.path.dirname(folder)
    return False


def make_folders(folder: str) -> None:
    """Create a folder and its missing parents, open to the group if they are in a shared folder."""
    if lookup.exists(folder or "."):
        return
    parent = os.path.dirname(folder.rstrip("/")) or "."
    make_folders(parent)
    is_shared = _is_shared(parent)
    try:
        os.mkdir(folder, _find_allowed_bits(folder))
    except FileExistsError:  # another task was first, and may not have changed the mode yet
        lookup.refresh(folder)
    if is_shared:
        with contextlib.suppress(OSError):  # not its owner, not in the group, or no chown on this file system
            os.chown(folder, -1, os.stat(parent).st_gid)
        with contextlib.suppress(OSError):
            os.chmod(folder, stat.S_IMODE(os.stat(folder).st_mode) | _FOLDER_BITS)


def share_file(descriptor: int, path: str) -> None:
    """Let the group read a new file, if it is in a shared folder."""
    mode = os.fstat(descriptor).st_mode
    if not mode & stat.S_IRGRP:
        with contextlib.suppress(OSError):  # the owner can still use the file
            if _is_shared(os.path.dirname(path)):
                os.fchmod(descriptor, stat.S_IMODE(mode) | stat.S_IRGRP)


def user_name(uid: int) -> str:
    """Return the user name for a uid, or the uid as text if this host does not know the user."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def missing_permission(path: str) -> str:
    """Explain that another user's folder denies access to a path, and how its owner can fix that.

    Returns "" if the nearest existing folder above the path is accessible, or belongs to this user or root.
    """
    folder = os.path.dirname(os.path.abspath(path))
    while not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    info = os.stat(folder)
    if info.st_uid in (0, os.getuid()) or os.access(folder, os.R_OK | os.W_OK | os.X_OK):
        return ""
    try:
        group = grp.getgrgid(info.st_gid).gr_name
    except KeyError:
        group = str(info.st_gid)
    quoted = shlex.quote(folder)
    return (
        f"{folder} is {stat.filemode(info.st_mode)} with group {group}; {user_name(info.st_uid)} can open "
        f"it to that group with chmod -R g+rX {quoted} && find {quoted} -type d -exec chmod g+w {{}} +, "
        "or the same for the whole run folder. The group can then change the code that the run executes, "
        "and read its api_key and private modules"
    )
