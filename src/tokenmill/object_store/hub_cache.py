"""Models of the Hub on this cluster's disk, so that tasks read ``hf://OWNER/NAME@COMMIT`` without a network.

    files     the cache of ``huggingface_hub`` (``HF_HUB_CACHE``)
    listing   its folder for other libraries (``HF_ASSETS_CACHE``): path -> bytes of every file of the commit

A commit never changes, so neither is checked against the Hub again.
"""

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

__all__ = ["find_cached_file", "is_commit", "read_listing", "write_listing"]


def is_commit(revision: str) -> bool:
    """Whether a revision is a commit, not a branch or a tag."""
    return re.fullmatch("[0-9a-f]{40}", revision) is not None


def find_cached_file(library: Any, repository: str, revision: str, path: str) -> str:
    """Local path of a file of a model's commit; empty if it is not in the cache of ``library``."""
    if not (path and is_commit(revision)) or repository.startswith("datasets/"):
        return ""
    found = library.try_to_load_from_cache(repository, path, revision=revision)
    return found if isinstance(found, str) else ""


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
    path = _listing_path(library, repository, commit)
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{os.urandom(8).hex()}.partial")
    partial.write_text(json.dumps(sizes))
    partial.replace(path)
