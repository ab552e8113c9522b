"""Permissions in a folder that a group shares.

Files are replaced and never changed, so a colleague needs to write to every folder and to read every file.
Below a folder that ``share`` has marked, new ones allow that whatever the umask. Elsewhere the umask holds.
"""

import contextlib
import grp
import os
import pwd
import re
import shlex
import stat

from tokenmill.storage import lookup
from tokenmill.storage.names import JOB_YAML, PICKLES, RECORD_JSON, RUN_JSON

__all__ = ["make_folders", "missing_permission", "share", "share_file", "user_name"]

_MARK = ".shared-with-group"
_FOLDER_BITS = stat.S_IRWXG | stat.S_ISGID
_NAMES_CODE = re.compile(
    rf"/({re.escape(RUN_JSON)}|{re.escape(RECORD_JSON)}|{re.escape(JOB_YAML)}|"
    rf"{PICKLES}/[^/]+|(data/results|progress/mapped)/.+\.bin|"
    r"(placement|telling|command)\.json|(code|code/site|container|sources)/[^/]+)$"
)


def choose_mode(path: str) -> int:
    """Return the mode of a new file, before the umask.

    A record that names code can only be replaced, so that its owner is its author; see ``control.trust``.
    """
    return 0o644 if _NAMES_CODE.search(path) else 0o666


def _is_open_to_group(mode: int) -> bool:
    """With the sticky bit, as on /tmp, users cannot replace each other's files."""
    return bool(mode & stat.S_IWGRP) and not mode & stat.S_ISVTX


def share(folder: str) -> None:
    """Mark a folder if its group may write to it, and let new files inherit that group."""
    make_folders(folder)
    mode = os.stat(folder).st_mode
    if not _is_open_to_group(mode) or lookup.exists(os.path.join(folder, _MARK)):
        return
    with contextlib.suppress(OSError):  # only its owner may, and not on every file system
        os.chmod(folder, stat.S_IMODE(mode) | stat.S_ISGID)
    os.close(os.open(os.path.join(folder, _MARK), os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666))


def is_shared_with_team(folder: str) -> bool:
    """Return whether colleagues may write to a folder. With umask 002, its group may hold only its owner."""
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
    return {group.gr_name, *group.gr_mem} != {user_name(status.st_uid)}


def _is_shared(folder: str) -> bool:
    folder = os.path.abspath(folder)
    while _is_open_to_group(os.stat(folder).st_mode) and folder != "/":
        if lookup.exists(os.path.join(folder, _MARK)):
            return True
        folder = os.path.dirname(folder)
    return False


def make_folders(folder: str) -> None:
    """Make a folder and those above it, unless they exist."""
    if lookup.exists(folder or "."):
        return
    parent = os.path.dirname(folder.rstrip("/")) or "."
    make_folders(parent)
    is_shared = _is_shared(parent)
    try:
        os.mkdir(folder)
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
        with contextlib.suppress(OSError):  # the file serves its owner all the same
            if _is_shared(os.path.dirname(path)):
                os.fchmod(descriptor, stat.S_IMODE(mode) | stat.S_IRGRP)


def user_name(uid: int) -> str:
    """Name of an account; its number if this host knows no name."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def missing_permission(path: str) -> str:
    """Description of another user's folder that denies access to a path, with the remedy; else empty."""
    folder = os.path.dirname(os.path.abspath(path))
    while not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    found = os.stat(folder)
    if found.st_uid in (0, os.getuid()) or os.access(folder, os.R_OK | os.W_OK | os.X_OK):
        return ""
    try:
        group = grp.getgrgid(found.st_gid).gr_name
    except KeyError:
        group = str(found.st_gid)
    quoted = shlex.quote(folder)
    return (
        f"{folder} is {stat.filemode(found.st_mode)} with group {group}; {user_name(found.st_uid)} can open "
        f"it to that group with chmod -R g+rX {quoted} && find {quoted} -type d -exec chmod g+w {{}} +, "
        "or the same for the whole run folder. The group can then change the code that the run executes, "
        "and read its api_key and private modules"
    )
