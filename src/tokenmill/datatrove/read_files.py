"""List the local files that the readers of a datatrove pipeline divide among its ranks.

A rank reads every n-th file of that list. So after any change of the list, the ranks that are still to do
would skip some files and read others twice. ``completions`` therefore compares the list with the earlier one.
"""

import os
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem

from tokenmill.storage.fingerprints import LocalFiles

__all__: list[str] = []


def list_read_files(executor: Any) -> dict[str, LocalFiles]:
    """Return the files of each reader of a local folder, by that folder and the reader's pattern.

    A reader without files is left out, since users delete whole inputs to free disk space. So are the files
    that the executor itself writes.
    """
    outputs = [executor.logging_dir]
    for step in executor.pipeline:
        writers = (step, getattr(step, "exclusion_writer", None))
        outputs += [getattr(writer, "output_folder", None) for writer in writers]
    written = tuple(f"{folder.path}/" for folder in outputs if _is_local(folder))

    files_by_reader: dict[str, LocalFiles] = {}
    for step in executor.pipeline:
        folder = getattr(step, "data_folder", None)
        if folder is None or not hasattr(step, "glob_pattern"):
            continue
        paths_file = getattr(step, "paths_file", None)
        if paths_file:
            files_by_reader |= _list_chosen_files(folder, paths_file)
        if paths_file or not _is_local(folder):
            continue
        names = folder.list_files(recursive=getattr(step, "recursive", True), glob_pattern=step.glob_pattern)
        inner_outputs = tuple(path for path in written if path.startswith(f"{folder.path}/"))
        read_names = [name for name in names if not f"{folder.path}/{name}".startswith(inner_outputs)]
        if read_names:
            reader = os.path.join(folder.path, step.glob_pattern or "")
            files_by_reader[reader] = LocalFiles(folder.path, read_names)
    return files_by_reader


def _list_chosen_files(folder: Any, paths_file: object) -> dict[str, LocalFiles]:
    """Return a reader's local ``paths_file``, and the local files that it names in the reader's folder."""
    if not isinstance(paths_file, str) or not os.path.isfile(paths_file):
        return {}
    path = os.path.abspath(paths_file)
    chosen = {path: LocalFiles(os.path.dirname(path), [os.path.basename(path)])}
    if _is_local(folder):
        with fsspec.open(path, "rt", compression="infer") as lines:
            files = LocalFiles(folder.path, map(str.strip, lines))
        if files.statuses:
            chosen[f"{folder.path} that {path} names"] = files
    return chosen


def _is_local(folder: Any) -> bool:
    return isinstance(getattr(folder, "fs", None), LocalFileSystem)
