"""Built-in sample data for a first run, which an input names as ``sample://NAME``.

A sample is written into the user's cache when it is first listed. Jobs keep the ``sample://`` name, so their
identities depend neither on the installation nor on the cache's location. A run records the listing, as for
any URL, and its tasks read the recorded files.
"""

import pkgutil
import re
import tempfile
from collections.abc import Callable
from pathlib import Path

from tokenmill import storage
from tokenmill.base.jit.folders import user_cache
from tokenmill.config import values
from tokenmill.errors import InputError, StorageError
from tokenmill.storage import paths

SCHEME = "sample://"
WRITERS = {
    "chat": "tokenmill.recipes.sample_data.rows:write_chat",
    "preferences": "tokenmill.recipes.sample_data.rows:write_preferences",
    "maths": "tokenmill.recipes.sample_data.rows:write_maths",
    "sources": "tokenmill.recipes.sample_data.rows:write_sources",
    "pages-v3": "tokenmill.recipes.sample_data.pages:write_sample",
    "items": "tokenmill.recipes.sample_data.items:write_sample",
}
"""The function that writes each sample's files, as ``module:name`` like a job's entry.

The content of a released sample must not change, because job identities contain only its name.
"""
_CACHED_ONLY = ("pages", "pages-v2")
"""Versions 1 and 2 of the pages. They came from source archives, so they are only read from the cache."""


def locate_cache() -> Path:
    """Return the folder that holds the samples, and the downloads that they are made from."""
    return user_cache() / "samples"


def name_newest_sample(location: str) -> str:
    """Replace a sample's name by that of its newest version. Other locations are unchanged.

    >>> name_newest_sample("sample://pages#first=1")
    'sample://pages-v3#first=1'
    """
    return re.sub(rf"^{SCHEME}pages/?(?=$|#)", f"{SCHEME}pages-v3", location)


def list_sample(location: str) -> list[storage.FileInfo]:
    """Return the data files of ``sample://NAME``, writing them first if they are not in the cache.

    Raises:
        ConfigError: there is no such sample.
        InputError: a download fails, or the sample can only be read from the cache and is not there.
        StorageError: the cache cannot be written.
    """
    name = location.removeprefix(SCHEME).rstrip("/")
    if name == "pages" and not (locate_cache() / name).exists():
        name = "pages-v3"
    if name not in (*WRITERS, *_CACHED_ONLY):
        raise values.unknown("sample", name, ["pages", *WRITERS], location)
    folder = locate_cache() / name
    if name in _CACHED_ONLY and not folder.exists():
        raise InputError(
            f"{location} is not in the cache, and this version of the sample cannot be downloaded",
            where=str(folder),
            fix="copy this folder from the cache that has it, or start a new run with --data sample://pages",
        )
    try:
        if not folder.exists():
            fill_once(folder, pkgutil.resolve_name(WRITERS[name]))
    except OSError as error:
        raise StorageError(
            f"{location} cannot be written into the cache",
            where=str(folder),
            got=error.strerror or str(error),
            fix="export XDG_CACHE_HOME=FOLDER, with a folder that you can write and the nodes can read",
        ) from error
    files = [file for file in storage.list_files(str(folder)) if not paths.is_description(file.url)]
    if not files:  # a scratch file system purges old files and leaves their folders
        fix = "remove this folder, and run the same command again"
        raise StorageError(f"the files of {location} are gone from the cache", where=str(folder), fix=fix)
    # A sample's content never changes, so a file that was written into the cache again has the same version.
    return [storage.FileInfo(url=file.url, num_bytes=file.num_bytes) for file in files]


def fill_once(folder: Path, fill: Callable[[Path], None]) -> None:
    """Create a folder with the files that ``fill`` writes. It appears only when it is complete."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{folder.name}-", dir=folder.parent) as scratch:
        staging = Path(scratch) / "made"
        staging.mkdir()
        fill(staging)
        try:
            staging.rename(folder)
        except OSError:
            if not folder.is_dir():  # if it exists, another process has just created the same files
                raise
