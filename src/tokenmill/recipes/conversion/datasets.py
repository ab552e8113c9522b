"""A split of a data set, as the peers name it, and the one path that has exactly its files."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.inputs.data_names import is_dataset_name
from tokenmill.listing.hub_dataset import list_data_paths, splits_by_name
from tokenmill.storage import paths

__all__: list[str] = []


class Dataset(NamedTuple):
    """The arguments of ``datasets.load_dataset``."""

    name: str
    configuration: str | None
    split: str

    @property
    def is_whole_split(self) -> bool:
        """Whether ``split`` is a name, unlike ``train[:2]`` and ``train+test``."""
        return bool(re.fullmatch(r"[\w.-]+", self.split))

    def locate(self) -> str:
        """Return it as an input; empty if its files are not known. No server is asked."""
        if not self.is_whole_split:
            return ""
        is_folder = "://" not in self.name and os.path.isdir(self.name)
        if is_dataset_name(self.name) and not is_folder:
            option = f"#config={self.configuration}" if self.configuration else ""
            return f"{self.name}{option}#split={self.split}"
        if self.configuration not in (None, "default"):
            return ""
        try:
            if is_folder:
                return _locate_in_folder(self.name, self.split)
            return self.name if self.split == "train" and list_data_paths([self.name], self.name) else ""
        except (TokenmillError, OSError):  # no files of data, or none that may be read
            return ""


def _locate_in_folder(folder: str, split: str) -> str:
    """Return a file or a glob, since a source with a weight is one path."""
    card = Path(folder, "README.md")
    if card.is_file() and re.search(rb"(?m)^configs:", card.read_bytes()):
        return ""  # the card overrides the names of the files
    files = [name for name in _list_names(folder, "") if not paths.is_description(name)]
    names = sorted(splits_by_name(list_data_paths(files, folder)).get(split, ()))
    if not names:
        return ""
    start = names[0]
    while not names[-1].startswith(start) or start[-1:].isdigit():
        start = start[:-1]
    end = Path(names[0]).suffix
    for pattern in (names[0], f"{start}*{end}", f"{start}*", f"{start}*{split}*"):
        if _list_names(folder, pattern) == names:
            return os.path.join(folder, pattern)
    return ""


def _list_names(folder: str, pattern: str) -> list[str]:
    root = Path(folder).resolve()
    return sorted(os.path.relpath(file.url, root) for file in storage.list_files(str(root / pattern)))
