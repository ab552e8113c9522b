"""Record which tokenmill code the driver runs, and check that a worker runs the same code.

Builds between two releases share a version number, so a digest of the source is compared too. A worker that
uses the driver's own installation skips the comparison, since a checkout may be edited while a run continues.

Releases up to 0.4 all report the version 0.1.0, and their workers refuse a job record with another version.
Their tasks may still be queued when a later driver rewrites the record. So in a run with such code, the key
``tokenmill`` stays 0.1.0, and the key ``driver_version`` has the real version.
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

_UNNUMBERED = "0.1.0"
"""The version that all releases up to 0.4 report."""


@functools.cache
def code_digest() -> str:
    """Return the cached digest of tokenmill's source, which tells apart builds of the same version."""
    return read_code_digest()


def read_code_digest() -> str:
    """Return the digest of the source as it is on the disk now."""
    package = os.path.dirname(tokenmill.__file__)
    paths: list[str] = []
    for folder, subfolders, names in os.walk(package):
        # Skip the configs and site files. They are data, and installations store them in different ways.
        skipped = ("__pycache__", "configs", "slurm") if folder == package else ("__pycache__",)
        subfolders[:] = [name for name in subfolders if name not in skipped and not name.startswith(".")]
        paths += [f"{folder}/{name}" for name in names if name.endswith(".py") and not name.startswith(".")]
    digest = hashlib.sha256()
    for path in sorted(paths):
        # Git or an editor may be replacing the file.
        with contextlib.suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
            digest.update(os.fsencode(path[len(package) + 1 :]) + b"\0" + file.read() + b"\0")
    return digest.hexdigest()[:12]


def installation_id() -> str:
    """Return an id of the folder in which tokenmill is installed, equal on all nodes that share it.

    The id includes the inode, to distinguish copies that nodes hold under the same path.
    """
    package = os.path.realpath(os.path.dirname(tokenmill.__file__))
    return hashlib.sha256(os.fsencode(f"{package} {os.stat(package).st_ino}")).hexdigest()[:12]


def check_code(record: Mapping[str, Any], job_url: str) -> None:
    """Raise ``VersionError`` if this worker's installation and source both differ from the driver's."""
    driver_digest = record.get("code_digest")  # earlier releases record none
    if driver_digest is None or record["installation"] == installation_id() or driver_digest == code_digest():
        return
    raise VersionError(
        "this worker runs different tokenmill code than the driver",
        where=f"{job_url}, {sys.executable}",
        expected=f"tokenmill {read_driver_version(record)} with digest {driver_digest}",
        got=f"digest {code_digest()}, in {os.path.dirname(tokenmill.__file__)}",
        fix="use the same tokenmill installation for submitting and for the workers; then tokenmill resume",
    )


def build_version_keys(run_url: str) -> dict[str, str]:
    """Return the fields of a job's record that identify the version and source of this driver."""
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
    """Return whether a frozen code archive is of a release that reports the version 0.1.0."""
    try:
        with zipfile.ZipFile(path) as archive:
            source = archive.read("tokenmill/__init__.py")
    except (OSError, KeyError, zipfile.BadZipFile, zlib.error):  # a task that needs the archive reports it
        return False
    return f'__version__ = "{_UNNUMBERED}"'.encode() in source
