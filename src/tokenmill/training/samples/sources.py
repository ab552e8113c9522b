"""Treat each folder within an input of token shards as a separate source.

A training mixture can name such a source as ``INPUT/FOLDER``, for example ``tokens/code``. The trainer calls
``folders_as_inputs`` to read these sources, and plans call ``with_folders`` to estimate them.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import PurePosixPath

from tokenmill.config.values import unknown
from tokenmill.errors import InputError
from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.source_names import is_job_shard, name_top


def by_folder(task: Task, name: str) -> dict[str, tuple[Piece, ...]]:
    """Group the files of a task's input by folder. Files outside any folder get the input's name."""
    return group_by_folder(task.inputs(name), name)


def group_by_folder(pieces: Sequence[Piece], name: str) -> dict[str, tuple[Piece, ...]]:
    """Group files by the name of their folder. Files outside any folder are grouped under ``name``."""
    groups: dict[str, list[Piece]] = {}
    for piece in pieces:
        groups.setdefault(_name_folder(piece.name, name), []).append(piece)
    return {folder: tuple(groups[folder]) for folder in sorted(groups)}


def _name_folder(file_name: str, input_name: str) -> str:
    return PurePosixPath(file_name).parent.name or input_name


def list_divided(mixture: Iterable[str]) -> list[str]:
    """Return the inputs whose folders a mixture names as sources, in the form ``INPUT/FOLDER``."""
    return list(dict.fromkeys(source.partition("/")[0] for source in mixture if "/" in source))


def with_folders(
    request: EstimateRequest, mixture: Mapping[str, object], key: str = "config"
) -> EstimateRequest:
    """Return the estimate request with an origin added for each ``INPUT/FOLDER`` source of a mixture.

    ``key`` is the dotted key of the training options within the job, for error messages.

    Raises:
        ConfigError: the job has no such input.
        InputError: the input has no such folder, or its documents have no such source.
    """
    origins = dict(request.origins)
    sources = [source for source in mixture if source not in origins]
    divided_inputs = list_divided(sources) if origins else []
    for name in divided_inputs:
        if name not in origins:
            raise unknown("input", name, request.origins, f"jobs.{request.job}.{key}.mixture")
        present = _divide(origins[name], name)
        wanted = [source.partition("/")[2] for source in sources if source.startswith(f"{name}/")]
        missing = [folder for folder in wanted if folder not in present]
        if present and missing:  # ``present`` is empty if the folders are not known yet
            raise InputError(
                "some sources of the mixture are missing from the data",
                where=f"job {request.job}, input {name}",
                expected=f"a folder for each of {', '.join(missing)}",
                got=", ".join(sorted(present)),
                fix="add the missing sources and tokenize with by_source, or name only existing sources: "
                f"--set 'jobs.{request.job}.{key}.mixture={{{name}/{min(present)}: 1}}'",
            )
        for folder in wanted:
            origins[f"{name}/{folder}"] = present.get(folder, origins[name])
    return replace(request, origins=origins)


def _divide(origin: InputOrigin, name: str) -> dict[str, InputOrigin]:
    """Return the origin of each folder that an input has or will have, or {} if they are not known yet."""
    is_split_by_source = origin.options.get("by_source") and not origin.options.get("sources_as_listed")
    if origin.files() or not is_split_by_source:
        return _group_files(origin, lambda file_name: _name_folder(file_name, name))
    # The shards do not exist yet. With ``by_source``, their folders will be the sources of the documents.
    documents_input = origin.option("documents_input", "documents")
    documents_origin = origin.inputs.get(documents_input, InputOrigin())
    documents_by_source = _group_files(documents_origin, name_top)
    # The documents of a job, and of a file that `--output` has written, record their own sources.
    is_stored = documents_origin.job or any(map(is_job_shard, documents_origin.files()))
    if is_stored or len(documents_origin.files()) == 1:
        return {}
    return {
        source: replace(origin, inputs={**origin.inputs, documents_input: documents})
        for source, documents in documents_by_source.items()
    }


def _group_files(origin: InputOrigin, name_group: Callable[[str], str]) -> dict[str, InputOrigin]:
    """Split an input's origin into one origin per group. ``name_group`` maps a file name to its group."""
    groups: dict[str, dict[str, str]] = {}
    for file_name, url in origin.files().items():
        groups.setdefault(name_group(file_name), {})[file_name] = url
    return {group: replace(origin, files=files.copy) for group, files in groups.items()}


@contextlib.contextmanager
def folders_as_inputs(task: Task, names: Sequence[str]) -> Iterator[None]:
    """Temporarily give a task an extra input ``INPUT/FOLDER`` for each folder of the inputs ``names``."""
    shard = task.shard
    added = {f"{name}/{key}": files for name in names for key, files in by_folder(task, name).items()}
    task.shard = replace(shard, inputs={**added, **shard.inputs})
    try:
        yield
    finally:
        task.shard = shard
