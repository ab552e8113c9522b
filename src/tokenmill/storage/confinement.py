"""Confine the reads of a process, such as ``tokenmill ui``, to the folders that it was given.

A run's records name further files, and a folder can hold links. Without confinement, a record or a link that
a colleague has made could make the process show its own user's private files.
"""

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import IO, Any

from tokenmill.base import system
from tokenmill.errors import InputError

_roots: list[str] = []
"""The allowed real paths and URLs, each with a trailing slash. They apply to all threads."""


class OutsideError(InputError):
    """A file is outside the folders to which this process is confined."""

    def __init__(self, url: str) -> None:
        super().__init__(
            "a file is outside the folders that are served",
            where=url,
            expected=f"a file below {', '.join(_roots)}",
            fix="serve its folder too: tokenmill ui FOLDER OTHER-FOLDER",
        )


@contextlib.contextmanager
def confined_to(folders: Sequence[str]) -> Iterator[None]:
    """Let ``storage`` read only below these folders during the block.

    Meanwhile, ``storage`` also creates no helper files in order to read.
    """
    resolved = [_resolve(folder) for folder in folders]
    spellings = dict.fromkeys([*resolved, *map(system.spell_as_stored, resolved)])
    _roots[:] = [folder.rstrip("/") + "/" for folder in spellings]
    try:
        yield
    finally:
        _roots.clear()


def is_confined() -> bool:
    """Return whether the process is inside a ``confined_to`` block."""
    return bool(_roots)


def is_inside(url: str) -> bool:
    """Return whether a path or URL may be read, after resolving its links."""
    if not _roots:
        return True
    resolved = _resolve(url) + "/"
    return resolved.startswith(tuple(_roots)) and "/../" not in resolved


def check_url(url: str) -> None:
    """Raise ``OutsideError`` unless a path or URL may be read."""
    if not is_inside(url):
        raise OutsideError(url)


def check_opened(file: IO[Any]) -> None:
    """Check that an opened local file may be read. If not, close it and raise ``OutsideError``.

    The kernel reports which file it has opened, so swapping a link meanwhile has no effect.
    """
    if not _roots:
        return
    path = system.find_opened_path(file.fileno()) or os.path.realpath(file.name)
    if not path.startswith(tuple(_roots)):
        file.close()
        raise OutsideError(str(file.name))


def _resolve(url: str) -> str:
    """Return the real path of a local file, and any other URL unchanged."""
    path = url.removeprefix("file://")
    return path if "://" in path else os.path.realpath(path)
