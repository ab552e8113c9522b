"""Temporary folders for files that a library may still use when the folder is removed."""

import logging
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_MAX_REMOVAL_ATTEMPTS = 5


@contextmanager
def temporary_folder(prefix: str, parent: str | None = None) -> Iterator[Path]:
    """Yield an empty, private folder, and remove it afterwards.

    The removal can fail if a thread creates a file meanwhile, or on NFS while a file is memory-mapped. This
    function then logs a warning. ``TemporaryDirectory`` would raise an error, which would replace the
    caller's result or the caller's own exception.
    """
    folder = Path(tempfile.mkdtemp(prefix=prefix, dir=parent)).absolute()
    try:
        yield folder
    finally:
        for _ in range(_MAX_REMOVAL_ATTEMPTS):
            shutil.rmtree(folder, ignore_errors=True)
            if not os.path.exists(folder):
                break
        else:
            logging.getLogger(__name__).warning("a temporary folder could not be removed; delete %s", folder)
