"""Choose the paths of a data set's Parquet files, within the Hub's limit on entries per folder.

The publishing jobs use these paths at the destination, and the card has glob patterns that match them.

    data/train-00003-of-00012.parquet                  if all files fit into ``data``
    data/train-00001/train-10003-of-12000.parquet      otherwise, in numbered subfolders
"""

import re
from collections.abc import Iterable, Mapping

from tokenmill.run_folder.jobs.job import Piece
from tokenmill.storage import hub_upload

_DATA_FILE = re.compile(r"data/([\w.]+)-(?:\d+/\1-)?[^/]*")
"""Matches the path of a data file, flat or in a subfolder. Group 1 is the name of the split."""


def find_splits(paths: Iterable[str]) -> dict[str, str]:
    """Return the split of each path that is a data file."""
    return {path: match[1] for path in paths if (match := _DATA_FILE.fullmatch(path))}


def place_files(files: Mapping[str, Piece], present: Iterable[str]) -> dict[str, Piece]:
    """Return the files by their final paths, moving them into subfolders if ``data`` would overflow.

    ``present`` lists the paths that exist at the destination. The entries of other splits count towards the
    limit.
    """
    splits = find_splits(files)
    own_prefixes = tuple({f"data/{split}-" for split in splits.values()})
    other_entries = {
        path.split("/")[1]
        for path in present
        if path.startswith("data/") and not path.startswith(own_prefixes)
    }
    if len(files) + len(other_entries) <= hub_upload.MAX_FOLDER_ENTRIES:
        return dict(files)
    return {nest_path(path, index): piece for index, (path, piece) in enumerate(files.items())}


def nest_path(path: str, index: int) -> str:
    """Return the path of a data file inside the numbered subfolder that its ``index`` belongs to."""
    split = find_splits([path])[path]
    return f"data/{split}-{index // hub_upload.MAX_FOLDER_ENTRIES:05d}/{path.removeprefix('data/')}"


def build_glob(split: str, paths: Iterable[str]) -> str:
    """Return the glob pattern with which ``datasets`` finds the files of a split."""
    is_nested = any(name == split and path.count("/") > 1 for path, name in find_splits(paths).items())
    return f"data/{split}-*/*" if is_nested else f"data/{split}-*"
