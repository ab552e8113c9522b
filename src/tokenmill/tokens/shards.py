"""Token shards: files with the token ids of many documents, which tokenization writes and training reads.

A local shard is read through a memory map, and a remote one by range requests. The layout of versions 2 and
3, little endian:

    0    magic           8 bytes   TMTOKENS
    8    version         uint32    3 with provenance, else 2
    12   id_bytes        uint32    2 if vocab_size ≤ 65536, else 4
    16   vocab_size      uint64
    24   end_id          uint64    the id that ends every document
    32   tokenizer       32 bytes  SHA-256 of the tokenizer.json
    64   zeros           64 bytes
    128  ids             num_tokens · id_bytes, then zeros up to a multiple of 8
    …    ends            num_documents · uint64: one past the last id of each document
    …    mask            if flags & 1: a bit per id, lowest first, 1 if it counts as a label; zeros up to 8
    …    provenance      if flags & 2: the id, source and URL of each document
    …    footer          num_documents uint64, num_tokens uint64, flags uint32, CRC-32 of all before
                         (uint32), bytes of the provenance uint64, magic TMTOKEND

Version 1 can be read too. It has no end_id, mask or footer, and stores num_documents, num_tokens and
vocab_size at byte 16. ``open_shards`` also opens the token files of Megatron, OLMo and datatrove (see
``foreign.py``).
"""

import contextlib
import functools
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.storage.names import FileRange
from tokenmill.tokens.foreign import SHARD_MAGIC, Declaration, IdLayout, is_foreign, read_array, split_input
from tokenmill.tokens.foreign_ids import ForeignIds
from tokenmill.tokens.provenance import OriginTable, ProvenanceWriter, read_tables
from tokenmill.tokens.ranges import map_reads, open_ranges

try:
    from zlib_ng import zlib_ng as zlib  # its CRC-32 is three times as fast
except ImportError:  # the base install writes shards too
    import zlib


FORMAT_VERSION = 3
_PLAIN_VERSION = 2
"""The version for shards without provenance."""

_MAGIC = SHARD_MAGIC
_FOOTER_MAGIC = b"TMTOKEND"
_HEADER = struct.Struct("<8sIIQQ32s64x")
_HEADER_1 = struct.Struct("<8sIIQQQ32s56x")
_FOOTER = struct.Struct("<QQIIQ8s")
_SMALL_VOCAB = 1 << 16
_HAS_MASK = 1
_HAS_PROVENANCE = 2
_CHECKED_BYTES = 1 << 24
_MAX_REMOTE_HEADS = 64
"""With more remote shards than this, a shard's header is fetched only when its data is first read.

That halves the requests at startup.
"""
_SEARCHED_ENDS = 4096
"""Number of document ends that ``document_at`` reads at a time."""
_NUM_GUESSES = 4
"""Number of interpolation steps in ``document_at`` before it falls back to bisection."""


class ShardSink(Protocol):
    """A writable binary stream."""

    def write(self, data: Any, /) -> Any:
        """Append bytes."""


class TokenSource(Protocol):
    """The concatenated token ids of documents: a shard, or documents that are encoded when read."""

    url: str
    """Location, for messages."""
    vocab_size: int
    """Number of token ids."""
    tokenizer_sha256: str
    """Identity of the tokenizer: SHA-256 in hexadecimal."""

    @property
    def num_tokens(self) -> int:
        """Number of tokens, including end tokens."""

    @property
    def ends(self) -> NDArray[Any]:
        """[num_documents] uint64, one past the last id of each document."""

    def read(self, start: int, end: int) -> NDArray[Any]:
        """Return the token ids [start, end)."""

    def counted(self, start: int, end: int) -> NDArray[np.bool_] | None:
        """Return the loss mask of the ids [start, end), or None if all of them count as labels."""


class ShardOutput:
    """Streams documents into a token shard. Call ``close`` at the end, which leaves the stream open.

    Args:
        file: the output stream.
        vocab_size: the size of the vocabulary.
        tokenizer_sha256: the tokenizer's SHA-256 in hexadecimal.
        end_id: the id that ends each document.
        has_mask: whether to store which ids count as labels.
        provenance: provenance to store in the shard. The caller must add the same documents to it.

    Attributes:
        num_tokens: tokens added so far, including end tokens.
        num_documents: documents added so far.
        provenance_bytes: the size of the provenance section, once the shard is closed.
    """

    def __init__(
        self,
        file: ShardSink,
        *,
        vocab_size: int,
        tokenizer_sha256: str,
        end_id: int,
        has_mask: bool = False,
        provenance: ProvenanceWriter | None = None,
    ) -> None:
        self.provenance = provenance
        self.provenance_bytes = 0
        self._file = file
        self._vocab_size = vocab_size
        self._has_mask = has_mask
        self._dtype = np.dtype("<u2" if vocab_size <= _SMALL_VOCAB else "<u4")
        self._ends: list[NDArray[Any]] = []
        self._mask: list[NDArray[Any]] = []
        self._carry = np.zeros(0, bool)  # mask bits that do not fill a byte yet
        self.num_tokens = 0
        self.num_documents = 0
        self._crc = 0
        sha256 = bytes.fromhex(tokenizer_sha256)
        version = FORMAT_VERSION if provenance else _PLAIN_VERSION
        self._put(_HEADER.pack(_MAGIC, version, self._dtype.itemsize, vocab_size, end_id, sha256))

    def add(self, ids: NDArray[Any], ends: NDArray[Any], mask: NDArray[np.bool_] | None = None) -> None:
        """Add concatenated documents.

        Args:
            ids: [N] ids, each document's end token included.
            ends: [D] one past the last id of each document, rising up to N.
            mask: [N] whether an id counts as a label; all do if it is None.

        Raises:
            FormatError: an id is not in the vocabulary.
        """
        is_signed = ids.dtype.kind != "u"
        if len(ids) and (int(ids.max()) >= self._vocab_size or (is_signed and int(ids.min()) < 0)):
            bad_position = int(np.flatnonzero((ids < 0) | (ids >= self._vocab_size))[0])
            document = self.num_documents + int(np.searchsorted(ends, bad_position, side="right"))
            raise FormatError(
                "a token id is outside the vocabulary",
                where=f"document {document}",
                expected=f"0 … {self._vocab_size - 1}",
                got=str(ids[bad_position]),
            )
        self._put(np.ascontiguousarray(ids, self._dtype).view(np.uint8).data)
        self._ends.append(np.asarray(ends, dtype="<u8") + np.uint64(self.num_tokens))
        if self._has_mask:
            bits = np.concatenate([self._carry, np.ones(len(ids), bool) if mask is None else mask])
            num_packed_bits = len(bits) // 8 * 8
            self._mask.append(np.packbits(bits[:num_packed_bits], bitorder="little"))
            self._carry = bits[num_packed_bits:]
        self.num_tokens += len(ids)
        self.num_documents += len(ends)

    def close(self) -> None:
        """Write document ends, mask, provenance and footer."""
        self._put(bytes(-self.num_tokens * self._dtype.itemsize % 8))  # pad the ids to a multiple of 8 bytes
        for ends in self._ends:
            self._put(ends.tobytes())
        if self._has_mask:
            mask = b"".join(part.tobytes() for part in self._mask)
            mask += np.packbits(self._carry, bitorder="little").tobytes()
            self._put(mask + bytes(-len(mask) % 8))
        if self.provenance:
            for data in self.provenance.finish(self.num_documents):
                self._put(data)
                self.provenance_bytes += len(data)
        flags = (_HAS_MASK if self._has_mask else 0) | (_HAS_PROVENANCE if self.provenance else 0)
        self._file.write(
            _FOOTER.pack(
                self.num_documents, self.num_tokens, flags, self._crc, self.provenance_bytes, _FOOTER_MAGIC
            )
        )

    def _put(self, data: Any) -> None:
        self._file.write(data)
        self._crc = zlib.crc32(data, self._crc)


class ShardWriter:
    """Collects documents one by one in memory, then writes them as one token shard.

    The arguments and counters are those of ``ShardOutput``.
    """

    def __init__(self, *, vocab_size: int, tokenizer_sha256: str, end_id: int) -> None:
        self._vocab_size = vocab_size
        self._sha256 = tokenizer_sha256
        self._end_id = end_id
        self._documents: list[NDArray[Any]] = []
        self._masks: list[NDArray[np.bool_] | None] = []
        self.num_tokens = 0

    @property
    def num_documents(self) -> int:
        """Documents added so far."""
        return len(self._documents)

    def add(self, ids: Sequence[int], mask: Sequence[bool] | None = None) -> None:
        """Add a document, without its end token.

        Args:
            ids: its ids.
            mask: whether each id, and then the end token, counts as a label; all do if it is None.

        Raises:
            FormatError: an id is not in the vocabulary.
        """
        values = np.array([*ids, self._end_id], dtype=np.int64)
        if values.min() < 0 or values.max() >= self._vocab_size:
            raise FormatError(
                "a token id is outside the vocabulary",
                where=f"document {self.num_documents}",
                expected=f"0 … {self._vocab_size - 1}",
                got=f"{values.min()} … {values.max()}",
            )
        self._documents.append(values)
        self._masks.append(None if mask is None else np.array(mask, bool))
        self.num_tokens += len(values)

    def write(self, file: ShardSink) -> None:
        """Write the shard."""
        output = ShardOutput(
            file,
            vocab_size=self._vocab_size,
            tokenizer_sha256=self._sha256,
            end_id=self._end_id,
            has_mask=any(mask is not None for mask in self._masks),
        )
        for ids, mask in zip(self._documents, self._masks, strict=True):
            output.add(ids, np.array([len(ids)]), mask)
        output.close()


class TokenShard:
    """Random access to the documents and token ids of a shard. It does not need to be closed.

    Args:
        url: the shard's file.
        like: a shard with the same tokenizer. Its header is borrowed to save a request, and this shard's own
            header is checked at the first read.
        footer: the shard's footer from ``read_footers``, which saves a request.

    Raises:
        InputError: the file does not exist.
        FormatError: the file is not a token shard, or is truncated.
        VersionError: the shard has a newer format version.

    Attributes:
        vocab_size: the size of the vocabulary.
        end_id: the id that ends each document, or None in a version 1 shard.
        has_provenance: whether the shard records where its documents came from.
        tokenizer_sha256: the tokenizer's SHA-256 in hexadecimal.
    """

    def __init__(
        self, url: str, *, like: "TokenShard | None" = None, footer: FileRange | None = None
    ) -> None:
        self.url = url
        self._file = open_ranges(url, tail_bytes=_FOOTER.size, tail=footer)
        self._like: TokenShard | None = None
        if like is not None and like.end_id is not None:
            with contextlib.suppress(FormatError):  # if the borrowed header does not fit, read the real one
                self._parse(like._head)
                self._like = like
                return
        self._parse(self._file.head(_HEADER.size))

    def _parse(self, head: bytes) -> None:
        """Set the shard's attributes from a header and the file's footer, and check the file's size."""
        version = _version_of(head, self.url)
        end_id: int | None = None
        crc: int | None = None
        flags = 0
        footer_bytes = 0
        provenance_bytes = 0
        if version == 1:
            _, _, id_bytes, num_documents, num_tokens, vocab_size, sha256 = _HEADER_1.unpack(head)
        else:
            _, _, id_bytes, vocab_size, end_id, sha256 = _HEADER.unpack(head)
            is_short = self._file.num_bytes < _HEADER.size + _FOOTER.size
            self._raise_if_damaged(is_short or self._file.tail[-8:] != _FOOTER_MAGIC)
            num_documents, num_tokens, flags, crc, provenance_bytes, _ = _FOOTER.unpack(self._file.tail)
            footer_bytes = _FOOTER.size
        self._raise_if_damaged(id_bytes not in (2, 4))
        # Locate the sections. The ids and the mask are padded to multiples of 8 bytes.
        ids_end = _HEADER.size + num_tokens * id_bytes
        self._ends_start: int = ids_end + -ids_end % 8
        self._mask_start: int = self._ends_start + 8 * num_documents
        mask_bytes = -(-num_tokens // 64) * 8 if flags & _HAS_MASK else 0
        self._provenance_start: int = self._mask_start + mask_bytes
        expected_bytes = self._provenance_start + provenance_bytes + footer_bytes
        self._raise_if_damaged(self._file.num_bytes != expected_bytes, expected_bytes)
        self._head: bytes = head
        self._dtype = np.dtype(f"<u{id_bytes}")
        self._num_documents = int(num_documents)
        self._num_tokens = int(num_tokens)
        self._crc = crc
        self.end_id: int | None = end_id
        self.has_mask = bool(flags & _HAS_MASK)
        self.has_provenance = bool(flags & _HAS_PROVENANCE)
        self.vocab_size: int = vocab_size
        self.tokenizer_sha256: str = sha256.hex()

    def _view(self, start: int, end: int) -> NDArray[np.uint8]:
        # If the header was borrowed from another shard, read and check the real one first.
        if (like := self._like) is not None:
            self._parse(self._file.head(_HEADER.size))
            check_tokenizer([like, self])
            self._like = None
        return self._file.view(start, end)

    def _raise_if_damaged(self, is_damaged: bool, expected_bytes: int | None = None) -> None:
        if is_damaged:
            raise FormatError(
                "a token shard is truncated or damaged",
                where=self.url,
                expected=f"{expected_bytes} bytes" if expected_bytes else "a whole file with its footer",
                got=f"{self._file.num_bytes} bytes",
                fix="copy the shard again, or tokenize its documents again",
            )

    @property
    def ids(self) -> NDArray[Any]:
        """All token ids, as a read-only array of uint16 or uint32.

        For a remote shard this downloads all ids and keeps them in memory, so prefer ``read``.
        """
        return self.read(0, self._num_tokens) if storage.is_local(self.url) else self._fetched_ids

    @functools.cached_property
    def _fetched_ids(self) -> NDArray[Any]:
        return self.read(0, self._num_tokens)

    @property
    def ends(self) -> NDArray[Any]:
        """[num_documents] uint64, one past the last id of each document."""
        return self.read_ends(0, len(self))

    @property
    def num_tokens(self) -> int:
        """Number of tokens in the shard, including end tokens."""
        return self._num_tokens

    def __len__(self) -> int:
        return self._num_documents

    def document(self, index: int) -> NDArray[Any]:
        """Return the token ids of one document, including its end token."""
        position = range(len(self))[index]  # resolves a negative index, and raises IndexError
        ends = self.read_ends(max(0, position - 1), position + 1).tolist()
        start = ends[0] if position > 0 else 0
        return self.read(start, ends[-1])

    def read(self, start: int, end: int) -> NDArray[Any]:
        """Return the token ids [start, end)."""
        start, end, _ = slice(start, end).indices(self._num_tokens)
        size = self._dtype.itemsize
        return self._view(_HEADER.size + start * size, _HEADER.size + end * size).view(self._dtype)

    def read_ends(self, first: int, last: int) -> NDArray[Any]:
        """Return the end offsets of the documents [first, last)."""
        first, last, _ = slice(first, last).indices(len(self))
        return self._view(self._ends_start + 8 * first, self._ends_start + 8 * last).view("<u8")

    def counted(self, start: int, end: int) -> NDArray[np.bool_] | None:
        """Return the loss mask of the ids [start, end), or None if the shard has no mask."""
        if not self.has_mask:
            return None
        packed = self._view(self._mask_start + start // 8, self._mask_start + -(-end // 8))
        first_bit = start % 8
        return np.unpackbits(packed, bitorder="little")[first_bit : first_bit + end - start].astype(bool)

    @functools.cached_property
    def origin_tables(self) -> list[OriginTable]:
        """The shard's provenance tables, for an ``OriginFinder``. Empty if it has no provenance."""
        if not self.has_provenance:
            return []
        # Passing self._view would make a reference cycle, which keeps the file mapped after its last use.
        end = self._file.num_bytes - _FOOTER.size
        return read_tables(self.url, self._file.view, self._provenance_start, end)

    def verify(self) -> None:
        """Read the whole file and check its checksum and document ends.

        Raises:
            FormatError: the bytes are not those that were written.
        """
        ends = self.ends.astype(np.int64)
        last_end = int(ends[-1]) if len(ends) else 0
        has_valid_ends = bool((np.diff(ends) > 0).all()) and last_end == self.num_tokens
        crc = None if self._crc is None else self._compute_crc()  # version 1 has no checksum
        if crc != self._crc or not has_valid_ends:
            raise FormatError(
                "a token shard is damaged",
                where=self.url,
                expected=f"checksum {self._crc or 0:08x}, documents up to id {self.num_tokens}",
                got=f"checksum {crc or 0:08x}, documents up to id {last_end}",
                fix="copy or write the shard again; tokenmill verify finds other damaged files",
            )

    def _compute_crc(self) -> int:
        """Return the CRC-32 of everything before the footer."""
        num_bytes = self._file.num_bytes - _FOOTER.size
        crc = 0
        for start in range(0, num_bytes, _CHECKED_BYTES):
            crc = zlib.crc32(self._view(start, min(start + _CHECKED_BYTES, num_bytes)).data, crc)
        return crc


class _ForeignShard(TokenShard):
    """A token file of Megatron, OLMo or datatrove, presented as a shard through ``ForeignIds``."""

    def __init__(self, url: str, declared: Declaration) -> None:
        self.url = url
        self.foreign = ForeignIds(url, declared)
        self.vocab_size = declared.vocab_size
        self.tokenizer_sha256 = declared.tokenizer_sha256
        self.end_id = declared.end_id
        self.has_mask = self.foreign.layout.mask is not None
        self.has_provenance = False
        self._num_tokens = self.foreign.layout.num_tokens

    def __len__(self) -> int:
        return self.foreign.count_documents()

    def read(self, start: int, end: int) -> NDArray[Any]:
        return self.foreign.read(start, end)

    def read_ends(self, first: int, last: int) -> NDArray[Any]:
        return self.foreign.read_ends(first, last)

    def counted(self, start: int, end: int) -> NDArray[np.bool_] | None:
        mask = self.foreign.layout.mask
        return None if mask is None else read_array(mask, 0, "u1", range(start, end)).astype(bool)

    def verify(self) -> None:
        """Check that every id is in the vocabulary, since these formats have no checksum."""
        for start in range(0, self.num_tokens, _CHECKED_BYTES):
            self.read(start, start + _CHECKED_BYTES)


def list_foreign_layouts(shards: Sequence[TokenSource]) -> dict[str, IdLayout]:
    """Return the layout of each file of Megatron, OLMo or datatrove among some shards, by its URL."""
    return {shard.url: shard.foreign.layout for shard in shards if isinstance(shard, _ForeignShard)}


def has_cut_document(shards: Sequence[TokenSource]) -> bool:
    """Return whether a file of another project ends within a document, as shuffled chunks do."""
    return any(isinstance(shard, _ForeignShard) and shard.foreign.ends_within_document() for shard in shards)


def _version_of(head: bytes, url: str) -> int:
    if len(head) < _HEADER.size or head[:8] != _MAGIC:
        raise FormatError("the file is not a token shard", where=url, expected=str(_MAGIC), got=str(head[:8]))
    version = int.from_bytes(head[8:12], "little")
    if version > FORMAT_VERSION or version < 1:
        raise VersionError(
            "a token shard has an unsupported format version",
            where=url,
            expected=f"1 … {FORMAT_VERSION}",
            got=str(version),
            fix="update tokenmill, or write the shard again with this version",
        )
    return version


def count_documents(source: TokenSource) -> int:
    """Return the number of documents in a token source."""
    return len(source if isinstance(source, TokenShard) else source.ends)


def document_borders(source: TokenSource, start: int, end: int) -> NDArray[np.int64]:
    """Return the borders of the documents that overlap the tokens [start, end).

    The array holds the start of the first document, then the end of each document.
    """
    if isinstance(source, _ForeignShard) and source.foreign.layout.read_ends is None:
        return source.foreign.find_borders(start, end)
    first = document_at(source, start)
    last = document_at(source, end - 1)
    borders = _ends(source, max(0, first - 1), last + 1).astype(np.int64)
    return borders if first else np.concatenate([np.zeros(1, np.int64), borders])


def _ends(source: TokenSource, first: int, last: int) -> NDArray[Any]:
    return source.read_ends(first, last) if isinstance(source, TokenShard) else source.ends[first:last]


def document_at(source: TokenSource, position: int) -> int:
    """Return the index of the document that contains the token at ``position``.

    This is an interpolation search, because each read may be a request to a remote store.
    """
    # The document is among [low, high), which cover roughly the tokens [low_token, high_token).
    low = 0
    high = count_documents(source)
    low_token = 0
    high_token = source.num_tokens
    num_tries = 0
    while high - low > _SEARCHED_ENDS:
        # Read a window of document ends around the estimated place, keeping the window inside [low, high).
        interpolates = num_tries < _NUM_GUESSES
        share = (position - low_token) / max(1, high_token - low_token) if interpolates else 0.5
        estimate = low + int(share * (high - low))
        first = min(max(low, estimate - _SEARCHED_ENDS // 2), high - _SEARCHED_ENDS)
        ends = _ends(source, first, first + _SEARCHED_ENDS)
        num_tries += 1
        if position < int(ends[0]):
            high = first
            high_token = int(ends[0])
        elif position >= int(ends[-1]):
            low = first + _SEARCHED_ENDS
            low_token = int(ends[-1])
        else:
            low, high = first, first + _SEARCHED_ENDS
    return low + int(np.searchsorted(_ends(source, low, high), np.uint64(position), side="right"))


def list_origin_tables(shards: Sequence[TokenShard]) -> Iterator[OriginTable]:
    """Yield the provenance tables of some shards, then those of other shards in the same folders.

    A merge may have copied the needed tables into any of its output shards.
    """

    def read_other(url: str) -> list[OriginTable]:
        with contextlib.suppress(InputError, FormatError, VersionError):  # such as a dead attempt's file
            return TokenShard(url).origin_tables
        return []

    urls = {storage.absolute(shard.url) for shard in shards if shard.has_provenance}
    is_remote = not all(map(storage.is_local, urls))
    for tables in map_reads(lambda shard: shard.origin_tables, shards, is_remote=is_remote):
        yield from tables
    for folder in sorted({url.rpartition("/")[0] for url in urls}):
        folder_urls = {
            storage.join(folder, name) for name in storage.list_names(folder) if name.endswith(".tokens")
        }
        for tables in map_reads(read_other, sorted(folder_urls - urls), is_remote=is_remote):
            yield from tables


def read_footers(urls: Sequence[str]) -> dict[str, FileRange]:
    """Read the footer of each existing shard, by URL, so that one process can pass them to the others."""

    def read(url: str) -> FileRange | None:
        with contextlib.suppress(InputError):  # each process reports a missing shard when it opens it
            return storage.read_range(url, -_FOOTER.size, _FOOTER.size)
        return None

    urls = [url for url in urls if not is_foreign(url)]
    found = map_reads(read, urls, is_remote=True)
    return {url: footer for url, footer in zip(urls, found, strict=True) if footer is not None}


def open_shards(
    urls: Sequence[str],
    *,
    vocab_size: int = 0,
    tokenizer_sha256: str = "",
    footers: Mapping[str, FileRange] | None = None,
) -> list[TokenShard]:
    """Open any number of token shards, and check that they have the same tokenizer.

    Args:
        urls: the files, in order. With token files of Megatron, OLMo or datatrove, also the tokenizer's
            files.
        vocab_size: the expected vocabulary size, or 0 to accept any.
        tokenizer_sha256: the expected tokenizer digest, or "" to accept any.
        footers: the result of ``read_footers``, which saves requests.

    Raises:
        ConfigError: the shards were not made by the expected tokenizer, or were made by different ones.
        InputError: a file is missing.
        FormatError: a file is damaged.
        VersionError: a file has a newer format version.
    """
    urls, declared = split_input(urls)
    is_remote = not all(map(storage.is_local, urls))
    if declared is None:
        shards = [TokenShard(url) for url in urls[:1]]
        like = shards[0] if is_remote and len(urls) > _MAX_REMOTE_HEADS else None
        footer_by_url = footers or {}
        shards += map_reads(
            lambda url: TokenShard(url, like=like, footer=footer_by_url.get(url)),
            urls[1:],
            is_remote=is_remote,
        )
    else:
        shards = map_reads(lambda url: open_shard(url, declared), urls, is_remote=is_remote)
    check_tokenizer(shards, vocab_size=vocab_size, tokenizer_sha256=tokenizer_sha256)
    return shards


def open_shard(url: str, declared: Declaration | None) -> TokenShard:
    """Open one token file, given its URL and the declaration from ``foreign.split_input``."""
    return _ForeignShard(url, declared) if declared and is_foreign(url) else TokenShard(url)


def read_vocab_size(urls: Sequence[str]) -> int:
    """Return the vocabulary size of an input's first shard, or 0 if it has no shard.

    Raises the same errors as ``open_shards``.
    """
    urls, declared = split_input(urls)
    return open_shard(urls[0], declared).vocab_size if urls else 0


def check_tokenizer(
    shards: Sequence[TokenSource], *, vocab_size: int = 0, tokenizer_sha256: str = ""
) -> None:
    """Raise ``ConfigError`` unless all shards have the same, expected tokenizer.

    ``vocab_size`` and ``tokenizer_sha256`` default to those of the first shard.
    """
    for shard in shards:
        want_size = vocab_size or shards[0].vocab_size
        want_sha256 = tokenizer_sha256 or shards[0].tokenizer_sha256
        if (shard.vocab_size, shard.tokenizer_sha256) != (want_size, want_sha256):
            raise ConfigError(
                "a token shard was made with another tokenizer",
                where=shard.url,
                expected=f"vocab_size {want_size}, tokenizer {want_sha256[:12]}",
                got=f"vocab_size {shard.vocab_size}, tokenizer {shard.tokenizer_sha256[:12]}",
                fix="tokenize the documents with the model's tokenizer, or set the model's vocab_size to 0",
            )
