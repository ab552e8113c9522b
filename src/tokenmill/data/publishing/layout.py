"""The paths of a data set's files, within the Hub's limit on the entries of a folder.

data/train-00003-of-00012.parquet                  as long as ``data`` has room
data/train-00001/train-10003-of-12000.parquet      otherwise
"""

import re
from collections.abc import Iterable, Mapping

from tokenmill.run_folder.jobs.job import Piece
from tokenmill.storage import hub_upload

__all__: list[str] = []

_DATA_FILE = re.compile(r"data/([\w.]+)-(?:\d+/\1-)?[^/]*")


def find_splits(paths: Iterable[str]) -> dict[str, str]:
    """Return the split of each path that is a data file."""
    return {path: match[1] for path in paths if (match := _DATA_FILE.fullmatch(path))}


def place_files(files: Mapping[str, Piece], present: Iterable[str]) -> dict[str, Piece]:
    """Return files of ``data`` by their paths, in subfolders if they do not fit beside other splits."""
    splits = find_splits(files)
    own = tuple({f"data/{split}-" for split in splits.values()})
    others = {path.split("/")[1] for path in present if path.startswith("data/") and not path.startswith(own)}
    if len(files) + len(others) <= hub_upload.MAX_FOLDER_ENTRIES:
        return dict(files)
    return {nest_path(path, index): piece for index, (path, piece) in enumerate(files.items())}


def nest_path(path: str, index: int) -> str:
    """Return the path in a subfolder, for the data file with this index."""
    split = find_splits([path])[path]
    return f"data/{split}-{index // hub_upload.MAX_FOLDER_ENTRIES:05d}/{path.removeprefix('data/')}"


def build_glob(split: str, paths: Iterable[str]) -> str:
    """Return the pattern by which ``datasets`` finds a split among the paths of a data set."""
    is_nested = any(name == split and path.count("/") > 1 for path, name in find_splits(paths).items())
    return f"data/{split}-*/*" if is_nested else f"data/{split}-*"
