"""The checksums of what a run has published, by which it knows its data set in another folder.

jobs/JOB/removed/published.json    the removals that the job has seen, and the checksums of its former outputs
"""

import contextlib
import os
from collections.abc import Iterable

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []

STATE = "removed/published.json"
FILE_LIST = "folder/files.json"
"""The output in which a job lists the files that it has copied, if it does not commit the card."""
_DAMAGE = (TokenmillError, OSError, LookupError, TypeError, ValueError)


def read_state(folder: JobFolder) -> dict[str, list[str]]:
    """Return the ``removals`` that a job has seen, and the checksums of its former ``outputs``."""
    url = folder.at(STATE)
    return dict(storage.read_json(url)) if storage.exists(url) else {"removals": [], "outputs": []}


def read_digests(folder: JobFolder) -> set[str]:
    """Return the SHA-256 of each file that a job has made or published, also before a removal."""
    digests = set(read_state(folder)["outputs"])
    outputs = [output for commit in folder.commits() for output in commit["outputs"]]
    for output in outputs:
        digests.add(output["sha256"])
        if output["name"] == FILE_LIST:
            with contextlib.suppress(*_DAMAGE):  # the job can publish again without its list
                files = storage.read_json(folder.at(output["path"]))["files"]
                digests.update(file["sha256"] for file in files)
    return digests


def list_samples(destination: str) -> list[str]:
    """Return the card of a local data set and the smallest file of each split, as far as they exist."""
    card = storage.join(destination, "README.md")
    data = storage.join(destination, "data")
    files = storage.list_files(data) if storage.exists(data) else []
    smallest: dict[str, str] = {}
    for file in sorted(files, key=lambda file: file.num_bytes):
        if file.url.endswith(".parquet"):
            smallest.setdefault(os.path.basename(file.url).partition("-")[0], file.url)
    return [url for url in (card, *smallest.values()) if storage.exists(url)]


def is_published_by(folders: Iterable[JobFolder], destination: str) -> bool:
    """Return whether a local data set has a card or a file of some jobs. A damaged record proves nothing."""
    digests: set[str] = set()
    for folder in folders:
        with contextlib.suppress(*_DAMAGE):
            if folder.job.kind.role in ("dataset", "publication"):
                digests |= read_digests(folder)
    with contextlib.suppress(*_DAMAGE):
        return any(storage.sha256_of(url) in digests for url in list_samples(destination))
    return False
