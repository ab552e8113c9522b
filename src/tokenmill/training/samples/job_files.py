"""The inputs and checkpoints of a job, from its records alone: none of its code is imported."""

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.checkpoint_index import INDEX_NAME, State, list_steps, read_index, state_of, step_folder
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []

_IN_JOB = re.compile(r"(.*)/jobs/([^/]+-[0-9a-f]{10})(/.*|)")


@dataclass(frozen=True, kw_only=True)
class KeptCheckpoint:
    """A checkpoint that still exists."""

    step: int
    url: str
    """Of its index."""
    files: Mapping[str, str]
    """The URLs of those files that are not beside the index under their own names."""

    def read_state(self) -> State:
        """Return its metadata."""
        return state_of(read_index(self.url))


def find_job(url: str, near: JobFolder) -> JobFolder | None:
    """Return the job whose folder holds a URL that the job ``near`` has recorded, if it still exists."""
    match = _IN_JOB.fullmatch(os.path.realpath(url) if url.startswith("/") else url)
    if match is None:
        return None
    # Records hold absolute URLs, and the run may have been moved since.
    folders = [JobFolder(storage.join(run, "jobs", match[2])) for run in (match[1], near.run_url)]
    return next((folder for folder in folders if is_job(folder.url)), None)


def read_inputs(folder: JobFolder) -> dict[str, list[Piece]]:
    """Return the files of each input of a job's first shard, where they are now."""
    inputs = folder.plan()[0].inputs if folder.num_shards() else {}
    own = {name for name, source in folder.sources.items() if source.folder}
    return {
        name: [_move_to_run(piece, folder.run_url) if name in own else piece for piece in pieces]
        for name, pieces in inputs.items()
    }


def _move_to_run(piece: Piece, run_url: str) -> Piece:
    match = _IN_JOB.fullmatch(piece.url)
    if match is None or match[1] == run_url:
        return piece
    moved = storage.join(run_url, "jobs", match[2]) + match[3]
    return replace(piece, url=moved) if storage.exists(moved) else piece


def list_checkpoints(folder: JobFolder) -> list[KeptCheckpoint]:
    """Return the checkpoints of a job, oldest first. Those among its outputs stay in ``progress`` too."""
    root = folder.at("progress")
    return [
        KeptCheckpoint(step=step, url=storage.join(step_folder(root, step), INDEX_NAME), files={})
        for step in list_steps(root)
    ]


def find_input_checkpoint(pieces: Iterable[Piece], step: int) -> list[KeptCheckpoint]:
    """Return the checkpoint of an input, if it has one, as that of a step of the training that loads it."""
    files = {piece.name.rpartition("/")[2]: piece.url for piece in pieces}
    url = files.pop(INDEX_NAME, "")
    return [KeptCheckpoint(step=step, url=url, files=files)] if url and storage.exists(url) else []
