"""Merging and shuffling token shards; the output is independent of the number of tasks.

    documents of a shard ──► shuffled within it ──► chunks ──► all chunks shuffled ──► shards

The order is a pure function of the seed and of the shards' names and lengths. Each task computes it from the
documents' lengths alone, then copies the ids of its own shards: numbers i, i + tasks, i + 2 · tasks, …

Memory: 8 bytes per document of the largest input shard and of the shards that a task writes, 40 per chunk.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from tokenmill.errors import ConfigError
from tokenmill.executors.job import Task
from tokenmill.executors.ports import Ports, ports
from tokenmill.tokens.mixture import key_of, permutation
from tokenmill.tokens.shards import ShardOutput, TokenShard, open_shards

Array = NDArray[np.int64]
_COPIED_DOCUMENTS = 4096


@dataclass(frozen=True, kw_only=True)
class ShardMergeConfig:
    """Options of the merge; use it with sharding ``{mode: count, count: TASKS}``."""

    input: str = "tokens"
    """Name of the input with token shards."""
    port: str = "tokens"
    """Port of the merged shards."""
    target_tokens: int = 500_000_000
    """Ids of an output shard; the last chunk may exceed it."""
    chunk_tokens: int = 1_000_000
    """Ids of consecutive documents that stay together when chunks are shuffled."""
    shuffle_documents: bool = True
    """Shuffle the documents of each input shard."""
    shuffle_chunks: bool = True
    """Shuffle the chunks of all input shards."""
    seed: int = 0
    """Seed of both shuffles."""

    def __post_init__(self) -> None:
        for name in ("target_tokens", "chunk_tokens"):
            if getattr(self, name) < 1:
                raise ConfigError("a count is not positive", where=name, got=str(getattr(self, name)))


@dataclass(frozen=True, kw_only=True)
class Chunks:
    """Runs of documents, in the order in which they are written."""

    shard: Array
    """[C] number of the input shard."""
    first: Array
    """[C] first document, as an index in the shard's own order."""
    last: Array
    """[C] one past the last document."""
    output: Array
    """[C] number of the output shard, from 0."""

    @property
    def num_outputs(self) -> int:
        """Number of output shards."""
        return int(self.output[-1]) + 1 if len(self.output) else 1


@ports(lambda config: Ports(needs=(config.input,), gives=(config.port,)))
def run(config: ShardMergeConfig, task: Task) -> None:
    """Entry: write this task's share of the merged shards.

    Raises:
        ConfigError: the shards are of different tokenizers.
        FormatError: a shard is damaged.
    """
    pieces = task.inputs(config.input)
    shards = open_shards([piece.url for piece in pieces])
    names = [piece.name for piece in pieces]
    chunks = plan(shards, names, config)
    for number in range(task.shard.index, chunks.num_outputs, task.num_shards):
        with task.output(f"{config.port}/{number:05d}.tokens") as file:
            output = ShardOutput(
                file,
                vocab_size=shards[0].vocab_size,
                tokenizer_sha256=shards[0].tokenizer_sha256,
                end_id=_end_id(shards),
                has_mask=any(shard.has_mask for shard in shards),
            )
            for shard, documents in _runs(shards, names, chunks, number, config):
                _copy(shard, documents, output)
            output.close()
        task.counters.add("merge/shards", 1)
        task.counters.add("merge/documents", output.num_documents)
        task.counters.add("merge/tokens", output.num_tokens)
        task.tell(f"shard {number + 1} of {chunks.num_outputs}")


def document_order(shard: TokenShard, name: str, config: ShardMergeConfig) -> Array:
    """[D] documents of a shard in the order in which they are written."""
    if not config.shuffle_documents:
        return np.arange(len(shard))
    return permutation(len(shard), key_of(config.seed, "documents", name))


def plan(shards: Sequence[TokenShard], names: Sequence[str], config: ShardMergeConfig) -> Chunks:
    """Assign chunks to output shards; ``names`` are the shards' logical, location-independent names."""
    table: list[Array] = []
    for number, (shard, name) in enumerate(zip(shards, names, strict=True)):
        if len(shard):
            lengths = np.diff(shard.ends.astype(np.int64), prepend=0)[document_order(shard, name, config)]
            ends = np.cumsum(lengths)
            chunk = (ends - lengths) // config.chunk_tokens
            first = np.flatnonzero(np.diff(chunk, prepend=-1))
            last = np.append(first[1:], len(shard))
            tokens = ends[last - 1] - ends[first] + lengths[first]
            table.append(np.stack([np.full(len(first), number), first, last, tokens]))
    if not table:
        none = np.zeros(0, np.int64)
        return Chunks(shard=none, first=none, last=none, output=none)
    rows = np.concatenate(table, axis=1)
    if config.shuffle_chunks:
        order = np.empty(rows.shape[1], np.int64)
        order[permutation(len(order), key_of(config.seed, "chunks"))] = np.arange(len(order))
        rows = rows[:, order]
    before = np.cumsum(rows[3]) - rows[3]
    output = np.unique(before // config.target_tokens, return_inverse=True)[1]
    return Chunks(shard=rows[0], first=rows[1], last=rows[2], output=output.reshape(-1))


def _runs(
    shards: Sequence[TokenShard], names: Sequence[str], chunks: Chunks, number: int, config: ShardMergeConfig
) -> Iterator[tuple[TokenShard, Array]]:
    """The documents of an output shard, chunk by chunk."""
    selected = np.flatnonzero(chunks.output == number)
    documents: dict[int, Array] = {}
    for shard in np.unique(chunks.shard[selected]).tolist():  # each shard's order is computed once
        order = document_order(shards[shard], names[shard], config)
        for chunk in selected[chunks.shard[selected] == shard].tolist():
            documents[chunk] = order[chunks.first[chunk] : chunks.last[chunk]].copy()
    for chunk in selected.tolist():
        yield shards[int(chunks.shard[chunk])], documents.pop(chunk)


def _copy(shard: TokenShard, documents: Array, output: ShardOutput) -> None:
    for start in range(0, len(documents), _COPIED_DOCUMENTS):
        batch = documents[start : start + _COPIED_DOCUMENTS]
        ends = shard.ends[batch].astype(np.int64)
        starts = np.where(batch > 0, shard.ends[batch - 1].astype(np.int64), 0)
        # documents that already follow each other are copied at once
        breaks = np.flatnonzero(starts[1:] != ends[:-1]) + 1
        borders = pairwise([0, *breaks.tolist(), len(batch)])
        ranges = [(int(starts[first]), int(ends[last - 1])) for first, last in borders]
        ids = np.concatenate([shard.ids[low:high] for low, high in ranges])
        mask = None
        if shard.has_mask:
            mask = np.concatenate([_label_mask(shard, low, high) for low, high in ranges])
        output.add(ids, np.cumsum(ends - starts), mask)


def _label_mask(shard: TokenShard, start: int, end: int) -> NDArray[np.bool_]:
    mask = shard.counted(start, end)
    return np.ones(end - start, bool) if mask is None else mask


def _end_id(shards: Sequence[TokenShard]) -> int:
    """Id of the end token; for version 1 shards, the last id of a document."""
    for shard in shards:
        if shard.end_id is not None:
            return shard.end_id
        if len(shard):
            return int(shard.document(0)[-1])
    return 0
