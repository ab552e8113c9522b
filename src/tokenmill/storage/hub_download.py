"""Download a model from the Hugging Face Hub into the local cache.

The small files come first, so that the caller can check the model before the weights are fetched::

    URL ──► commit, listing ──► configs and tokenizer ──► (the caller's checks) ──► weights ──► revision

``huggingface_hub`` transfers each file into its own cache, which other programs share. It is asked for the
revision last, so that after an interrupted download the earlier commit still works offline.
"""

import errno
import glob
import json
import logging
import posixpath
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from tokenmill.errors import InputError, NetworkError, StorageError, TokenmillError
from tokenmill.storage import hub_cache
from tokenmill.storage.hub import (
    HubPath,
    HubStore,
    cached_file,
    find_current_commit,
    import_library,
    is_offline,
    probe_file,
)
from tokenmill.storage.model_files import choose_weights, is_description, read_weight_map, whole_name
from tokenmill.storage.web_client import WebClient

_CHECKPOINT_INDEX = "index.json"
_MAX_SHOWN = 8
_FULL_DISK = re.compile("No space left on device|Disk quota exceeded")
"""Matches the errors for a full disk, which the Xet client reports only as text."""
_log = logging.getLogger("tokenmill.storage")


class HubModel:
    """A model on the Hub, pinned to the commit that its revision names now.

    The URL may name a repository, or a folder, glob or file in it.

    Raises:
        InputError: there is no such model, or the Hub refuses and the model is not in the cache.
        NetworkError: the Hub is unreachable, and the model is not in the cache.

    Attributes:
        url: the model's URL, with the commit.
        urls: the URLs of the files at or below ``url``.
    """

    def __init__(self, client: WebClient, url: str) -> None:
        store = self._store = HubStore(client)
        self._revision = HubPath.of(url).revision  # as the user named it; empty for the main branch
        self.url = store.at_commit(url)
        self._place = HubPath.of(self.url)
        # The size of every file of the repository, by path.
        self._sizes = {HubPath.of(file.url).path: file.num_bytes for file in store.find(self._url_of(""))}
        self.urls = sorted(file.url for file in store.find_in(self._place, self._sizes))
        paths = [HubPath.of(file_url).path for file_url in self.urls]
        self._is_file = paths == [self._place.path]
        # The model's folder is that of the matching file closest to the repository's root.
        self._folder = posixpath.dirname(min(paths, key=lambda path: path.count("/"), default=""))
        self._names = self._names_in(self._folder) if paths else []  # the files in the model's folder

    def download_descriptions(self) -> None:
        """Download the model's configs, index and tokenizer, but no weights. Raises as ``download`` does."""
        paths = [self._path_of(name) for name in self._names if is_description(name)]
        if _CHECKPOINT_INDEX in self._names:  # a checkpoint has its tokenizer in a folder beside it
            folder = posixpath.join(posixpath.dirname(self._folder), "tokenizer")
            paths += [f"{folder}/{name}" for name in self._names_in(folder)]
        self._download(paths)
        # Without a download, it is still unknown whether a gated repository may be read.
        if paths and not self._store.is_listed_from_cache(self.url):
            self._record(self._place.revision)

    def download(self, *, has_weights: bool = True, named_url: str = "") -> str:
        """Download the files that are needed and not yet in the cache, and return the URL's local path.

        Args:
            has_weights: whether weights are needed; a file that the URL names is downloaded in any case.
            named_url: the URL as the user gave it, if the caller has pinned it to a commit since.

        Raises:
            InputError: the Hub refuses, or a file is missing.
            NetworkError: the transfer fails.
            StorageError: the disk is full, or the cache cannot be written.
        """
        self.download_descriptions()
        # If the folder has no config, tokenizer or card, the weights are all there is to download.
        needs_weights = has_weights or self._is_file or not any(map(is_description, self._names))
        paths = self._weight_paths() if needs_weights else []
        num_bytes = sum(self._sizes[path] for path in self._find_missing(paths))
        if num_bytes and not is_offline():
            print(f"downloading {self.url}: {num_bytes / 1e6:,.0f} MB", file=sys.stderr, flush=True)
        self._download(paths)
        # If only the tokenizer was downloaded, do not move the revision to a commit whose weights are missing
        # from the cache.
        revision = (HubPath.of(named_url).revision if named_url else self._revision) or "main"
        cached_commit = hub_cache.read_commit(import_library(), self._place.repository, revision)
        keeps_old_commit = not paths and bool(cached_commit) and not self.has_cached_weights()
        moves_revision = cached_commit != self._place.revision and not keeps_old_commit
        # The library records the commit that the revision has now, which may no longer be the downloaded one.
        revision_url = replace(self._place, revision=revision, path="").url
        if moves_revision and find_current_commit(revision_url) == self._place.revision:
            self._record(revision)
        elif not self._store.is_listed_from_cache(self.url):
            self._record(self._place.revision)
        snapshot = hub_cache.snapshot_folder(import_library(), self._place.repository, self._place.revision)
        return str(snapshot / self._place.path)

    def has_cached_weights(self) -> bool:
        """Return whether ``download`` would find all weights in the cache."""
        return not self._find_missing(self._weight_paths())

    def check_weights(self) -> None:
        """Raise ``InputError`` unless the URL leads to the weights of exactly one model."""
        if self._choose_weights():
            return
        paths = [HubPath.of(url).path for url in self.urls]
        # An mmproj file holds only the multimodal projector of a GGUF model.
        ggufs = [path for path in paths if path.endswith(".gguf") and "mmproj" not in path.lower()]
        name = replace(self._place, revision=self._revision, path="").url.removeprefix("hf://")
        raise InputError(
            "the URL matches several GGUF models" if ggufs else "no model was found at this URL",
            where=self.url,
            expected="config.json with its weights, or one GGUF model",
            got=", ".join((ggufs or paths)[:_MAX_SHOWN]) or "no files",
            fix=f"name one file, such as {name}/{ggufs[0]}" if ggufs else "check the name",
        )

    def _weight_paths(self) -> list[str]:
        return [self._path_of(name) for name in self._choose_weights()]

    def _choose_weights(self) -> list[str]:
        """Return the names of the weight files to download, including all parts of a split file."""
        if self._is_file:
            unsplit_name = whole_name(posixpath.basename(self._place.path))
            return [name for name in self._names if whole_name(name) == unsplit_name]
        chosen = choose_weights(self._names, self._read_index)
        if absent := [name for name in chosen if self._path_of(name) not in self._sizes]:
            raise InputError(
                "the model's weights index lists files that are missing from its repository",
                where=self.url,
                got=", ".join(absent[:_MAX_SHOWN]),
                fix=f"name a revision that is complete: {self._place.repository}@REVISION",
            )
        return chosen

    def _read_index(self, name: str) -> Mapping[str, str]:
        """Download a safetensors or PyTorch weights index, and return the file name of each tensor."""
        url = self._url_of(self._path_of(name))
        try:
            index = json.loads(Path(download_file(url)).read_bytes())
        except ValueError:
            index = None
        return read_weight_map(index, url)

    def _download(self, paths: Sequence[str]) -> None:
        """Download the files at these paths that are not cached yet, after checking the free space."""
        missing = self._find_missing(paths)
        if missing and not is_offline():
            # A file that a new commit has not changed is only linked, and needs no space. The library
            # recognizes it by its hash, which the listing lacks, so compare sizes instead.
            cached_sizes = hub_cache.read_blob_sizes(import_library(), self._place.repository)
            _check_space(sum(self._sizes[path] for path in missing if self._sizes[path] not in cached_sizes))
        for path in missing:
            download_file(self._url_of(path))

    def _record(self, revision: str) -> None:
        """Let the library store the listing and the commit of a revision, for use without the Hub.

        It does that in a download of a snapshot, which is limited here to one file that it has already.
        """
        library = import_library()
        downloaded = hub_cache.read_snapshot_sizes(library, self._place.repository, self._place.revision)
        if not downloaded:
            return

        class HiddenProgress(library.utils.tqdm):  # type: ignore[misc, name-defined]
            def __init__(self, *arguments: object, **options: object) -> None:
                super().__init__(*arguments, **options | {"disable": True})

        try:
            library.snapshot_download(
                self._place.repository,
                revision=revision,
                allow_patterns=[glob.escape(min(downloaded, key=downloaded.__getitem__))],
                tqdm_class=HiddenProgress,
            )
        except Exception as error:  # the model is complete; the library's errors have no common base
            _log.warning(
                "cannot record %s in the cache, so its next use needs the Hub again: %s", self.url, error
            )

    def _find_missing(self, paths: Sequence[str]) -> list[str]:
        return [path for path in paths if not cached_file(self._url_of(path))]

    def _names_in(self, folder: str) -> list[str]:
        return sorted(posixpath.basename(path) for path in self._sizes if posixpath.dirname(path) == folder)

    def _path_of(self, name: str) -> str:
        return posixpath.join(self._folder, name)

    def _url_of(self, path: str) -> str:
        return replace(self._place, path=path).url


def download_file(url: str) -> str:
    """Return the cached path of one Hub file, downloading it first if needed.

    Raises the errors of ``HubModel.download``.
    """
    if cached := cached_file(url):
        return cached
    place = HubPath.of(url)
    try:
        return str(
            import_library().hf_hub_download(
                place.repository.removeprefix("datasets/"),
                place.path,
                repo_type="dataset" if place.is_dataset else "model",
                revision=place.revision or None,
            )
        )
    except Exception as error:  # the errors of the library's HTTP clients have no common base
        raise _explain_failure(error, url) from error


def _explain_failure(error: Exception, url: str) -> TokenmillError:
    """Return the error that names the cause of a failed download."""
    if is_offline():
        return InputError(
            "a file of the model is not in the cache, and offline mode forbids requests to the Hub",
            where=url,
            got="HF_HUB_OFFLINE is set",
            fix="unset HF_HUB_OFFLINE; then run the same command on a machine with internet and this HF_HOME",
        )
    # The query of an address holds its signature, which does not belong in a log.
    got = re.sub(r"\?[^\s'\"]+", "", f"{type(error).__name__}: {error}")
    code = getattr(error, "errno", None)
    if code in (errno.ENOSPC, errno.EDQUOT) or _FULL_DISK.search(got):
        return _full_disk_error(got)
    if code in (errno.EACCES, errno.EROFS, errno.ENOTDIR):
        return StorageError(
            "the model cache is not writable",
            where=_cache_folder(),
            got=got,
            fix="export HF_HUB_CACHE=FOLDER, with a folder of your own; then run the same command again",
        )
    try:
        probe_file(url)  # the library's errors name neither the host that failed nor a token that expired
    except FileNotFoundError:
        return InputError("a model file is missing", where=url, fix="check the name")
    except InputError as refusal:
        return refusal
    except NetworkError as failure:
        got = failure.last_problem or failure.got
    return NetworkError(
        "the download of the model failed",
        where=url,
        got=got,
        fix="run the same command again, which keeps the files that are complete; behind a firewall or "
        "proxy, first allow huggingface.co and hf.co, with all subdomains",
    )


def _check_space(num_bytes: int) -> None:
    """Raise ``StorageError`` if a download of ``num_bytes`` does not fit on the cache's disk.

    The library would only warn, and fail once the disk is full.
    """
    folder = Path(_cache_folder()).absolute()
    existing = next(path for path in (folder, *folder.parents) if path.exists())
    usage = shutil.disk_usage(existing)
    if usage.total and usage.free < num_bytes:  # some network file systems state no sizes
        raise _full_disk_error(f"{usage.free / 1e6:,.0f} MB are free, {num_bytes / 1e6:,.0f} MB are needed")


def _full_disk_error(got: str) -> StorageError:
    return StorageError(
        "there is not enough disk space or quota to download the model",
        where=_cache_folder(),
        got=got,
        fix="free space, or export HF_HUB_CACHE=FOLDER on a larger disk; then run the same command again",
    )


def _cache_folder() -> str:
    return str(import_library().constants.HF_HUB_CACHE)
