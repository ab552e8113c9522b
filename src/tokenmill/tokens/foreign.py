"""Read the token files of Megatron, OLMo and datatrove ("foreign" files) without converting them.

    Megatron    NAME.bin  ids    NAME.idx       their dtype, sequences and documents; see ``megatron.py``
    datatrove   NAME.ds   ids    NAME.ds.index  optional; uint64, one past the last id of each document
                                 NAME.ds.metadata  optional; the lines TOKENIZER|BYTES_PER_ID and NUM_TOKENS
                                 NAME.ds.loss      optional; a byte per id, 1 if it counts as a label
    OLMo        NAME.npy  ids, without NumPy's header unless ``numpy.save`` wrote them. There is no index:
                          each document ends with the end token.

``shards.open_shards`` uses this module to open such files as token shards. These formats record at most the
name of their tokenizer, so the input must include the tokenizer's files too. An optional ``tokens.json`` in
the input declares what is still unknown: the ``dtype``, and the ``end_id`` if it differs from the
tokenizer's.

Sources: NVIDIA/Megatron-LM, megatron/core/datasets/indexed_dataset.py; huggingface/datatrove,
pipeline/tokens/tokenizer.py and context_shuffler.py; allenai/dolma, tokenizer/memmap_writer.py.

datatrove can shuffle chunks of ``seq_len`` + 1 tokens, which the default packing would join. A training
refuses that packing if the length of every ``.ds`` file of a source is a multiple of ``seq_len`` + 1, and one
of them ends within a document. If only the lengths fit, which may be chance, ``plan`` warns.
"""

import functools
import io
import re
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from tokenize import TokenError
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.config import values
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.tokens.files import load_tokenizer, plain_name
from tokenmill.tokens.ranges import RangedFile, open_ranges
from tokenmill.tokens.special import ADDED_NAME, COMPANIONS, PIECES_NAME, TOKENIZER_NAME, parse_companion

SHARD_MAGIC = b"TMTOKENS"
MEGATRON_MAGIC = b"MMIDIDX\x00\x00"
MEGATRON_HEADER = struct.Struct("<9sQBQQ")
MEGATRON_TYPES = {1: "<u1", 2: "<i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}

_DECLARATION_NAME = "tokens.json"
_DECLARATION_KEYS = ("dtype", "end_id", "tokenizer_name")
_TOKENIZER_FILES = (TOKENIZER_NAME, PIECES_NAME, ADDED_NAME, *COMPANIONS)
_DTYPES = ("uint8", "uint16", "uint32", "uint64", "int32", "int64")
_INDEX_SUFFIXES = {".idx": ".bin", ".ds.index": ".ds", ".ds.loss": ".ds"}
"""Maps the suffix of an index or mask file to the suffix of the token file that it belongs to."""
_SIDE_FILE_SUFFIXES = (".ds.metadata", ".csv.gz")
"""Suffixes of side files that need no matching token file.

datatrove's merger writes one metadata file with a total, and dolma's list of sources is not needed.
"""
_DATATROVE_UNNAMED = "Unknown Tokenizer"
_NUMPY_MAGIC = b"\x93NUMPY"
_HEAD_BYTES = 4096
_TAIL_BYTES = 8
_COPY_AGAIN = "copy the file and its index again from their original location"


@dataclass(frozen=True, kw_only=True)
class Declaration:
    """The vocabulary, end id and dtype of an input's Megatron, OLMo or datatrove token files.

    They are taken from the input's tokenizer and its ``tokens.json``.
    """

    vocab_size: int
    tokenizer_sha256: str
    end_id: int | None
    """The id that ends each document, or None if the documents have no end token."""
    dtype: str = ""
    """The NumPy dtype name of the ids. If empty, each file must state its own dtype."""
    tokenizer_name: str = ""
    """The name of the tokenizer. If not empty, it replaces the names in the files' metadata."""


@dataclass(frozen=True, kw_only=True)
class IdLayout:
    """The location of the ids, document ends and loss mask in a Megatron, OLMo or datatrove token file."""

    file: RangedFile
    dtype: np.dtype[Any]
    num_tokens: int
    start_bytes: int = 0
    num_documents: int = 0
    read_ends: Callable[[int, int], NDArray[Any]] | None = None
    """Reads the end offsets of the documents [first, last).

    None if the file has no index. The number of documents is then unknown.
    """
    mask: RangedFile | None = None
    """The loss mask: one byte per id, nonzero if the id counts as a label."""
    tokenizer_name: str = ""
    """The tokenizer's name or path, as the file's writer recorded it. Empty if unknown."""
    may_be_chunked: bool = False
    """Whether the format allows shuffled chunks of equal length, which end in mid-document."""


class _DatatroveMetadata(NamedTuple):
    """The content of a ``.ds.metadata`` file. Values that it does not state keep their defaults."""

    tokenizer_name: str = ""
    id_bytes: int = 0
    num_tokens: int | None = None


def is_foreign(url: str) -> bool:
    """Return whether a file has the extension of a Megatron, OLMo or datatrove token file."""
    return url.endswith((".bin", ".npy", ".ds"))


def declaration_fix(content: str) -> str:
    """Return the ``fix:`` text that tells the user to write a ``tokens.json``.

    ``content`` is the JSON object without its braces.
    """
    return f"echo '{{{content}}}' > {_DECLARATION_NAME}, and add that file to the input's list"


def split_input(urls: Sequence[str]) -> tuple[list[str], Declaration | None]:
    """Separate an input's token files from its index and tokenizer files.

    Returns the URLs of the token files, and the ``Declaration`` for them. The declaration is None if the
    files are tokenmill's own shards.

    Raises:
        InputError: an index lacks its token file, or foreign files do not come with exactly one tokenizer.
        ConfigError: ``tokens.json`` has an unknown key or a wrong value.
        FormatError: ``tokens.json`` or the tokenizer is damaged.
    """
    _check_indexes_have_token_files(urls)
    first_foreign_url = next(filter(is_foreign, urls), None)
    if first_foreign_url is None or _is_own_shard(first_foreign_url):
        return list(urls), None
    metadata_urls: dict[str, str] = {}  # the tokenizer's files and tokens.json, by name
    id_urls = []
    for url in urls:
        name = plain_name(url)
        if name in (*_TOKENIZER_FILES, _DECLARATION_NAME):
            first_copy_url = metadata_urls.setdefault(name, url)
            _check_only_copy(url, first_copy_url)
        elif not url.endswith((*_INDEX_SUFFIXES, *_SIDE_FILE_SUFFIXES)):
            id_urls.append(url)
    return id_urls, _read_declaration(metadata_urls, first_foreign_url)


def _check_indexes_have_token_files(urls: Sequence[str]) -> None:
    """Raise ``InputError`` if an input lists an index or a loss mask without its token file."""
    listed = set(urls)
    for url in urls:
        for suffix, ids_suffix in _INDEX_SUFFIXES.items():
            if not url.endswith(suffix):
                continue
            ids_url = url.removesuffix(suffix) + ids_suffix
            if ids_url not in listed:
                raise InputError(
                    "the input has an index file without its token file",
                    where=url,
                    expected=ids_url,
                    fix=f"put the token file next to it, and use the folder or *{ids_suffix} as the input",
                )


def _is_own_shard(url: str) -> bool:
    """Return whether a file is one of tokenmill's token shards, which may have any name."""
    return storage.read_range(url, 0, len(SHARD_MAGIC)).data == SHARD_MAGIC


def _check_only_copy(url: str, first_url: str) -> None:
    """Raise ``InputError`` if a file differs from the first file of that name in the input."""
    if url != first_url and storage.read_bytes(url) != storage.read_bytes(first_url):
        raise InputError(
            "an input has two different files with the same name",
            where=url,
            got=f"also {first_url}",
            fix="remove one of them, or put each set of token files in a separate input",
        )


def _read_declaration(metadata_urls: dict[str, str], first_url: str) -> Declaration:
    """Read an input's tokenizer and ``tokens.json``, given the URLs of those files by name."""
    if not metadata_urls.keys() & {TOKENIZER_NAME, PIECES_NAME}:
        stated_name = _read_datatrove_metadata(first_url).tokenizer_name
        raise InputError(
            "token files of Megatron, OLMo and datatrove do not identify their tokenizer",
            where=first_url,
            expected=f"the {TOKENIZER_NAME} that made them, in the same input",
            got=f"only the name {stated_name!r}, in the file's metadata" if stated_name else "",
            fix=f'--set "inputs.NAME=[TOKEN_FILES, FOLDER/{TOKENIZER_NAME}]"',
        )
    contents = tuple(
        (name, storage.read_bytes(metadata_urls[name])) for name in _TOKENIZER_FILES if name in metadata_urls
    )
    tokenizer = _describe_tokenizer(_TokenizerFiles(contents, metadata_urls, first_url))
    # The optional tokens.json adds the dtype, and may override the tokenizer's end id.
    url = metadata_urls.get(_DECLARATION_NAME, "")
    declared = parse_companion(_DECLARATION_NAME, storage.read_bytes(url), first_url) if url else {}
    if unknown := sorted(declared.keys() - _DECLARATION_KEYS):
        raise values.unknown("key", unknown[0], _DECLARATION_KEYS, url)
    if "dtype" in declared and declared["dtype"] not in _DTYPES:
        raise values.unknown("dtype", str(declared["dtype"]), _DTYPES, url)
    end_id = declared.get("end_id", tokenizer.end_id)
    if end_id is not None and not (type(end_id) is int and 0 <= end_id < tokenizer.vocab_size):
        raise ConfigError(
            "end_id is not a token id of the tokenizer",
            where=url,
            expected=f"0 … {tokenizer.vocab_size - 1}, or null",
            got=repr(end_id),
            fix="correct it, or remove it to use the tokenizer's end token",
        )
    name = str(declared.get("tokenizer_name") or "")
    return replace(tokenizer, end_id=end_id, dtype=declared.get("dtype", ""), tokenizer_name=name)


@dataclass(frozen=True)
class _TokenizerFiles:
    """A tokenizer's files as a cache key. Only contents are compared, as each source may have a copy."""

    contents: tuple[tuple[str, bytes], ...]
    urls: dict[str, str] = field(compare=False)
    where: str = field(compare=False)


@functools.lru_cache(maxsize=2)
def _describe_tokenizer(files: _TokenizerFiles) -> Declaration:
    """Load a tokenizer and return its vocabulary size, digest and end id.

    The result is cached, because dozens of sources may share a tokenizer that takes seconds to load.
    """
    pieces = [InputFile(name=name, url=url, num_bytes=0) for name, url in files.urls.items()]
    tokenizer = load_tokenizer(pieces, where=files.where, is_lazy=True)
    return Declaration(
        vocab_size=tokenizer.vocab_size, tokenizer_sha256=tokenizer.sha256, end_id=tokenizer.end_id
    )


def read_layout(url: str, declared_dtype: str) -> IdLayout:
    """Read a token file's layout from its index or header, and check it against the file's size.

    Raises:
        InputError: the file or its index is missing.
        FormatError: the file or its index is truncated or damaged.
        ConfigError: the dtype is unknown, or is not the declared one.
    """
    file = open_ranges(url, tail_bytes=_TAIL_BYTES)
    if url.endswith(".bin"):
        layout = _read_megatron_layout(url, file)
    elif url.endswith(".ds"):
        layout = _read_datatrove_layout(url, file, declared_dtype)
    else:
        layout = _read_olmo_layout(url, file, declared_dtype)
    if declared_dtype and layout.num_tokens and layout.dtype.name != declared_dtype:
        raise ConfigError(
            "a token file's dtype differs from the declared one",
            where=url,
            expected=f"{declared_dtype}, as in {_DECLARATION_NAME}",
            got=layout.dtype.name,
            fix=f"remove dtype from {_DECLARATION_NAME}, since this file specifies its own dtype",
        )
    _check_size(url, file, layout.start_bytes + layout.num_tokens * layout.dtype.itemsize)
    return layout


def _check_size(url: str, file: RangedFile, expected_bytes: int) -> None:
    if file.num_bytes != expected_bytes:
        raise FormatError(
            "a token file is truncated, or does not belong to its index",
            where=url,
            expected=f"{expected_bytes} bytes",
            got=f"{file.num_bytes} bytes",
            fix=_COPY_AGAIN,
        )


def _open_index(url: str, ids_url: str) -> RangedFile:
    if not storage.exists(url):
        raise InputError(
            "a token file has no index",
            where=ids_url,
            expected=url,
            fix="copy the index into the same folder; or, if the file holds nothing but token ids: "
            f"ln -s {ids_url} NAME.npy, and use that link as the input",
        )
    return open_ranges(url, tail_bytes=_TAIL_BYTES)


def read_array(file: RangedFile, start_bytes: int, dtype: np.dtype[Any] | str, span: range) -> NDArray[Any]:
    """Return the elements with indices in ``span`` of an array at a byte offset of a file, without a copy."""
    if not span:
        return np.zeros(0, dtype)  # an empty file cannot be mapped
    size = np.dtype(dtype).itemsize
    return file.view(start_bytes + span.start * size, start_bytes + span.stop * size).view(dtype)


def _read_megatron_layout(url: str, file: RangedFile) -> IdLayout:
    index_url = url.removesuffix(".bin") + ".idx"
    index = _open_index(index_url, url)
    head = index.head(MEGATRON_HEADER.size).ljust(MEGATRON_HEADER.size, b"\0")
    magic, version, dtype_code, num_sequences, num_borders = MEGATRON_HEADER.unpack(head)
    if magic != MEGATRON_MAGIC or version != 1 or dtype_code not in MEGATRON_TYPES or not num_borders:
        raise FormatError(
            "the file is not a Megatron index of token ids",
            where=index_url,
            expected="MMIDIDX of version 1, with an integer dtype",
            got=f"{magic!r}, version {version}, dtype code {dtype_code}",
            fix="write it with Megatron's tools/preprocess_data.py",
        )
    dtype = np.dtype(MEGATRON_TYPES[dtype_code])
    # After its header, the index has three arrays: the length of each sequence (int32), the byte offset of
    # each sequence (int64), and the document borders as sequence numbers (int64).
    offsets_start = MEGATRON_HEADER.size + 4 * num_sequences
    borders_start = offsets_start + 8 * num_sequences
    _check_size(index_url, index, borders_start + 8 * num_borders)

    def read_sequence_ends(span: range) -> NDArray[Any]:
        starts = read_array(index, offsets_start, "<i8", span) // dtype.itemsize
        ends: NDArray[Any] = starts + read_array(index, MEGATRON_HEADER.size, "<i4", span)
        return ends

    def read_ends(first: int, last: int) -> NDArray[Any]:
        # A document ends with the sequence before its border; empty documents at the start have none.
        last_sequences = read_array(index, borders_start, "<i8", range(first + 1, last + 1)) - 1
        _check_borders(last_sequences, num_sequences, index_url)
        ends = np.zeros(len(last_sequences), np.uint64)
        has_sequence = last_sequences >= 0
        needed = last_sequences[has_sequence]
        if len(needed):
            span = range(int(needed[0]), int(needed[-1]) + 1)
            ends[has_sequence] = read_sequence_ends(span)[needed - span.start]
        return ends

    last_border = int(read_array(index, borders_start, "<i8", range(num_borders - 1, num_borders))[0])
    if last_border != num_sequences:
        raise FormatError(
            "a Megatron index has sequences outside its documents",
            where=index_url,
            expected=f"documents up to sequence {num_sequences}",
            got=f"up to sequence {last_border}",
            fix="write it again, with end_document() after each document",
        )
    last_sequence = range(num_sequences)[-1:]  # empty if the file has no sequences
    num_tokens = int(read_sequence_ends(last_sequence).sum())
    return IdLayout(
        file=file, dtype=dtype, num_tokens=num_tokens, num_documents=num_borders - 1, read_ends=read_ends
    )


def _check_borders(last_sequences: NDArray[Any], num_sequences: int, index_url: str) -> None:
    if (np.diff(last_sequences, prepend=-1, append=num_sequences - 1) < 0).any():
        raise FormatError(
            "the document boundaries in a Megatron index are damaged",
            where=index_url,
            expected=f"ascending sequence numbers, up to {num_sequences}",
            fix="copy the file again, or write it with Megatron's tools/preprocess_data.py",
        )


def _read_datatrove_layout(url: str, file: RangedFile, declared_dtype: str) -> IdLayout:
    metadata = _read_datatrove_metadata(url)
    if storage.exists(f"{url}.index"):
        layout = _read_datatrove_index(f"{url}.index", file, metadata.id_bytes)
    elif metadata.id_bytes and metadata.num_tokens is not None:
        layout = IdLayout(file=file, dtype=np.dtype(f"<u{metadata.id_bytes}"), num_tokens=metadata.num_tokens)
    elif declared_dtype:
        layout = _build_bare_layout(url, file, declared_dtype)
    else:
        # The dtype would follow from the vocabulary, but a killed writer leaves just such a file.
        declare = declaration_fix('"dtype": "uint16"')
        raise InputError(
            "a token file has no index and no metadata, so it may be unfinished",
            where=url,
            expected=f"{url}.index",
            fix="copy the index next to the file; if there is none, as after "
            "DocumentTokenizerContextShuffler: "
            f"{declare} (uint32 for a vocabulary of more than 65,536 ids)",
        )
    mask = None
    if storage.exists(f"{url}.loss"):
        mask = open_ranges(f"{url}.loss", tail_bytes=_TAIL_BYTES)
        _check_size(f"{url}.loss", mask, layout.num_tokens)
    return replace(layout, mask=mask, tokenizer_name=metadata.tokenizer_name, may_be_chunked=True)


def _read_datatrove_index(index_url: str, file: RangedFile, stated_id_bytes: int) -> IdLayout:
    index = open_ranges(index_url, tail_bytes=_TAIL_BYTES)
    num_documents = -(-index.num_bytes // 8)  # rounded up, so that a truncated index fails the check below
    _check_size(index_url, index, 8 * num_documents)
    num_tokens = int.from_bytes(index.tail, "little")  # the end of the last document
    # Without metadata, the bytes per id are inferred from the file's size and the index. The caller checks
    # that the size then matches exactly.
    id_bytes = stated_id_bytes or (4 if file.num_bytes > 2 * num_tokens else 2)
    return IdLayout(
        file=file,
        dtype=np.dtype(f"<u{id_bytes}"),
        num_tokens=num_tokens,
        num_documents=num_documents,
        read_ends=lambda first, last: read_array(index, 0, "<u8", range(first, last)),
    )


def _read_datatrove_metadata(url: str) -> _DatatroveMetadata:
    """Parse the ``.metadata`` file of a datatrove token file, or return defaults if there is none."""
    if not storage.exists(f"{url}.metadata"):
        return _DatatroveMetadata()
    text = storage.read_bytes(f"{url}.metadata").decode("utf-8-sig", errors="replace")
    # The first line is TOKENIZER|BYTES_PER_ID, and the second is the number of tokens.
    first_line, count, *_ = map(str.strip, f"{text}\n".split("\n"))
    name = first_line.partition("|")[0]
    return _DatatroveMetadata(
        tokenizer_name="" if name == _DATATROVE_UNNAMED else name,
        id_bytes={"|2": 2, "|4": 4}.get(first_line[-2:], 0),
        num_tokens=int(count) if re.fullmatch("[0-9]{1,20}", count) else None,
    )


def _read_olmo_layout(url: str, file: RangedFile, declared_dtype: str) -> IdLayout:
    head = file.head(_HEAD_BYTES)
    if head.startswith(_NUMPY_MAGIC):
        return _read_numpy_layout(url, file, head)
    if not declared_dtype:
        raise ConfigError(
            "a .npy file without a header does not state its dtype",
            where=url,
            expected="uint16 or uint32; OLMo uses uint32 for a vocabulary of more than 65,536 ids",
            fix=declaration_fix('"dtype": "uint32"'),
        )
    return _build_bare_layout(url, file, declared_dtype)


def _build_bare_layout(url: str, file: RangedFile, declared_dtype: str) -> IdLayout:
    """Return the layout of a file that holds nothing but ids."""
    dtype = np.dtype(declared_dtype).newbyteorder("<")
    if file.num_bytes % dtype.itemsize:
        raise FormatError(
            "a token file is truncated, or its declared dtype is wrong",
            where=url,
            expected=f"a multiple of {dtype.itemsize} bytes, for {declared_dtype}",
            got=f"{file.num_bytes} bytes",
            fix=f"copy it again, or correct dtype in {_DECLARATION_NAME}",
        )
    return IdLayout(file=file, dtype=dtype, num_tokens=file.num_bytes // dtype.itemsize)


def _read_numpy_layout(url: str, file: RangedFile, head: bytes) -> IdLayout:
    stream = io.BytesIO(head)
    try:
        if np.lib.format.read_magic(stream) == (1, 0):
            shape, _, dtype = np.lib.format.read_array_header_1_0(stream)
        else:
            shape, _, dtype = np.lib.format.read_array_header_2_0(stream)
    # NumPy parses the header as Python code, and passes on whatever that raises.
    except (
        ValueError,
        TypeError,
        LookupError,
        SyntaxError,
        TokenError,
        RecursionError,
        MemoryError,
    ) as error:
        fix = "copy the file again"
        raise FormatError("a .npy file has a damaged header", where=url, got=str(error), fix=fix) from error
    if len(shape) != 1 or dtype.kind not in "iu":
        raise FormatError(
            "a .npy file does not hold token ids",
            where=url,
            expected="a one-dimensional array of integers",
            got=f"{dtype} of shape {shape}",
            fix="list only the token files in the input",
        )
    return IdLayout(file=file, dtype=dtype, num_tokens=shape[0], start_bytes=stream.tell())
