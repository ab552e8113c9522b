"""The parallel steps of a training summary, which do the work that grows with the documents.

    count ──► trace, once for each merge ──► metadata ──► domains

``count`` finds the tokens that were read of each document in a shard. ``trace`` follows documents back
through merged shards to the files that were tokenized, using the *origin tables* in which shards record where
each document came from. ``metadata`` reads these files for each document's traits, such as its language and
date, and ``domains`` adds up the tokens by domain.

A *row* has three numbers: a document, the tokens that were read of it, and the distinct tokens among them.
``count`` and ``trace`` store rows by the origin table or the file that they come from. ``metadata`` stores
its domain counts in parts, by the hash of the domain.
"""

import contextlib
import functools
import json
import re
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from tokenmill.api.training_summary.metadata import hash_names, sum_by_traits
from tokenmill.api.training_summary.samples import SourceReading, count_by_document
from tokenmill.config.values import build
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.groups import domain_of
from tokenmill.data.removal_rules.record import ShardCut
from tokenmill.data.text_index import EXTENSION, TextShard
from tokenmill.operations.passes.steps import StepPart, pass_step
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.tokens.foreign import is_foreign, split_input
from tokenmill.tokens.packing import Array
from tokenmill.tokens.provenance import MergedChunk, OriginTable
from tokenmill.tokens.shards import TokenShard, TokenSource, open_shard
from tokenmill.tokens.shuffling import permutation
from tokenmill.training.samples.corpus import list_pieces, make_index_opener
from tokenmill.training.samples.former import UncutShard
from tokenmill.training.samples.job_files import read_inputs
from tokenmill.training.streams import ShardWindows

ROW_BYTES = 24
"""The size of one document's counts: three 64-bit integers.

The workloads of ``count`` and ``trace`` are measured in such bytes per document.
"""
DOMAINS_SHARE = 0.005
"""The estimated size of the domain counts, as a share of the stored size of the documents."""
_MAX_DOMAIN_PARTS = 256
"""Maximum number of parts of the domain counts. Each part takes one read per shard of ``metadata``."""
_DOMAIN_PART_BYTES = 100_000_000
_SITE = re.compile(r"(?:[^/?#]*//)?[^/?#]*")
"""Matches a URL up to the end of its host and port."""
_DOMAIN = re.compile(r"\w[\w-]*(\.[\w-]+)+")


# The workload figures are for a shard that is not merged, for which this step also does the work of
# ``trace``.
@pass_step("count", seconds_per_gb=400, memory_per_byte=10, stored_share=2)
def run_count(part: StepPart) -> Iterator[Any]:
    """Count the tokens that were read of each document in some token shards, and find its origin."""
    find_opener = functools.cache(find_shard_opener)
    for item in part.items:
        url = item["url"]
        shard = TokenShard(url) if url.endswith(".tokens") else find_opener(*item["source"])(url)
        yield _count_shard(part, shard, item)


def find_shard_opener(job_url: str, name: str) -> Callable[[str], TokenSource]:
    """Return a function that opens one shard of a training job's source, without opening the others."""
    folder = JobFolder(job_url)
    inputs = read_inputs(folder)
    pieces = list_pieces(inputs, name)
    if pieces[0].name.endswith(EXTENSION):
        return make_index_opener(folder, inputs, name)
    return functools.partial(open_shard, declared=split_input([piece.url for piece in pieces])[1])


def _count_shard(part: StepPart, shard: TokenSource, item: Mapping[str, Any]) -> dict[str, Any]:
    """Count the tokens that were read of one shard, and trace or sum up the documents they belong to.

    The result has the ``tokens`` of each reading, and the totals that each later removal has ``removed``. It
    may also have the ``traced`` documents, or the totals of documents whose origin is ``unknown``.
    """
    cuts = [ShardCut(**cut) for cut in item["cuts"]]
    # Undo the later removals, to get the shard as it was when it was read.
    shard_as_read = shard
    for cut in reversed(cuts):
        shard_as_read = UncutShard(shard_as_read, cut)
    spans = [
        SourceReading(*part.shared[reading_index]).find_spans(shard_as_read, ShardWindows(*windows))
        for reading_index, windows in item["readings"]
    ]
    result: dict[str, Any] = {"tokens": [span.num_tokens for span in spans], "removed": []}
    if not any(result["tokens"]):
        return result
    # Finding the documents of a foreign shard may need all its ids, so only count its tokens.
    if is_foreign(shard.url) and not cuts:
        [[_, tokens, distinct]] = count_by_document(spans, np.array([shard.num_tokens])).tolist()
        return result | {"unknown": (tokens, distinct, None)}
    rows = count_by_document(spans, shard_as_read.ends.astype(np.int64))
    for cut in cuts:
        rows, removed_rows = split_removed(rows, cut)
        result["removed"].append(_sum_rows(removed_rows))
    if isinstance(shard, TextShard):
        return result | {"traced": _trace_index(part, shard, rows)}
    if isinstance(shard, TokenShard) and shard.has_provenance:
        return result | {"traced": trace_rows(part, shard.origin_tables[0], rows)}
    if len(rows):
        return result | {"unknown": _sum_rows(rows)}
    return result


def split_removed(rows: Array, cut: ShardCut) -> tuple[Array, Array]:
    """Return the rows of the documents that a removal has left, renumbered, and then the other rows."""
    removed_numbers = np.array([number for number, _, _ in cut.documents], np.int64)
    is_removed = np.isin(rows[:, 0], removed_numbers)
    kept_rows = rows[~is_removed]
    kept_rows[:, 0] -= np.searchsorted(removed_numbers, kept_rows[:, 0])
    return kept_rows, rows[is_removed]


def _sum_rows(rows: Array) -> list[int]:
    """Return the totals of tokens, distinct tokens and documents in some rows."""
    return [*rows[:, 1:].sum(axis=0).tolist(), len(rows)]


def _parse_rows(data: bytes) -> Array:
    return np.frombuffer(data, np.int64).reshape(-1, 3)


@pass_step("trace", seconds_per_gb=300, memory_per_byte=10, stored_share=2)
def run_trace(part: StepPart) -> Iterator[Any]:
    """Follow documents one merge back, through the origin table that the merged shard has copied."""
    for url, digest, references in part.items:
        tables = {table.digest: table for table in TokenShard(url).origin_tables}
        rows = _parse_rows(b"".join(map(part.load, references)))
        yield trace_rows(part, tables[digest], rows[np.argsort(rows[:, 0])])


class _RowsByOrigin:
    """Collects the documents' token counts, grouped by the earlier shard or the file they come from."""

    def __init__(self) -> None:
        self._rows_by_digest: dict[str, list[Array]] = defaultdict(list)
        self._rows_by_file: dict[str, list[Array]] = defaultdict(list)
        self._domains_by_file: dict[str, Counter[str]] = defaultdict(Counter)

    def add_from_shard(self, chunk: MergedChunk, rows: Array) -> None:
        """Add documents that a merge took from an earlier shard, and undo the merge's shuffle."""
        if chunk.key is not None:
            rows[:, 0] = permutation(chunk.num_documents, chunk.key, rows[:, 0])
        self._rows_by_digest[chunk.digest].append(rows)

    def add_from_file(self, file_name: str, ids_and_urls: Sequence[tuple[str, str]], rows: Array) -> None:
        """Add documents of a file, and replace their numbers with the hash of their id and URL."""
        domains = self._domains_by_file[file_name]
        for (_, url), tokens in zip(ids_and_urls, rows[:, 1].tolist(), strict=True):
            if domain := find_domain(url):
                domains[domain] += tokens
        rows[:, 0] = [hash_names(*id_and_url) for id_and_url in ids_and_urls]
        self._rows_by_file[file_name].append(rows)

    def store(self, part: StepPart, digest: str) -> dict[str, Any]:
        """Store each group, and return the result that ``trace_rows`` describes."""

        def store_group(key: str, arrays: list[Array], header: str = "") -> tuple[str, str, list[int]]:
            rows = np.concatenate(arrays)
            return key, part.store(header.encode() + rows.tobytes()), _sum_rows(rows)

        file_groups = [
            store_group(file_name, arrays, json.dumps(self._domains_by_file[file_name]) + "\n")
            for file_name, arrays in self._rows_by_file.items()
        ]
        shard_groups = [store_group(key, arrays) for key, arrays in self._rows_by_digest.items()]
        return {"digest": digest, "chunks": shard_groups, "named": file_groups}


def _trace_index(part: StepPart, shard: TextShard, rows: Array) -> dict[str, Any]:
    """Group the documents of a text index by their file, and store each group as ``trace_rows`` does."""
    groups = _RowsByOrigin()
    origins = [shard.read_origin(number) for number in rows[:, 0].tolist()]
    for file_name in dict.fromkeys(origin.source for origin in origins):
        indices = [index for index, origin in enumerate(origins) if origin.source == file_name]
        ids_and_urls = [(origins[index].id, origins[index].url) for index in indices]
        groups.add_from_file(file_name, ids_and_urls, rows[indices])
    return groups.store(part, "")


def trace_rows(part: StepPart, table: OriginTable, rows: Array) -> dict[str, Any]:
    """Group documents' token counts by the origin that a table gives for them, and store each group.

    ``rows`` must be sorted by document number. In the result, ``chunks`` lists the groups from earlier
    tables, by digest, and ``named`` the groups from files, by name. Each entry has the reference to the
    stored rows and their totals. The stored rows of a file are preceded by a line with their domains. Raises
    FormatError if the table is damaged.
    """
    groups = _RowsByOrigin()
    document_numbers = np.ascontiguousarray(rows[:, 0])
    next_row = 0
    while next_row < len(rows):
        # Read the table's block that describes the next document.
        start_byte, end_byte, index_in_block = table.find_block(int(document_numbers[next_row]))
        block = table.read_block(start_byte, end_byte)
        first_document = int(document_numbers[next_row]) - index_in_block

        # A block lists segments of consecutive documents, from earlier shards ("chunks") or from files
        # ("sources"). Find the rows that fall into each segment.
        chunks = list(map(MergedChunk._make, block.get("chunks", ())))
        if chunks:
            segment_sizes = [chunk.last - chunk.first for chunk in chunks]
        else:
            segment_sizes = [size for _, size in block["sources"]]
        segment_starts = np.cumsum([first_document, *segment_sizes])
        row_borders = np.searchsorted(document_numbers, segment_starts)

        for segment in np.flatnonzero(np.diff(row_borders)).tolist():
            segment_rows = rows[row_borders[segment] : row_borders[segment + 1]].copy()
            if chunks:
                segment_rows[:, 0] += chunks[segment].first - segment_starts[segment]
                groups.add_from_shard(chunks[segment], segment_rows)
            else:
                indices = (segment_rows[:, 0] - first_document).tolist()
                ids_and_urls = [(block["ids"][index], block["urls"][index]) for index in indices]
                groups.add_from_file(block["sources"][segment][0], ids_and_urls, segment_rows)
        assert row_borders[-1] > next_row
        next_row = int(row_borders[-1])
    return groups.store(part, table.digest)


def count_domain_parts(document_bytes: float) -> int:
    """Return the number of parts into which the domain counts are split, for documents of this size."""
    return min(_MAX_DOMAIN_PARTS, 1 + int(document_bytes * DOMAINS_SHARE / _DOMAIN_PART_BYTES))


@pass_step("metadata", seconds_per_gb=30, memory_per_byte=0.2, stored_share=DOMAINS_SHARE)
def run_metadata(part: StepPart) -> Iterator[Any]:
    """Sum each file's tokens by document metadata, such as language, and all files' tokens by domain."""
    domains: dict[bool, Counter[str]] = defaultdict(Counter)
    sums = []
    for files, is_public, references in part.items:
        # Each stored group is a line with its tokens by domain, followed by its rows.
        groups = [part.load(reference).split(b"\n", 1) for reference in references]
        for domains_line, _ in groups:
            domains[is_public].update(json.loads(domains_line))
        if files:
            pieces = [(Piece(**piece), build(ReaderConfig, reader, piece["url"])) for piece, reader in files]
            rows = _parse_rows(b"".join(row_bytes for _, row_bytes in groups))
            sums.append(list(sum_by_traits(pieces, rows).items()))

    # Split the domains by their hash, so that ``run_domains`` can add up each part separately.
    num_domain_parts = part.shared
    domain_parts: dict[tuple[bool, int], dict[str, int]] = defaultdict(dict)
    for is_public, counts in domains.items():
        for domain, tokens in counts.items():
            domain_parts[is_public, zlib.crc32(domain.encode()) % num_domain_parts][domain] = tokens
    stored_parts = []
    for (is_public, part_number), part_counts in domain_parts.items():
        data = json.dumps(part_counts).encode()
        stored_parts.append((is_public, part_number, part.store(data), len(data)))
    yield {"sums": sums, "domains": stored_parts}


@pass_step("domains", seconds_per_gb=30)
def run_domains(part: StepPart) -> Iterator[Any]:
    """Add up the tokens by domain, from the counts that ``run_metadata`` has stored."""
    for is_public, references in part.items:
        domains: Counter[str] = Counter()
        for reference in references:
            domains.update(json.loads(part.load(reference)))
        yield is_public, domains


def find_domain(url: str) -> str:
    """Return the registered domain of a URL, or "" if it has none.

    >>> find_domain("https://docs.example.co.uk/a?b"), find_domain("file:///a.txt"), find_domain("src/a.py")
    ('example.co.uk', '', '')
    """
    site = _SITE.match(url.strip())
    return _find_domain_of_site(site[0]) if site else ""


@functools.lru_cache(maxsize=1 << 18)
def _find_domain_of_site(site: str) -> str:
    domain = domain_of(site)
    with contextlib.suppress(UnicodeError):  # a crawl has a name both in Unicode and in Punycode
        domain = domain.encode("idna").decode()
    return domain if _DOMAIN.fullmatch(domain) else ""
