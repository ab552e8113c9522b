"""List the local files that the readers of a datatrove pipeline divide among its ranks.

A rank reads every n-th file of that list. So after any change of the list, the ranks that are still to do
would skip some files and read others twice. ``completions`` therefore compares the list with the earlier one.
"""

import os
from typing import Any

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

    files_by_reader = {}
    for step in executor.pipeline:
        folder = getattr(step, "data_folder", None)
        if folder is None or not _is_local(folder) or not hasattr(step, "glob_pattern"):
            continue
        if getattr(step, "paths_file", None):  # that file chooses the inputs, from a folder that may be huge
            continue
        names = folder.list_files(recursive=getattr(step, "recursive", True), glob_pattern=step.glob_pattern)
        inner_outputs = tuple(path for path in written if path.startswith(f"{folder.path}/"))
        read_names = [name for name in names if not f"{folder.path}/{name}".startswith(inner_outputs)]
        if read_names:
            reader = os.path.join(folder.path, step.glob_pattern or "")
            files_by_reader[reader] = LocalFiles(folder.path, read_names)
    return files_by_reader


def _is_local(folder: Any) -> bool:
    return isinstance(getattr(folder, "fs", None), LocalFileSystem)
