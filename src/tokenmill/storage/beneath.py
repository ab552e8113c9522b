"""Open a folder below a trusted root without following symbolic links on the way.

``run_folder.files.removal`` uses this, so that a link in a run folder cannot make it delete files elsewhere.
Each folder is opened from the descriptor of its parent, so swapping in a link meanwhile has no effect.

A user can approve a link by listing its path in a file ``.linked-from`` in the link's target folder. Someone
who links to another user's folder cannot also write that file.
"""

import contextlib
import os
import shlex
import stat
from collections.abc import Iterator, Sequence

from tokenmill.base import system
from tokenmill.errors import StorageError
from tokenmill.storage.sharing import choose_mode

MARK = ".linked-from"
_MAX_MARK_BYTES = 1 << 20
_LOOKUP = system.LOOKUP_FLAG | os.O_DIRECTORY


class LinkError(StorageError):
    """A path leads through a symbolic link that is not listed in its target's ``.linked-from``."""

    def __init__(self, link: str) -> None:
        target = os.path.realpath(link)
        command = f"echo {shlex.quote(os.path.abspath(link))} >> {shlex.quote(os.path.join(target, MARK))}"
        super().__init__(
            "a folder of the run is a symbolic link, and tokenmill does not remove files through it",
            where=link,
            got=f"a link to {target}",
            fix=f"if you moved the folder there yourself, allow removal with: {command}",
        )


@contextlib.contextmanager
def open_beneath(root: str, names: Sequence[str]) -> Iterator[int]:
    """Open the folder ``root/names[0]/names[1]/...``, and yield its file descriptor.

    The path ``root`` itself may contain links.

    Raises:
        LinkError: one of the names is a link that its target does not approve.
        OSError: a folder is missing, or is not a folder.
    """
    descriptor = os.open(root, _LOOKUP)
    try:
        path = root
        for name in names:
            path = f"{path}/{name}"
            parent = descriptor
            descriptor = _open_child(parent, name, path)
            os.close(parent)
        yield descriptor
    finally:
        os.close(descriptor)


def _open_child(parent: int, name: str, path: str) -> int:
    """Open the subfolder ``name`` of an open folder. A link is followed only if its target approves it."""
    try:
        return os.open(name, _LOOKUP | os.O_NOFOLLOW, dir_fd=parent)
    except OSError:
        if not stat.S_ISLNK(os.lstat(name, dir_fd=parent).st_mode):
            raise
    target = os.open(name, _LOOKUP, dir_fd=parent)
    for approved_link in _read_mark(target):
        folder, link_name = os.path.split(approved_link)
        # A line may be the path of a run that is gone, or no path at all.
        with contextlib.suppress(OSError, ValueError):
            if link_name == name and os.path.samestat(os.stat(folder), os.fstat(parent)):
                return target
    os.close(target)
    raise LinkError(path)


def _read_mark(folder: int) -> list[str]:
    """Return the link paths in a folder's ``.linked-from``, if the folder's owner or this user wrote it."""
    try:
        with open(os.open(MARK, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder), "rb") as file:
            if os.fstat(file.fileno()).st_uid not in (os.getuid(), os.fstat(folder).st_uid):
                return []
            text = os.fsdecode(file.read(_MAX_MARK_BYTES) or b"")
    except OSError:
        return []
    return [line.strip().rstrip("/") for line in text.removeprefix("\ufeff").splitlines()]


def open_unless_link(path: str, flags: int) -> int:
    """Open a file, but fail if it is a symbolic link. Pass this as ``opener`` to ``open``.

    It is meant for files such as logs, which are written in place rather than replaced.
    """
    return os.open(path, flags | os.O_NOFOLLOW, choose_mode(os.fspath(path)))
