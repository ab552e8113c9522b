"""The files that a job reads, and their logical names.

A file's *logical name* is its path relative to the folder that all files of the input share. It stays the
same when the input is moved.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, kw_only=True)
class InputFile:
    """A file that a job reads."""

    url: str
    name: str
    """The file's logical name, which is unique within the input."""
    num_bytes: int
    sha256: str = ""
    """Checksum of the file's bytes, in hexadecimal. Empty for a file of a recipe input."""
    version: str = ""
    """The version of a recipe input's file, as in ``storage.FileInfo``.

    For such a file, ``num_bytes`` may be an estimate.
    """
    columns: str = ""
    """The column information that a recipe input adds to the file, as JSON (see ``file_columns``)."""
    source_name: str = field(default="", compare=False)
    """The source of the file's documents, unless they record one. A job's plan sets it (``source_names``)."""


def short_names(urls: Sequence[str]) -> dict[str, str]:
    """Return each URL's path below the folder that all the URLs share.

    These names do not depend on where that folder is.
    """
    if len(urls) == 1:
        return {urls[0]: urls[0].rsplit("/", 1)[-1]}
    folder_parts = [url.split("/")[:-1] for url in urls]
    num_shared_folders = 0
    while (
        all(len(parts) > num_shared_folders for parts in folder_parts)
        and len({parts[num_shared_folders] for parts in folder_parts}) == 1
    ):
        num_shared_folders += 1
    return {url: "/".join(url.split("/")[num_shared_folders:]) for url in urls}
