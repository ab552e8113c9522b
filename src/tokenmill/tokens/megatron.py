"""Jobs that convert token shards to Megatron's .bin and .idx files, and back.

    NAME.bin  the ids, end to end
    NAME.idx  header: MMIDIDX 0 0, version 1 (uint64), dtype code (uint8), number of sequences (uint64),
                      number of document borders (uint64)
              arrays: the length of each sequence (int32), its byte offset in the .bin (int64), and the
                      document borders: each document's first sequence, then the end (int64)

All numbers are little endian. The export writes each document as one sequence. Megatron uses uint16 for
vocabularies below 65,500, and int32 for larger ones.

Format: github.com/NVIDIA/Megatron-LM, megatron/core/datasets/indexed_dataset.py.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.base import system
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.tokens.foreign import MEGATRON_HEADER, MEGATRON_MAGIC, MEGATRON_TYPES
from tokenmill.tokens.shards import ShardOutput, ShardSink, TokenShard

_SMALL_VOCAB = 65_500
"""Megatron stores the ids of smaller vocabularies as uint16."""
_BLOCK_TOKENS = 1 << 24
"""The number of tokens that the export copies at a time."""


@dataclass(frozen=True, kw_only=True)
class MegatronExportConfig:
    """Export token shards as Megatron's .bin and .idx files, one pair per shard of the job."""

    input: str = "tokens"
    """Name of the input with token shards."""
    port: str = "megatron"
    """Name of the output with the .bin and .idx files."""


@dataclass(frozen=True, kw_only=True)
class MegatronImportConfig:
    """Import pairs of Megatron's .bin and .idx files as token shards."""

    input: str = "megatron"
    """Name of the input with the .bin and .idx files. Use sharding mode whole or count with it."""
    port: str = "tokens"
    """Name of the output with the token shards."""
    vocab_size: int
    """Size of the tokenizer's vocabulary."""
    end_id: int
    """Id of the token that ends each document. It is appended to documents that lack it."""
    tokenizer_sha256: str
    """SHA-256 of the tokenizer.json that made the ids, in hexadecimal."""


@role("tokens_export")
@ports(lambda config: Ports(needs=(config.input,), gives=(config.port,)))
@workload(lambda config: Workload(over=config.input, seconds_per_gb=4, memory_per_byte=0.1))
def run_export(config: MegatronExportConfig, task: Task) -> None:
    """Write the task's token shards as one pair of Megatron's .bin and .idx files.

    Raises:
        FormatError: a shard is damaged.
        ConfigError: a shard has masks, which the format cannot hold.
    """
    shards = [TokenShard(piece.url) for piece in task.inputs(config.input)]
    if any(shard.has_mask for shard in shards):
        raise ConfigError(
            "token shards with loss masks cannot be exported to Megatron's format",
            where=config.input,
            expected="shards without a loss mask",
            fix="tokenize without loss_spans_key",
        )
    fits_uint16 = all(shard.vocab_size < _SMALL_VOCAB for shard in shards)
    dtype_code = 8 if fits_uint16 else 4  # Megatron's codes for uint16 and int32
    dtype = np.dtype(MEGATRON_TYPES[dtype_code])
    with task.output(f"{config.port}/{task.shard_name}.bin") as file:
        file.keep_out_of_cache()
        for shard in shards:
            _copy_ids(shard, dtype, file)
    lengths = np.concatenate(
        [np.zeros(0, np.int64), *(np.diff(shard.ends.astype(np.int64), prepend=0) for shard in shards)]
    )
    with task.output(f"{config.port}/{task.shard_name}.idx") as file:
        write_index(file, lengths, code=dtype_code, item_bytes=dtype.itemsize)
    task.counters.add("megatron/documents", len(lengths))
    task.counters.add("megatron/tokens", int(lengths.sum()))


def _copy_ids(shard: TokenShard, dtype: np.dtype[Any], file: ShardSink) -> None:
    """Write all ids of a shard, with one block at a time in the task's memory and in the page cache."""
    is_local = storage.is_local(shard.url)
    id_bytes = shard.read(0, 0).itemsize
    for start in range(0, shard.num_tokens, _BLOCK_TOKENS):
        end = start + _BLOCK_TOKENS
        if not is_local:
            file.write(shard.read(start, end).astype(dtype, copy=False).data)
            continue
        # A page stays resident while it is mapped, so each block gets a map of its own.
        file.write(TokenShard(shard.url).read(start, end).astype(dtype, copy=False).data)
        with storage.open_input(shard.url) as source:
            system.evict_from_page_cache(source.fileno(), end * id_bytes)


def write_index(file: Any, lengths: NDArray[np.int64], *, code: int, item_bytes: int) -> None:
    """Write an .idx file for documents of the given ``lengths``; ``code`` is Megatron's dtype code."""
    file.write(MEGATRON_HEADER.pack(MEGATRON_MAGIC, 1, code, len(lengths), len(lengths) + 1))
    file.write(lengths.astype("<i4").tobytes())
    file.write(((np.cumsum(lengths) - lengths) * item_bytes).astype("<i8").tobytes())
    file.write(np.arange(len(lengths) + 1, dtype="<i8").tobytes())


@role("tokens_import")
@ports(lambda config: Ports(needs=(config.input,), gives=(config.port,)))
@workload(lambda config: Workload(over=config.input, seconds_per_gb=25, memory_per_byte=0.2))
def run_import(config: MegatronImportConfig, task: Task) -> None:
    """Convert this task's share of Megatron's .bin and .idx pairs, each into one token shard.

    Raises:
        FormatError: a pair is damaged, or an id is outside the vocabulary.
    """
    pieces = {piece.name: piece for piece in task.inputs(config.input)}
    names = sorted(name.removesuffix(".idx") for name in pieces if name.endswith(".idx"))
    for number in range(task.shard.index, len(names), task.num_shards):
        name = names[number]
        if f"{name}.bin" not in pieces:
            raise FormatError(
                "the input has an index file without its token file",
                where=pieces[f"{name}.idx"].url,
                expected=f"{name}.bin",
            )
        with task.output(f"{config.port}/{number:05d}.tokens") as file:
            output = ShardOutput(
                file,
                vocab_size=config.vocab_size,
                tokenizer_sha256=config.tokenizer_sha256,
                end_id=config.end_id,
            )
            for document in read_documents(pieces[f"{name}.idx"], pieces[f"{name}.bin"]):
                has_end_token = len(document) and document[-1] == config.end_id
                ids = document if has_end_token else np.append(document, config.end_id)
                output.add(ids, np.array([len(ids)]))
            output.close()
        task.counters.add("megatron/documents", output.num_documents)
        task.counters.add("megatron/tokens", output.num_tokens)


def read_documents(index: Piece, ids: Piece) -> Iterator[NDArray[Any]]:
    """Yield the ids of each document in a pair of .idx and .bin files, in order.

    Raises:
        FormatError: the pair is damaged.
    """
    data = storage.read_bytes(index.url)
    has_magic = len(data) >= MEGATRON_HEADER.size and data[:9] == MEGATRON_MAGIC
    header = MEGATRON_HEADER.unpack_from(data) if has_magic else (b"", 0, 0, 0, 0)
    _, version, dtype_code, num_sequences, num_borders = header
    # The header is followed by the lengths (int32), the byte offsets (int64) and the borders (int64).
    offsets_start = MEGATRON_HEADER.size + 4 * num_sequences
    borders_start = offsets_start + 8 * num_sequences
    expected_bytes = borders_start + 8 * num_borders
    if not has_magic or version != 1 or dtype_code not in MEGATRON_TYPES or len(data) != expected_bytes:
        raise FormatError(
            "the file is not a Megatron index",
            where=index.url,
            expected=f"MMIDIDX of version 1, {expected_bytes} bytes",
            got=f"{data[:9]!r}, version {version}, type {dtype_code}, {len(data)} bytes",
        )
    lengths = np.frombuffer(data, "<i4", num_sequences, MEGATRON_HEADER.size)
    offsets = np.frombuffer(data, "<i8", num_sequences, offsets_start)
    borders = np.frombuffer(data, "<i8", num_borders, borders_start)
    dtype = np.dtype(MEGATRON_TYPES[dtype_code])
    with storage.open_input(ids.url) as file:
        for first, last in zip(borders[:-1].tolist(), borders[1:].tolist(), strict=True):
            parts = [_read(file, ids, int(offsets[i]), int(lengths[i]), dtype) for i in range(first, last)]
            yield np.concatenate([np.zeros(0, dtype), *parts])


def _read(file: Any, piece: Piece, offset: int, length: int, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Read one sequence of ``length`` ids at a byte offset of a .bin file."""
    file.seek(offset)
    data = file.read(length * dtype.itemsize)
    if len(data) != length * dtype.itemsize:
        raise FormatError(
            "the .bin file lacks token ids that its Megatron index lists",
            where=f"{piece.url} at byte {offset}",
            expected=f"{length * dtype.itemsize} bytes",
            got=f"{len(data)} bytes",
        )
    return np.frombuffer(data, dtype)
