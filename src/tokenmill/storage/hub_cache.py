"""Models of the Hub on this cluster's disk, so that tasks read ``hf://OWNER/NAME@COMMIT`` without a network.

    files     the cache of ``huggingface_hub`` (``HF_HUB_CACHE``)
    commits   the same cache: the commit that each branch or tag had when it was downloaded
    listing   its folder for other libraries (``HF_ASSETS_CACHE``): path -> bytes of every file of the commit
    aliases   the same folder: ``OWNER/NAME`` of a model that was asked for by another name, such as ``gpt2``

A commit never changes, so its files and its listing are not checked against the Hub again.
"""

import contextlib
import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

__all__ = [
    "find_cached_file",
    "is_commit",
    "read_alias",
    "read_blob_sizes",
    "read_commit",
    "read_listing",
    "snapshot_folder",
    "url_of_snapshot",
    "write_alias",
    "write_commit",
    "write_listing",
]

_SNAPSHOT = re.compile(r".*/models--([^/]+)/snapshots/([0-9a-f]{40})(/.*)?")


def is_commit(revision: str) -> bool:
    """Whether a revision is a commit, not a branch or a tag."""
    return re.fullmatch("[0-9a-f]{40}", revision) is not None


def find_cached_file(library: Any, repository: str, revision: str, path: str) -> str:
    """Local path of a file of a model's commit; empty if it is not in the cache of ``library``."""
    if not (path and is_commit(revision)) or repository.startswith("datasets/"):
        return ""
    found = library.try_to_load_from_cache(repository, path, revision=revision)
    return found if isinstance(found, str) else ""


def _repository_folder(library: Any, repository: str) -> Path:
    return Path(library.constants.HF_HUB_CACHE, f"models--{repository.replace('/', '--')}")


def snapshot_folder(library: Any, repository: str, commit: str) -> Path:
    """Return the folder that holds the downloaded files of a commit."""
    return _repository_folder(library, repository) / "snapshots" / commit


def read_blob_sizes(library: Any, repository: str) -> set[int]:
    """Return the sizes in bytes of the files that the cache has of a model, at any commit."""
    sizes = set()
    for path in (_repository_folder(library, repository) / "blobs").glob("*"):
        with contextlib.suppress(OSError):  # another download renames its file
            sizes.add(path.stat().st_size)
    return sizes


def url_of_snapshot(path: str) -> str:
    """Return the URL of a folder or file in the cache; empty for any other path.

    >>> url_of_snapshot(f"/cache/models--team--small/snapshots/{'a' * 40}/q4.gguf")
    'hf://team/small@aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa/q4.gguf'
    """
    match = _SNAPSHOT.fullmatch(path)
    return f"hf://{match[1].replace('--', '/')}@{match[2]}{match[3] or ''}" if match else ""


def read_commit(library: Any, repository: str, revision: str) -> str:
    """Return the commit that a revision had at its last download; empty if there was none."""
    if is_commit(revision):
        return revision
    return _read_line(_repository_folder(library, repository) / "refs" / revision)


def write_commit(library: Any, repository: str, revision: str, commit: str) -> None:
    """Store the commit of a branch or a tag."""
    _write(_repository_folder(library, repository) / "refs" / revision, commit)


def _alias_path(library: Any, name: str) -> Path:
    return Path(library.constants.HF_ASSETS_CACHE, "tokenmill", name.replace("/", "--"), "alias")


def read_alias(library: Any, name: str) -> str:
    """Return the repository that a name led to when the Hub was last asked; by default the name."""
    return _read_line(_alias_path(library, name)) or name


def write_alias(library: Any, name: str, repository: str) -> None:
    """Store the repository that a name leads to."""
    _write(_alias_path(library, name), repository)


def _listing_path(library: Any, repository: str, commit: str) -> Path:
    return Path(
        library.constants.HF_ASSETS_CACHE, "tokenmill", repository.replace("/", "--"), f"{commit}.json"
    )


def read_listing(library: Any, repository: str, revision: str) -> dict[str, int] | None:
    """Path -> bytes of all files of a commit; None if it was not downloaded, and for any other revision."""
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
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{os.urandom(8).hex()}.partial")
    partial.write_text(text)
    partial.replace(path)
