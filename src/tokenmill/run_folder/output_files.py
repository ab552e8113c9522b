"""Track the files that commands write outside the run folder with ``--output``.

The run keeps three kinds of records::

    output_files/DIGEST.path      holds the absolute path or URL of an output file
    output_files/SHA256.content   an empty file, named after the hash of a table of evaluated items
    output_files/SHA256.documents an empty file, named after the hash of a table of documents

``tokenmill remove`` cannot edit those files, so it lists their paths for the user. Each path has its own
record, so commands that write different files never write the same record. A command uses the content hashes
to check that it may overwrite an existing output.
"""

import hashlib
import os

from tokenmill import storage
from tokenmill.run_folder.lineage import list_nearby_runs

__all__: list[str] = []

_FOLDER = "output_files"


def record_output_file(run_url: str, path: str) -> None:
    """Record the path of an output file in the run.

    Call this before writing the file, so that a crash cannot leave an untracked copy of the documents.
    """
    data = os.fsencode(storage.absolute(path))
    name = f"{hashlib.sha256(data).hexdigest()[:16]}.path"
    storage.write_atomic(storage.join(storage.absolute(run_url), _FOLDER, name), data)


def list_output_files(run_url: str) -> list[str]:
    """Return the recorded paths of a run's output files, including moved or deleted files."""
    folder = storage.join(run_url, _FOLDER)
    names = [name for name in storage.list_names(folder) if name.endswith(".path")]
    return sorted(os.fsdecode(storage.read_bytes(storage.join(folder, name))) for name in names)


def record_content(run_url: str, sha256: str) -> None:
    """Record the content hash of a file that a command has made from the results of a run."""
    storage.write_atomic(storage.join(storage.absolute(run_url), _FOLDER, f"{sha256}.content"), b"")


def is_recorded_content(run_url: str, url: str) -> bool:
    """Return whether a file's content hash is recorded in a run, or in a run in the same folder."""
    name = f"{storage.sha256_of(url)}.content"
    runs = list_nearby_runs([storage.absolute(run_url)])
    return any(storage.exists(storage.join(run, _FOLDER, name)) for run in runs)


def record_documents(run_url: str, sha256: str) -> None:
    """Record the content hash of a table of the run's documents, which only this run may replace."""
    storage.write_atomic(storage.join(storage.absolute(run_url), _FOLDER, f"{sha256}.documents"), b"")


def is_own_documents(run_url: str, url: str) -> bool:
    """Return whether the run has written a table of documents to ``url``, and that file is unchanged."""
    run_url = storage.absolute(run_url)
    if url not in list_output_files(run_url):
        return False
    return storage.exists(storage.join(run_url, _FOLDER, f"{storage.sha256_of(url)}.documents"))
