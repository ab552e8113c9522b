"""Detect Git LFS pointer files, to give a clear error instead of a parsing failure.

A repository that was cloned without Git LFS has these small text files in place of its large files. The
loaders of models and tokenizers check for them.

Source: git-lfs, ``docs/spec.md``.
"""

import os
import shlex
from pathlib import Path

from tokenmill.errors import FormatError

_SIGNATURE = b"version https://git-lfs.github.com/spec/"


def refuse_pointer(data: bytes, where: str) -> None:
    """Raise ``FormatError`` if ``data``, the start of the file ``where``, is a Git LFS pointer."""
    if data.startswith(_SIGNATURE):
        folder = shlex.quote(os.path.dirname(where) or ".")
        raise FormatError(
            "the file is only a git-lfs pointer",
            where=where,
            expected="the file's content",
            got="a few lines of text, which git clone writes if git-lfs is not installed",
            fix=f"install git-lfs, then: cd {folder} && git lfs install && git lfs pull",
        )


def refuse_pointer_file(path: Path | str, where: str) -> None:
    """Raise ``FormatError`` if a local file is a Git LFS pointer."""
    with Path(path).open("rb") as file:
        refuse_pointer(file.read(len(_SIGNATURE)), where)
