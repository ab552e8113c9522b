"""The ``Document`` class, and the file format in which data jobs pass documents to each other.

A documents file (``.jsonl.zst``, version 1) is zstd in the seekable format::

    skippable frame 0x184D2A50: b"TMDOCS", version (uint16)
    zstd frame: whole lines, at most 1 MiB of them unless one line is longer     (repeated)
    skippable frame 0x184D2A5E: seek table, footer magic 0x8F92EAB1

Every line is a JSON object ``{"id", "text", "url", "metadata"}``. Any zstd tool reads the file. Our reader
can start at any frame, so a file can be split into byte ranges for several shards. *Raw text* means the
decompressed lines. Spaces before or after an object are left where documents were removed (see
``removal_rules.frames``). The stored metadata also has a document's source and the layout of its row, which
readers take out again.

Seek table: github.com/facebook/zstd, contrib/seekable_format/zstd_seekable_compression_format.md.
"""

import functools
import io
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from itertools import islice
from operator import attrgetter
from typing import Any, BinaryIO, Protocol, TypeVar

import orjson
import zstandard

from tokenmill.data.row_layout import LAYOUT_KEY, RowLayout, dump_layout, find_free_name, find_owners
from tokenmill.errors import FormatError, VersionError

EXTENSION = ".jsonl.zst"
VERSION = 1
FRAME_BYTES = 1 << 20
SOURCE_KEY = "tokenmill_source"
"""The key of ``Document.source`` in the stored metadata. A column named ``source`` belongs to the user."""
_POSITION_BITS = 40  # the low bits of a document's key, which hold its position in its file
_Record = TypeVar("_Record")
_SKIPPABLE = struct.Struct("<II")  # start of a skippable frame: magic number, size of the payload
_HEADER = struct.Struct("<6sH")  # format name, version
_HEADER_MAGIC = 0x184D2A50
_TABLE_MAGIC = 0x184D2A5E
_FOOTER_MAGIC = 0x8F92EAB1
_ENTRY = struct.Struct("<II")  # seek table entry: compressed bytes, raw bytes
_FOOTER = struct.Struct("<IBI")  # number of frames, descriptor flags, magic number
_NAME = b"TMDOCS"
# JSON escapes. The backslash comes first, so that the backslashes of the other escapes are not doubled.
_ESCAPES = ((b"\\", rb"\\"), (b'"', rb"\""), (b"\n", rb"\n"), (b"\r", rb"\r"), (b"\t", rb"\t"))
_NUMPY = orjson.OPT_SERIALIZE_NUMPY  # a user's code may store a model's score in the metadata
_LINE = orjson.OPT_APPEND_NEWLINE | _NUMPY
_SORTED_LINE = _LINE | orjson.OPT_SORT_KEYS
_MAX_KEY_ORDERS = 64  # cached orders of metadata keys; the rows of one table have only a few
_RARE_CONTROLS = bytes(code for code in range(0x20) if code not in b"\n\r\t")


class ByteSink(Protocol):
    """A writable binary stream."""

    def write(self, data: bytes, /) -> object:
        """Write all the bytes."""


@dataclass(slots=True)
class Document:
    """A text with its metadata."""

    id: str
    """Identifier within the source."""
    text: str
    """The document's text. For a web page, this is HTML until the text is extracted."""
    url: str = ""
    """Source URL; empty if unknown."""
    metadata: dict[str, Any] = field(default_factory=dict)
    """JSON values by name."""
    file_index: int = 0
    """Index of the document's file in the job's input. Not stored."""
    position: int = 0
    """Byte offset of the document in its file's raw text, or of its stored WARC record. Not stored."""
    plain: object = None
    """The text and its plain form, cached by ``plain.plain_of``. Not stored."""
    words: tuple[str, object] | None = None
    """A text and its words, cached by ``words_of``. Not stored."""
    size: tuple[str, int] | None = None
    """A text and its size, cached by ``num_bytes``. Not stored."""
    prose: object = None
    """The text divided into prose and structure, cached by ``prose.prose_of``. Not stored."""
    row_layout: RowLayout | None = field(default=None, compare=False, repr=False, kw_only=True)
    """The column layout of the table row that the document was made from, or None."""
    scanned: tuple[str | bytes, Any] | None = field(default=None, compare=False, repr=False, kw_only=True)
    """The HTML and its parsed page, cached by the block ``page_language`` for ``extract``. Not stored."""
    source: str = field(default="", compare=False, repr=False, kw_only=True)
    """Name of the input from which a job first read the document, such as ``news``. Empty if unknown."""

    def annotate(self, values: Mapping[str, Any]) -> None:
        """Add values to the metadata without losing a user's column of the same name.

        Such a column is moved to ``input_NAME``, and gets its name back when the row is restored.
        """
        for key, value in values.items():
            layout = self.row_layout
            if layout is not None and key in self.metadata and key in find_owners(layout):
                new_key = find_free_name(key, "input_", self.metadata)
                self.metadata[new_key] = self.metadata[key]
                self.row_layout = layout._replace(moved=(*layout.moved, (find_owners(layout)[key], new_key)))
            self.metadata[key] = value

    @property
    def content(self) -> str | bytes:
        """The text, or its UTF-8 bytes if the reader has not decoded them."""
        return self.text

    @property
    def num_bytes(self) -> int:
        """Size of the text in UTF-8 bytes, cached for all blocks. A lone surrogate counts as three."""
        text = self.text
        if text.isascii():
            return len(text)
        if self.size is None or self.size[0] is not text:
            self.size = (text, len(text.encode("utf-8", "surrogatepass")))
        return self.size[1]

    @property
    def key(self) -> int:
        """A number that identifies the document within the job's input, however that is sharded."""
        assert self.position < 1 << _POSITION_BITS
        return self.file_index << _POSITION_BITS | self.position


class EncodedDocument(Document):  # noqa: PLW1641 - no document has a hash
    """A document that keeps its text as valid UTF-8 bytes until ``text`` is first read.

    Extraction, hashing and writing can work on the bytes, and so avoid decoding them.
    """

    __slots__ = ("content", "is_encoded")
    __dataclass_fields__ = Document.__dataclass_fields__  # orjson does not look in base classes
    content: Any

    def set_utf8(self, data: bytes) -> None:
        """Replace the text with UTF-8 bytes, without decoding them."""
        self.content = data
        self.is_encoded = True

    @property
    def text(self) -> str:
        """The text, which is decoded once."""
        if self.is_encoded:
            self.text = self.content.decode()
        text: str = self.content
        return text

    @text.setter
    def text(self, text: str) -> None:
        self.content = text
        self.is_encoded = False

    @property
    def num_bytes(self) -> int:
        """Bytes of the text in UTF-8."""
        return len(self.content) if self.is_encoded else super().num_bytes

    def __eq__(self, other: object) -> bool:
        """Compare with any ``Document``. The dataclass's own method would require the same class."""
        values = attrgetter(*(item.name for item in fields(Document) if item.compare))
        return values(self) == values(other) if isinstance(other, Document) else NotImplemented


def first_key(file_index: int) -> int:
    """Return the smallest ``Document.key`` that a document of the given file can have."""
    return file_index << _POSITION_BITS


def batched(records: Iterable[_Record], size: int) -> Iterator[list[_Record]]:
    """Yield lists of ``size`` documents or other records. The last list may be shorter."""
    iterator = iter(records)
    return iter(lambda: list(islice(iterator, size)), [])


def dump_metadata(document: Document) -> bytes:
    """Serialise a document's metadata as JSON, as it is stored in a documents file.

    For a document made from a table row, nested objects keep the order of their keys.
    """
    layout = document.row_layout
    metadata = add_origin(document.metadata, build_origin(layout, document.source), layout)
    return orjson.dumps(metadata, option=_NUMPY if layout else orjson.OPT_SORT_KEYS | _NUMPY)


def build_origin(layout: RowLayout | None, source: str) -> dict[str, Any]:
    """Return the stored metadata of a document that has only a row layout and a source, already as JSON."""
    origin = {LAYOUT_KEY: dump_layout(layout) if layout else "", SOURCE_KEY: source}
    return {key: orjson.Fragment(orjson.dumps(value)) for key, value in origin.items() if value}


def add_origin(metadata: dict[str, Any], origin: dict[str, Any], layout: RowLayout | None) -> dict[str, Any]:
    """Return the metadata plus the result of ``build_origin``.

    For a row, the top-level keys are sorted here, since orjson would also sort the keys within its cells.
    """
    if layout is None:
        return {**metadata, **origin} if origin else metadata
    return {**_sort_keys((*metadata, *origin)), **metadata, **origin}


@functools.lru_cache(maxsize=_MAX_KEY_ORDERS)
def _sort_keys(keys: tuple[str, ...]) -> dict[str, None]:
    """Return a dictionary with the given metadata keys in sorted order."""
    # Store plain strings, or a key of a subclass of str would reach later documents through the cache.
    return dict.fromkeys(sorted(map(str.__str__, keys)))


def _quote(document: EncodedDocument) -> object:
    """Return the document's text in a form that orjson can write, if possible without decoding it.

    Undecoded bytes that need only the escapes in ``_ESCAPES`` are returned as a finished JSON string.
    """
    data = document.content
    if not document.is_encoded or data.translate(None, _RARE_CONTROLS) != data:
        return document.text
    for character, escape in _ESCAPES:
        data = data.replace(character, escape)
    return orjson.Fragment(b'"%b"' % data)


def to_line(document: Document) -> bytes:
    """Serialise a document as one line of JSON.

    Raises:
        FormatError: a value is not serialisable, such as a lone surrogate.
    """
    line = bytearray()
    _append_lines(line, [document])
    return bytes(line)


def _append_lines(buffer: bytearray, documents: Iterable[Document]) -> None:
    """Append each document to a buffer as one line of JSON, like ``to_line``.

    Consecutive documents usually share a row layout and a source, which are then serialised only once. The
    lines are not collected in a list, since every result of orjson occupies several kB however short it is.
    """
    layout = None
    source = ""
    origin: dict[str, Any] = {}
    option = _SORTED_LINE
    for document in documents:
        text = _quote(document) if type(document) is EncodedDocument else document.text
        metadata = document.metadata
        try:
            if document.row_layout is not layout or document.source != source:
                layout = document.row_layout
                source = document.source
                origin = build_origin(layout, source)
                option = _LINE if layout else _SORTED_LINE
            if origin:
                metadata = add_origin(metadata, origin, layout) if metadata else origin
            value = {"id": document.id, "metadata": metadata, "text": text, "url": document.url}
            buffer += orjson.dumps(value, option=option)
        except TypeError as error:
            raise FormatError(
                "a document cannot be written as JSON",
                where=f"document {document.id!r}",
                got=str(error),
                fix="convert or remove the value in the block that produced it",
            ) from error


class DocumentWriter:
    """Writes a documents file, compressed at the given zstd ``level``.

    Call ``close`` at the end to write the seek table. The sink stays open.
    """

    def __init__(self, sink: ByteSink, *, level: int = 3) -> None:
        self._sink = sink
        self._compressor = zstandard.ZstdCompressor(level=level, write_checksum=True)
        self._pending = bytearray()  # whole lines that are not yet in a frame
        self._entries: list[tuple[int, int]] = []
        header = _HEADER.pack(_NAME, VERSION)
        self._put(_SKIPPABLE.pack(_HEADER_MAGIC, len(header)) + header, 0)

    def write(self, document: Document) -> int:
        """Add a document, and return the size of its JSON line in bytes."""
        return self.write_batch([document])

    def write_batch(self, documents: Iterable[Document]) -> int:
        """Add several documents, and return the total size of their JSON lines in bytes.

        If one document cannot be written as JSON, none is added.
        """
        pending = self._pending
        start = len(pending)
        try:
            _append_lines(pending, documents)
        except BaseException:
            del pending[start:]
            raise
        num_bytes = len(pending) - start
        self._compress_full_frames()
        return num_bytes

    def write_lines(self, lines: memoryview) -> int:
        """Add documents that are serialised already, and return the size of their lines in bytes."""
        self._pending += lines
        self._compress_full_frames()
        return len(lines)

    def _compress_full_frames(self) -> None:
        pending = self._pending
        while len(pending) > FRAME_BYTES:
            # A frame takes all the lines that fit, or else one line that is longer than a frame.
            last_newline = pending.rfind(b"\n", 0, FRAME_BYTES)
            if last_newline < 0:
                last_newline = pending.index(b"\n")
            self._compress(last_newline + 1)

    def write_frame(self, stored: bytes, raw_bytes: int) -> None:
        """Add a frame that is compressed already."""
        self._flush()
        self._put(stored, raw_bytes)

    def abandon(self) -> None:
        """Stop without finishing the file."""

    def close(self) -> None:
        """Write the last frame and the seek table."""
        self._flush()
        entries = b"".join(_ENTRY.pack(*entry) for entry in self._entries)
        table = entries + _FOOTER.pack(len(self._entries), 0, _FOOTER_MAGIC)
        self._sink.write(_SKIPPABLE.pack(_TABLE_MAGIC, len(table)) + table)

    def _flush(self) -> None:
        if self._pending:
            self._compress(len(self._pending))

    def _compress(self, num_bytes: int) -> None:
        """Write the first ``num_bytes`` of the pending lines as one frame."""
        with memoryview(self._pending) as pending, pending[:num_bytes] as lines:
            frame = self._compressor.compress(lines)
        self._put(frame, num_bytes)
        del self._pending[:num_bytes]

    def _put(self, frame: bytes, raw_bytes: int) -> None:
        self._sink.write(frame)
        self._entries.append((len(frame), raw_bytes))


@dataclass(frozen=True, kw_only=True)
class Frame:
    """Location of a frame in a documents file."""

    start: int
    """Byte offset of the compressed frame in the file."""
    num_bytes: int
    """Compressed size of the frame in bytes."""
    position: int
    """Byte offset of the frame's content in the decompressed text."""
    raw_bytes: int
    """Decompressed size of the frame in bytes."""


def read_frames(file: BinaryIO) -> list[Frame] | None:
    """Read the seek table, and return the frames that hold lines.

    Returns None for a file of another format that has no seek table.

    Raises:
        VersionError: the file is of a newer version than this reader.
        FormatError: the file begins as a documents file and its seek table is missing or wrong.
    """
    has_header = is_documents_file(file)
    size = file.seek(0, 2)
    table = _read_table(file, size)
    if table is None:
        if has_header:
            raise FormatError("a documents file is truncated: it has no seek table", where=_name_of(file))
        return None
    entries, table_start = table
    frames = []
    start = 0
    position = 0
    for num_bytes, raw_bytes in entries:
        if raw_bytes:
            frames.append(Frame(start=start, num_bytes=num_bytes, position=position, raw_bytes=raw_bytes))
        start += num_bytes
        position += raw_bytes
    if start != table_start:
        raise FormatError(
            "a documents file is damaged: its seek table does not match the file",
            where=_name_of(file),
            expected=f"{start} bytes of frames",
            got=f"{table_start} bytes",
        )
    return frames


def read_frame(file: BinaryIO, frame: Frame) -> bytes:
    """Read a frame and return its decompressed bytes.

    Raises:
        FormatError: the frame does not decompress to the size in the seek table.
    """
    file.seek(frame.start)
    stored = file.read(frame.num_bytes)
    where = f"{_name_of(file)} at byte {frame.start}"
    try:
        size = zstandard.frame_content_size(stored)
        # zstd allocates the declared size at once, so check that size first. -1 means that none is declared.
        if size in (-1, frame.raw_bytes):
            raw = zstandard.ZstdDecompressor().decompress(stored, max_output_size=frame.raw_bytes)
            size = len(raw)
    except zstandard.ZstdError as error:
        raise FormatError("a zstd frame cannot be decompressed", where=where, got=str(error)) from error
    if size != frame.raw_bytes:
        raise FormatError(
            "the size of a decompressed zstd frame differs from the size in the seek table",
            where=where,
            expected=str(frame.raw_bytes),
            got=str(size),
        )
    return raw


def read_lines(file: BinaryIO, frame: Frame) -> Iterator[tuple[int, bytes]]:
    """Yield the byte offset in the decompressed text and the content of each line of a frame.

    Raises:
        FormatError: the frame does not decompress to the size in the seek table.
    """
    position = frame.position
    for line in io.BytesIO(read_frame(file, frame)):  # bytes.splitlines would also cut at a carriage return
        yield position, line
        position += len(line)


def is_documents_file(file: BinaryIO) -> bool:
    """Return whether a file starts with the header of a documents file.

    Each frame of such a file holds whole lines.

    Raises:
        VersionError: the file is of a newer version than this reader.
    """
    file.seek(0)
    head = file.read(_SKIPPABLE.size + _HEADER.size)
    if head[: _SKIPPABLE.size] != _SKIPPABLE.pack(_HEADER_MAGIC, _HEADER.size):
        return False
    name, version = _HEADER.unpack_from(head.ljust(_SKIPPABLE.size + _HEADER.size), _SKIPPABLE.size)
    if name != _NAME:
        return False
    if version > VERSION:
        raise VersionError(
            "the documents file was written in a newer version of the format",
            where=_name_of(file),
            expected=f"at most {VERSION}",
            got=str(version),
            fix="update tokenmill",
        )
    return True


def _read_table(file: BinaryIO, size: int) -> tuple[list[tuple[int, int]], int] | None:
    """Read the seek table of a file, or return None if the file has none.

    Returns the compressed and decompressed size of each frame, and the byte offset of the table.
    """
    if size < _FOOTER.size + _SKIPPABLE.size:
        return None
    file.seek(size - _FOOTER.size)
    count, descriptor, magic = _FOOTER.unpack(file.read(_FOOTER.size))
    if magic != _FOOTER_MAGIC:
        return None
    entry_bytes = _ENTRY.size + (4 if descriptor & 0x80 else 0)  # other writers may add a checksum
    start = size - _FOOTER.size - count * entry_bytes
    if start < _SKIPPABLE.size:
        raise FormatError(
            "a documents file is damaged: its seek table does not match the file",
            where=_name_of(file),
            got=f"{count} frames",
        )
    file.seek(start)
    data = file.read(count * entry_bytes)
    entries = [_ENTRY.unpack_from(data, index * entry_bytes) for index in range(count)]
    return entries, start - _SKIPPABLE.size


def _name_of(file: BinaryIO) -> str:
    return str(getattr(file, "name", "") or getattr(file, "path", "") or "a stream")
