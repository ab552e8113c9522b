"""Jobs that merge and shuffle token shards. The output does not depend on the number of tasks.

    documents of a shard ──► shuffled within it ──► chunks ──► all chunks shuffled ──► output shards

A *chunk* is a run of documents from one input shard, with about ``chunk_tokens`` tokens. The order is a pure
function of the seed and of the shards' names and lengths. A merge is three jobs that share one config:

    job          sharding             writes
    run_chunks   per shard of input   chunks/NNNNN.jsonl: for each token shard, the sizes of its chunks
    run_order    whole                order/chunks.bin: (shard, first, last, tokens) of all chunks, as int64
                                      order/order.json: the row at which each output shard begins
    run          count                the output shards i, i + count, i + 2 · count, …

``run`` also works alone, but then every task computes the whole order from all documents' lengths.

A task reads a batch of chunks shard by shard, then writes the batch. Shuffled documents are spread over their
whole shard, so on an object store every batch reads most of each shard that it needs.

On Linux, the merge evicts the ids that it writes from the page cache, as the export to Megatron's format
does. The next job on the same node therefore reads these files from the disk.
"""

import functools
import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.config import values
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.tokens.provenance import MergedChunk, ProvenanceWriter
from tokenmill.tokens.shards import ShardOutput, ShardSink, TokenShard, open_shards
from tokenmill.tokens.shuffling import key_of, permutation

Array = NDArray[np.int64]
_FORMAT = 1
"""Format version of the chunk files and the order file."""
_CHUNKS = "chunks"
_CHUNK_SETTINGS = ("seed", "chunk_tokens", "shuffle_documents")
_ORDER_SETTINGS = (*_CHUNK_SETTINGS, "target_tokens", "shuffle_chunks")
# A table of chunks has four int64 values for each chunk. These are their indices.
_SHARD = 0  # the index of the chunk's input shard
_FIRST = 1  # the chunk's first document, as an index into the shard's ``document_order``
_LAST = 2  # one past its last document
_TOKENS = 3  # its number of tokens
_ROW_BYTES = 32
_WINDOW_CHUNKS = 1 << 21
"""Number of chunks whose order ``run_order`` holds in memory at once."""
# Tokens in one batch of chunks, which is read before it is written.
_LOCAL_BATCH = 1 << 24
_REMOTE_BATCH = 1 << 27
# A gap of up to this many tokens between two documents is cheaper to read than to skip.
_LOCAL_GAP = 1 << 16
_REMOTE_GAP = 1 << 20
_MAX_READ = 1 << 24
"""Approximate limit on the tokens of one read."""
_MAX_SHORT_BYTES = 1 << 10
"""Shorter documents are copied many at a time, since a slice in Python costs more than their bytes."""
_MIN_BULK_DOCUMENTS = 512
"""A read with fewer documents copies them one by one, which saves the fixed cost of NumPy's calls."""


@dataclass(frozen=True, kw_only=True)
class ShardMergeConfig:
    """Options of the merge; use it with sharding ``{mode: count}``."""

    input: str = "tokens"
    """Name of the input with token shards."""
    port: str = "tokens"
    """Name of the output with the merged shards."""
    target_tokens: int = 500_000_000
    """Target number of tokens in an output shard. A shard's last chunk may exceed it."""
    chunk_tokens: int = 1_000_000
    """Tokens in a chunk: a run of consecutive documents that stay together when chunks are shuffled."""
    shuffle_documents: bool = True
    """Shuffle the documents of each input shard."""
    shuffle_chunks: bool = True
    """Shuffle the chunks of all input shards."""
    seed: int = 0
    """Seed of both shuffles."""
    order: str = values.added("")
    """Name of the input with the ``order`` output of ``run_order``. If empty, each task computes it."""

    def __post_init__(self) -> None:
        check_range(self, "target_tokens", "chunk_tokens", at_least=1)


@dataclass(frozen=True, kw_only=True)
class Chunks:
    """The C chunks of a merge, in the order in which they are written."""

    shard: Array
    """[C] index of each chunk's input shard."""
    first: Array
    """[C] each chunk's first document, as an index into the shard's ``document_order``."""
    last: Array
    """[C] one past the last document."""
    output: Array
    """[C] index of each chunk's output shard."""

    @property
    def num_outputs(self) -> int:
        """Number of output shards."""
        return int(self.output[-1]) + 1 if len(self.output) else 1


@dataclass(frozen=True, kw_only=True)
class _Header:
    """The header fields that all output shards of a merge share."""

    vocab_size: int
    tokenizer_sha256: str
    end_id: int
    has_mask: bool
    has_provenance: bool = values.added(False)


@role("tokens_order")
@ports(lambda config: Ports(needs=(config.input,), gives=(_CHUNKS,)))
@workload(
    lambda config: Workload(
        over=config.input, seconds_per_gb=0.15, max_shard_bytes=200_000_000_000, outputs={_CHUNKS: 1e-5}
    )
)
def run_chunks(config: ShardMergeConfig, task: Task) -> None:
    """Divide token shards into chunks, reading only the lengths of their documents.

    Raises:
        FormatError: a shard is damaged.
    """
    with task.output(f"{_CHUNKS}/{task.shard_name}.jsonl") as file:
        file.write(orjson.dumps(_settings(config, _CHUNK_SETTINGS)) + b"\n")
        for piece in task.inputs(config.input):
            shard = TokenShard(piece.url)
            _, last, tokens = _chunks_of(shard, piece.name, config).tolist()
            line = {"name": piece.name, "bytes": piece.num_bytes, "last": last, "tokens": tokens}
            # An empty shard of version 1 does not show which id is the end token.
            has_end = shard.end_id is not None or len(shard) > 0
            file.write(
                orjson.dumps(line | {"header": values.plain(_header_of([shard])), "has_end": has_end}) + b"\n"
            )
            task.counters.add("merge/chunks", len(last))


@role("tokens_order")
@ports(lambda config: Ports(needs=(_CHUNKS,), gives=("order",)))
@workload(lambda config: Workload(over=_CHUNKS, seconds_per_gb=200, max_shards=1, outputs={"order": 2.5}))
def run_order(config: ShardMergeConfig, task: Task) -> None:
    """Shuffle all chunks and assign them to output shards. The job runs with ``mode: whole``.

    Raises:
        ConfigError: the shards come from different tokenizers, or the chunks were made with other settings.
        FormatError: a chunk file is damaged.
    """
    read_lines = functools.partial(_chunk_lines, task.inputs(_CHUNKS), config)
    header, digest, num_chunks = _survey(line for file_lines in read_lines() for line in file_lines)
    output_starts: list[int] = []  # the first chunk of each output shard
    num_tokens = 0
    last_interval = -1
    with task.output("order/chunks.bin") as file:
        # To limit memory, the order is built in windows, and the chunk files are read again for each window.
        for window_start in range(0, num_chunks, _WINDOW_CHUNKS):
            rows = _window(read_lines(), window_start, num_chunks, config)
            token_ends = num_tokens + np.cumsum(rows[:, _TOKENS])
            # An output shard holds the chunks that start in the same interval of target_tokens tokens.
            intervals = (token_ends - rows[:, _TOKENS]) // config.target_tokens
            first_rows = np.flatnonzero(np.diff(intervals, prepend=last_interval))
            output_starts += (window_start + first_rows).tolist()
            num_tokens = int(token_ends[-1])
            last_interval = int(intervals[-1])
            file.write(rows.astype("<i8", copy=False).data)
    order = {
        "header": values.plain(header),
        "shards": digest,
        "starts": [*(output_starts or [0]), num_chunks],
    }
    with task.output("order/order.json") as file:
        file.write(storage.dump_json(_settings(config, _ORDER_SETTINGS) | order))


def _workload(config: ShardMergeConfig) -> Workload:
    return Workload(
        over=config.input,
        seconds_per_gb=10,
        max_shard_bytes=50_000_000_000,
        memory_bytes=1_500_000_000,
        # Without a stored order, each task computes the whole order, so few tasks are used.
        max_shards=Workload.max_shards if config.order else 64,
    )


@role("tokens_merge")
@ports(lambda config: Ports(needs=(config.input, *filter(None, [config.order])), gives=(config.port,)))
@workload(_workload)
def run(config: ShardMergeConfig, task: Task) -> None:
    """Write this task's share of the merged shards.

    Raises:
        ConfigError: the shards come from different tokenizers, or the order is for other shards or settings.
        FormatError: a shard or the order is damaged.
    """
    pieces = task.inputs(config.input)
    header, starts, read_rows = _stored_order(task, config) if config.order else _own_order(pieces, config)
    num_outputs = len(starts) - 1
    output_indices = range(task.shard.index, num_outputs, task.num_shards)
    meter = task.progress_meter()
    for num_done, index in enumerate(output_indices):
        rows = read_rows(starts[index], starts[index + 1])
        with task.output(f"{config.port}/{index:05d}.tokens") as file:
            file.keep_out_of_cache()
            # The provenance tables of the input shards are divided among the output shards, round-robin.
            output = _open_output(file, header, pieces[index::num_outputs])
            for share_done in _copy(pieces, rows, config, output):
                meter.update(
                    f"writing file {index + 1} of {num_outputs}", num_done + share_done, len(output_indices)
                )
            output.close()
        task.counters.add("merge/shards", 1)
        task.counters.add("merge/documents", output.num_documents)
        task.counters.add("merge/tokens", output.num_tokens)


def _open_output(file: ShardSink, header: _Header, hosted: Sequence[Piece]) -> ShardOutput:
    """Open an output shard that also stores the provenance tables of the ``hosted`` input shards.

    The input shards can then be removed without losing their provenance.
    """
    tables = (table for piece in hosted for table in TokenShard(piece.url).origin_tables)
    options = asdict(header)
    provenance = ProvenanceWriter(copied=tables) if options.pop("has_provenance") else None
    return ShardOutput(file, **options, provenance=provenance)


def document_order(shard: TokenShard, name: str, config: ShardMergeConfig) -> Array:
    """Return the indices of a shard's documents in the order in which they are written."""
    if not config.shuffle_documents:
        return np.arange(len(shard))
    return permutation(len(shard), key_of(config.seed, "documents", name))


def plan(shards: Sequence[TokenShard], names: Sequence[str], config: ShardMergeConfig) -> Chunks:
    """Assign chunks to output shards; ``names`` are the shards' logical, location-independent names."""
    rows, output = _planned(shards, names, config)
    return Chunks(shard=rows[_SHARD], first=rows[_FIRST], last=rows[_LAST], output=output)


def _planned(
    shards: Sequence[TokenShard], names: Sequence[str], config: ShardMergeConfig
) -> tuple[Array, Array]:
    """Return the table of all C chunks in their final order, and each chunk's output shard.

    The table has shape [4, C], with the rows: input shard, first document, one past the last, number of
    tokens.
    """
    tables = [np.zeros((4, 0), np.int64)]
    for shard_index, (shard, name) in enumerate(zip(shards, names, strict=True)):
        shard_chunks = _chunks_of(shard, name, config)
        tables.append(np.vstack([np.full(shard_chunks.shape[1], shard_index), shard_chunks]))
    rows = np.concatenate(tables, axis=1)
    if config.shuffle_chunks:
        # The permutation gives each chunk's new position. Its inverse gives the chunk at each position.
        order = np.empty(rows.shape[1], np.int64)
        order[permutation(len(order), key_of(config.seed, "chunks"))] = np.arange(len(order))
        rows = rows[:, order]
    # An output shard holds the chunks that start in the same interval of target_tokens tokens.
    token_starts = np.cumsum(rows[_TOKENS]) - rows[_TOKENS]
    _, output_indices = np.unique(token_starts // config.target_tokens, return_inverse=True)
    return rows, output_indices.reshape(-1)


def _chunks_of(shard: TokenShard, name: str, config: ShardMergeConfig) -> Array:
    """Divide a shard into C chunks, and return a table of shape [3, C].

    Its rows are: first document, one past the last document, number of tokens.
    """
    if not len(shard):
        return np.zeros((3, 0), np.int64)
    lengths = np.diff(shard.ends.astype(np.int64), prepend=0)[document_order(shard, name, config)]
    ends = np.cumsum(lengths)
    starts = ends - lengths
    # A chunk holds the documents that start in the same interval of chunk_tokens tokens.
    first = np.flatnonzero(np.diff(starts // config.chunk_tokens, prepend=-1))
    last = np.append(first[1:], len(shard))
    return np.stack([first, last, ends[last - 1] - starts[first]])


def _settings(config: ShardMergeConfig, names: Sequence[str]) -> dict[str, Any]:
    """Return the format version and the named config values, which a chunk file or order file records."""
    return {"format": _FORMAT, "settings": {name: getattr(config, name) for name in names}}


def _parse(data: bytes, url: str) -> dict[str, Any]:
    try:
        return dict(orjson.loads(data))
    except (ValueError, TypeError) as error:
        raise _damaged(url, str(error)) from error


def _damaged(url: str, got: str) -> FormatError:
    fix = "check the job's inputs; tokenmill verify RUN --repair finds damaged files"
    return FormatError(
        "a file is damaged, or is not a chunk file or order file of a token merge",
        where=url,
        got=got,
        fix=fix,
    )


def _check_settings(head: dict[str, Any], config: ShardMergeConfig, url: str) -> None:
    if "format" not in head or "settings" not in head:
        raise _damaged(url, "no settings")
    if head["format"] != _FORMAT:
        raise VersionError(
            "a file of the token merge has an unsupported format version",
            where=url,
            expected=str(_FORMAT),
            got=str(head["format"]),
        )
    for name, value in head["settings"].items():
        if value != getattr(config, name):
            raise ConfigError(
                "the jobs of a merge have different settings",
                where=url,
                expected=f"{name} {getattr(config, name)}",
                got=f"{name} {value}",
                fix='give the chunks and order jobs the config of the merge: config: "${jobs.merge.config}"',
            )


def _chunk_lines(pieces: Sequence[Piece], config: ShardMergeConfig) -> Iterator[list[dict[str, Any]]]:
    """Yield the parsed lines of each chunk file. Each line describes one token shard."""
    for piece in pieces:
        first, *lines = storage.read_bytes(piece.url).splitlines() or [b""]
        _check_settings(_parse(first, piece.url), config, piece.url)
        yield [_parse(line, piece.url) for line in lines]


def _survey(lines: Iterable[dict[str, Any]]) -> tuple[_Header, str, int]:
    """Return the output header, a digest of the input shards' names and sizes, and the chunk count.

    Raises ``ConfigError`` if the shards come from different tokenizers.
    """
    first_header: dict[str, Any] = {}
    names_and_sizes = []
    end_id: int | None = None  # from the first shard that shows it
    has_mask = False
    has_provenance = False
    num_chunks = 0
    for line in lines:
        header = line["header"]
        first_header = first_header or header
        _check_same_tokenizer(header, first_header, where=line["name"])
        names_and_sizes.append((line["name"], line["bytes"]))
        if end_id is None and line["has_end"]:
            end_id = header["end_id"]
        has_mask = has_mask or header["has_mask"]
        has_provenance |= header.get("has_provenance", False)
        num_chunks += len(line["last"])
    combined = {"end_id": end_id or 0, "has_mask": has_mask, "has_provenance": has_provenance}
    return _Header(**first_header | combined), _digest(names_and_sizes), num_chunks


def _check_same_tokenizer(header: dict[str, Any], first: dict[str, Any], *, where: str) -> None:
    """Raise ``ConfigError`` if a shard's header names another tokenizer than the first shard's."""
    if any(header[key] != first[key] for key in ("vocab_size", "tokenizer_sha256")):
        raise ConfigError(
            "the token shards were made with different tokenizers",
            where=where,
            expected=f"vocab_size {first['vocab_size']}, tokenizer {first['tokenizer_sha256'][:12]}",
            got=f"vocab_size {header['vocab_size']}, tokenizer {header['tokenizer_sha256'][:12]}",
            fix="tokenize all documents with one tokenizer",
        )


def _digest(files: Sequence[tuple[str, int]]) -> str:
    return hashlib.sha256(orjson.dumps(files)).hexdigest()


def _window(files: Iterable[list[dict[str, Any]]], low: int, total: int, config: ShardMergeConfig) -> Array:
    """Return the chunks at up to ``_WINDOW_CHUNKS`` positions of the final order, starting at ``low``.

    Each row holds a chunk's input shard, first document, one past its last document, and number of tokens.
    """
    window = np.empty((min(_WINDOW_CHUNKS, total - low), 4), np.int64)
    num_shards = 0
    num_chunks = 0
    for lines in files:
        # Build the rows of this file's chunks, in the input order.
        chunks_per_shard = [len(line["last"]) for line in lines]
        rows = np.empty((sum(chunks_per_shard), 4), np.int64)
        rows[:, _SHARD] = num_shards + np.repeat(np.arange(len(lines)), chunks_per_shard)
        # Each chunk starts where the previous chunk of its shard ends.
        rows[:, _FIRST] = [first for line in lines for first in [0, *line["last"]][:-1]]
        rows[:, _LAST] = [last for line in lines for last in line["last"]]
        rows[:, _TOKENS] = [tokens for line in lines for tokens in line["tokens"]]
        # Keep the rows whose position in the final order is inside the window.
        positions = np.arange(num_chunks, num_chunks + len(rows))
        if config.shuffle_chunks:
            positions = permutation(total, key_of(config.seed, "chunks"), positions)
        inside = (positions >= low) & (positions < low + len(window))
        window[positions[inside] - low] = rows[inside]
        num_shards += len(lines)
        num_chunks += len(rows)
    return window


_Order = tuple[_Header, list[int], Callable[[int, int], Array]]
"""The order of a merge, in three parts.

They are the output header, the first chunk of each output shard followed by the total, and a function that
returns the rows (shard, first, last, tokens) for a range of chunks.
"""


def _own_order(pieces: Sequence[Piece], config: ShardMergeConfig) -> _Order:
    """Compute the order of the merge in this task, from all input shards."""
    shards = open_shards([piece.url for piece in pieces])
    rows, output = _planned(shards, [piece.name for piece in pieces], config)
    starts = [0, *(np.flatnonzero(np.diff(output)) + 1).tolist(), len(output)]
    return _header_of(shards), starts, lambda start, end: rows.T[start:end]


def _stored_order(task: Task, config: ShardMergeConfig) -> _Order:
    """Read the order that ``run_order`` wrote, and check that it fits this job's input and config."""
    urls = {piece.name.rpartition(".")[2]: piece.url for piece in task.inputs(config.order)}
    if set(urls) != {"json", "bin"}:
        raise InputError(
            "the input does not hold the order files of a token merge",
            where=f"{task.job.name}, input {config.order}",
            expected="order.json and chunks.bin",
            fix="set it to the output `order` of a job with the entry tokenmill.tokens.merge.run_order",
        )
    order = _parse(storage.read_bytes(urls["json"]), urls["json"])
    _check_settings(order, config, urls["json"])
    if order["shards"] != _digest([(piece.name, piece.num_bytes) for piece in task.inputs(config.input)]):
        raise ConfigError(
            "the merge order was computed for other token shards",
            where=urls["json"],
            fix=f"give the run_chunks job the same input {config.input} as the job {task.job.name}",
        )

    def rows_of(start: int, end: int) -> Array:
        with storage.open_input(urls["bin"]) as file:
            file.seek(start * _ROW_BYTES)
            data = file.read((end - start) * _ROW_BYTES)
        if len(data) != (end - start) * _ROW_BYTES:
            raise _damaged(urls["bin"], f"fewer than {end} chunks")
        return np.frombuffer(data, "<i8").reshape(-1, 4)

    return _Header(**order["header"]), order["starts"], rows_of


_Part = tuple[NDArray[Any], Array, NDArray[np.bool_] | None, MergedChunk]
"""The data of one chunk: its ids, its document ends, its loss mask and its provenance."""


def _copy(
    pieces: Sequence[Piece], rows: Array, config: ShardMergeConfig, output: ShardOutput
) -> Iterator[float]:
    """Append the chunks in ``rows`` to an output shard, yielding the fraction done after each batch."""
    num_tokens = max(1, int(rows[:, _TOKENS].sum()))
    batch_tokens = _LOCAL_BATCH if storage.is_local(pieces[0].url) else _REMOTE_BATCH
    for batch in _runs(rows, np.cumsum(rows[:, _TOKENS]) // batch_tokens):
        parts: dict[int, _Part] = {}  # by the chunk's index in the batch
        # Read the batch grouped by input shard, then write it in the merge's order.
        by_shard = np.argsort(batch[:, _SHARD], kind="stable")
        for chunk_indices in _runs(by_shard, batch[by_shard, _SHARD]):
            shard_index = int(batch[chunk_indices[0], _SHARD])
            fetched = _fetch(pieces[shard_index], batch[chunk_indices], config)
            parts.update(zip(chunk_indices.tolist(), fetched, strict=True))
        for chunk in range(len(batch)):
            ids, ends, mask, origin = parts.pop(chunk)
            output.add(ids, ends, mask)
            if output.provenance:
                output.provenance.add_chunk(origin)
            del ids, mask  # these views would keep a shard's part of this batch while the next is fetched
        yield output.num_tokens / num_tokens


def _runs(items: Array, keys: Array) -> list[Array]:
    """Split ``items`` into runs of consecutive items with the same key."""
    return np.split(items, np.flatnonzero(np.diff(keys)) + 1) if len(items) else []


def _fetch(piece: Piece, rows: Array, config: ShardMergeConfig) -> Iterator[_Part]:
    """Read the chunks in ``rows`` from one input shard, and yield the data of each."""
    shard = TokenShard(piece.url)
    max_gap = _LOCAL_GAP if storage.is_local(piece.url) else _REMOTE_GAP
    # Find the indices of the chunks' documents in the shard.
    document_ranges = rows[:, [_FIRST, _LAST]].tolist()
    documents = np.concatenate([np.arange(first, last) for first, last in document_ranges])
    shuffle_key = key_of(config.seed, "documents", piece.name) if config.shuffle_documents else None
    if shuffle_key is not None:
        documents = permutation(len(shard), shuffle_key, documents)
    digest = shard.origin_tables[0].digest if shard.has_provenance else ""
    # Read the ids and the loss mask of all these documents at once.
    shard_ends = shard.ends
    starts = np.where(documents > 0, shard_ends[documents - 1].astype(np.int64), 0)
    spans = np.stack([starts, shard_ends[documents].astype(np.int64)], axis=1)
    ids = _gather(shard.read, spans, max_gap)
    mask = _gather(functools.partial(_label_mask, shard), spans, max_gap) if shard.has_mask else None
    # Split the result into the chunks.
    documents_per_chunk = rows[:, _LAST] - rows[:, _FIRST]
    ends_by_chunk = np.split(np.cumsum(spans[:, 1] - starts), np.cumsum(documents_per_chunk[:-1]))
    chunk_start = 0
    for ends, (first, last) in zip(ends_by_chunk, document_ranges, strict=True):
        origin = MergedChunk(digest, len(shard), shuffle_key, first, last)
        chunk_end = int(ends[-1])
        yield (
            ids[chunk_start:chunk_end],
            ends - chunk_start,
            None if mask is None else mask[chunk_start:chunk_end],
            origin,
        )
        chunk_start = chunk_end


def _gather(read: Callable[[int, int], NDArray[Any]], spans: Array, gap: int) -> NDArray[Any]:
    """Read the [start, end) ranges in ``spans``, and return their values concatenated in that order.

    Spans that are at most ``gap`` apart are fetched with one read.
    """
    ends = np.cumsum(spans[:, 1] - spans[:, 0])
    # Sort the spans by their position in the file. Each row is: start, end, and end in the result.
    order = np.argsort(spans[:, 0])
    rows = np.column_stack([spans, ends])[order]
    starts_new_read = (rows[1:, 0] - rows[:-1, 1] > gap) | (np.diff(rows[:, 0] // _MAX_READ) > 0)
    gathered = np.empty(ends[-1], read(0, 0).dtype)
    target = gathered.view(np.uint8)
    item_bytes = gathered.itemsize
    # From here on, all positions are in bytes. Each turn of the loop is one read.
    rows *= item_bytes
    for first, last in pairwise([0, *(np.flatnonzero(starts_new_read) + 1).tolist(), len(rows)]):
        offset = int(rows[first, 0])
        block = read(offset // item_bytes, int(rows[last - 1, 1]) // item_bytes).view(np.uint8)
        moves = rows[first:last]
        if len(moves) >= _MIN_BULK_DOCUMENTS:
            is_short = moves[:, 1] - moves[:, 0] < _MAX_SHORT_BYTES
            _copy_in_bulk(block, offset, target, moves[is_short])
            moves = moves[~is_short]
        # A slice of a memoryview costs much less than one of an array.
        block_bytes = block.data
        target_bytes = target.data
        for low, high, end in moves.tolist():
            target_bytes[end - high + low : end] = block_bytes[low - offset : high - offset]
    return gathered


def _copy_in_bulk(block: NDArray[np.uint8], offset: int, target: NDArray[np.uint8], moves: Array) -> None:
    """Copy byte ranges from a block that starts at ``offset``. ``moves`` has the rows of ``_gather``.

    NumPy copies many items of one width at once. A range with at least that width and less than twice as much
    is covered by two items: one at its start, and one at its end.
    """
    lows, highs, target_ends = moves.T
    sizes = highs - lows
    num_bits = np.frexp(sizes)[1]
    for exponent in np.flatnonzero(np.bincount(num_bits)[1:]).tolist():
        width = 1 << exponent
        chosen = np.flatnonzero(num_bits == exponent + 1)
        # The two items of a range are copied in a row, while its memory is in the processor's cache.
        starts = np.column_stack([lows[chosen], highs[chosen] - width])
        target_starts = starts + (target_ends[chosen] - highs[chosen])[:, None]
        _view_overlapping(target, width)[target_starts] = _view_overlapping(block, width)[starts - offset]


def _view_overlapping(data: NDArray[np.uint8], width: int) -> NDArray[np.void]:
    """Return a view whose item i consists of the ``width`` bytes that start at byte i."""
    return np.ndarray(len(data) - width + 1, f"V{width}", data, strides=(1,))


def _label_mask(shard: TokenShard, start: int, end: int) -> NDArray[np.bool_]:
    mask = shard.counted(start, end)
    return np.ones(end - start, bool) if mask is None else mask


def _header_of(shards: Sequence[TokenShard]) -> _Header:
    return _Header(
        vocab_size=shards[0].vocab_size,
        tokenizer_sha256=shards[0].tokenizer_sha256,
        end_id=_end_id(shards),
        has_mask=any(shard.has_mask for shard in shards),
        has_provenance=any(shard.has_provenance for shard in shards),
    )


def _end_id(shards: Sequence[TokenShard]) -> int:
    """Return the id of the shards' end token, or 0 if they have no documents and do not record it.

    A version 1 shard does not record the id, so the last id of its first document is used.
    """
    for shard in shards:
        if shard.end_id is not None:
            return shard.end_id
        if len(shard):
            return int(shard.document(0)[-1])
    return 0
