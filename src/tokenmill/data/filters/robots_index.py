"""The index of a crawl's robots.txt records, which the processes of a node memory-map.

``consent.robots_jobs`` writes the index, and the block ``robots_txt`` reads it.

Format version 1 is a set of Arrow IPC files, each with one record batch for an equal range of keys. The
column ``key`` has the sorted hashes of URLs. The column ``answer`` has zlib-compressed JSON: the groups of
``parse_robots``, or the URL of a redirect. It is dictionary-encoded, since most sites use the default
robots.txt of their content management system.
"""

import contextlib
import fcntl
import functools
import os
import shutil
import tempfile
import zlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import orjson

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.base.jit.folders import user_cache
from tokenmill.data.document import ByteSink
from tokenmill.data.terms_of_use.robots_txt import AI_CRAWLERS, PATH, Group, find_disallowed, split_url
from tokenmill.data.url_lists import name_hash
from tokenmill.errors import FormatError

_VERSION = 1
_KEY_BITS = 62
"""Bits of a key. With 62, the keys and the end of their range fit into signed 64-bit integers."""
_MAX_REDIRECTS = 5
"""Number of redirects to follow (RFC 9309, section 2.3.1.2)."""
_CACHED_ORIGINS = 64
_PURPOSE = "an index of robots.txt"


def key_of(url: str) -> int:
    """Return the hash under which the index stores a URL that ``split_url`` has normalised."""
    return name_hash(url) >> (64 - _KEY_BITS)


def key_range(part: int, num_parts: int) -> range:
    """Return the range of keys in file number ``part`` of an index with ``num_parts`` files."""
    # Divide, rounding up.
    width = -(-(1 << _KEY_BITS) // num_parts)
    return range(part * width, (part + 1) * width)


def pack_answer(answer: Sequence[Group] | str) -> bytes:
    """Return the stored form of a robots.txt's rules, or of a redirect's target URL."""
    return zlib.compress(orjson.dumps(answer))


def write_part(sink: ByteSink, table: Any, part: int, num_parts: int) -> None:
    """Write one file of the index from an Arrow table with distinct sorted keys and packed answers."""
    arrow = optional("pyarrow", _PURPOSE)
    columns = [table["key"].combine_chunks(), table["answer"].combine_chunks().dictionary_encode()]
    batch = arrow.record_batch(columns, ["key", "answer"], metadata=_describe_part(part, num_parts))
    with arrow.ipc.new_file(sink, batch.schema) as writer:
        writer.write_batch(batch)


def _describe_part(part: int, num_parts: int) -> dict[bytes, bytes]:
    return {b"robots_index": f"version {_VERSION}, file {part + 1} of {num_parts}".encode()}


class RobotsIndex:
    """Looks up sites in the index of a crawl's robots.txt files, which it memory-maps.

    ``urls`` must list all files of the index, in order. Otherwise ``FormatError`` is raised.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        self._parts = [_open_part(url, part, len(urls)) for part, url in enumerate(urls)]
        self._width = key_range(0, len(urls)).stop
        self._groups_of = functools.lru_cache(_CACHED_ORIGINS)(self._find_groups)

    def find_disallowed(self, url: str, crawlers: Sequence[str] = AI_CRAWLERS) -> list[str] | None:
        """Return the AI crawlers that may not fetch a URL, or None if its robots.txt is not in the index."""
        origin, path = split_url(url)
        groups = self._groups_of(origin) if origin else None
        return None if groups is None else find_disallowed(groups, path, crawlers)

    def _find_groups(self, origin: str) -> list[Group] | None:
        """Return the rules of a site's robots.txt, following redirects, or None if they are not indexed."""
        url = origin + PATH
        for _ in range(_MAX_REDIRECTS + 1):
            key = key_of(url)
            keys, answers = self._parts[key // self._width]
            row = int(np.searchsorted(keys, key))
            if row == len(keys) or keys[row] != key:
                return None
            answer = orjson.loads(zlib.decompress(answers[row].as_py()))
            # A list holds the rules. A string is the target of a redirect.
            if isinstance(answer, list):
                return answer
            url = answer
        return None


def _open_part(url: str, part: int, num_parts: int) -> tuple[Any, Any]:
    """Memory-map one file of an index, and return its keys and answers."""
    arrow = optional("pyarrow", _PURPOSE)
    expected = _describe_part(part, num_parts)
    try:
        with arrow.memory_map(_local_copy(url)) as file:
            batch = arrow.ipc.open_file(file).get_batch(0)
        got = batch.schema.metadata
    except (arrow.ArrowInvalid, FileNotFoundError) as error:
        got = error
    if got != expected:
        fix = "pass the robots.txt records, and the recipe builds the index: --robots-txt WARC_FILES"
        raise FormatError(f"not {_PURPOSE}", where=url, expected=str(expected), got=str(got), fix=fix)
    return np.frombuffer(batch["key"].buffers()[1] or b"", np.int64, len(batch)), batch["answer"]


def _local_copy(url: str) -> str:
    """Return a local path of an index file, downloading a remote file to the user's cache once.

    The URL of a job's output includes its attempt, so a cached copy is never stale.
    """
    if storage.is_local(url):
        return str(storage.local_path(url))
    folder = os.path.join(user_cache(), "robots_txt")
    path = os.path.join(folder, f"{name_hash(url):016x}.arrow")
    if not os.path.exists(path):
        storage.make_folders(folder)
        with open(f"{path}.lock", "ab") as lock:
            with contextlib.suppress(OSError):  # on a file system without locks, each task downloads it
                fcntl.flock(lock, fcntl.LOCK_EX)
            if not os.path.exists(path):
                _download(url, path)
    return path


def _download(url: str, path: str) -> None:
    with tempfile.TemporaryDirectory(dir=os.path.dirname(path)) as private:
        with storage.open_input(url, span=(0, None)) as source, storage.create(f"{private}/part") as copy:
            shutil.copyfileobj(source, copy)
        if not os.path.exists(path):  # on NFS, replacing a file breaks the tasks that have mapped it
            os.replace(f"{private}/part", path)
