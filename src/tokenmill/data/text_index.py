"""Tokenize on the fly: an index over documents that training reads in place of token shards.

    documents ──► run_index ──► train/NNNNN.textindex     length in tokens and location of each document
                                heldout/NNNNN.textindex
    index + documents + tokenizer ──► TextShard: reads token ids by position, like a TokenShard

The index costs one encoding pass and 20 bytes per document. It gives random access to every token, so
training reads bit for bit the samples it would read from token shards, in the same order, and can resume at
any sample. A *block* here is a byte range of an input file that can be read on its own.

Format, version 1, little endian: the magic TMTXTIDX, the version (uint32), the size of the head (uint32), the
head (JSON, which lists the blocks), and zeros up to a multiple of 8. Four arrays follow, each with one entry
per document: its end offset in tokens (uint64), its block (uint32), its index in the block (uint32), and the
CRC-32 of its token ids (uint32).
"""

import contextlib
import functools
import json
import struct
import zlib
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.document import ByteSink, Document, read_frames
from tokenmill.data.heldout import choose_heldout
from tokenmill.data.loss_spans import label_mask
from tokenmill.data.readers import ReaderConfig, number_documents, read_again
from tokenmill.data.task_reading import account_of
from tokenmill.data.tokenize import (
    TokenizeConfig,
    count_broken,
    encode_documents,
    load_document_tokenizer,
)
from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.tokens.engine import Encoded
from tokenmill.tokens.provenance import DocumentOrigin
from tokenmill.tokens.tokenizer import Tokenizer

EXTENSION = ".textindex"
VERSION = 1
_MAGIC = b"TMTXTIDX"
_HEADER = struct.Struct("<8sII")
_BLOCK_BYTES = 1 << 20
_DOCUMENT_BYTES = 20  # size of one document's entries in the index
_CACHED_BLOCKS = 16
_CACHED_DOCUMENTS = 64


@dataclass(kw_only=True)
class _Index:
    """The four arrays of an index file, each with one entry per document."""

    ends: "array[int]" = field(default_factory=lambda: array("Q"))  # end offset in tokens
    blocks: "array[int]" = field(default_factory=lambda: array("I"))  # number of the document's block
    positions: "array[int]" = field(default_factory=lambda: array("I"))  # index within that block
    checks: "array[int]" = field(default_factory=lambda: array("I"))  # CRC-32 of the token ids

    def add(self, block: int, position: int, ids: NDArray[np.uint32]) -> None:
        self.ends.append((self.ends[-1] if self.ends else 0) + len(ids))
        self.blocks.append(block)
        self.positions.append(position)
        self.checks.append(_checksum(ids))

    def write(self, file: Any, head: Mapping[str, Any]) -> None:
        data = json.dumps({**head, "num_documents": len(self.ends)}, sort_keys=True).encode()
        padding = bytes(-(_HEADER.size + len(data)) % 8)
        file.write(_HEADER.pack(_MAGIC, VERSION, len(data)) + data + padding)
        file.write(np.array(self.ends, "<u8").tobytes())
        for column in (self.blocks, self.positions, self.checks):
            file.write(np.array(column, "<u4").tobytes())


@role("text_index")
@ports(
    lambda config: Ports(needs=(config.documents_input, config.tokenizer_input), gives=("train", "heldout"))
)
@workload(lambda _: Workload(seconds_per_gb=400, max_shard_bytes=256_000_000))
def run_index(config: TokenizeConfig, task: Task) -> None:
    """Index the shard's documents by tokenizing them and recording their lengths.

    The options and the sharding are the same as for token shards.

    Raises:
        InputError: there is no tokenizer.
        ConfigError: the tokenizer has no such end token.
        FormatError: a document's loss spans are invalid.
    """
    _check_options(config)
    tokenizer = load_document_tokenizer(task, config)
    indexes = {"train": _Index(), "heldout": _Index()}
    blocks = [block for piece in task.inputs(config.documents_input) for block in blocks_of(piece)]
    # id(document) -> block and position in it, for the documents that are read but not yet indexed
    locations: dict[int, tuple[int, int]] = {}
    account = account_of(task)

    def read_blocks() -> Iterator[Document]:
        reader = _block_reader(config.reader)
        for number, block in enumerate(blocks):
            for position, document in number_documents(task, [block], reader, account):
                locations[id(document)] = number, position
                yield document
        account.check_share(config.reader.max_broken_share)

    batches = encode_documents(task, config, tokenizer, documents=read_blocks())
    for batch, encoded, heldout in choose_heldout(
        batches, config.heldout_share, config.min_heldout_documents, num_shards=task.num_shards
    ):
        for position, document in enumerate(batch):
            port = "heldout" if heldout[position] else "train"
            indexes[port].add(*locations.pop(id(document)), encoded.text(position))
    count_broken(task, account)  # only now, since the guard may skip a document of the last batch
    head = {
        "vocab_size": tokenizer.vocab_size,
        "tokenizer": tokenizer.sha256,
        "end_token": tokenizer.token(tokenizer.end_id) if config.end_of_text else config.end_token,
        "begin": list(tokenizer.special.begin),
        "loss_spans_key": config.loss_spans_key,
        "reader": asdict(config.reader),
        "blocks": [[block.name, block.start, block.end] for block in blocks],
    }
    head |= dict.fromkeys(_list_reading_rules(config.reader.format, [block.url for block in blocks]), True)
    head["text_cells"] = True  # records that the texts of rows were joined by ``formats.text_cells``
    for port, index in indexes.items():
        with task.output(f"{port}/{task.shard_name}{EXTENSION}") as file:
            index.write(file, head)
        task.counters.add(f"{port}_documents", len(index.ends))
        task.counters.add(f"{port}_tokens", index.ends[-1] if index.ends else 0)


def _list_reading_rules(reader_format: str, names: Iterable[str]) -> list[str]:
    """Return the keys by which an index's head states the rules that divided its files into documents."""
    formats = {reader_format, *(find_type(name).format for name in names)}
    rules = []
    if "mediawiki" in formats:
        rules.append("whole_sentences")
    if formats - {"auto", "jsonl", "mediawiki"}:
        rules.append("whole_files")
    return rules


def _check_options(config: TokenizeConfig) -> None:
    """Refuse the options that work only with token shards."""
    if config.repositories:
        fix = "use the entry tokenmill.data.tokenize.run, which writes token shards"
        raise ConfigError(
            "tokenizing on the fly does not support repositories", where="repositories", fix=fix
        )
    if not config.append_end_token:
        raise ConfigError(
            "tokenizing on the fly needs the end token",
            where="append_end_token",
            fix="leave append_end_token at its default, true",
        )


def _block_reader(reader: ReaderConfig) -> ReaderConfig:
    """Return the reader's config for single byte ranges, without the checks that need a whole shard."""
    return replace(reader, duplicate_ids="ignore", max_broken_share=1.0)


def blocks_of(piece: Piece) -> list[Piece]:
    """Split a piece of a file into byte ranges of about a megabyte of text, if its format allows that."""
    name = piece.url.lower()
    if name.endswith(".zst"):
        with storage.open_input(piece.url) as file, contextlib.suppress(FormatError):
            frames = read_frames(file) or []
            owned_frames = [frame for frame in frames if piece.start <= frame.start < piece.end]
            # A piece owns the frames that start in its range, so a range of one byte selects one frame.
            return [replace(piece, start=frame.start, end=frame.start + 1) for frame in owned_frames] or [
                piece
            ]
    if name.endswith((".jsonl", ".ndjson")):
        starts = range(piece.start, piece.end, _BLOCK_BYTES)
        return [replace(piece, start=start, end=min(start + _BLOCK_BYTES, piece.end)) for start in starts]
    return [piece]


class TextShard:
    """Reads token ids like a token shard, by tokenizing indexed documents on demand.

    Args:
        url: the index file.
        documents: all files that the index was built from, by their logical names.
        tokenizer: the tokenizer that the index was built with.

    Raises:
        InputError: a file is missing.
        FormatError: the file is not an index, is truncated, or belongs to another tokenizer.
        VersionError: the index has a newer format version.

    Attributes:
        ends: [num_documents] uint64, one past the last id of each document.
        vocab_size: number of token ids.
        tokenizer_sha256: identity of the tokenizer: SHA-256 in hexadecimal.
    """

    def __init__(self, url: str, documents: Mapping[str, Piece], tokenizer: Tokenizer) -> None:
        self.url = url
        self._tokenizer = tokenizer
        head, self.ends, self._block_numbers, self._positions, self._check = _read_index(url)
        self.vocab_size = int(head["vocab_size"])
        self.tokenizer_sha256 = str(head["tokenizer"])
        if tokenizer.sha256 != self.tokenizer_sha256:
            raise FormatError(
                "the index was built with another tokenizer",
                where=url,
                expected=self.tokenizer_sha256[:12],
                got=tokenizer.sha256[:12],
                fix="give the job the tokenizer that the index was made with",
            )
        self._begin = tuple(map(int, head.get("begin", ())))  # a head may lack this key
        self._config = TokenizeConfig(loss_spans_key=str(head["loss_spans_key"]))
        self._read_piece = _build_read(head)
        self._blocks = [_resolve(url, documents, *block) for block in head["blocks"]]
        self._documents_of = functools.lru_cache(_CACHED_BLOCKS)(self._read_block)
        self._encoded = functools.lru_cache(_CACHED_DOCUMENTS)(self._encode)

    @property
    def num_tokens(self) -> int:
        """The number of tokens in all documents, end tokens included."""
        return int(self.ends[-1]) if len(self.ends) else 0

    def read(self, start: int, end: int) -> NDArray[np.uint32]:
        """Return the token ids at the positions [start, end).

        Raises:
            FormatError: the documents are not those that the index was made of.
        """
        return self._read_range(start, end, 0)

    def counted(self, start: int, end: int) -> NDArray[np.bool_] | None:
        """Return whether each token in [start, end) counts in the loss, or None if all do."""
        return self._read_range(start, end, 1) if self._config.loss_spans_key else None

    def find_origin(self, number: int) -> DocumentOrigin:
        """Return the id, source and URL of a document.

        Raises:
            FormatError: the document has changed since it was indexed.
        """
        self._encoded(number)  # checks that it is still the document that was indexed
        return self.read_origin(number)

    def read_origin(self, number: int) -> DocumentOrigin:
        """Return a document's id, source and URL without checking that its tokens are unchanged."""
        block = int(self._block_numbers[number])
        document = self._documents_of(block)[int(self._positions[number])]
        return DocumentOrigin(id=document.id, source=self._blocks[block].name, url=document.url)

    def _read_range(self, start: int, end: int, which: int) -> NDArray[Any]:
        """Return the token ids (``which`` is 0) or the loss mask (1) for the positions [start, end)."""
        first_document = int(np.searchsorted(self.ends, start, side="right"))
        last_document = int(np.searchsorted(self.ends, end, side="left"))
        parts = [self._encoded(number)[which] for number in range(first_document, last_document + 1)]
        first_offset = int(self.ends[first_document - 1]) if first_document else 0
        return np.concatenate(parts)[start - first_offset : end - first_offset]

    def _read_block(self, number: int) -> list[Document]:
        return list(self._read_piece(self._blocks[number]))

    def _encode(self, number: int) -> tuple[NDArray[np.uint32], NDArray[np.bool_]]:
        """Tokenize a document, check it against the index, and return its ids and its loss mask."""
        documents = self._documents_of(int(self._block_numbers[number]))
        position = int(self._positions[number])
        length = int(self.ends[number]) - (int(self.ends[number - 1]) if number else 0)
        encoded = Encoded.of([])
        if position < len(documents):
            text_ids = self._tokenizer.encode_flat([documents[position].text])
            encoded = text_ids.with_end(self._tokenizer.end_id, self._begin)
        if len(encoded.ids) != length or _checksum(encoded.ids) != int(self._check[number]):
            block = self._blocks[int(self._block_numbers[number])]
            raise FormatError(
                "a document has changed since it was indexed",
                where=f"{block.url}, document {position} of its block",
                expected=f"{length} ids with the checksum {int(self._check[number]):08x}",
                got=f"{len(encoded.ids)} ids with the checksum {_checksum(encoded.ids):08x}",
                fix="build the index again",
            )
        if not self._config.loss_spans_key:
            return encoded.ids, np.ones(0, bool)
        return encoded.ids, label_mask([documents[position]], encoded, self._config, self._tokenizer)


def read_indexed(url: str, documents: Mapping[str, Piece]) -> Iterator[Document]:
    """Yield the documents of an index, each with its number in the index as ``position``.

    Raises the same errors as ``TextShard``.
    """
    head, _, blocks, positions, _ = _read_index(url)
    read_block = functools.lru_cache(1)(functools.partial(_list_block, url, head, documents))
    for number, (block, position) in enumerate(zip(blocks.tolist(), positions.tolist(), strict=True)):
        if position >= len(read_block(block)):
            raise FormatError("documents have changed since they were indexed", where=url)
        yield replace(read_block(block)[position], position=number)


def _list_block(
    url: str, head: Mapping[str, Any], documents: Mapping[str, Piece], block: int
) -> list[Document]:
    """Read the documents of one byte range that an index lists.

    Raises:
        FormatError: the head lacks a rule by which the file is read, so its positions may be other documents.
            ``TextShard`` needs no such check, since it compares each document with its checksum.
    """
    file_name = head["blocks"][block][0]
    rules = _list_reading_rules(head["reader"]["format"], [file_name])
    if find_type(file_name).format != "parquet" and not all(head.get(rule) for rule in rules):
        raise FormatError(
            "the text index was built with other reading rules, so its positions may be wrong",
            where=url,
            got=file_name,
            fix="build the index again, by running the recipe with a new --run-dir",
        )
    piece = _resolve(url, documents, *head["blocks"][block])
    sized_piece = replace(piece, num_bytes=piece.num_bytes or storage.list_files(piece.url)[0].num_bytes)
    return list(_build_read(head)(sized_piece))


def _build_read(head: Mapping[str, Any]) -> Callable[[Piece], Iterator[Document]]:
    """Return a function that reads a file's byte range with the options of the job that built the index."""
    return functools.partial(read_again, config=_block_reader(_reader_of(head["reader"])))


def cut_index(
    url: str,
    documents: Mapping[str, Piece],
    numbers: Set[int],
    list_removed: Callable[[str], Set[tuple[str, str]]],
    sink: ByteSink,
) -> NDArray[Any]:
    """Write a copy of an index without the documents whose numbers are in ``numbers``.

    ``list_removed`` returns the id and text of each document that is removed from a given file. The later
    documents of the same block move up. Returns the end offsets of all documents in the original index.
    """
    head, ends, blocks, positions, checks = _read_index(url)

    @functools.lru_cache(1)
    def list_removed_positions(block: int) -> list[int]:
        file_name = head["blocks"][block][0]
        removed = list_removed(documents[file_name].url)
        in_block = _list_block(url, head, documents, block) if removed else []
        return [position for position, doc in enumerate(in_block) if (doc.id, doc.text) in removed]

    index = _Index()
    lengths = np.diff(ends.astype(np.int64), prepend=0)
    for number, (length, block, position) in enumerate(np.stack([lengths, blocks, positions], 1).tolist()):
        if number not in numbers:
            index.ends.append((index.ends[-1] if index.ends else 0) + length)
            index.blocks.append(block)
            num_removed_before = sum(removed < position for removed in list_removed_positions(block))
            index.positions.append(position - num_removed_before)
            index.checks.append(int(checks[number]))
    index.write(sink, head)
    return ends


def _reader_of(values: Mapping[str, Any]) -> ReaderConfig:
    keys = values["metadata_keys"]
    return ReaderConfig(**{**values, "metadata_keys": None if keys is None else tuple(keys)})


def _checksum(ids: NDArray[np.uint32]) -> int:
    return zlib.crc32(np.ascontiguousarray(ids, dtype="<u4").data)


def _resolve(url: str, documents: Mapping[str, Piece], name: str, start: int, end: int) -> Piece:
    """Return the piece of an input file for a byte range that the index lists."""
    if name not in documents:
        raise InputError(
            "a documents file that the text index was built from is missing",
            where=url,
            expected=name,
            got=", ".join(sorted(documents)[:5]) or "no files",
            fix="give the job the documents that the index was built from",
        )
    return replace(documents[name], start=start, end=end)


def _read_index(url: str) -> tuple[dict[str, Any], NDArray[Any], NDArray[Any], NDArray[Any], NDArray[Any]]:
    """Read an index file, and return its head and its four arrays (see the module docstring)."""
    data = storage.read_bytes(url)
    if len(data) < _HEADER.size or data[:8] != _MAGIC:
        raise FormatError(
            "this is not an index of documents", where=url, expected=str(_MAGIC), got=str(data[:8])
        )
    _, version, head_bytes = _HEADER.unpack_from(data)
    if version > VERSION:
        raise VersionError(
            "the index has a newer format version", where=url, expected=f"at most {VERSION}", got=str(version)
        )
    start = _HEADER.size + head_bytes
    start += -start % 8
    try:
        head = json.loads(data[_HEADER.size : _HEADER.size + head_bytes])
        count = int(head["num_documents"])
    except (ValueError, KeyError) as error:
        raise FormatError(
            "the text index is truncated or damaged", where=url, got=str(error), fix="build the index again"
        ) from error
    if len(data) != start + _DOCUMENT_BYTES * count:
        raise FormatError(
            "the text index is truncated or damaged",
            where=url,
            expected=f"{start + _DOCUMENT_BYTES * count} bytes",
            got=f"{len(data)} bytes",
            fix="build the index again",
        )
    ends = np.frombuffer(data, "<u8", count, start)
    block, position, check = np.frombuffer(data, "<u4", 3 * count, start + 8 * count).reshape(3, count)
    return head, ends, block, position, check
