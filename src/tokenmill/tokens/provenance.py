"""Provenance in token shards: the id, source file and URL of every document, also after merges.

    document of a merged shard ──► its chunk ──► document of an input shard ──► id, source, URL
                                 table of chunks                            table of documents

Tokenization writes a table of documents into each shard. A merge does not shuffle these entries along with
the tokens, because that would decompress a block for every document and make similar ids and URLs compress
worse. Instead it writes a table of its chunks, and copies each input shard's tables unchanged into one of its
output shards. Tables refer to each other by digest, so files may be moved and renamed.

The provenance section of a shard, little endian:

    tables       the shard's own table first. Each has blocks, which are zstd frames of JSON, and then two
                 uint64 for each block: the number of documents and of bytes up to the block's end
    directory    for each table: the first 16 bytes of its SHA-256, then its size and block count as uint64
    num_tables   uint64

A block is ``{"ids": [...], "urls": [...], "sources": [[NAME, COUNT], ...]}``, or ``{"chunks": [...]}`` with
the fields of ``MergedChunk``.
"""

import functools
import hashlib
import itertools
import operator
import struct
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from tokenmill.errors import FormatError
from tokenmill.tokens.shuffling import permute

_ENTRY = struct.Struct("<16sQQ")
_BLOCK_END = struct.Struct("<QQ")
_COUNT_BYTES = 8
_BLOCK_ROWS = 2048
"""Rows in a block. A lookup decompresses a whole block, but smaller blocks compress worse."""
_COPIED_BYTES = 1 << 24
_CACHED_BLOCKS = 64

View = Callable[[int, int], NDArray[np.uint8]]
"""Returns the bytes [start, end) of a file."""


@dataclass(frozen=True, kw_only=True)
class DocumentOrigin:
    """The id, source file and URL of a document. Each is empty if it is unknown."""

    id: str = ""
    source: str = ""
    """The name, within the job's input, of the document file that was tokenized."""
    url: str = ""


class MergedChunk(NamedTuple):
    """A run of documents in a merged shard that all come from one input shard."""

    digest: str
    """Digest of the provenance table that describes the input shard. Empty if that shard has none."""
    num_documents: int
    """Number of documents in the input shard."""
    key: int | None
    """Key of the permutation of the input shard's documents, or None if they were not shuffled."""
    first: int
    """The chunk's first document, as an index into the input shard's permuted documents."""
    last: int
    """One past the chunk's last document."""


class _Named(Protocol):
    id: str
    url: str
    file_index: int


@dataclass(frozen=True, kw_only=True)
class OriginTable:
    """The location of a provenance table in a shard's file, with methods to read it."""

    url: str
    view: View
    digest: str
    start: int
    end: int
    num_blocks: int

    def find_block(self, document: int) -> tuple[int, int, int]:
        """Return the byte range of the block with a document, and the document's row in that block."""
        ends = self._view_block_ends()
        block = int(np.searchsorted(ends[:, 0], np.uint64(document), side="right"))
        first_document, start = ends[block - 1].tolist() if block else (0, 0)
        return self.start + start, self.start + int(ends[block, 1]), document - first_document

    def _view_block_ends(self) -> NDArray[Any]:
        """Return a row for each block, with the number of documents and of bytes up to the block's end."""
        return self.view(self.end - self.num_blocks * _BLOCK_END.size, self.end).view("<u8").reshape(-1, 2)

    def _read_block_ends(self) -> list[list[int]]:
        return [[0, 0], *self._view_block_ends().tolist()]

    def count_documents(self) -> int:
        """Return the number of documents that the table describes."""
        return self._read_block_ends()[-1][0]

    def read_blocks(self) -> Iterator[dict[str, Any]]:
        """Yield the content of every block."""
        for (_, start), (_, end) in itertools.pairwise(self._read_block_ends()):
            yield self.read_block(self.start + start, self.start + end)

    def read_block(self, start: int, end: int) -> dict[str, Any]:
        """Decompress and parse the block in the bytes [start, end)."""
        import orjson  # imported here, so that training can open shards without these two packages
        import zstandard

        try:
            return dict(orjson.loads(zstandard.decompress(self.view(start, end).tobytes())))
        except zstandard.ZstdError as error:
            raise _damaged(self.url, str(error)) from error


def read_tables(url: str, view: View, start: int, end: int) -> list[OriginTable]:
    """Return the provenance tables in the bytes [start, end) of a shard.

    Raises ``FormatError`` if they are damaged.
    """
    num_tables = int.from_bytes(view(end - _COUNT_BYTES, end).tobytes(), "little")
    directory_start = end - _COUNT_BYTES - num_tables * _ENTRY.size
    if not num_tables or directory_start < start:
        raise _damaged(url, f"{num_tables} tables")
    tables = []
    for digest, size, num_blocks in _ENTRY.iter_unpack(view(directory_start, end - _COUNT_BYTES).tobytes()):
        table = OriginTable(
            url=url, view=view, digest=digest.hex(), start=start, end=start + size, num_blocks=num_blocks
        )
        tables.append(table)
        start = table.end
    if start != directory_start:
        raise _damaged(url, "tables that do not fill their section")
    return tables


def _damaged(url: str, got: str) -> FormatError:
    fix = "tokenmill verify RUN --repair, where RUN is the run that wrote the shard"
    return FormatError("the provenance in a token shard is damaged", where=url, got=got, fix=fix)


class ProvenanceWriter:
    """Collects the provenance of a shard that is being written: its documents, or a merge's chunks.

    Args:
        sources: the name of each document file, by its ``file_index``.
        copied: tables of other shards, to be stored in this shard too.
    """

    def __init__(self, sources: Mapping[int, str] | None = None, copied: Iterable[OriginTable] = ()) -> None:
        import zstandard

        self._sources = sources or {}
        self._copied = copied
        self._compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
        self._ids: list[str] = []
        self._urls: list[str] = []
        self._files: list[int] = []
        self._chunks: list[MergedChunk] = []
        self._blocks = bytearray()
        self._block_ends = bytearray()
        self._num_documents = 0

    def add_documents(self, documents: Sequence[_Named]) -> None:
        """Record the ids, URLs and source files of the shard's next documents."""
        self.add_columns(
            [document.id for document in documents],
            [document.url for document in documents],
            [document.file_index for document in documents],
        )

    def add_columns(self, ids: Iterable[str], urls: Iterable[str], file_indices: Iterable[int]) -> None:
        """Record the shard's next documents like ``add_documents``, given a column for each field."""
        self._ids += ids
        self._urls += urls
        self._files += file_indices
        while len(self._ids) >= _BLOCK_ROWS:
            self._flush_documents()

    def add_chunk(self, chunk: MergedChunk) -> None:
        """Record the next chunk of a merged shard."""
        self._chunks.append(chunk)
        if len(self._chunks) == _BLOCK_ROWS:
            self._flush_chunks()

    def finish(self, num_documents: int) -> Iterator[bytes | bytearray]:
        """Yield the bytes of the provenance section, for a shard with ``num_documents`` documents."""
        if self._ids:
            self._flush_documents()
        if self._chunks:
            self._flush_chunks()
        assert self._num_documents == num_documents
        own_table = self._blocks + self._block_ends
        yield own_table
        num_blocks = len(self._block_ends) // _BLOCK_END.size
        entries = [_ENTRY.pack(hashlib.sha256(own_table).digest(), len(own_table), num_blocks)]
        # Append the other shards' tables, then the directory of all tables.
        for table in self._copied:
            for start in range(table.start, table.end, _COPIED_BYTES):
                yield table.view(start, min(start + _COPIED_BYTES, table.end)).tobytes()
            entries.append(
                _ENTRY.pack(bytes.fromhex(table.digest), table.end - table.start, table.num_blocks)
            )
        yield b"".join(entries) + len(entries).to_bytes(_COUNT_BYTES, "little")

    def _flush_documents(self) -> None:
        import orjson

        runs = itertools.groupby(self._files[:_BLOCK_ROWS])
        sources = [(_without_surrogates(self._sources[file]), len(list(run))) for file, run in runs]
        columns = {"ids": self._ids[:_BLOCK_ROWS], "urls": self._urls[:_BLOCK_ROWS]}
        try:
            data = orjson.dumps({**columns, "sources": sources})
        except orjson.JSONEncodeError:  # an id or a URL has lone surrogates
            columns = {key: list(map(_without_surrogates, names)) for key, names in columns.items()}
            data = orjson.dumps({**columns, "sources": sources})
        self._add_block(data, len(columns["ids"]))
        del self._ids[:_BLOCK_ROWS], self._urls[:_BLOCK_ROWS], self._files[:_BLOCK_ROWS]

    def _flush_chunks(self) -> None:
        import orjson

        data = orjson.dumps({"chunks": list(map(tuple, self._chunks))})
        self._add_block(data, sum(chunk.last - chunk.first for chunk in self._chunks))
        self._chunks = []

    def _add_block(self, data: bytes, num_documents: int) -> None:
        self._blocks += self._compressor.compress(data)
        self._num_documents += num_documents
        self._block_ends += _BLOCK_END.pack(self._num_documents, len(self._blocks))


def _without_surrogates(name: str) -> str:
    """Escape lone surrogates, which UTF-8 cannot encode, so that a name cannot fail a tokenization."""
    return name.encode(errors="backslashreplace").decode()


class OriginFinder:
    """Looks up where the documents of token shards came from. It is thread-safe.

    Args:
        tables: the tables of all shards into which a merge may have copied tables. They are iterated only as
            far as needed.

    Attributes:
        lacks_tables: whether a lookup needed a table that was not found.
    """

    def __init__(self, tables: Iterable[OriginTable] = ()) -> None:
        self._unseen = iter(tables)
        self._tables: dict[str, OriginTable] = {}
        self._read_block = functools.lru_cache(_CACHED_BLOCKS)(OriginTable.read_block)
        self._lock = threading.Lock()
        self.lacks_tables = False

    def find(self, tables: Sequence[OriginTable], document: int) -> DocumentOrigin:
        """Return the origin of a document, given its shard's tables and its index in the shard.

        Raises:
            FormatError: a table is damaged.
        """
        if tables and tables[0].digest not in self._tables:
            self._tables |= {table.digest: table for table in tables}
        table = tables[0] if tables else None
        # Follow tables of chunks back through the merges, until a table of documents is reached.
        while table is not None:
            try:
                start, end, row = table.find_block(document)
                block = self._read_block(table, start, end)
                if "chunks" not in block:
                    source_run, _ = _find_run(block["sources"], row, operator.itemgetter(1))
                    source, _ = source_run  # the file's name, and the number of its documents
                    return DocumentOrigin(id=block["ids"][row], source=source, url=block["urls"][row])
                digest, document = _find_in_input(block["chunks"], row)
            except (ValueError, LookupError, TypeError) as error:
                raise _damaged(table.url, str(error)) from error
            with self._lock:
                table = self._find_table(digest) if digest else None
        return DocumentOrigin()

    def _find_table(self, digest: str) -> OriginTable | None:
        while digest not in self._tables:
            if (table := next(self._unseen, None)) is None:
                self.lacks_tables = True
                return None
            self._tables[table.digest] = table
        return self._tables[digest]


def _find_in_input(chunks: Iterable[Sequence[Any]], row: int) -> tuple[str, int]:
    """Trace a row of a block of chunks to its input shard.

    Returns the digest of that shard's table, and the document's index in that shard.
    """
    chunk, offset = _find_run(map(MergedChunk._make, chunks), row, lambda run: run.last - run.first)
    position = chunk.first + offset
    document = position if chunk.key is None else permute(position, chunk.num_documents, chunk.key)
    return chunk.digest, document


def _find_run(runs: Iterable[Any], row: int, length_of: Callable[[Any], int]) -> tuple[Any, int]:
    """Return which of the consecutive ``runs`` holds a row, and the row's offset within that run."""
    for run in runs:
        if row < length_of(run):
            return run, row
        row -= length_of(run)
    raise IndexError("the table lists fewer documents than the shard has")
