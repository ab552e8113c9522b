"""The paths of the files that ``--output`` has written, which a removal names since it cannot edit them.

output_files/DIGEST.path    one absolute path or URL, so that two commands never write the same record
"""

import hashlib
import os

from tokenmill import storage

__all__: list[str] = []

_FOLDER = "output_files"


def record_output_file(run_url: str, path: str) -> None:
    """Note a file before it is written, so that no crash leaves an unknown copy of the documents."""
    data = os.fsencode(storage.absolute(path))
    name = f"{hashlib.sha256(data).hexdigest()[:16]}.path"
    storage.write_atomic(storage.join(storage.absolute(run_url), _FOLDER, name), data)


def list_output_files(run_url: str) -> list[str]:
    """Return the recorded paths, also of files that have been moved or deleted since."""
    folder = storage.join(run_url, _FOLDER)
    names = [name for name in storage.list_names(folder) if name.endswith(".path")]
    return sorted(os.fsdecode(storage.read_bytes(storage.join(folder, name))) for name in names)
