"""Lists the files of a repository on the Hugging Face Hub, pinned to one commit.

``locations`` calls this module for inputs that start with ``hf://``.
"""

import functools
import os
from dataclasses import replace

from tokenmill import storage
from tokenmill.run_folder.listing.dataset_splits import DatasetFolder, list_chosen_files
from tokenmill.run_folder.listing.options import InputOptions
from tokenmill.storage import paths
from tokenmill.storage.hub import HubPath, HubStore


def hub_files(url: str, options: InputOptions) -> list[storage.FileInfo]:
    """Return the files at an ``hf://`` URL of a data set or a model, with the commit in their URLs.

    For a whole data set, they are the files of the configuration and splits that ``options`` selects. For any
    other path, they are all its files.

    Raises:
        ConfigError: a configuration or a split is unknown, or must be named because there is no default.
        InputError: the data set is missing, or access to it is denied.
    """
    hub = HubStore(storage.web_client_of(os.getpid()))
    hub_path = HubPath.of(hub.at_commit(url))
    if hub_path.is_dataset and not hub_path.path:
        # A data set may have a million files, so only the folders of the chosen splits are listed.
        folder = DatasetFolder(
            url=hub_path.url, where=url, list_below=functools.partial(_list_below, hub_path)
        )
        files = list_chosen_files(folder, options)
    else:
        files = storage.list_files(hub_path.url)
    # Anyone can list a gated repository, and only its files are refused. So test the access on the largest
    # file, unless an earlier download has already proved it.
    if files and not hub.is_listed_from_cache(hub_path.url):
        hub.file(max(files, key=lambda file: file.num_bytes).url).state()
    return files


def _list_below(root: HubPath, folder: str) -> dict[str, storage.FileInfo]:
    """Return the files below a folder of the repository by path, without READMEs and other metadata."""
    files = storage.list_files(replace(root, path=folder).url)
    return {HubPath.of(file.url).path: file for file in files if not paths.is_description(file.url)}
