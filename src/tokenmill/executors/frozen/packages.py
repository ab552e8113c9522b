"""Warn when installed packages have changed since a run's code was frozen.

A snapshot does not contain installed packages, but it records their versions. Drivers and tasks call
``check_packages`` at startup to compare those versions with their own environment.
"""

import json
import logging
import os
import re
import sys
import zipimport
from collections.abc import Mapping
from typing import Literal

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.frozen.loader import is_snapshot
from tokenmill.run_folder.files.events import Event, record_event

PACKAGES = "packages.json"
"""File in a snapshot with the package versions for each role.

The value is null for a role that uses a different Python than the submitter.
"""
Role = Literal["submitter", "driver", "task"]
_METADATA = re.compile(r"([^-]+)-([^-]+?)(-py.*)?\.(dist|egg)-info")
"""Matches the name of a package's metadata folder, and captures the package's name and version."""
_MAX_SHOWN = 5
_log = logging.getLogger("tokenmill.worker")


def installed_versions() -> dict[str, str]:
    """Return the versions of Python and of its packages, from the names of their metadata folders.

    This lists the folders that every import lists too, and opens no file.
    """
    versions = {"python": sys.version.split()[0]}
    for folder in sys.path:
        try:
            names = [] if is_snapshot(folder) else sorted(os.listdir(folder or "."))
        except OSError:
            continue
        for match in filter(None, map(_METADATA.fullmatch, names)):
            package = re.sub(r"[_.]+", "-", match[1]).lower()
            versions.setdefault(package, match[2])  # the first folder on the path wins, as in an import
    versions.pop("tokenmill", None)
    return versions


def _recorded_versions(snapshot: str, role: Role, found: Mapping[str, str]) -> Mapping[str, str]:
    """Return the versions recorded for a role. If there are none yet, record and return ``found``."""
    recorded = json.loads(zipimport.zipimporter(snapshot).get_data(PACKAGES))[role]
    if recorded is not None:
        return dict(recorded)
    url = f"{snapshot.removesuffix('.zip')}.{role}.json"
    if storage.exists(url):
        return dict(storage.read_json(url))
    storage.publish_once(url, storage.dump_json(found, indent=1))
    return found


def check_packages(snapshot: str, role: Role) -> None:
    """Warn, and record one event for the run, if package versions differ from the recorded versions.

    Args:
        snapshot: path of the snapshot.
        role: the role of this process. In a container or a site's own Python, the first process of each role
            records the versions.
    """
    found = installed_versions()
    try:
        recorded = _recorded_versions(snapshot, role, found)
    except (TokenmillError, OSError, zipimport.ZipImportError) as error:  # no reason to end a task
        _log.warning("cannot compare the installed package versions with those of %s: %s", snapshot, error)
        return
    changes = [
        f"{name} was {version}, is {found[name]}"
        for name, version in sorted(recorded.items())
        if found.get(name, version) != version
    ]
    if not changes:
        return
    more = f", and {len(changes) - _MAX_SHOWN} more" if len(changes) > _MAX_SHOWN else ""
    shown = "; ".join(changes[:_MAX_SHOWN]) + more
    text = (
        f"installed packages have changed since the code was frozen ({shown}): "
        "tasks that start from now on use the new versions"
    )
    _log.warning("%s", text)
    event = Event(kind="code_changed", text=text, key="\n".join(changes), details={"packages": changes})
    run_url = os.path.dirname(os.path.dirname(snapshot))  # the snapshot is in <run>/code/
    record_event(run_url, event)
