"""The local cache of Hub models, which lets tasks read ``hf://OWNER/NAME@COMMIT`` without a network.

Four things are cached, in two folders of ``huggingface_hub``::

    files     HF_HUB_CACHE      the downloaded files, shared with other programs
    commits   HF_HUB_CACHE      the commit that each branch or tag had when it was downloaded
    listing   HF_ASSETS_CACHE   the size of every file of a commit, by path
    aliases   HF_ASSETS_CACHE   the OWNER/NAME of a model that was requested by another name, such as gpt2

A commit never changes, so its files and its listing are not checked against the Hub again. The argument
``library`` is the module ``huggingface_hub``.
"""

import contextlib
import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

_SNAPSHOT = re.compile(r".*/models--([^/]+)/snapshots/([0-9a-f]{40})(/.*)?")


def is_commit(revision: str) -> bool:
    """Whether a revision is a commit, not a branch or a tag."""
    return re.fullmatch("[0-9a-f]{40}", revision) is not None


def find_cached_file(library: Any, repository: str, revision: str, path: str) -> str:
    """Return the local path of a model's file at a commit, or "" if it is not in the cache."""
    if not (path and is_commit(revision)) or repository.startswith("datasets/"):
        return ""
    cached = library.try_to_load_from_cache(repository, path, revision=revision)
    return cached if isinstance(cached, str) else ""


def _repository_folder(library: Any, repository: str) -> Path:
    return Path(library.constants.HF_HUB_CACHE, f"models--{repository.replace('/', '--')}")


def snapshot_folder(library: Any, repository: str, commit: str) -> Path:
    """Return the folder that holds the downloaded files of a commit."""
    return _repository_folder(library, repository) / "snapshots" / commit


def read_blob_sizes(library: Any, repository: str) -> set[int]:
    """Return the sizes in bytes of a model's cached files, at any commit."""
    sizes = set()
    for path in (_repository_folder(library, repository) / "blobs").glob("*"):
        with contextlib.suppress(OSError):  # a concurrent download may rename its file
            sizes.add(path.stat().st_size)
    return sizes


def url_of_snapshot(path: str) -> str:
    """Return the ``hf://`` URL of a folder or file in the cache, or "" for any other path.

    >>> url_of_snapshot(f"/cache/models--team--small/snapshots/{'a' * 40}/q4.gguf")
    'hf://team/small@aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa/q4.gguf'
    """
    match = _SNAPSHOT.fullmatch(path)
    if not match:
        return ""
    folder_name, commit, subpath = match.groups(default="")
    return f"hf://{folder_name.replace('--', '/')}@{commit}{subpath}"


def read_commit(library: Any, repository: str, revision: str) -> str:
    """Return the commit that a revision had at its last download, or "" if it was never downloaded."""
    if is_commit(revision):
        return revision
    return _read_line(_repository_folder(library, repository) / "refs" / revision)


def write_commit(library: Any, repository: str, revision: str, commit: str) -> None:
    """Store the commit of a branch or a tag."""
    _write(_repository_folder(library, repository) / "refs" / revision, commit)


def _alias_path(library: Any, name: str) -> Path:
    return Path(library.constants.HF_ASSETS_CACHE, "tokenmill", name.replace("/", "--"), "alias")


def read_alias(library: Any, name: str) -> str:
    """Return the repository that the Hub last resolved a name to, or else the name itself."""
    return _read_line(_alias_path(library, name)) or name


def write_alias(library: Any, name: str, repository: str) -> None:
    """Store the repository that a name leads to."""
    _write(_alias_path(library, name), repository)


def _listing_path(library: Any, repository: str, commit: str) -> Path:
    return Path(
        library.constants.HF_ASSETS_CACHE, "tokenmill", repository.replace("/", "--"), f"{commit}.json"
    )


def read_listing(library: Any, repository: str, revision: str) -> dict[str, int] | None:
    """Return the cached size of each file of a commit, by path.

    Returns None if the commit was not downloaded, or if the revision is a branch or a tag.
    """
    if not is_commit(revision):
        return None
    try:
        return dict(json.loads(_listing_path(library, repository, revision).read_bytes()))
    except (OSError, ValueError):  # the Hub is asked instead
        return None


def write_listing(library: Any, repository: str, commit: str, sizes: Mapping[str, int]) -> None:
    """Store the listing of a commit."""
    _write(_listing_path(library, repository, commit), json.dumps(sizes))


def _read_line(path: Path) -> str:
    """Return the stripped text of a file, or "" if it cannot be read."""
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def _write(path: Path, text: str) -> None:
    """Write a text file atomically, creating its folder if needed."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{os.urandom(8).hex()}.partial")
    partial.write_text(text)
    partial.replace(path)
