"""Cut token shards into training sequences, each of which is a pure function of its index.

A window is one training sequence: ``seq_len + 1`` token ids, which give ``seq_len`` inputs and labels. A
stream numbers the windows of a list of shards. The data loader reads windows by index, and the tools that
trace samples use the reverse lookups (``windows_of``, ``locate_inputs``). This module does not need torch.

    shards end to end ─┬─ TokenStream: consecutive windows
                       ├─ ChunkStream: the same without overlap, shard by shard
                       └─ PackedStream: documents, packed by best fit
    a held-out text shorter than a window ──► ShortStream

Except for chunks, windows overlap by one id, so every id but the first is a label exactly once per epoch.

In the shapes below, S is ``seq_len``. An argument ``number`` is the index of a shard in its stream.

A shard is any random-access source of ids: a token file, or documents tokenized on read (``on_the_fly.py``).
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from tokenmill.tokens.block_packing import BlockPacking, is_large
from tokenmill.tokens.packing import pack
from tokenmill.tokens.shards import TokenSource, document_borders

IN_BLOCKS = "packs_in_blocks"
"""Checkpoint key that records whether ``best_fit`` packs large inputs in blocks.

A checkpoint without the key was never packed in blocks.
"""
_IGNORED = -100
"""The label that the loss ignores. It is repeated from ``kernels.cross_entropy``, which imports torch."""

ShardSpan = tuple[TokenSource, int, int]
"""A shard, and a range [start, end) of its ids."""
InputSpans = tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64]]
"""Ranges [start, end) of a shard's ids, as three arrays with one entry per range.

The arrays hold the position of the range's window among the requested windows, the start and the end.
"""
Window = tuple[NDArray[Any], NDArray[Any]]
"""Inputs and labels, each [S] int64."""


class Stream(Protocol):
    """Random access to windows of tokens."""

    @property
    def num_tokens(self) -> int:
        """Number of token ids in all shards."""

    def __len__(self) -> int:
        """Number of windows."""

    def window(self, index: int) -> Window:
        """Return the inputs and labels of one window."""


@runtime_checkable
class DocumentStream(Stream, Protocol):
    """A stream that knows where its documents begin."""

    def starts(self, index: int) -> NDArray[Any]:
        """Return the positions in a window's inputs at which a document begins."""


class ShardWindows(NamedTuple):
    """The windows [first, end) of a stream that take inputs from one shard.

    It holds enough to locate those inputs without opening any other shard.
    """

    first: int
    end: int
    seq_len: int
    offset: int | None
    """Number of token ids in the stream before this shard. None if documents are packed."""
    block_sizes: Sequence[int] = ()
    """Block sizes, if documents are packed in blocks (see ``BlockPacking``)."""
    is_chunked: bool = False
    """Whether the stream is a ``ChunkStream``."""

    def locate_inputs(self, shard: TokenSource, windows: NDArray[np.int64]) -> InputSpans:
        """Return the ranges of the shard's ids that the given windows use as inputs."""
        if self.offset is None:
            single_shard_stream = PackedStream([shard], seq_len=self.seq_len, block_sizes=self.block_sizes)
            return single_shard_stream.locate_inputs(0, windows - self.first)
        if self.is_chunked:
            starts = (windows - self.first) * (self.seq_len + 1)
        else:
            starts = windows * self.seq_len - self.offset
        size = shard.num_tokens
        return np.arange(len(windows)), starts.clip(0, size), (starts + self.seq_len).clip(0, size)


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
        self._shards = list(shards)
        self._seq_len = seq_len
        self._mask_document_starts = mask_document_starts
        # The position of each shard's first id in the stream, followed by the total number of ids.
        self._starts = np.cumsum([0, *(shard.num_tokens for shard in self._shards)])

    @property
    def num_tokens(self) -> int:
        """Number of token ids in all shards."""
        return int(self._starts[-1])

    def __len__(self) -> int:
        return max(0, self.num_tokens - 1) // self._seq_len

    def window(self, index: int) -> Window:
        """Return the inputs and labels of one window, each [S] int64."""
        assert 0 <= index < len(self)
        first = self._find_start(index)
        end = first + self._seq_len + 1
        # Copy each part right away, because a view would keep its file open.
        parts = [shard.read(low, high).astype(np.int64) for shard, low, high in self._find_spans(first, end)]
        ids = np.concatenate(parts)
        labels = ids[1:].copy()
        is_label = np.concatenate([label_mask(*span) for span in self._find_spans(first + 1, end)])
        labels[~is_label] = _IGNORED
        if self._mask_document_starts:
            labels[self._document_starts(first + 1, end) - first - 1] = _IGNORED
        return ids[:-1], labels

    def starts(self, index: int) -> NDArray[Any]:
        """Return the positions in a window's inputs at which a document begins."""
        first = self._find_start(index)
        return self._document_starts(first, first + self._seq_len) - first

    def spans(self, index: int) -> list[ShardSpan]:
        """Return where the ids of a window are stored, in order."""
        first = self._find_start(index)
        return self._find_spans(first, first + self._seq_len + 1)

    def windows_of(self, number: int) -> range:
        """Return the indices of the windows that take inputs from shard ``number``."""
        start, end = self._starts[number : number + 2].tolist()
        return range(start // self._seq_len, min(len(self), -(-end // self._seq_len)))

    def locate_inputs(self, number: int, windows: NDArray[np.int64]) -> InputSpans:
        """Return the ranges of ids in shard ``number`` that the given windows use as inputs.

        ``windows`` must be among ``windows_of(number)``.
        """
        return self.describe_shard(number).locate_inputs(self._shards[number], windows)

    def windows_near(self, number: int, start: int, end: int) -> range:
        """Return a range that covers all windows with inputs from the document at [start, end) of a shard."""
        offset = int(self._starts[number])
        return range((offset + start) // self._seq_len, min(len(self), -(-(offset + end) // self._seq_len)))

    def describe_shard(self, number: int) -> ShardWindows:
        """Return the ``ShardWindows`` that describes which windows take inputs from shard ``number``."""
        windows = self.windows_of(number)
        return ShardWindows(windows.start, windows.stop, self._seq_len, int(self._starts[number]))

    def _find_start(self, index: int) -> int:
        """Return the position of a window's first id among the ids of all shards."""
        return index * self._seq_len

    def _find_spans(self, start: int, end: int) -> list[ShardSpan]:
        """Return the shards that hold the stream's ids [start, end), each with its own range of ids."""
        parts = []
        shard_index = int(np.searchsorted(self._starts, start, side="right")) - 1
        while start < end:
            shard_start = int(self._starts[shard_index])
            shard_end = int(self._starts[shard_index + 1])
            stop = min(end, shard_end)
            if stop > start:
                parts.append((self._shards[shard_index], start - shard_start, stop - shard_start))
            start = max(start, stop)
            shard_index += 1
        return parts

    def _document_starts(self, start: int, end: int) -> NDArray[Any]:
        """Return the stream positions in [start, end) at which a document begins."""
        result = []
        position = start
        for shard, low, high in self._find_spans(start, end):
            starts = document_borders(shard, low, high)[:-1]
            result.append(starts[starts >= low] + position - low)
            position += high - low
        return np.concatenate(result)


class ChunkStream(TokenStream):
    """A stream that cuts each shard into windows without overlap, and drops the shard's remainder.

    The arguments are those of ``TokenStream``. The windows equal the samples of datatrove's
    ``DatatroveFileDataset``, so a chunk that was shuffled stays whole.
    """

    @functools.cached_property
    def _first_windows(self) -> NDArray[Any]:
        """The index of each shard's first window, followed by the total number of windows."""
        return np.cumsum([0, *(shard.num_tokens // (self._seq_len + 1) for shard in self._shards)])

    def __len__(self) -> int:
        return int(self._first_windows[-1])

    def windows_of(self, number: int) -> range:
        """Return the indices of the windows that take inputs from shard ``number``."""
        return range(self._first_windows[number], self._first_windows[number + 1])

    def windows_near(self, number: int, start: int, end: int) -> range:
        """Return a range that covers all windows with inputs from the document at [start, end) of a shard."""
        size = self._seq_len + 1
        return self.windows_of(number)[start // size : -(-end // size)]

    def describe_shard(self, number: int) -> ShardWindows:
        """Return the ``ShardWindows`` that describes which windows take inputs from shard ``number``."""
        return super().describe_shard(number)._replace(is_chunked=True)

    def _find_start(self, index: int) -> int:
        number = int(np.searchsorted(self._first_windows, index, side="right")) - 1
        return int(self._starts[number] + (index - self._first_windows[number]) * (self._seq_len + 1))


def label_mask(shard: TokenSource, start: int, end: int) -> NDArray[np.bool_]:
    """Return a mask that is True for each id in [start, end) of a shard that counts as a label."""
    mask = shard.counted(start, end)
    return np.ones(end - start, bool) if mask is None else mask


class _WholePacking:
    """Best-fit packing of each entire shard, computed in advance. The alternative is ``BlockPacking``."""

    def __init__(self, shards: Sequence[TokenSource], seq_len: int) -> None:
        self.packings = [pack(shard.ends, seq_len) for shard in shards]
        # The index of each shard's first window, followed by the total number of windows.
        self._starts = np.cumsum([0, *map(len, self.packings)])

    def __len__(self) -> int:
        return int(self._starts[-1])

    def sequences_of(self, number: int) -> range:
        return range(self._starts[number], self._starts[number + 1])

    def locate(self, index: int) -> tuple[int, list[tuple[int, int]]]:
        """Return the number of a window's shard, and the ranges of that shard's ids that fill the window."""
        number = int(np.searchsorted(self._starts, index, side="right")) - 1
        return number, self.packings[number].pieces(index - int(self._starts[number]))


class PackedStream:
    """A stream that packs whole documents into windows by best fit, shard by shard.

    ``tokens/packing.py`` has the algorithm. The first id of each document or document fragment is masked as a
    label, because its context is unrelated. Attention still sees the whole window, unless the loader masks
    documents.

    With ``in_blocks`` nothing is packed in advance, and the resulting windows are different (see
    ``tokens/block_packing.py``).
    """

    def __init__(
        self,
        shards: Sequence[TokenSource],
        *,
        seq_len: int,
        in_blocks: bool = False,
        block_sizes: Sequence[int] = (),
    ) -> None:
        self._shards = list(shards)
        self._seq_len = seq_len
        self._packing: BlockPacking | _WholePacking = (
            BlockPacking(self._shards, seq_len, block_sizes)
            if in_blocks or block_sizes
            else _WholePacking(self._shards, seq_len)
        )

    @property
    def num_tokens(self) -> int:
        """Number of token ids in all shards."""
        return sum(shard.num_tokens for shard in self._shards)

    @property
    def padding_share(self) -> float:
        """Fraction of all positions that are padding.

        When packing in blocks, the id that two fragments of a document share also counts as padding.
        """
        used = self.num_tokens
        if isinstance(self._packing, _WholePacking):
            used = sum(int(packing.lengths.sum()) for packing in self._packing.packings)
        return 1 - used / max(1, len(self) * (self._seq_len + 1))

    def __len__(self) -> int:
        return len(self._packing)

    def window(self, index: int) -> Window:
        """Return the inputs and labels of one window, each [S] int64, padded by repeating the last id."""
        assert 0 <= index < len(self)
        shard_index, pieces = self._packing.locate(index)
        shard = self._shards[shard_index]
        ids = np.zeros(self._seq_len + 1, np.int64)
        labels = np.full(self._seq_len + 1, _IGNORED)
        position = 0
        for start, end in pieces:
            stop = position + end - start
            ids[position:stop] = shard.read(start, end)
            labelled = slice(position + 1, stop)  # all ids of the piece but its first
            labels[labelled] = np.where(label_mask(shard, start + 1, end), ids[labelled], _IGNORED)
            position = stop
        ids[position:] = ids[position - 1]
        return ids[:-1], labels[1:]

    def starts(self, index: int) -> NDArray[Any]:
        """Return the positions in a window's inputs at which a document, a fragment or the padding begins."""
        _, pieces = self._packing.locate(index)
        positions = np.cumsum([0, *(end - start for start, end in pieces)])
        return positions[positions < self._seq_len]

    def spans(self, index: int) -> list[ShardSpan]:
        """Return where the ids of a window are stored, in order."""
        shard_index, pieces = self._packing.locate(index)
        return [(self._shards[shard_index], start, end) for start, end in pieces]

    def windows_of(self, number: int) -> range:
        """Return the indices of the windows that take inputs from shard ``number``."""
        return self._packing.sequences_of(number)

    def windows_near(self, number: int, start: int, end: int) -> range:
        """Return a range that covers all windows with inputs from the document at [start, end) of a shard."""
        if isinstance(self._packing, BlockPacking):
            return self._packing.sequences_near(number, start, end)
        return self.windows_of(number)

    def describe_shard(self, number: int) -> ShardWindows:
        """Return the ``ShardWindows`` that describes which windows take inputs from shard ``number``."""
        windows = self.windows_of(number)
        sizes = self._packing.sizes if isinstance(self._packing, BlockPacking) else ()
        return ShardWindows(windows.start, windows.stop, self._seq_len, None, sizes)

    def locate_inputs(self, number: int, windows: NDArray[np.int64]) -> InputSpans:
        """Return the ranges of ids in shard ``number`` that the given windows use as inputs.

        ``windows`` must be among ``windows_of(number)``. Padding is not included.
        """
        rows = []
        for place, index in enumerate(windows.tolist()):
            inputs_left = self._seq_len  # the last id of a full window is only a label
            for start, end in self._packing.locate(index)[1]:
                rows.append((place, start, min(end, start + inputs_left)))
                inputs_left -= end - start
        places, starts, ends = np.array(rows, np.int64).reshape(-1, 3).T
        return places, starts, ends


class ShortStream:
    """A stream with a single padded window, for a text of 2 to ``seq_len`` ids.

    The arguments are those of ``TokenStream``. The padding follows the text and is masked, so it does not
    affect the loss.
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
        """Return the inputs and labels of the padded window, each [S] int64."""
        inputs, labels = self._text.window(index)
        padding = (0, self._padding)
        return np.pad(inputs, padding, mode="edge"), np.pad(labels, padding, constant_values=_IGNORED)

    def starts(self, index: int) -> NDArray[Any]:
        """Return the positions in the window's inputs at which a document begins."""
        return self._text.starts(index)


def build_stream(
    shards: Sequence[TokenSource], options: Mapping[str, Any], *, in_blocks: bool
) -> TokenStream | PackedStream:
    """Return the stream that a training run with these trainer options reads.

    ``in_blocks`` is the run's value of ``IN_BLOCKS``.
    """
    seq_len = options["seq_len"]
    if options["packing"] == "best_fit":
        return PackedStream(shards, seq_len=seq_len, in_blocks=in_blocks and is_large(shards, seq_len))
    stream_class = ChunkStream if options["packing"] == "chunks" else TokenStream
    return stream_class(shards, seq_len=seq_len, mask_document_starts=options["mask_document_starts"])
