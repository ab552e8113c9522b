"""Compute digests of the content of a local model, adapter or tokenizer.

``references.edits`` uses them to notice that a model was replaced. Only weights, configs and tokenizer files
count, so a new README, log or result file in the folder is not an edit.
"""

import glob
import hashlib
import os
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from tokenmill import storage
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index
from tokenmill.run_folder.graph import MODEL_PREFIX
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.storage.model_files import whole_name

MIN_STAMPED_BYTES = 10_000_000
"""A file of at least this size is hashed again only if its size or timestamps have changed."""
_MIN_ANNOUNCED_BYTES = 1_000_000_000
_NUM_THREADS = 8
# The endings of the paths that count as weights, configs and tokenizer files.
_OTHER_FORMATS = (".bin", ".gguf", ".onnx", "model.pt")
_WEIGHTS = (".safetensors", *_OTHER_FORMATS, f"/{INDEX_NAME}")
_CONFIGS = ("config.json", "tuning.json", ".index.json", ".jinja")
_TOKENIZERS = (
    "tokenizer.json",
    "tokens.json",
    "tokens_map.json",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
    ".model",
)
_NOTES = (".md", ".log", "/LICENSE", "results.json", "/trainer_state.json", "/training_args.bin")
"""The endings of files that only describe a model or its training, and so are not part of its content."""


class ModelDigests:
    """Computes model digests, reusing the file hashes that the run's last command recorded.

    Attributes:
        stamps: the SHA-256 of each large file that was seen, keyed by its path, size and timestamps.
    """

    def __init__(self, run_url: str, stamps: Mapping[str, str]) -> None:
        self._own = f"{run_url.rstrip('/')}/"  # files below this prefix belong to the run, not to the model
        self._known = dict(stamps)
        self.stamps: dict[str, str] = {}

    def list_files(self, paths: Sequence[str], *, has_weights: bool) -> list[str]:
        """Return the files that make up a model, or only its tokenizer."""
        found = []
        for path in paths:
            found += _select_files(self._list_urls(path), has_weights=has_weights)
        return found

    def list_other_files(self, paths: Sequence[str], compared: Sequence[str]) -> list[str]:
        """Return the files that are not in ``compared``, apart from descriptive ones such as a README.

        A custom job may read these files.
        """
        urls = [url for path in paths for url in self._list_urls(path)]
        return [url for url in urls if url not in compared and not is_note(url)]

    def hash_small_files(self, files: Sequence[storage.FileInfo]) -> dict[str, str]:
        """Return the SHA-256 of a model's small files, and of the large ones that are hashed, by URL."""
        checksums = {stamp.rsplit(" ", 3)[0]: checksum for stamp, checksum in self.stamps.items()}
        for file in files:
            if file.num_bytes < MIN_STAMPED_BYTES and os.access(file.url, os.R_OK):
                checksums[file.url] = self._hash(file.url)
        return checksums

    def _list_urls(self, path: str) -> list[str]:
        return [file.url for file in list_input(path) if not file.url.startswith(self._own)]

    def digest(self, urls: Sequence[str]) -> str:
        """Return the digest of the files' base names and bytes, or "" if any is gone or unreadable."""
        if not urls or not all(os.path.isfile(url) and os.access(url, os.R_OK) for url in urls):
            return ""
        with ThreadPoolExecutor(_NUM_THREADS) as pool:
            rows = list(zip(map(os.path.basename, urls), pool.map(self._hash, urls), strict=True))
        return MODEL_PREFIX + hashlib.sha256(ascii(rows).encode()).hexdigest()

    def differs_from_import(self, folder: JobFolder, urls: Sequence[str]) -> bool:
        """Return whether an import job that reads these files in place recorded different checksums."""
        for output in (folder.manifest() or {}).get("outputs", ()):
            if output["name"] == f"checkpoint/{INDEX_NAME}" and storage.exists(folder.at(output["path"])):
                sources = read_index(folder.at(output["path"])).get("sources", {})
                return any(sources[url] != self._hash(url) for url in urls if sources.get(url))
        return False

    def _hash(self, path: str) -> str:
        status = os.stat(path)
        if status.st_size < MIN_STAMPED_BYTES:
            return storage.sha256_of(path)
        # Include ctime, because `cp -p` restores the modification time but cannot restore ctime.
        stamp = f"{path} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"
        if stamp not in self._known:
            if status.st_size >= _MIN_ANNOUNCED_BYTES:
                sys.stderr.write(f"computing the checksum of {path}\n")
            self._known[stamp] = storage.sha256_of(path)
        self.stamps[stamp] = self._known[stamp]
        return self.stamps[stamp]


def is_note(url: str) -> bool:
    """Return whether a file in a model's folder only describes the model or its training."""
    return url.endswith(_NOTES)


def stamp_model(url: str) -> str:
    """Return a cheap digest that changes when the model in a folder or file is replaced.

    A large file is represented by its size and modification time. Returns "" if the model is gone.
    """
    files = {file.url: file for file in storage.list_files(url)}
    index = storage.join(url, INDEX_NAME)
    if index in files:  # a checkpoint's index has the checksum of every other file
        return storage.sha256_of(index)
    rows = []
    for path in _select_files(list(files), has_weights=True):
        if not storage.is_local(path):
            version = f"{files[path].num_bytes} {files[path].version}" if path in files else ""
        elif (status := os.stat(storage.local_path(path))).st_size < MIN_STAMPED_BYTES:
            version = storage.sha256_of(path)
        else:  # not ctime, which also changes when an import makes a hard link
            version = f"{status.st_size} {status.st_mtime_ns}"
        rows.append((os.path.basename(path), version))
    return hashlib.sha256(ascii(rows).encode()).hexdigest() if rows else ""


def _select_files(urls: list[str], *, has_weights: bool) -> list[str]:
    """Select the files of one path that count as the model's content.

    The result is empty if the model's weights were deleted to free space.
    """
    if len(urls) == 1 and whole_name(urls[0]) != urls[0]:  # one part of a split GGUF file implies all parts
        return sorted(glob.glob(f"{glob.escape(whole_name(urls[0]).removesuffix('.gguf'))}-*-of-*.gguf"))
    model_files = [url for url in urls if url.endswith((*_WEIGHTS, *_CONFIGS, *_TOKENIZERS))]
    model_files = [url for url in model_files if not is_note(url)]
    if len(urls) == 1 or not model_files:  # a custom job may read any format
        return urls
    main_files = [url for url in model_files if url.endswith(_WEIGHTS if has_weights else _TOKENIZERS)]
    # Ignore folders below the main files. They hold other formats, or the model's training checkpoints.
    main_depth = min((url.count("/") for url in main_files), default=0)
    top_files = [url for url in model_files if url.count("/") <= main_depth]
    # A tokenizer needs no weights, and weights in other formats are ignored next to safetensors.
    ignored_endings: tuple[str, ...] = ()
    if not has_weights:
        ignored_endings = _WEIGHTS
    elif any(url.endswith(".safetensors") for url in top_files):
        ignored_endings = _OTHER_FORMATS
    return [url for url in top_files if not url.endswith(ignored_endings)]
