"""Sources within one input of token shards: each folder is one."""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import PurePosixPath

from tokenmill.run_folder.jobs.job import Piece, Task

__all__ = ["by_folder", "folders_as_inputs", "group_by_folder"]


def by_folder(task: Task, name: str) -> dict[str, tuple[Piece, ...]]:
    """The files of an input by the name of their folder; those in none have the input's name."""
    return group_by_folder(task.inputs(name), name)


def group_by_folder(pieces: Sequence[Piece], name: str) -> dict[str, tuple[Piece, ...]]:
    """Return ``by_folder`` for an input with these files."""
    groups: dict[str, list[Piece]] = {}
    for piece in pieces:
        groups.setdefault(PurePosixPath(piece.name).parent.name or name, []).append(piece)
    return {folder: tuple(groups[folder]) for folder in sorted(groups)}


@contextlib.contextmanager
def folders_as_inputs(task: Task, names: Sequence[str]) -> Iterator[None]:
    """Within the block, the task has each folder of these inputs as a further input ``INPUT/FOLDER``."""
    shard = task.shard
    added = {f"{name}/{key}": files for name in names for key, files in by_folder(task, name).items()}
    task.shard = replace(shard, inputs={**shard.inputs, **added})
    try:
        yield
    finally:
        task.shard = shard
