"""The token shards that a pair of Megatron was exported from, which have the ids and URLs that it lacks.

Documents are matched by their tokens and not by position, since a removal may have cut only one side.
"""

import contextlib
import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.removal.files import path_in_run
from tokenmill.data.removal.record import read_removals
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.files.paths import find_run, is_job, parse_job_path
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.tokens.shards import TokenShard

__all__: list[str] = []

_DOCUMENTS_PER_READ = 1024  # on an object store, each read is a request
ExportPlace = tuple[str, int] | Literal["removed", "unknown"]
"""The URL of a document's shard and its number there, unless a removal has cut it or it is not found."""


def list_exported(folder: JobFolder, shard: int | None = None) -> list[str]:
    """Return the URLs of the token shards that a job or one of its shards exports, if they still open."""
    num_shards = folder.num_shards() if folder.job.kind.is_built_in_for("tokens_export") else 0
    if (shard or 0) >= (num_shards or 0):
        return []
    key = folder.job.config.get("input", "tokens")
    planned = folder.planned_files(key)
    if shard is not None:
        planned = {piece.url: piece.name for piece in folder.plan()[shard].inputs[key]}
    restored = {}
    if not all(map(storage.exists, planned)):  # a released file comes back under another URL
        with contextlib.suppress(InputError):
            restored = {file.name: file.url for file in folder.list_input(key)}
    urls = []
    for url, name in planned.items():
        with contextlib.suppress(FormatError, InputError):  # its documents count as unknown
            urls.append(TokenShard(restored.get(name, url)).url)
    # With one of a pair's shards missing, a document of that one could pass for a removed one.
    return urls if shard is None or len(urls) == len(planned) else []


def list_pair_sources(index_url: str) -> list[str]:
    """Return the ``list_exported`` of one pair."""
    path = parse_job_path(index_url)
    number = index_url.rpartition("/")[2].partition(".")[0]
    if path is None or not is_job(path.job_url) or not number.isdecimal():
        return []
    return list_exported(JobFolder(path.job_url), int(number))


def locate_exported(
    documents: Iterable[NDArray[Any]], shard_urls: Sequence[str]
) -> Iterator[tuple[NDArray[Any], ExportPlace]]:
    """Yield each document of a pair with its place; equal documents get their places in order."""
    places: dict[bytes, list[tuple[str, int]]] = defaultdict(list)
    for url in shard_urls:
        for number, ids in enumerate(_read_documents(TokenShard(url))):
            places[_hash_tokens(ids)].append((url, number))
    for equal in places.values():
        equal.reverse()
    cut_lengths = _count_cut_lengths(shard_urls)
    for ids in documents:
        if found := places.get(_hash_tokens(ids)):
            yield ids, found.pop()
        elif cut_lengths[len(ids)]:
            cut_lengths[len(ids)] -= 1
            yield ids, "removed"
        else:
            yield ids, "unknown"


def _read_documents(shard: TokenShard) -> Iterator[NDArray[Any]]:
    start = 0
    for first in range(0, len(shard), _DOCUMENTS_PER_READ):
        ends = shard.read_ends(first, first + _DOCUMENTS_PER_READ).astype(np.int64)
        yield from np.split(shard.read(start, int(ends[-1])), ends[:-1] - start)
        start = int(ends[-1])


def _hash_tokens(ids: NDArray[Any]) -> bytes:
    return hashlib.blake2b(ids.astype("<u4").tobytes(), digest_size=16).digest()


def _count_cut_lengths(shard_urls: Sequence[str]) -> Counter[int]:
    """Count by length the documents that removals have cut from some shards."""
    shards = {(find_run(url), path_in_run(url)) for url in map(resolve_links, shard_urls)}
    lengths: Counter[int] = Counter()
    for run_url in {run_url for run_url, _ in shards} - {""}:
        for cut in (cut for removal in read_removals(run_url) for cut in removal.shards):
            if (run_url, cut.path) in shards:
                lengths.update(length for _, _, length in cut.documents)
    return lengths
