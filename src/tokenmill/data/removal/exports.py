"""Trace the documents of a Megatron export back to the token shards that they came from.

An export consists of pairs of a ``.bin`` and an ``.idx`` file, which hold no ids or URLs. The token shards
do, so ``tokenmill remove`` looks there to identify the documents of a pair. Documents are matched by their
tokens rather than by position, because an earlier removal may have cut only the shards or only the pair.
"""

import contextlib
import functools
import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.removal.files import path_in_run
from tokenmill.data.removal_rules.record import read_removals
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.jobs.job import Shard
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.tokens.shards import TokenShard

_DOCUMENTS_PER_READ = 1024  # on an object store, each read is a request
ExportPlace = tuple[str, int] | Literal["removed", "unknown"]
"""The origin of an exported document: the URL of its token shard and its index in that shard.

It is "removed" if a removal has cut the document from the shard, and "unknown" if it was not found.
"""


class ExportSources:
    """The token shards that a Megatron export job has read. For any other job, there are none.

    The job's plan is read only once for all of its file pairs.
    """

    def __init__(self, job_url: str) -> None:
        self._folder = JobFolder(job_url)
        self._read_cuts = functools.cache(_read_cut_lengths)

    @functools.cached_property
    def _plan(self) -> Sequence[Shard]:
        is_export = self._folder.job.kind.is_built_in_for("tokens_export")
        return self._folder.plan() if is_export and self._folder.num_shards() else ()

    @property
    def _input(self) -> str:
        return str(self._folder.job.config.get("input", "tokens"))

    @functools.cached_property
    def _current_urls(self) -> dict[str, str]:
        """The current URL of each input file, by logical name. A recomputed file has a new URL."""
        with contextlib.suppress(InputError):
            return {file.name: file.url for file in self._folder.list_input(self._input)}
        return {}

    def _list_readable(self, planned: Mapping[str, str]) -> list[str]:
        """Return the URLs of the token shards that can be opened, given their names by their planned URLs.

        If a planned file is gone, the shards are looked up by name, since they may have been recomputed.
        """
        url_by_name = {} if all(map(storage.exists, planned)) else self._current_urls
        urls = []
        for planned_url, name in planned.items():
            with contextlib.suppress(FormatError, InputError):  # the shard's documents count as unknown
                urls.append(TokenShard(url_by_name.get(name, planned_url)).url)
        return urls

    def list_all(self) -> list[str]:
        """Return the URLs of all exported token shards that can still be opened."""
        return self._list_readable(self._folder.planned_files(self._input)) if self._plan else []

    def list_for_pair(self, index_url: str) -> list[str]:
        """Return the URLs of the token shards from which one ``.bin`` and ``.idx`` pair was exported.

        Returns [] if any of these shards cannot be opened.
        """
        number = index_url.rpartition("/")[2].partition(".")[0]  # a pair is named after the job's shard
        if not number.isdecimal() or int(number) >= len(self._plan):
            return []
        planned = {piece.url: piece.name for piece in self._plan[int(number)].inputs[self._input]}
        urls = self._list_readable(planned)
        # If one of the pair's shards were missing, its documents could be mistaken for removed ones.
        return urls if len(urls) == len(planned) else []

    def locate(
        self, documents: Iterable[NDArray[Any]], shard_urls: Sequence[str]
    ) -> Iterator[tuple[NDArray[Any], ExportPlace]]:
        """Yield each document of an exported ``.bin`` file together with its origin in the token shards.

        Identical documents are matched to their origins in order.
        """
        origins_by_hash: dict[bytes, list[tuple[str, int]]] = defaultdict(list)
        for url in shard_urls:
            for number, ids in enumerate(_read_documents(TokenShard(url))):
                origins_by_hash[_hash_tokens(ids)].append((url, number))
        # Reverse the lists, so that `pop` returns the first origin.
        for origins in origins_by_hash.values():
            origins.reverse()
        # The record of a removal has the lengths of the documents that it cut. A document that is in no shard
        # counts as removed if it has one of these lengths.
        cut_lengths: Counter[int] = Counter()
        for url in set(map(resolve_links, shard_urls)):
            cut_lengths.update(self._read_cuts(find_run(url)).get(path_in_run(url), ()))
        for ids in documents:
            if remaining_origins := origins_by_hash.get(_hash_tokens(ids)):
                yield ids, remaining_origins.pop()
            elif cut_lengths[len(ids)]:
                cut_lengths[len(ids)] -= 1
                yield ids, "removed"
            else:
                yield ids, "unknown"


def _read_documents(shard: TokenShard) -> Iterator[NDArray[Any]]:
    """Yield the token ids of each document of a shard, reading many documents at a time."""
    start = 0
    for first in range(0, len(shard), _DOCUMENTS_PER_READ):
        ends = shard.read_ends(first, first + _DOCUMENTS_PER_READ).astype(np.int64)
        yield from np.split(shard.read(start, int(ends[-1])), ends[:-1] - start)
        start = int(ends[-1])


def _hash_tokens(ids: NDArray[Any]) -> bytes:
    return hashlib.blake2b(ids.astype("<u4").tobytes(), digest_size=16).digest()


def _read_cut_lengths(run_url: str) -> dict[str, list[int]]:
    """Return the lengths of the documents that removals have cut from a run's shards, by shard path."""
    lengths: dict[str, list[int]] = defaultdict(list)
    if not run_url:
        return lengths
    for removal in read_removals(run_url):
        for cut in removal.shards:
            lengths[cut.path] += [length for _, _, length in cut.documents]
    return lengths
