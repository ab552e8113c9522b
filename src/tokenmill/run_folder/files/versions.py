"""Record which tokenmill code the driver runs, and check that a worker runs the same code.

Builds between two releases share a version number, so a digest of the source is compared too. A worker that
uses the driver's own installation skips the comparison, since a checkout may be edited while a run continues.
"""

import contextlib
import functools
import hashlib
import os
import sys
from collections.abc import Mapping
from typing import Any

import tokenmill
from tokenmill.errors import VersionError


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
    driver_digest = record.get("code_digest")
    if driver_digest is None or record["installation"] == installation_id() or driver_digest == code_digest():
        return
    raise VersionError(
        "this worker runs different tokenmill code than the driver",
        where=f"{job_url}, {sys.executable}",
        expected=f"tokenmill {record['tokenmill']} with digest {driver_digest}",
        got=f"digest {code_digest()}, in {os.path.dirname(tokenmill.__file__)}",
        fix="use the same tokenmill installation for submitting and for the workers; then tokenmill resume",
    )


def build_version_keys() -> dict[str, str]:
    """Return the fields of a job's record that identify the version and source of this driver."""
    return {
        "tokenmill": tokenmill.__version__,
        "code_digest": code_digest(),
        "installation": installation_id(),
    }
