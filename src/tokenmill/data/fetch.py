"""Copies of an input's files in a local folder, under their logical names, for nodes without internet.

The folder is then an input with the same names and bytes, and so with the same shards and documents.
"""

import glob
import hashlib
import os
from collections.abc import Callable
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.data.readers import open_piece
from tokenmill.errors import ConfigError, InputError
from tokenmill.html.units import size
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

__all__ = ["FetchConfig", "run"]


@dataclass(frozen=True, kw_only=True)
class FetchConfig:
    """Destination of the copies."""

    folder: str
    """Path of a folder that the nodes can read."""


@role("fetch")
@ports(lambda config: Ports(needs=("source",), gives=("fetched",), writes_outside=True))
def run(config: FetchConfig, task: Task) -> None:
    """Copy the whole files of a shard (``split_files: false``). Each file appears when it is complete.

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
            raise ConfigError("only whole files are fetched", where=f"job {task.job.name}", fix=fix)
        num_bytes, digest = _copy(piece, str(storage.local_path(config.folder)), task.attempt, report)
        rows.append({"name": piece.name, "bytes": num_bytes, "sha256": digest})
        task.counters.add("files", 1)
        task.counters.add("bytes", num_bytes)
    with task.output(f"fetched/{task.shard_name}.jsonl") as file:
        file.write(b"".join(map(storage.dump_json, rows)))


def _copy(piece: Piece, folder: str, attempt: str, report: Callable[[int], None]) -> tuple[int, str]:
    """Copy a file, and ``report`` the bytes so far; returns its size and its SHA-256."""
    if any(part.startswith(".") for part in piece.name.split("/")):
        raise InputError(
            "a file would be hidden in the folder, or outside it",
            where=piece.url,
            got=piece.name,
            fix="leave it out of the source",
        )
    target = storage.join(folder, piece.name)
    stem = f"{os.path.dirname(target)}/.{hashlib.sha256(os.fsencode(piece.name)).hexdigest()[:16]}"
    partial = f"{stem}.{attempt}.partial"
    with open_piece(piece) as (source, _), storage.create(partial) as copy:
        while block := source.read(1 << 20):
            copy.write(block)
            report(copy.num_bytes)
    try:
        os.replace(partial, target)
    except FileNotFoundError:  # another attempt was first, and has removed it
        if not os.path.exists(target):
            raise
    for other in glob.glob(f"{glob.escape(stem)}.*.partial"):  # of attempts that were killed or are slower
        storage.remove(other)
    storage.sync_names(os.path.dirname(target))
    return copy.num_bytes, copy.sha256
