"""Pointers of Git LFS, which a clone without that extension has in place of a repository's large files.

Source: git-lfs, ``docs/spec.md``.
"""

import os
import shlex
from pathlib import Path

from tokenmill.errors import FormatError

__all__ = ["refuse_pointer", "refuse_pointer_file"]

_SIGNATURE = b"version https://git-lfs.github.com/spec/"


def refuse_pointer(data: bytes, where: str) -> None:
    """Raise ``FormatError`` if the content of the file ``where`` begins as a pointer does."""
    if data.startswith(_SIGNATURE):
        folder = shlex.quote(os.path.dirname(where) or ".")
        raise FormatError(
            "the file is only a pointer of git-lfs",
            where=where,
            expected="the file's content",
            got="a few lines of text, as git clone leaves them without git-lfs",
            fix=f"install git-lfs, then: cd {folder} && git lfs install && git lfs pull",
        )


def refuse_pointer_file(path: Path | str, where: str) -> None:
    """Raise ``FormatError`` if a local file is a pointer."""
    with Path(path).open("rb") as file:
        refuse_pointer(file.read(len(_SIGNATURE)), where)
