"""Batches as pure functions of the global sample index.

    shards end to end ─┬─ TokenStream: windows of seq_len + 1 ids ─┬─► mixture picks ──► inputs and labels
                       └─ PackedStream: documents, by best fit ────┘
    a held-out text shorter than a window ──► ShortStream

Windows overlap by one id, so every id but the first is a label exactly once per epoch.

A shard is any random-access source of ids: a token file, or documents tokenized on read (``on_the_fly.py``).
Worker threads prefetch batches without affecting their content.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from tokenmill.errors import InputError
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.tokens.block_packing import BlockPacking
from tokenmill.tokens.mixture import StagedMixture
from tokenmill.tokens.packing import pack
from tokenmill.tokens.shards import TokenSource, document_borders
from tokenmill.training.schedules.mixture import Share, mixture_stages

__all__ = ["Batch", "Loader", "Stream", "Window"]


@dataclass(frozen=True, kw_only=True)
class Batch:
    """Input sequences and their labels."""

    inputs: Tensor
    """[B, S] int64 ids."""
    labels: Tensor
    """[B, S] int64: the next ids, ``IGNORED`` where masked."""
    documents: Tensor | None = None
    """[B, S] int64 on the CPU: number of each input's document within its sequence; None: attention is not
    restricted to documents."""

    @property
    def num_valid(self) -> int:
        """Number of unmasked labels."""
        return int((self.labels != IGNORED).sum())


Window = tuple[NDArray[Any], NDArray[Any]]
"""Inputs and labels, each [S] int64."""


class Stream(Protocol):
    """Random access to windows of tokens."""

    @property
    def num_tokens(self) -> int:
        """Ids in all shards."""

    def __len__(self) -> int:
        """Number of windows."""

    def window(self, index: int) -> Window:
        """Inputs and labels of one window."""


@runtime_checkable
class DocumentStream(Stream, Protocol):
    """A stream that knows where its documents begin."""

    def starts(self, index: int) -> NDArray[Any]:
        """Positions among the inputs of a window at which a document begins."""


class TokenStream:
    """Concatenated shards, cut into windows.

    Args:
        shards: the shards, in order.
        seq_len: inputs per window.
        mask_document_starts: mask the label of each document's first id, which its context cannot predict.
    """

    def __init__(
        self, shards: Sequence[TokenSource], *, seq_len: int, mask_document_starts: bool = False
    ) -> None:
        self._shards, self._seq_len, self._mask = list(shards), seq_len, mask_document_starts
        self._starts = np.cumsum([0, *(shard.num_tokens for shard in self._shards)])

    @property
    def num_tokens(self) -> int:
        """Ids in all shards."""
        return int(self._starts[-1])

    def __len__(self) -> int:
        return max(0, self.num_tokens - 1) // self._seq_len

    def window(self, index: int) -> Window:
        """Inputs and labels, each [S] int64, of one window."""
        assert 0 <= index < len(self)
        first = index * self._seq_len
        end = first + self._seq_len + 1
        # each part is copied at once: a view would keep its file open
        parts = [shard.read(low, high).astype(np.int64) for shard, low, high in self._parts(first, end)]
        ids = np.concatenate(parts)
        labels = ids[1:].copy()
        labels[~np.concatenate([label_mask(*part) for part in self._parts(first + 1, end)])] = IGNORED
        if self._mask:
            labels[self._document_starts(first + 1, end) - first - 1] = IGNORED
        return ids[:-1], labels

    def starts(self, index: int) -> NDArray[Any]:
        """Positions among the inputs of a window at which a document begins."""
        first = index * self._seq_len
        return self._document_starts(first, first + self._seq_len) - first

    def _parts(self, start: int, end: int) -> list[tuple[TokenSource, int, int]]:
        """Shards that hold the ids [start, end), each with the range within it."""
        parts = []
        shard_index = int(np.searchsorted(self._starts, start, side="right")) - 1
        while start < end:
            base, limit = int(self._starts[shard_index]), int(self._starts[shard_index + 1])
            stop = min(end, limit)
            if stop > start:
                parts.append((self._shards[shard_index], start - base, stop - base))
            start, shard_index = max(start, stop), shard_index + 1
        return parts

    def _document_starts(self, start: int, end: int) -> NDArray[Any]:
        """Positions in [start, end) at which a document begins."""
        result, position = [], start
        for shard, low, high in self._parts(start, end):
            starts = document_borders(shard, low, high)[:-1]
            result.append(starts[starts >= low] + position - low)
            position += high - low
        return np.concatenate(result)


def label_mask(shard: TokenSource, start: int, end: int) -> NDArray[np.bool_]:
    """Whether each id of a shard in [start, end) counts as a label."""
    mask = shard.counted(start, end)
    return np.ones(end - start, bool) if mask is None else mask


class _WholePacking:
    """Every shard packed whole, at once."""

    def __init__(self, shards: Sequence[TokenSource], seq_len: int) -> None:
        self.packings = [pack(shard.ends, seq_len) for shard in shards]
        self._starts = np.cumsum([0, *map(len, self.packings)])

    def __len__(self) -> int:
        return int(self._starts[-1])

    def locate(self, index: int) -> tuple[int, list[tuple[int, int]]]:
        number = int(np.searchsorted(self._starts, index, side="right")) - 1
        return number, self.packings[number].pieces(index - int(self._starts[number]))


class PackedStream:
    """Whole documents packed into windows by best fit, shard by shard; see ``tokens/packing.py``.

    The first id of each document or document fragment is masked as a label, because its context is unrelated.
    Attention still sees the whole window, unless the loader masks documents.

    With ``in_blocks`` nothing is packed in advance, and the windows differ; see ``tokens/block_packing.py``.
    """

    def __init__(self, shards: Sequence[TokenSource], *, seq_len: int, in_blocks: bool = False) -> None:
        self._shards, self._seq_len = list(shards), seq_len
        self._packing: BlockPacking | _WholePacking = (
            BlockPacking(self._shards, seq_len) if in_blocks else _WholePacking(self._shards, seq_len)
        )

    @property
    def num_tokens(self) -> int:
        """Ids in all shards."""
        return sum(shard.num_tokens for shard in self._shards)

    @property
    def padding_share(self) -> float:
        """Fraction of all positions that are padding; in blocks, the id that two pieces share counts too."""
        used = self.num_tokens
        if isinstance(self._packing, _WholePacking):
            used = sum(int(packing.lengths.sum()) for packing in self._packing.packings)
        return 1 - used / max(1, len(self) * (self._seq_len + 1))

    def __len__(self) -> int:
        return len(self._packing)

    def window(self, index: int) -> Window:
        """Inputs and labels, each [S] int64, of one window, padded by repeating the last id."""
        assert 0 <= index < len(self)
        shard_index, pieces = self._packing.locate(index)
        shard = self._shards[shard_index]
        ids = np.zeros(self._seq_len + 1, np.int64)
        labels = np.full(self._seq_len + 1, IGNORED)
        position = 0
        for start, end in pieces:
            stop = position + end - start
            ids[position:stop] = shard.read(start, end)
            inner = slice(position + 1, stop)
            labels[inner] = np.where(label_mask(shard, start + 1, end), ids[inner], IGNORED)
            position = stop
        ids[position:] = ids[position - 1]
        return ids[:-1], labels[1:]

    def starts(self, index: int) -> NDArray[Any]:
        """Positions among the inputs of a window at which a document, a fragment or the padding begins."""
        _, pieces = self._packing.locate(index)
        positions = np.cumsum([0, *(end - start for start, end in pieces)])
        return positions[positions < self._seq_len]


class ShortStream:
    """A text of 2 to ``seq_len`` ids as a single window; arguments as in ``TokenStream``.

    The padding follows the text and is masked, so it does not affect the loss.
    """

    def __init__(
        self, shards: Sequence[TokenSource], *, seq_len: int, mask_document_starts: bool = False
    ) -> None:
        self.num_tokens = sum(shard.num_tokens for shard in shards)
        assert 2 <= self.num_tokens <= seq_len
        self._padding = seq_len + 1 - self.num_tokens
        self._text = TokenStream(
            shards, seq_len=self.num_tokens - 1, mask_document_starts=mask_document_starts
        )

    def __len__(self) -> int:
        return 1

    def window(self, index: int) -> Window:
        """Inputs and labels, each [S] int64."""
        inputs, labels = self._text.window(index)
        padding = (0, self._padding)
        return np.pad(inputs, padding, mode="edge"), np.pad(labels, padding, constant_values=IGNORED)

    def starts(self, index: int) -> NDArray[Any]:
        """Positions among the inputs at which a document begins."""
        return self._text.starts(index)


class Loader:
    """Batches from a mixture of streams.

    Args:
        streams: name -> stream, all of one seq_len.
        weights: name -> share of the samples, or its schedule (``schedules.mixture``).
        seed: seed of the run.
        num_workers: prefetching threads; 0 disables prefetching.
        seq_len: tokens per sample, needed for scheduled weights.
        mask_documents: batches have ``documents``, for which every stream must be a ``DocumentStream``.

    Raises:
        ConfigError: the weights do not fit the streams.
        InputError: a stream is shorter than one window.
    """

    def __init__(
        self,
        streams: Mapping[str, Stream],
        *,
        weights: Mapping[str, Share],
        seed: int,
        num_workers: int = 0,
        seq_len: int = 1,
        mask_documents: bool = False,
    ) -> None:
        self._stages, self._seed = mixture_stages(weights, seq_len=seq_len), seed
        self._mask_documents = mask_documents
        self._prefetched: dict[tuple[int, ...], Future[Batch]] = {}
        self._workers = ThreadPoolExecutor(num_workers, "loader") if num_workers else None
        self.use(streams)

    def use(self, streams: Mapping[str, Stream]) -> None:
        """Read from these streams; raises what the constructor raises."""
        self.expect([])
        self._streams = dict(streams)
        for name, stream in self._streams.items():
            if len(stream) == 0:
                raise InputError(
                    "too few tokens for a single sequence",
                    where=name,
                    expected="seq_len + 1 tokens",
                    got=f"{stream.num_tokens} tokens",
                    fix="give more documents, or shorter sequences: --set jobs.JOB.config.seq_len=LENGTH",
                )
        sizes = {name: len(stream) for name, stream in self._streams.items()}
        self._mixture = StagedMixture(sizes=sizes, stages=self._stages, seed=self._seed)

    def expect(self, requests: Sequence[Sequence[int]]) -> None:
        """Prefetch batches if there are workers, and cancel other outstanding prefetches."""
        if self._workers is None:
            return
        wanted = [tuple(indices) for indices in requests]
        for stale in set(self._prefetched) - set(wanted):
            self._prefetched.pop(stale).cancel()
        for indices in wanted:
            if indices not in self._prefetched:
                self._prefetched[indices] = self._workers.submit(self._load, indices)

    def batch(self, indices: Sequence[int]) -> Batch:
        """The samples with these global indices, in order."""
        future = self._prefetched.pop(tuple(indices), None) if self._prefetched else None
        return self._load(indices) if future is None else future.result()

    def read(self, windows: Sequence[tuple[Stream, int]]) -> Batch:
        """A batch of windows, each given by its stream and its index there."""
        batch = stack([stream.window(index) for stream, index in windows])
        if not self._mask_documents:
            return batch
        is_start = np.zeros(batch.inputs.shape, np.int64)
        for row, (stream, index) in zip(is_start, windows, strict=True):
            assert isinstance(stream, DocumentStream)
            row[stream.starts(index)] = 1
        return replace(batch, documents=torch.from_numpy(is_start.cumsum(axis=1)))

    def close(self) -> None:
        """Stop the workers."""
        self._prefetched.clear()
        if self._workers is not None:
            self._workers.shutdown(cancel_futures=True)

    def _load(self, indices: Sequence[int]) -> Batch:
        samples = [self._mixture.locate(index) for index in indices]
        return self.read([(self._streams[sample.source], sample.position) for sample in samples])


def stack(windows: Sequence[Window]) -> Batch:
    """A batch of windows."""
    inputs, labels = zip(*windows, strict=True)
    return Batch(inputs=torch.from_numpy(np.stack(inputs)), labels=torch.from_numpy(np.stack(labels)))
