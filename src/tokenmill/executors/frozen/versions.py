"""The version in a job's record, for a run whose tasks may have frozen code of several releases.

Up to release 0.4, every tokenmill calls itself 0.1.0, and its workers refuse a record with another version.
Their tasks may be queued when a later driver rewrites the record. So in a run with such code the key that
they read keeps their version, and another key has the driver's.
"""

import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tokenmill
from tokenmill import storage

__all__: list[str] = []

_UNNUMBERED = "0.1.0"


def build_version_keys(run_url: str) -> dict[str, str]:
    """Return the keys of a job's record that name the version of this driver."""
    if run_url and storage.is_local(run_url):
        archives = storage.local_path(run_url).glob("code/tokenmill-*.zip")
        if any(map(_is_unnumbered, archives)):
            return {"tokenmill": _UNNUMBERED, "driver_version": tokenmill.__version__}
    return {"tokenmill": tokenmill.__version__}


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
