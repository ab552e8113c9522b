"""The code that a job's record names, and the check that a worker runs the same.

Builds between two releases share a version, so a digest of the source is compared too. A worker from the
driver's own installation is spared that: a checkout may be edited while a run continues.

Up to release 0.4, every tokenmill calls itself 0.1.0, and its workers refuse a record with another version.
Their tasks may be queued when a later driver rewrites the record. So in a run with such code the key that
they read keeps their version, and another key has the driver's.
"""

import contextlib
import functools
import hashlib
import os
import sys
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tokenmill
from tokenmill import storage
from tokenmill.errors import VersionError

__all__ = ["code_digest"]

_UNNUMBERED = "0.1.0"


@functools.cache
def code_digest() -> str:
    """Digest of the source of this tokenmill; builds between two releases share a version number."""
    return read_code_digest()


def read_code_digest() -> str:
    """Return the digest of the source as it is on the disk now."""
    package = os.path.dirname(tokenmill.__file__)
    paths: list[str] = []
    for folder, folders, names in os.walk(package):
        # Configs and sites are values, which installations hold in different ways.
        skipped = ("__pycache__", "configs", "slurm") if folder == package else ("__pycache__",)
        folders[:] = [name for name in folders if name not in skipped and not name.startswith(".")]
        paths += [f"{folder}/{name}" for name in names if name.endswith(".py") and not name.startswith(".")]
    digest = hashlib.sha256()
    for path in sorted(paths):
        # Git or an editor may be replacing the file.
        with contextlib.suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
            digest.update(os.fsencode(path[len(package) + 1 :]) + b"\0" + file.read() + b"\0")
    return digest.hexdigest()[:12]


def installation_id() -> str:
    """Return a name of the folder of this tokenmill, which all nodes that share the folder agree on.

    The inode distinguishes the copies that nodes hold under one path.
    """
    package = os.path.realpath(os.path.dirname(tokenmill.__file__))
    return hashlib.sha256(os.fsencode(f"{package} {os.stat(package).st_ino}")).hexdigest()[:12]


def check_code(record: Mapping[str, Any], job_url: str) -> None:
    """Raise ``VersionError`` if this is another installation than the driver's, with other source."""
    wanted = record.get("code_digest")  # earlier releases record none
    if wanted is None or record["installation"] == installation_id() or wanted == code_digest():
        return
    raise VersionError(
        "this worker has other code than the driver",
        where=f"{job_url}, {sys.executable}",
        expected=f"tokenmill {read_driver_version(record)} with digest {wanted}",
        got=f"digest {code_digest()}, in {os.path.dirname(tokenmill.__file__)}",
        fix="install one tokenmill for submission and workers; then tokenmill resume",
    )


def build_version_keys(run_url: str) -> dict[str, str]:
    """Return the keys of a job's record that name the code of this driver."""
    keys = {
        "tokenmill": tokenmill.__version__,
        "code_digest": code_digest(),
        "installation": installation_id(),
    }
    if run_url and storage.is_local(run_url):
        archives = storage.local_path(run_url).glob("code/tokenmill-*.zip")
        if any(map(_is_unnumbered, archives)):
            return keys | {"tokenmill": _UNNUMBERED, "driver_version": tokenmill.__version__}
    return keys


def read_driver_version(record: Mapping[str, Any]) -> str:
    """Return the version of the driver that wrote a job's record."""
    return str(record.get("driver_version", record["tokenmill"]))


def _is_unnumbered(path: Path) -> bool:
    try:
        with zipfile.ZipFile(path) as archive:
            source = archive.read("tokenmill/__init__.py")
    except (OSError, KeyError, zipfile.BadZipFile, zlib.error):  # a task that needs the archive reports it
        return False
    return f'__version__ = "{_UNNUMBERED}"'.encode() in source
