"""Find and cut out documents in tokenized files: token shards, text indexes and Megatron exports.

The scan of ``tokenmill remove`` searches these files, and its staging step rewrites them. A text index refers
to documents that are tokenized on the fly. A Megatron export is a pair of a ``.bin`` and an ``.idx`` file.

Decoding tokens is slow, so the search relies on a shard's provenance: a table with the id and URL of each
document. In a merged shard, that table lists *chunks* instead, which are ranges of rows in the tables of the
source shards. Each source table is copied into one merged shard, which *hosts* it for the others.
"""

import functools
import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data import text_index
from tokenmill.data.document import ByteSink, Document
from tokenmill.data.removal import exports
from tokenmill.data.removal.hits import DocumentHit, Matcher, build_leftover_hit
from tokenmill.data.removal_rules.rules import find_url
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.tokens import megatron
from tokenmill.tokens.foreign import MEGATRON_HEADER, MEGATRON_TYPES
from tokenmill.tokens.provenance import (
    MergedChunk,
    OriginFinder,
    OriginTable,
    ProvenanceWriter,
    read_tables,
)
from tokenmill.tokens.shards import ShardOutput, TokenShard
from tokenmill.tokens.shuffling import permutation
from tokenmill.tokens.tokenizer import Tokenizer

Numbers = NDArray[np.int64]
_COPIED_TOKENS = 1 << 22
"""Approximate number of tokens that are copied at a time."""


@dataclass(frozen=True, kw_only=True)
class TokenJob:
    """The information about a job that is needed to search its tokenized files."""

    name: str
    """The name of the job's folder. Empty for files that belong to no job."""
    url: str
    hosts: Mapping[str, str]
    """For each source shard's table of ids and URLs, by digest, the merged shard that holds a copy."""
    documents: Mapping[str, Piece]
    """The job's input files by logical name, if the job writes text indexes."""
    named: dict[str, list[int]] = field(default_factory=dict)
    """The rows that may be hits in each table of ``hosts``, by the table's digest.

    They are computed once, because every merged shard has chunks from hundreds of tables.
    """

    def to_plain(self) -> dict[str, Any]:
        """Return the job as a JSON-serializable dictionary."""
        return vars(self) | {"documents": [vars(piece) for piece in self.documents.values()]}

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> "TokenJob":
        """Rebuild a job from the dictionary that ``to_plain`` returned."""
        documents = {piece["name"]: Piece(**piece) for piece in values["documents"]}
        return cls(**{**values, "documents": documents})


def _find_candidate_rows(block: Mapping[str, Any], matcher: Matcher) -> Numbers:
    """Return the rows of a provenance block that may be hits by their id and URL, or that have no id."""
    ids_and_urls = zip(block.get("ids", ()), block.get("urls", ()), strict=True)
    return np.flatnonzero([not identity or matcher.is_named(identity, url) for identity, url in ids_and_urls])


def list_named_rows(table: OriginTable, matcher: Matcher) -> list[int] | None:
    """Return the rows of a provenance table that may be hits by their id and URL, or that have no id.

    Returns None if the table lists chunks instead of documents.
    """
    rows: list[int] = []
    block_start = 0
    for block in table.read_blocks():
        if "chunks" in block:
            return None
        rows += (block_start + _find_candidate_rows(block, matcher)).tolist()
        block_start += len(block["ids"])
    return rows


class TokenSearch:
    """Searches the tokenized files of one job, decoding a document only if its provenance is not enough.

    ``load_tokenizer`` takes a tokenizer's digest, which is empty for a Megatron export.
    """

    def __init__(self, job: TokenJob, matcher: Matcher, load_tokenizer: Callable[[str], Tokenizer]) -> None:
        self._job = job
        self._matcher = matcher
        self._load_tokenizer = functools.cache(load_tokenizer)
        self._find_rows = functools.cache(self._list_hosted_rows)
        self._exports = exports.ExportSources(job.url)
        self._num_unknown: Counter[str] = Counter()
        """The number of documents in each Megatron export, by URL, that were found in no token shard."""
        self.with_nameless: set[str] = set()
        """The paths of the searched files that contain a document without an id."""

    def _open_table(self, digest: str) -> OriginTable:
        return {table.digest: table for table in TokenShard(self._job.hosts[digest]).origin_tables}[digest]

    def _list_hosted_rows(self, digest: str) -> Numbers:
        """Return the rows of a source shard's table that may be hits, from the job's list if possible."""
        rows = self._job.named.get(digest)
        return self._list_rows(self._open_table(digest)) if rows is None else np.array(rows, np.int64)

    def _list_tables(self, shard: TokenShard) -> Iterator[OriginTable]:
        """Lazily yield the hosted provenance tables that a shard's chunks refer to, directly or not."""
        tables = shard.origin_tables[:1]  # a copy, which starts with the shard's own table
        seen_digests = set()
        for table in tables:  # the list grows during the loop, since a hosted table may list chunks too
            blocks = itertools.takewhile(lambda block: "chunks" in block, table.read_blocks())
            for digest, *_ in (chunk for block in blocks for chunk in block["chunks"]):
                if digest in self._job.hosts and digest not in seen_digests:
                    seen_digests.add(digest)
                    hosted_table = self._open_table(digest)
                    tables.append(hosted_table)
                    yield hosted_table

    def _decode(self, ids: NDArray[Any], sha256: str) -> str:
        return self._load_tokenizer(sha256).decode(ids.tolist(), skip_special=True)

    def search(self, url: str, path: str, *, by_text: bool) -> list[DocumentHit]:
        """Return the hits in one tokenized file.

        With ``by_text``, the documents are decoded and matched against patterns and texts. Otherwise they are
        matched by their ids, URLs and announced keys.
        """
        if url.endswith(".tokens"):
            documents = self._read_shard(TokenShard(url), by_text)
        elif url.endswith(text_index.EXTENSION):
            documents = text_index.read_indexed(url, self._job.documents)
        else:
            return list(self._search_pair(url, path, by_text))
        return [hit for document in documents if (hit := self._match(document, path, by_text))]

    def _match(self, document: Document, path: str, by_text: bool) -> DocumentHit | None:
        if not document.id:
            self.with_nameless.add(path)
        hit = self._matcher.match_rules(document, path, self._job.name)
        if hit is None and not by_text:
            hit = self._matcher.match_keys(document, path, self._job.name)
        return hit if hit and hit.is_removed else None

    def _search_pair(self, url: str, path: str, by_text: bool) -> Iterator[DocumentHit]:
        """Yield the hits in a Megatron file pair.

        Each hit is built from its decoded text, so that a job that has imported the pair can be searched for
        it.
        """
        shard_urls = [] if by_text else self._exports.list_for_pair(url)
        # For each source shard with provenance, the id and URL of every document that may be a hit.
        candidates_by_shard = {
            shard.url: {
                candidate.position: (candidate.id, candidate.url)
                for candidate in self._read_shard(shard, by_text=False)
            }
            for shard in map(TokenShard, shard_urls)
            if shard.has_provenance
        }
        for number, (ids, origin) in enumerate(self._exports.locate(_read_pair(url), shard_urls)):
            if origin == "unknown":
                self._num_unknown[url] += 1
            document_id = ""
            document_url = ""
            if isinstance(origin, tuple) and origin[0] in candidates_by_shard:
                shard_url, position = origin
                if position not in candidates_by_shard[shard_url]:
                    continue  # its id and URL rule it out, so it need not be decoded
                document_id, document_url = candidates_by_shard[shard_url][position]
            document = Document(document_id, self._decode(ids, ""), document_url, position=number)
            if origin == "removed":
                yield build_leftover_hit(document, path, self._job.name)
            elif hit := self._match(document, path, by_text):
                yield hit

    def count_gaps(self, url: str, *, lacks_input: bool) -> dict[str, int]:
        """Count the documents of a searched file that lack a URL or an id which the rules need.

        Documents that never had that field are counted only with ``lacks_input``, which says that the
        job's input is not in the run. Otherwise, the hits in that input lead to them.
        """
        rules = self._matcher.rules
        needed_fields = []
        if rules.reads_url:
            needed_fields.append("URL")
        if rules.reads_id:
            needed_fields.append("id")
        if not needed_fields:
            return {}

        sources = self._exports.list_for_pair(url) if url.endswith(".idx") else [url]
        num_unknown = self._num_unknown[url]
        # A chunk's ids and URLs are unknown if the shard that hosted its table is gone.
        for source in sources:
            chunks = _read_chunks(TokenShard(source)) if source.endswith(".tokens") else ()
            lost_chunks = (chunk for chunk in chunks if chunk.digest and chunk.digest not in self._job.hosts)
            num_unknown += sum(chunk.last - chunk.first for chunk in lost_chunks)

        gaps = dict.fromkeys(needed_fields, num_unknown)
        if lacks_input:
            for field_name in needed_fields:
                gaps[field_name] += sum(self._count_without(field_name, source) for source in sources)
        return gaps

    def _count_without(self, field_name: str, url: str) -> int:
        """Count the documents in a file, or in the tables that it hosts, whose URL or id is unknown."""
        if url.endswith(text_index.EXTENSION):
            documents = text_index.read_indexed(url, self._job.documents) if field_name == "URL" else ()
            return sum(not find_url(document) for document in documents)
        shard = TokenShard(url)
        if not shard.has_provenance:
            return len(shard)
        # A chunk without a digest is from a shard that had no provenance.
        num_nameless = sum(chunk.last - chunk.first for chunk in _read_chunks(shard) if not chunk.digest)
        return num_nameless + (self._count_without_url(shard) if field_name == "URL" else 0)

    def _count_without_url(self, shard: TokenShard) -> int:
        blocks = (block for table in shard.origin_tables for block in table.read_blocks() if "ids" in block)
        pairs = (pair for block in blocks for pair in zip(block["ids"], block["urls"], strict=True))
        # A row without an id is not counted, since a removal blanks both the id and the URL.
        return sum(1 for identity, url in pairs if identity and not url)

    def _read_shard(self, shard: TokenShard, by_text: bool) -> Iterator[Document]:
        """Yield the documents of a shard that may be hits, with their ids and URLs from its provenance."""
        finder = OriginFinder(self._list_tables(shard))
        reads_all = by_text or not shard.has_provenance
        numbers = range(len(shard)) if reads_all else self._list_rows(shard.origin_tables[0]).tolist()
        for number in numbers:
            text = self._decode(shard.document(number), shard.tokenizer_sha256) if by_text else ""
            if by_text and not self._matcher.rules.match(Document("", text)):
                continue
            origin = finder.find(shard.origin_tables, number)
            if not by_text and not origin.url:  # without a URL, a copy is recognized by its text
                text = self._decode(shard.document(number), shard.tokenizer_sha256)
            yield Document(origin.id, text, origin.url, position=number)

    def _list_rows(self, table: OriginTable) -> Numbers:
        """Return the rows of a provenance table that may be hits or have no id, following its chunks."""
        row_arrays = [np.zeros(0, np.int64)]
        table_row = 0
        for block in table.read_blocks():
            for chunk in map(MergedChunk._make, block.get("chunks", ())):
                row_arrays.append(table_row + self._find_in_chunk(chunk))
                table_row += chunk.last - chunk.first
            row_arrays.append(table_row + _find_candidate_rows(block, self._matcher))
            table_row += len(block.get("ids", ()))
        return np.concatenate(row_arrays)

    def _find_in_chunk(self, chunk: MergedChunk) -> Numbers:
        """Return the offsets in a chunk that may be hits. If the chunk's table is gone, return all."""
        if chunk.digest not in self._job.hosts:
            return np.arange(chunk.last - chunk.first)
        candidate_rows = self._find_rows(chunk.digest)
        # The row in the source table of each document of the chunk. Without candidates, none is computed.
        source_rows = np.arange(chunk.first, chunk.last if len(candidate_rows) else chunk.first)
        if chunk.key is not None:  # the source shard's documents were shuffled
            source_rows = permutation(chunk.num_documents, chunk.key, source_rows)
        return np.flatnonzero(np.isin(source_rows, candidate_rows))


def _whole_file(url: str) -> Piece:
    return Piece(url=url, name=url, file_index=0, start=0, end=0, num_bytes=0)


def _read_chunks(shard: TokenShard) -> Iterator[MergedChunk]:
    """Yield the chunks of a merged shard. An unmerged shard has none."""
    for table in shard.origin_tables[:1]:
        for block in itertools.takewhile(lambda block: "chunks" in block, table.read_blocks()):
            yield from map(MergedChunk._make, block["chunks"])


def _read_pair(index_url: str) -> Iterator[NDArray[Any]]:
    """Yield the token ids of each document of a Megatron export, given its ``.idx`` file."""
    return megatron.read_documents(_whole_file(index_url), _whole_file(locate_ids(index_url)))


def locate_ids(index: str) -> str:
    """Return the path or URL of the .bin file that belongs to an .idx file."""
    return index.removesuffix(".idx") + ".bin"


def hosts_names(url: str, names: Set[tuple[str, str]]) -> bool:
    """Return whether a merged shard's copies of its sources' tables have any of the (id, URL) pairs."""
    blocks = (block for table in TokenShard(url).origin_tables[1:] for block in table.read_blocks())
    return any(
        not names.isdisjoint(zip(block["ids"], block["urls"], strict=True))
        for block in blocks
        if "ids" in block
    )


def cut_shard(url: str, numbers: Set[int], names: Set[tuple[str, str]], sink: ByteSink) -> NDArray[Any]:
    """Copy a token shard to ``sink``, leaving out the documents with the given ``numbers``.

    The (id, URL) pairs in ``names`` are also blanked in the provenance tables that the shard hosts.

    Returns:
        The end offsets of all documents in the original shard.
    """
    shard = TokenShard(url)
    ends = shard.ends.astype(np.int64)
    provenance = None
    if shard.has_provenance:
        own_table, *hosted_tables = shard.origin_tables
        blanked_tables = (_blank_names(table, names) for table in hosted_tables)
        provenance = _copy_table(own_table, numbers, frozenset(), blanked_tables)
    output = ShardOutput(
        sink,
        vocab_size=shard.vocab_size,
        tokenizer_sha256=shard.tokenizer_sha256,
        end_id=int(shard.document(0)[-1]) if shard.end_id is None else shard.end_id,
        has_mask=shard.has_mask,
        provenance=provenance,
    )
    # Copy each run of kept documents in batches of whole documents, to bound the memory use.
    for run_start, run_stop in _list_runs(0, len(shard), numbers):
        batch_start = run_start
        while batch_start < run_stop:
            token_start = int(ends[batch_start - 1]) if batch_start else 0
            batch_stop = min(run_stop, int(np.searchsorted(ends, token_start + _COPIED_TOKENS)) + 1)
            token_end = int(ends[batch_stop - 1])
            output.add(
                shard.read(token_start, token_end),
                ends[batch_start:batch_stop] - token_start,
                shard.counted(token_start, token_end),
            )
            batch_start = batch_stop
    output.close()
    return ends


def _list_runs(first: int, last: int, numbers: Set[int]) -> Iterator[tuple[int, int]]:
    """Yield the half-open ranges that remain of [first, last) when ``numbers`` are taken out."""
    borders = [first - 1, *sorted(number for number in numbers if first <= number < last), last]
    return ((low + 1, high) for low, high in itertools.pairwise(borders) if low + 1 < high)


def _copy_table(
    table: OriginTable,
    removed_rows: Set[int],
    blanked_names: Set[tuple[str, str]],
    hosted_tables: Iterator[OriginTable],
) -> ProvenanceWriter:
    """Return a writer with a copy of a provenance table, minus some rows and with some names blanked."""
    file_names = {-1: ""}  # filled below; the writer looks up a file's name only when it writes a block
    writer = ProvenanceWriter(file_names, hosted_tables)
    index_by_file_name: dict[str, int] = {}
    row = 0
    for block in table.read_blocks():
        # Split each chunk around its removed rows.
        for chunk in map(MergedChunk._make, block.get("chunks", ())):
            shift = chunk.first - row  # turns a row of this table into a position within the source shard
            end_row = row + chunk.last - chunk.first
            for first, last in _list_runs(row, end_row, removed_rows):
                writer.add_chunk(chunk._replace(first=first + shift, last=last + shift))
            row = end_row

        # A block of documents lists their source files as runs of a name and a count.
        file_indices = []
        for file_name, count in block.get("sources", ()):
            file_index = index_by_file_name.setdefault(file_name, len(index_by_file_name))
            file_names[file_index] = file_name
            file_indices += [file_index] * count

        # Copy the documents' ids and URLs.
        old_names = zip(block.get("ids", ()), block.get("urls", ()), strict=True)
        new_names = [("", "") if name in blanked_names else name for name in old_names]
        documents = [
            Document(identity, "", url, file_index=index)
            for (identity, url), index in zip(new_names, file_indices, strict=True)
        ]
        writer.add_documents(
            [document for number, document in enumerate(documents, row) if number not in removed_rows]
        )
        row += len(documents)
    return writer


def _blank_names(table: OriginTable, names: Set[tuple[str, str]]) -> OriginTable:
    """Return a copy of a hosted provenance table in which some (id, URL) pairs are blanked.

    The copy keeps all rows and the original digest, because chunks refer to both.
    """
    writer = _copy_table(table, frozenset(), names, iter(()))
    data = np.frombuffer(b"".join(writer.finish(table.count_documents())), np.uint8)
    [copy] = read_tables(table.url, lambda start, end: data[start:end], 0, len(data))
    return replace(copy, digest=table.digest)


def cut_pair(index_url: str, numbers: Set[int], index_sink: ByteSink, ids_sink: ByteSink) -> NDArray[Any]:
    """Copy a Megatron file pair without some documents, and return all original end offsets."""
    dtype_code = MEGATRON_HEADER.unpack(storage.read_range(index_url, 0, MEGATRON_HEADER.size).data)[2]
    lengths = []
    for number, ids in enumerate(_read_pair(index_url)):
        lengths.append(len(ids))
        if number not in numbers:
            ids_sink.write(ids.tobytes())
    kept_lengths = np.delete(np.array(lengths, np.int64), sorted(numbers))
    megatron.write_index(
        index_sink, kept_lengths, code=dtype_code, item_bytes=np.dtype(MEGATRON_TYPES[dtype_code]).itemsize
    )
    return np.cumsum(lengths)
