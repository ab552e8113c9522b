"""Cache on disk what a model's first start computes: packed weights, tokenizers and machine code.

    KIND-NAME.bin    array array … index, the index's length, the index's checksum

CPU inference uses this cache to start quickly. NAME identifies an entry's sources and variant. A *stamp* in
the index identifies the state of those files and of tokenmill's code from which the entry was made, so a new
entry replaces an outdated one. A file is written atomically and never changes, and all of it is checked when
it is read. A failure of the cache is never an error, since the caller can compute the entry.
"""

import contextlib
import errno
import functools
import hashlib
import json
import mmap
import os
import struct
import sys
import time
import zlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from tokenmill.base import system
from tokenmill.base.environment import variable
from tokenmill.base.jit.activity import report_activity
from tokenmill.base.jit.folders import PACKAGE, can_write, node_folder, user_cache
from tokenmill.base.quantities import parse_size

Bytes = npt.NDArray[np.uint8]
LIMIT_VARIABLE = "TOKENMILL_MODEL_CACHE_SIZE"
DEFAULT_LIMIT = "5G"
"""Enough for a model of 8 billion parameters with 4-bit quantization."""
_VERSION = 1
_TRAILER = struct.Struct("<QI")
_ALIGNMENT_BYTES = 64
_PAGE_BYTES = 4096
_SETTLED_SECONDS = 2
"""The age below which a source file is not cached.

Some file systems count whole seconds, so a younger file could change again and keep its times.
"""
_CLAIM_SECONDS = 900
"""The age after which an unfinished entry counts as abandoned, and another process may write it."""
_IMPORT_TIME = time.time()


def cache_folder() -> Path:
    """Return the folder of the entries."""
    return user_cache() / "models"


def read_limit() -> int:
    """Return the cache's size limit in bytes, or 0 if the cache is off.

    Raises ConfigError if the environment variable is not a valid size.
    """
    return parse_size(variable(LIMIT_VARIABLE) or DEFAULT_LIMIT, LIMIT_VARIABLE)


class CacheEntry:
    """One entry of the cache, which may not exist yet.

    Create this object before reading the source files, so that a change during the read is noticed.

    Args:
        kind: a word for the entry's content, which starts its file name.
        variant: plain values that distinguish the entry from others with the same sources.
        code: the folders of tokenmill whose modules compute the entry.
        sources: the files from which the entry is computed.
    """

    def __init__(self, kind: str, variant: object, code: Sequence[str], sources: Iterable[Path] = ()) -> None:
        self._kind = kind
        self._limit = read_limit()
        self._sources = sorted(sources)
        name = _hash((variant, self._sources, os.getuid(), sys.byteorder))
        self._folder = cache_folder()
        if not self._sources and not can_write(self._folder):
            # This folder may be in memory, so it takes only entries without sources, which are machine code.
            self._folder = node_folder() / "models"
        self._path = self._folder / f"{kind}-{name}.bin"
        digests = [_digest_code(folder) for folder in code]
        # None disables the entry: the code has changed since its import, or a source is missing or too new.
        self._states = _stat_sources(self._sources) if all(digests) else None
        self._stamp = _hash((_VERSION, name, self._states, digests))

    def read(self) -> tuple[Any, dict[str, Bytes]] | None:
        """Return the stored values and arrays, or None if the entry is missing, damaged or outdated."""
        if not self._limit or self._states is None:
            return None
        try:
            with self._path.open("rb") as file:
                index = _read_index(file)
                if index["stamp"] != self._stamp:
                    return None
                data = _load(file)
            arrays = {name: data[start:end] for name, (start, end) in index["places"].items()}
            if _checksum(arrays.values()) != index["checksum"]:
                return None
        except (OSError, ValueError, KeyError, OverflowError, struct.error):
            return None
        with contextlib.suppress(OSError):
            os.utime(self._path)  # the least recently used entry is evicted first
        return index["values"], arrays

    def write(self, values: Any, arrays: Mapping[str, Bytes]) -> None:
        """Store JSON values and named arrays if there is room, and otherwise report why not."""
        if not self._limit or self._states is None or self._states != _stat_sources(self._sources):
            return
        num_bytes = sum(len(array) + _ALIGNMENT_BYTES for array in arrays.values())
        if num_bytes > self._limit:
            fix = f"export {LIMIT_VARIABLE}={(num_bytes >> 30) + 2}G"
            report_activity(f"the cache is too small for the {self._kind}; for a faster start: {fix}")
            return
        try:
            self._publish(values, arrays, num_bytes)
        except FileExistsError:
            report_activity(
                f"not cached in {self._folder}: another process is writing this entry, or just failed at it"
            )
        except OSError as error:
            report_activity(f"not cached in {self._folder}: {error.strerror}")

    def _publish(self, values: Any, arrays: Mapping[str, Bytes], num_bytes: int) -> None:
        """Make room in the cache, write the entry to a temporary file, and rename that file into place."""
        partial = self._path.with_suffix(".partial")
        file = _claim(partial)
        try:
            with file:
                self._path.unlink(missing_ok=True)
                _shrink(self._folder, self._limit - num_bytes)
                _reserve(file, num_bytes)
                _write_content(file, {"stamp": self._stamp, "values": values}, arrays)
            partial.replace(self._path)
        except BaseException as error:
            partial.unlink(missing_ok=True)
            if isinstance(error, OSError):
                partial.touch()  # an empty claim keeps the next processes from running into the quota too
            raise
        _shrink(self._folder, self._limit)  # other processes may have written at the same time


def _stat_sources(paths: Sequence[Path]) -> list[tuple[int, ...]] | None:
    """Return a fingerprint that changes with the files' content, or None if it would be unreliable.

    It includes the inode's ctime, which no program can set. It leaves out device numbers, which differ
    between nodes.
    """
    try:
        statuses = [path.stat() for path in paths]
    except OSError:
        return None
    if any(abs(time.time() - state.st_ctime) < _SETTLED_SECONDS for state in statuses):
        return None
    return [(state.st_ino, state.st_size, state.st_mtime_ns, state.st_ctime_ns) for state in statuses]


@functools.cache
def _digest_code(folder: str) -> str:
    """Return the digest of a folder's modules, or "" if any has changed since this module was imported.

    After an upgrade, an open notebook would otherwise store its old results for the new release.
    """
    digest = hashlib.sha256()
    for parent, folders, names in os.walk(PACKAGE / folder):
        folders[:] = sorted(set(folders) - {"__pycache__"})
        for name in sorted(name for name in names if name.endswith(".py") and not name.startswith(".")):
            if (source := _read_unchanged(Path(parent, name))) is None:
                return ""
            digest.update(source)
    return digest.hexdigest()


def _read_unchanged(path: Path) -> bytes | None:
    try:
        source = path.read_bytes()
        return source if path.stat().st_ctime <= _IMPORT_TIME else None
    except OSError:
        return None


def _hash(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:32]


def _checksum(arrays: Iterable[Bytes]) -> int:
    """Return the CRC of the sums of all pages. Unlike a CRC of all bytes, this runs at memory speed."""
    checksum = 0
    for array in arrays:
        end = len(array) - len(array) % _PAGE_BYTES
        sums = array[:end].view(np.uint64).reshape(-1, _PAGE_BYTES // 8).sum(axis=1)
        checksum = zlib.crc32(sums.tobytes() + array[end:].tobytes(), checksum)
    return checksum


def _read_index(file: BinaryIO) -> Any:
    """Return the JSON index at the end of a cache file, or raise ValueError if it is damaged."""
    end = file.seek(-_TRAILER.size, os.SEEK_END)
    length, checksum = _TRAILER.unpack(file.read())
    file.seek(end - length)
    text = file.read(length)
    if zlib.crc32(text) != checksum:
        raise ValueError("the index is damaged")
    return json.loads(text)


def _load(file: BinaryIO) -> Bytes:
    """Return a file's bytes, memory-mapped if it is on a local disk and read into memory otherwise.

    On NFS, a process that has mapped a file is killed by SIGBUS once another node has removed that file.
    """
    status = os.fstat(file.fileno())
    if system.is_local_disk(status.st_dev):
        return np.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), np.uint8)
    # Allocate some spare bytes, so that the data can start at an aligned address.
    memory = np.zeros(status.st_size + _ALIGNMENT_BYTES, np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT_BYTES
    data = memory[start : start + status.st_size]
    file.seek(0)
    file.readinto(data.data)  # type: ignore[attr-defined]  # BinaryIO does not declare it
    return data


def _claim(partial: Path) -> BinaryIO:
    """Create the file of an unfinished entry. Of several processes, all but one get FileExistsError."""
    partial.parent.mkdir(parents=True, exist_ok=True)
    for path, status in _list_files(partial.parent, "*.partial"):
        if time.time() - status.st_mtime > _CLAIM_SECONDS:
            path.unlink(missing_ok=True)
    # Only the user may read it, since the model may be private. Nobody may write it, since a process that
    # has mapped a file is killed by SIGBUS if that file is truncated.
    return os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400), "wb")


def _reserve(file: BinaryIO, num_bytes: int) -> None:
    """Reserve an entry's space, and raise OSError unless at least as much space stays free."""
    space = os.fstatvfs(file.fileno())
    if space.f_bavail * space.f_frsize < 2 * num_bytes:
        raise OSError(errno.ENOSPC, "not enough free disk space")
    system.allocate(file.fileno(), 2 * num_bytes)  # a user's quota shows only when space is asked for
    file.truncate(num_bytes)


def _write_content(file: BinaryIO, index: Mapping[str, Any], arrays: Mapping[str, Bytes]) -> None:
    byte_ranges = {}
    for name, array in arrays.items():
        byte_ranges[name] = (file.tell(), file.tell() + len(array))
        file.write(array.data)
        file.write(bytes(-len(array) % _ALIGNMENT_BYTES))
    text = json.dumps({**index, "places": byte_ranges, "checksum": _checksum(arrays.values())}).encode()
    file.write(text + _TRAILER.pack(len(text), zlib.crc32(text)))
    file.truncate()


def _list_files(folder: Path, pattern: str) -> list[tuple[Path, os.stat_result]]:
    files = []
    for path in folder.glob(pattern):
        with contextlib.suppress(OSError):  # another process has just removed it
            files.append((path, path.stat()))
    return files


def _shrink(folder: Path, max_bytes: int) -> None:
    """Remove the least recently used entries until the folder's files fit into ``max_bytes``."""
    excess_bytes = sum(status.st_size for _, status in _list_files(folder, "*")) - max_bytes
    for path, status in sorted(_list_files(folder, "*.bin"), key=lambda file: file[1].st_mtime):
        if excess_bytes > 0:
            path.unlink(missing_ok=True)
            excess_bytes -= status.st_size
    if excess_bytes > 0:
        raise OSError(errno.ENOSPC, "other processes are filling the cache")
