"""Read the local cache of Hub models, which lets tasks use ``hf://OWNER/NAME@COMMIT`` without a network.

``huggingface_hub`` writes its cache, HF_HUB_CACHE, and shares it with other programs. It holds the downloaded
files, the listing of each commit, and the commit that each branch or tag had when it was downloaded.
tokenmill adds only aliases, in HF_ASSETS_CACHE: the OWNER/NAME of a model that was requested by another name,
such as gpt2.

A commit never changes, so its files and its listing are not checked against the Hub again. The argument
``library`` is the module ``huggingface_hub``.
"""

import contextlib
import os
import re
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


def _alias_path(library: Any, name: str) -> Path:
    return Path(library.constants.HF_ASSETS_CACHE, "tokenmill", name.replace("/", "--"), "alias")


def read_alias(library: Any, name: str) -> str:
    """Return the repository that the Hub last resolved a name to, or else the name itself."""
    return _read_line(_alias_path(library, name)) or name


def write_alias(library: Any, name: str, repository: str) -> None:
    """Store the repository that a name leads to, atomically."""
    path = _alias_path(library, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{os.urandom(8).hex()}.partial")
    partial.write_text(repository)
    partial.replace(path)


def read_listing(library: Any, repository: str, revision: str) -> dict[str, int] | None:
    """Return the cached size of each file of a commit, by path.

    Returns None if the commit was not downloaded, or if the revision is a branch or a tag.
    """
    if not is_commit(revision) or repository.startswith("datasets/"):
        return None
    try:
        return {file.path: file.size for file in library.get_cached_repo_tree(repository, revision=revision)}
    except (library.errors.CachedRepoTreeNotFoundError, library.errors.HFValidationError):
        return None


def read_snapshot_sizes(library: Any, repository: str, commit: str) -> dict[str, int]:
    """Return the size of each downloaded file of a commit, by path. The commit may have more files."""
    folder = snapshot_folder(library, repository, commit)
    return {
        str(path.relative_to(folder)): path.stat().st_size for path in folder.rglob("*") if path.is_file()
    }


def _read_line(path: Path) -> str:
    """Return the stripped text of a file, or "" if it cannot be read."""
    try:
        return path.read_text().strip()
    except OSError:
        return ""
