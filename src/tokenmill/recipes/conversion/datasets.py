"""Translate a dataset split, as nanotron and TRL configs name it, into a recipe input with its files."""

import os
import re
from typing import NamedTuple

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.references.data_names import is_dataset_name
from tokenmill.run_folder.listing.dataset_splits import list_data_paths
from tokenmill.run_folder.listing.locations import list_input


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
        """Return the path of a recipe input with this split's files, without contacting a server.

        Returns an empty string if the files are not known.
        """
        if not self.is_whole_split:
            return ""
        is_folder = "://" not in self.name and os.path.isdir(self.name)
        configuration = f"#config={self.configuration}" if self.configuration else ""
        options = f"{configuration}#split={self.split}"
        if is_dataset_name(self.name) and not is_folder:
            return self.name + options
        try:
            if is_folder:
                files = list_input(storage.absolute(self.name) + options)
                return self.name + options if files else ""
            # The name is neither a Hub dataset nor a folder, so it can only be a data file with one split.
            is_default_split = self.configuration in (None, "default") and self.split == "train"
            return self.name if is_default_split and list_data_paths([self.name], self.name) else ""
        except (TokenmillError, OSError):  # no such split, no data files, or no permission to read them
            return ""
