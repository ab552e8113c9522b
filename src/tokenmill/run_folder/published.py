"""The checksums of the files that a run has published, used to recognize its data set in a folder.

Publishing and run relocation use them to tell the run's own data set from someone else's. The checksums come
from a job's commit records, and from this file::

    jobs/JOB/removed/published.json    the removals that the job has seen, and its earlier outputs' checksums

A *removal* is one use of ``tokenmill remove``, after which the data set is published again.
"""

import contextlib
import os
from collections.abc import Iterable

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.ledger import JobFolder

STATE = "removed/published.json"
FILE_LIST = "folder/files.json"
"""The output that lists the files which a job has copied, with their checksums."""
_DAMAGED_RECORD_ERRORS = (TokenmillError, OSError, LookupError, TypeError, ValueError)
"""The errors that reading a damaged record can raise."""


def read_state(folder: JobFolder) -> dict[str, list[str]]:
    """Return a publishing job's stored state.

    The key ``removals`` lists the document removals that the job has seen. The key ``outputs`` lists the
    checksums of the files that it wrote before those removals.
    """
    url = folder.at(STATE)
    return dict(storage.read_json(url)) if storage.exists(url) else {"removals": [], "outputs": []}


def read_digests(folder: JobFolder) -> set[str]:
    """Return the SHA-256 of each file that a job has written or published.

    This includes the files that were replaced when documents were removed.
    """
    digests = set(read_state(folder)["outputs"])
    outputs = [output for commit in folder.commits() for output in commit["outputs"]]
    for output in outputs:
        digests.add(output["sha256"])
        if output["name"] == FILE_LIST:
            with contextlib.suppress(*_DAMAGED_RECORD_ERRORS):  # the job can publish again without its list
                files = storage.read_json(folder.at(output["path"]))["files"]
                digests.update(file["sha256"] for file in files)
    return digests


def list_samples(destination: str) -> list[str]:
    """Return the URLs of a local data set's card and of the smallest file of each split, if they exist."""
    card = storage.join(destination, "README.md")
    data = storage.join(destination, "data")
    files = storage.list_files(data) if storage.exists(data) else []
    smallest_by_split: dict[str, str] = {}
    for file in sorted(files, key=lambda file: file.num_bytes):
        if file.url.endswith(".parquet"):
            split = os.path.basename(file.url).partition("-")[0]
            smallest_by_split.setdefault(split, file.url)
    return [url for url in (card, *smallest_by_split.values()) if storage.exists(url)]


def is_published_by(folders: Iterable[JobFolder], destination: str) -> bool:
    """Return whether the data set in ``destination`` was published by one of the given jobs.

    It is enough that the checksum of the card or of one sample file matches. Damaged records are ignored.
    """
    digests: set[str] = set()
    for folder in folders:
        with contextlib.suppress(*_DAMAGED_RECORD_ERRORS):
            if folder.job.kind.role in ("dataset", "publication"):
                digests |= read_digests(folder)
    with contextlib.suppress(*_DAMAGED_RECORD_ERRORS):
        return any(storage.sha256_of(url) in digests for url in list_samples(destination))
    return False
