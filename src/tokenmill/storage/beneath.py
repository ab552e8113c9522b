"""Access to a folder beneath another one, without following the links in between.

Each folder is opened from the descriptor of its parent, so a link that is swapped in meanwhile makes no
difference. A link is followed only if its target names it in a file ``.linked-from``. One who makes a link
to another user's folder cannot also write that file.
"""

import contextlib
import os
import shlex
import stat
from collections.abc import Iterator, Sequence

from tokenmill.base import system
from tokenmill.errors import StorageError

__all__: list[str] = []

MARK = ".linked-from"
_MAX_MARK_BYTES = 1 << 20
_LOOKUP = system.LOOKUP_FLAG | os.O_DIRECTORY


class LinkError(StorageError):
    """A path leads through a link that its target does not name."""

    def __init__(self, link: str) -> None:
        target = os.path.realpath(link)
        command = f"echo {shlex.quote(os.path.abspath(link))} >> {shlex.quote(os.path.join(target, MARK))}"
        super().__init__(
            "a folder of the run is a link, behind which nothing is removed",
            where=link,
            got=f"a link to {target}",
            fix=f"if you have moved this folder there: {command}",
        )


@contextlib.contextmanager
def open_beneath(root: str, names: Sequence[str]) -> Iterator[int]:
    """Yield a descriptor of the folder that ``names`` lead to; the path ``root`` itself may have links.

    Raises:
        LinkError: one of the names is a link that its target does not name.
        OSError: a folder is missing, or is no folder.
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
    try:
        return os.open(name, _LOOKUP | os.O_NOFOLLOW, dir_fd=parent)
    except OSError:
        if not stat.S_ISLNK(os.lstat(name, dir_fd=parent).st_mode):
            raise
    target = os.open(name, _LOOKUP, dir_fd=parent)
    for link in _read_mark(target):
        folder, own_name = os.path.split(link)
        with contextlib.suppress(OSError, ValueError):  # the line is of a run that is gone, or is no path
            if own_name == name and os.path.samestat(os.stat(folder), os.fstat(parent)):
                return target
    os.close(target)
    raise LinkError(path)


def _read_mark(folder: int) -> list[str]:
    """Return the links that a folder names, if its owner or this user has written them."""
    try:
        with open(os.open(MARK, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder), "rb") as file:
            if os.fstat(file.fileno()).st_uid not in (os.getuid(), os.fstat(folder).st_uid):
                return []
            text = os.fsdecode(file.read(_MAX_MARK_BYTES) or b"")
    except OSError:
        return []
    return [line.strip().rstrip("/") for line in text.removeprefix("\ufeff").splitlines()]


def open_unless_link(path: str, flags: int) -> int:
    """An ``opener`` for logs, which are the only files that are written in place and not replaced."""
    return os.open(path, flags | os.O_NOFOLLOW, 0o666)
