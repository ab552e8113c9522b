"""Name the tasks of the user's files.

A task is named after its file. Files of the same name get the shortest end of their path that no other file
has, as models do:

    test.de.jsonl.gz             ──▶ test_de
    a/test.jsonl, b/test.jsonl   ──▶ a/test, b/test
    test.jsonl, test.csv         ──▶ test_jsonl, test_csv
"""

import dataclasses
import re
from collections.abc import Iterable, Sequence

from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.ledger import open_job_folder
from tokenmill.storage import paths

_SUFFIXES = re.compile(r"(\.\w+)?\.(gz|zstd?|bz2|xz|lz4)$|\.\w+$")
_RESERVED = re.compile("[.:]")
"""Matches the characters that separate the parts of a metric's key and of a subtask's name."""


def task_name(piece: Piece) -> str:
    """Return the name of a file's task if no other file has the same name."""
    stem = _SUFFIXES.sub("", piece.name.rpartition("/")[2])
    return _RESERVED.sub("_", stem) or "conversations"


def rename_task(piece: Piece, task: str) -> Piece:
    """Rename a piece so that ``task_name`` returns ``task``. The new name keeps the suffix and is unique."""
    if task_name(piece) == task:
        return piece
    stem = _SUFFIXES.sub("", piece.name)
    return dataclasses.replace(piece, name=f"{stem}/{task}{piece.name.removeprefix(stem)}")


def name_file_tasks(pieces: Iterable[Piece]) -> dict[str, str]:
    """Return a different task name for each file, by the file's URL.

    Raises:
        ConfigError: the paths of two files give the same name.
    """
    namesakes: dict[str, dict[str, Piece]] = {}
    for piece in pieces:
        namesakes.setdefault(task_name(piece), {})[piece.url] = piece
    names: dict[str, str] = {}
    for name, piece_by_url in namesakes.items():
        split_paths = [_RESERVED.sub("_", paths.plain_url(url)).split("/") for url in piece_by_url]
        without_suffixes = [[*parts[:-1], name] for parts in split_paths]
        unique_names = _shorten_paths(without_suffixes) or _shorten_paths(split_paths)
        if not unique_names:
            raise ConfigError(
                f"several files give a task of the name {name}",
                where=", ".join(map(paths.plain_url, piece_by_url)),
                fix="rename one of the files",
            )
        names |= zip(piece_by_url, unique_names, strict=True)
    return names


def _shorten_paths(split_paths: Sequence[list[str]]) -> list[str]:
    """Return the shortest end of each path that no other path has, or no names if two paths are equal.

    >>> _shorten_paths([["data", "a", "test"], ["data", "b", "test"]])
    ['a/test', 'b/test']
    """
    names = []
    for parts in split_paths:
        for count in range(1, len(parts) + 1):
            if sum(other[-count:] == parts[-count:] for other in split_paths) == 1:
                names.append("/".join(parts[-count:]))
                break
        else:
            return []
    return names


def list_input_files(task: Task, input_name: str) -> Sequence[Piece]:
    """Return all files of a job's input, including those that only other shards read."""
    if task.job.sharding.mode == "pieces" and task.run_url and input_name in task.job.inputs:
        return open_job_folder(task).list_planned_pieces(input_name)
    return task.inputs(input_name)
