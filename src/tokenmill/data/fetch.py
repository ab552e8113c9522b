"""The job that copies an input's files to a local folder, for compute nodes without internet.

The copies keep the files' logical names. The folder can therefore replace the input, and yields the same
shards and documents.
"""

import glob
import hashlib
import os
from collections.abc import Callable
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.data.readers import open_piece
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reporting.units import size


@dataclass(frozen=True, kw_only=True)
class FetchConfig:
    """Destination of the copies."""

    folder: str
    """Path of a folder that the nodes can read."""


@role("fetch")
@ports(lambda config: Ports(needs=("source",), gives=("fetched",), writes_outside=True))
def run(config: FetchConfig, task: Task) -> None:
    """Copy the files of a shard to the folder.

    The job needs whole files (``split_files: false``). A copy appears under its name only when it is
    complete.

    Raises:
        ConfigError: the job's sharding cuts files.
        InputError: a file is missing or has changed, or its name leads out of the folder.
        StorageError: a copy could not be written.
    """
    rows = []
    meter = task.progress_meter()
    total_bytes = sum(piece.num_bytes for piece in task.inputs("source"))

    def report(copied_bytes: int) -> None:
        done = task.counters.values.get("bytes", 0) + copied_bytes
        meter.update(f"{size(done)} of {size(total_bytes)} copied", done, total_bytes)

    for piece in task.inputs("source"):
        if piece.end - piece.start < piece.num_bytes:
            fix = "--set jobs.JOB.sharding.split_files=false"
            raise ConfigError(
                "only whole files can be fetched, but this job's sharding splits files",
                where=f"job {task.job.name}",
                fix=fix,
            )
        num_bytes, digest = _copy(piece, str(storage.local_path(config.folder)), task.attempt, report)
        rows.append({"name": piece.name, "bytes": num_bytes, "sha256": digest})
        task.counters.add("files", 1)
        task.counters.add("bytes", num_bytes)
    with task.output(f"fetched/{task.shard_name}.jsonl") as file:
        file.write(b"".join(map(storage.dump_json, rows)))


def _copy(piece: Piece, folder: str, attempt: str, report: Callable[[int], None]) -> tuple[int, str]:
    """Copy a file into the folder, and return its size in bytes and its SHA-256.

    ``report`` is called repeatedly with the number of bytes copied so far.
    """
    if any(part.startswith(".") for part in piece.name.split("/")):
        raise InputError(
            "a component of the file's path starts with a dot, so its copy would be hidden or outside "
            "the folder",
            where=piece.url,
            got=piece.name,
            fix="exclude this file from the source",
        )
    target = storage.join(folder, piece.name)
    # Write to a hidden temporary file first. Each attempt has its own, since attempts may overlap.
    stem = f"{os.path.dirname(target)}/.{hashlib.sha256(os.fsencode(piece.name)).hexdigest()[:16]}"
    partial = f"{stem}.{attempt}.partial"
    with open_piece(piece) as (source, _), storage.create(partial) as copy:
        while block := source.read(1 << 20):
            copy.write(block)
            report(copy.num_bytes)
    try:
        os.replace(partial, target)
    except FileNotFoundError:  # another attempt has finished first and removed our temporary file
        if not os.path.exists(target):
            raise
    # Remove the temporary files of attempts that were killed or are slower.
    for leftover in glob.glob(f"{glob.escape(stem)}.*.partial"):
        storage.remove(leftover)
    storage.sync_names(os.path.dirname(target))
    return copy.num_bytes, copy.sha256
