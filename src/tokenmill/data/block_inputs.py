"""Resolve references to a job's inputs in the configs of its blocks and its reader.

A recipe cannot know the path at which one of its jobs will write a file, such as a model. So a block refers
to the file as in ``model_path: "input:model"``. ``input:NAME`` resolves to the only file of the job's input
NAME, and ``input:NAME/END`` to the file whose name ends in END. In a field ``…_files``, the list
``[input:NAME]`` resolves to all files of the input.
"""

import dataclasses
from collections.abc import Iterable
from typing import Any, TypeVar, cast

from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Piece, Task

Settings = TypeVar("Settings")
_PREFIX = "input:"


def _single_file_references(block: Any) -> dict[str, str]:
    """Return the reference, without ``input:``, in each field of a block that refers to one file."""
    values = {field.name: getattr(block, field.name) for field in dataclasses.fields(block)}
    return {
        name: value.removeprefix(_PREFIX)
        for name, value in values.items()
        if isinstance(value, str) and value.startswith(_PREFIX)
    }


def _file_list_references(block: Any) -> dict[str, str]:
    """Return the input's name for each ``…_files`` field of a block that is ``[input:NAME]``."""
    values = {field.name: getattr(block, field.name) for field in dataclasses.fields(block)}
    return {
        name: value[0].removeprefix(_PREFIX)
        for name, value in values.items()
        if name.endswith("_files") and isinstance(value, tuple) and len(value) == 1
        if isinstance(value[0], str) and value[0].startswith(_PREFIX)
    }


def names_of_inputs(blocks: Iterable[object]) -> tuple[str, ...]:
    """Return the names of the job inputs that the block configs refer to, without duplicates."""
    paths = [
        path
        for block in blocks
        for path in (_single_file_references(block) | _file_list_references(block)).values()
    ]
    return tuple(dict.fromkeys(path.partition("/")[0] for path in paths))


def with_inputs(block: Settings, task: Task) -> Settings:
    """Return a block's config with its ``input:`` references replaced by file URLs.

    Raises:
        ConfigError: the job has no such input, or a reference does not match exactly one file.
    """
    files: dict[str, object] = {
        name: _file_of(path, name, task) for name, path in _single_file_references(block).items()
    }
    for name, source in _file_list_references(block).items():
        files[name] = tuple(piece.url for piece in task.inputs(source))
    return cast("Settings", dataclasses.replace(cast("Any", block), **files)) if files else block


def _file_of(reference: str, setting: str, task: Task) -> str:
    """Return the URL of the one file that a reference ``NAME`` or ``NAME/END`` matches."""
    name, _, suffix = reference.partition("/")
    where = f"{task.job.name}: {setting}"
    if name not in task.shard.inputs:
        raise ConfigError(
            "the job has no such input",
            where=where,
            expected=" ".join(task.shard.inputs),
            got=name,
            fix="under this job's `inputs`, add the output of the job that writes the file",
        )
    files = sorted({piece.url for piece in task.inputs(name) if piece.name.endswith(suffix)})
    if len(files) != 1:
        raise ConfigError(
            f"{_PREFIX}{reference} does not match exactly one file",
            where=where,
            expected="exactly one file, which every shard reads in full",
            got=", ".join(files[:5]) or "none",
            fix=f"name the file, as in {_PREFIX}{name}/FILE, and shard the job over another input",
        )
    return files[0]


def pieces_of(task: Task, name: str) -> tuple[Piece, ...]:
    """Return the pieces (files or parts of files) of the input ``name`` in the task's shard.

    If ``name`` is empty, the job's only input is used. Of several inputs, the first is used if it is called
    ``documents`` and the job is not sharded over another input.

    Raises:
        InputError: the job has no such input.
        ConfigError: ``name`` is empty, and these rules select no input.
    """
    inputs = task.shard.inputs
    if name in inputs:
        return task.inputs(name)
    if name:
        raise InputError(
            "the job has no such input", where=task.job.name, expected=" ".join(inputs), got=name
        )
    # Many entries default to ``reader.input: documents``. A recipe or flag that sets another option of the
    # reader replaces that whole default, and must not make the input ambiguous.
    if next(iter(inputs), "") == "documents" and task.job.sharding.over in ("", "documents"):
        return task.inputs("documents")
    if len(inputs) != 1:
        raise ConfigError(
            "the input to read is ambiguous",
            where=task.job.name,
            got=" ".join(inputs) or "no input",
            fix="--set jobs.JOB.config.reader.input=NAME, where NAME is one of the job's inputs",
        )
    return task.inputs(next(iter(inputs)))
