"""The inputs and checkpoints of a job, from its records alone: none of its code is imported."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.checkpoint.index import INDEX_NAME, State, list_steps, read_index, state_of, step_folder
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []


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


def read_inputs(folder: JobFolder) -> dict[str, list[Piece]]:
    """Return the files of each input of a job's first shard, where they are now."""
    inputs = folder.plan()[0].inputs if folder.num_shards() else {}
    return {name: list(pieces) for name, pieces in inputs.items()}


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
