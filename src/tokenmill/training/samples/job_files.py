"""Read a job's inputs and checkpoints from its records, without importing any of the job's code."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    State,
    list_steps,
    read_index,
    state_of,
    step_folder,
)
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder


@dataclass(frozen=True, kw_only=True)
class KeptCheckpoint:
    """A checkpoint that still exists."""

    step: int
    url: str
    """The URL of the checkpoint's index."""
    files: Mapping[str, str]
    """The URLs of the checkpoint's files, by name, if they are not simply next to the index."""

    def read_state(self) -> State:
        """Read the checkpoint's metadata."""
        return state_of(read_index(self.url))


def read_inputs(folder: JobFolder) -> dict[str, list[Piece]]:
    """Return the files of each input of a job's first shard, at their current locations."""
    inputs = folder.plan()[0].inputs if folder.num_shards() else {}
    return {name: list(pieces) for name, pieces in inputs.items()}


def list_checkpoints(folder: JobFolder) -> list[KeptCheckpoint]:
    """Return the checkpoints in a job's folder ``progress``, oldest first.

    That includes the checkpoints that became outputs, since those stay in ``progress`` too.
    """
    root = folder.at("progress")
    return [
        KeptCheckpoint(step=step, url=storage.join(step_folder(root, step), INDEX_NAME), files={})
        for step in list_steps(root)
    ]


def find_input_checkpoint(pieces: Iterable[Piece], step: int) -> list[KeptCheckpoint]:
    """Return the checkpoint among an input's files as a list of one, or [] if there is none.

    It is labelled with ``step``, the step at which the job that loads it starts.
    """
    files = {piece.name.rpartition("/")[2]: piece.url for piece in pieces}
    url = files.pop(INDEX_NAME, "")
    return [KeptCheckpoint(step=step, url=url, files=files)] if url and storage.exists(url) else []
