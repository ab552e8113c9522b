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
import shlex
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.lineage import list_nearby_runs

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


@dataclass(frozen=True, kw_only=True)
class OutputKind:
    """A kind of table that a command writes, and may later replace while it is unchanged."""

    option: str
    """The option that names the file."""
    suffix: str
    """The ending of the records of its content hashes."""
    is_shared: bool
    """Whether the other runs in the same folder may replace the table too."""


DOCUMENTS = OutputKind(option="--output", suffix="documents", is_shared=False)
ITEMS = OutputKind(option="--output-items", suffix="content", is_shared=True)


def refuse_other_data(run_dir: str, path: str, kind: OutputKind) -> None:
    """Raise InputError if replacing a file could lose anything, such as a column that the user has added."""
    if _is_replaceable(storage.absolute(run_dir), storage.absolute(path), kind):
        return
    writer = "this run or a run in the same folder" if kind.is_shared else "this run"
    raise InputError(
        "the output file already exists, and holds data that would be lost",
        where=f"{kind.option} {shlex.quote(path)}",
        expected=f"a new file, or an unchanged one that {writer} has written",
        fix="choose a new file name, or move the existing file",
    )


def prepare_replacing(run_dir: str, path: str, kind: OutputKind, sha256: str) -> None:
    """Record the hash of a new table that is about to replace ``path``, and check that file once more.

    The user may have made or edited the file during the run.
    """
    record_content(run_dir, kind, sha256)
    refuse_other_data(run_dir, path, kind)


def record_content(run_dir: str, kind: OutputKind, sha256: str) -> None:
    """Record the hash of a table that the run produces, so that a file with these bytes may be replaced."""
    storage.write_atomic(_locate_hash(storage.absolute(run_dir), sha256, kind), b"")


def _is_replaceable(run_url: str, url: str, kind: OutputKind) -> bool:
    """Return whether a file is missing, empty, or an unchanged table that the run may replace."""
    if storage.list_names(url):
        return False
    if not storage.exists(url):
        return True
    with storage.open_input(url) as file:
        if not file.read(1):
            return True
    sha256 = storage.sha256_of(url)
    runs = list_nearby_runs([run_url]) if kind.is_shared else [run_url]
    return any(storage.exists(_locate_hash(run, sha256, kind)) for run in runs)


def _locate_hash(run_url: str, sha256: str, kind: OutputKind) -> str:
    return storage.join(run_url, _FOLDER, f"{sha256}.{kind.suffix}")
