"""Find and cut out documents in token shards, indexes for tokenizing on the fly, and Megatron's pairs."""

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

__all__: list[str] = []

Numbers = NDArray[np.int64]
_COPIED_TOKENS = 1 << 22


@dataclass(frozen=True, kw_only=True)
class TokenJob:
    """A job that writes tokens, as their search needs it."""

    name: str
    """Of its folder; empty for files in no job."""
    url: str
    hosts: Mapping[str, str]
    """The shard into which a merge has copied each table of provenance, by the table's digest."""
    documents: Mapping[str, Piece]
    """Its input by logical name, if it writes indexes."""
    named: dict[str, list[int]] = field(default_factory=dict)
    """The ``list_named_rows`` of those tables. Every merged shard has chunks of hundreds of them."""

    def to_plain(self) -> dict[str, Any]:
        """Return it as JSON values."""
        return vars(self) | {"documents": [vars(piece) for piece in self.documents.values()]}

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> "TokenJob":
        """Return the job that ``to_plain`` has described."""
        return cls(**{**values, "documents": {each["name"]: Piece(**each) for each in values["documents"]}})


def _find_named(block: Mapping[str, Any], matcher: Matcher) -> Numbers:
    names = zip(block.get("ids", ()), block.get("urls", ()), strict=True)
    return np.flatnonzero([not name or matcher.is_named(name, url) for name, url in names])


def list_named_rows(table: OriginTable, matcher: Matcher) -> list[int] | None:
    """Return the rows that a removal names, or that have no name; None for a table of chunks."""
    rows: list[int] = []
    first = 0
    for block in table.read_blocks():
        if "chunks" in block:
            return None
        rows += (first + _find_named(block, matcher)).tolist()
        first += len(block["ids"])
    return rows


class TokenSearch:
    """Searches the tokens of one job; a text is decoded only where the provenance does not decide.

    ``load_tokenizer`` takes a digest, which is empty for a pair of Megatron.
    """

    def __init__(self, job: TokenJob, matcher: Matcher, load_tokenizer: Callable[[str], Tokenizer]) -> None:
        self._job = job
        self._matcher = matcher
        self._load_tokenizer = functools.cache(load_tokenizer)
        self._find_rows = functools.cache(self._list_hosted_rows)
        self._exports = exports.ExportSources(job.url)
        self._num_unknown: Counter[str] = Counter()
        self.with_nameless: set[str] = set()
        """The paths of the searched files in which a document has no id."""

    def _open_table(self, digest: str) -> OriginTable:
        return {table.digest: table for table in TokenShard(self._job.hosts[digest]).origin_tables}[digest]

    def _list_hosted_rows(self, digest: str) -> Numbers:
        rows = self._job.named.get(digest)
        return self._list_rows(self._open_table(digest)) if rows is None else np.array(rows, np.int64)

    def _list_tables(self, shard: TokenShard) -> Iterator[OriginTable]:
        """Yield the tables that a shard's chunks lead to; none is read unless a hit asks for one."""
        tables = shard.origin_tables[:1]
        seen = set()
        for table in tables:
            blocks = itertools.takewhile(lambda block: "chunks" in block, table.read_blocks())
            for digest, *_ in (chunk for block in blocks for chunk in block["chunks"]):
                if digest in self._job.hosts and digest not in seen:
                    seen.add(digest)
                    tables.append(self._open_table(digest))
                    yield tables[-1]

    def _decode(self, ids: NDArray[Any], sha256: str) -> str:
        return self._load_tokenizer(sha256).decode(ids.tolist(), skip_special=True)

    def search(self, url: str, path: str, *, by_text: bool) -> list[DocumentHit]:
        """Return the hits in a file: ``by_text``, those of patterns and texts; else those of all else."""
        if url.endswith(".tokens"):
            documents = self._read_shard(TokenShard(url), by_text)
        elif url.endswith(text_index.EXTENSION):
            documents = text_index.read_indexed(url, self._job.documents)
        else:
            return list(self._search_pair(url, path, by_text))
        return [hit for each in documents if (hit := self._match(each, path, by_text))]

    def _match(self, document: Document, path: str, by_text: bool) -> DocumentHit | None:
        if not document.id:
            self.with_nameless.add(path)
        hit = self._matcher.match_rules(document, path, self._job.name)
        if hit is None and not by_text:
            hit = self._matcher.match_keys(document, path, self._job.name)
        return hit if hit and hit.is_removed else None

    def _search_pair(self, url: str, path: str, by_text: bool) -> Iterator[DocumentHit]:
        """Yield the hits in a pair, each with its text, by which an import of the pair is searched."""
        sources = [] if by_text else self._exports.list_for_pair(url)
        named = {
            shard.url: {each.position: (each.id, each.url) for each in self._read_shard(shard, by_text=False)}
            for shard in map(TokenShard, sources)
            if shard.has_provenance
        }
        for number, (ids, place) in enumerate(self._exports.locate(_read_pair(url), sources)):
            self._num_unknown[url] += place == "unknown"
            name = ("", "")
            if isinstance(place, tuple) and place[0] in named:
                source, position = place
                if position not in named[source]:
                    continue
                name = named[source][position]
            document = Document(name[0], self._decode(ids, ""), name[1], position=number)
            if place == "removed":
                yield build_leftover_hit(document, path, self._job.name)
            elif hit := self._match(document, path, by_text):
                yield hit

    def count_gaps(self, url: str, *, lacks_input: bool) -> dict[str, int]:
        """Count a searched file's documents without a ``URL`` or an ``id``, as far as the rules need these.

        Unless the run ``lacks_input`` of the job, the hits in that input lead to such documents.
        """
        rules = self._matcher.rules
        kinds = [kind for kind, is_read in (("URL", rules.reads_url), ("id", rules.reads_id)) if is_read]
        sources = [url]
        num_unknown = self._num_unknown[url]
        if kinds and url.endswith(".idx"):
            sources = self._exports.list_for_pair(url)
        for source in sources if kinds else ():  # the shard that hosts a chunk's names may be gone
            chunks = _read_chunks(TokenShard(source)) if source.endswith(".tokens") else ()
            lost = (each for each in chunks if each.digest and each.digest not in self._job.hosts)
            num_unknown += sum(each.last - each.first for each in lost)
        return {
            kind: num_unknown + sum(self._count_without(kind, each) for each in sources if lacks_input)
            for kind in kinds
        }

    def _count_without(self, kind: str, url: str) -> int:
        """Count the documents in a file, or in the tables that it hosts, whose URL or id is unknown."""
        if url.endswith(text_index.EXTENSION):
            documents = text_index.read_indexed(url, self._job.documents) if kind == "URL" else ()
            return sum(not find_url(each) for each in documents)
        shard = TokenShard(url)
        if not shard.has_provenance:
            return len(shard)
        num_nameless = sum(each.last - each.first for each in _read_chunks(shard) if not each.digest)
        return num_nameless + (self._count_without_url(shard) if kind == "URL" else 0)

    def _count_without_url(self, shard: TokenShard) -> int:
        blocks = (block for table in shard.origin_tables for block in table.read_blocks() if "ids" in block)
        names = (name for block in blocks for name in zip(block["ids"], block["urls"], strict=True))
        return sum(bool(name) and not page for name, page in names)  # a removal blanks both

    def _read_shard(self, shard: TokenShard, by_text: bool) -> Iterator[Document]:
        finder = OriginFinder(self._list_tables(shard))
        is_all = by_text or not shard.has_provenance
        for number in range(len(shard)) if is_all else self._list_rows(shard.origin_tables[0]).tolist():
            text = self._decode(shard.document(number), shard.tokenizer_sha256) if by_text else ""
            if by_text and not self._matcher.rules.match(Document("", text)):
                continue
            origin = finder.find(shard.origin_tables, number)
            if not by_text and not origin.url:
                text = self._decode(shard.document(number), shard.tokenizer_sha256)
            yield Document(origin.id, text, origin.url, position=number)

    def _list_rows(self, table: OriginTable) -> Numbers:
        """Return the rows of a table that are named by the removal, or that have no name."""
        found = [np.zeros(0, np.int64)]
        first = 0
        for block in table.read_blocks():
            for chunk in map(MergedChunk._make, block.get("chunks", ())):
                found.append(first + self._find_in_chunk(chunk))
                first += chunk.last - chunk.first
            found.append(first + _find_named(block, self._matcher))
            first += len(block.get("ids", ()))
        return np.concatenate(found)

    def _find_in_chunk(self, chunk: MergedChunk) -> Numbers:
        if chunk.digest not in self._job.hosts:
            return np.arange(chunk.last - chunk.first)
        rows = self._find_rows(chunk.digest)
        places = np.arange(chunk.first, chunk.last if len(rows) else chunk.first)
        if chunk.key is not None:
            places = permutation(chunk.num_documents, chunk.key, places)
        return np.flatnonzero(np.isin(places, rows))


def _whole_file(url: str) -> Piece:
    return Piece(url=url, name=url, file_index=0, start=0, end=0, num_bytes=0)


def _read_chunks(shard: TokenShard) -> Iterator[MergedChunk]:
    """Yield the chunks of a merged shard; none of any other."""
    for table in shard.origin_tables[:1]:
        for block in itertools.takewhile(lambda block: "chunks" in block, table.read_blocks()):
            yield from map(MergedChunk._make, block["chunks"])


def _read_pair(index_url: str) -> Iterator[NDArray[Any]]:
    return megatron.read_documents(_whole_file(index_url), _whole_file(locate_ids(index_url)))


def locate_ids(index: str) -> str:
    """Return the path or URL of the .bin that belongs to an .idx."""
    return index.removesuffix(".idx") + ".bin"


def hosts_names(url: str, names: Set[tuple[str, str]]) -> bool:
    """Return whether a merged shard stores any of some ids and URLs for the shards beside it."""
    blocks = (block for table in TokenShard(url).origin_tables[1:] for block in table.read_blocks())
    return any(
        not names.isdisjoint(zip(each["ids"], each["urls"], strict=True)) for each in blocks if "ids" in each
    )


def cut_shard(url: str, numbers: Set[int], names: Set[tuple[str, str]], sink: ByteSink) -> NDArray[Any]:
    """Copy a shard without some documents, and without some ids and URLs; return its former ``ends``."""
    shard = TokenShard(url)
    ends = shard.ends.astype(np.int64)
    provenance = None
    if shard.has_provenance:
        own, *hosted = shard.origin_tables
        provenance = _copy_table(own, numbers, frozenset(), (_blank_names(table, names) for table in hosted))
    output = ShardOutput(
        sink,
        vocab_size=shard.vocab_size,
        tokenizer_sha256=shard.tokenizer_sha256,
        end_id=int(shard.document(0)[-1]) if shard.end_id is None else shard.end_id,
        has_mask=shard.has_mask,
        provenance=provenance,
    )
    for low, last in _list_runs(0, len(shard), numbers):
        first = low
        while first < last:
            start = int(ends[first - 1]) if first else 0
            stop = min(last, int(np.searchsorted(ends, start + _COPIED_TOKENS)) + 1)
            end = int(ends[stop - 1])
            output.add(shard.read(start, end), ends[first:stop] - start, shard.counted(start, end))
            first = stop
    output.close()
    return ends


def _list_runs(first: int, last: int, numbers: Set[int]) -> Iterator[tuple[int, int]]:
    """Yield the ranges that remain of [first, last) without some numbers."""
    borders = [first - 1, *sorted(number for number in numbers if first <= number < last), last]
    return ((low + 1, high) for low, high in itertools.pairwise(borders) if low + 1 < high)


def _copy_table(
    table: OriginTable, numbers: Set[int], blanked: Set[tuple[str, str]], hosted: Iterator[OriginTable]
) -> ProvenanceWriter:
    """Return a writer that holds a table without some rows, and with some names blanked."""
    sources = {-1: ""}  # the writer looks a name up when it writes a block
    writer = ProvenanceWriter(sources, hosted)
    indices: dict[str, int] = {}
    row = 0
    for block in table.read_blocks():
        for chunk in map(MergedChunk._make, block.get("chunks", ())):
            shift = chunk.first - row
            for first, last in _list_runs(row, chunk.last - shift, numbers):
                writer.add_chunk(chunk._replace(first=first + shift, last=last + shift))
            row = chunk.last - shift
        files = []
        for name, count in block.get("sources", ()):
            sources[indices.setdefault(name, len(indices))] = name
            files += [indices[name]] * count
        names = zip(block.get("ids", ()), block.get("urls", ()), strict=True)
        kept = [("", "") if name in blanked else name for name in names]
        documents = [
            Document(name, "", url, file_index=file) for (name, url), file in zip(kept, files, strict=True)
        ]
        writer.add_documents([each for number, each in enumerate(documents, row) if number not in numbers])
        row += len(documents)
    return writer


def _blank_names(table: OriginTable, names: Set[tuple[str, str]]) -> OriginTable:
    """Return a hosted table without some names. It keeps its rows and its digest, by which chunks find it."""
    writer = _copy_table(table, frozenset(), names, iter(()))
    data = np.frombuffer(b"".join(writer.finish(table.count_documents())), np.uint8)
    [copy] = read_tables(table.url, lambda start, end: data[start:end], 0, len(data))
    return replace(copy, digest=table.digest)


def cut_pair(index_url: str, numbers: Set[int], index_sink: ByteSink, ids_sink: ByteSink) -> NDArray[Any]:
    """Copy a pair of Megatron without some documents; return the former ends of all."""
    code = MEGATRON_HEADER.unpack(storage.read_range(index_url, 0, MEGATRON_HEADER.size).data)[2]
    lengths = []
    for number, ids in enumerate(_read_pair(index_url)):
        lengths.append(len(ids))
        if number not in numbers:
            ids_sink.write(ids.tobytes())
    kept = np.delete(np.array(lengths, np.int64), sorted(numbers))
    megatron.write_index(index_sink, kept, code=code, item_bytes=np.dtype(MEGATRON_TYPES[code]).itemsize)
    return np.cumsum(lengths)
