"""Reconstruct token shards as training read them, before ``tokenmill remove`` took documents out.

A sample's index refers to positions in the shards of that time. ``UncutShard`` puts zeros back in the place
of the removed documents, so that all other tokens are at their old positions.
"""

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.data.removal_rules.record import ShardCut
from tokenmill.errors import FormatError
from tokenmill.tokens.shards import TokenSource
from tokenmill.training.samples.cuts import find_cuts


class UncutShard:
    """A view of a token shard as it was before some documents were removed from it.

    The ids of the removed documents read as zeros. ``later`` is the shard after that removal, and ``cut`` its
    record.

    Raises:
        FormatError: the size of ``later`` does not match the record of the cut.
    """

    def __init__(self, later: TokenSource, cut: ShardCut) -> None:
        self.url = later.url
        self.vocab_size = later.vocab_size
        self.tokenizer_sha256 = later.tokenizer_sha256
        self.num_tokens = cut.old_num_tokens
        self.later = later
        # The index, start position and length of each removed document, in the shard before the cut.
        self._numbers, self._starts, self._lengths = np.array(cut.documents, np.int64).reshape(-1, 3).T
        if later.num_tokens != self.num_tokens - self._lengths.sum():
            raise FormatError(
                "a token shard does not match the record of a document removal", where=later.url
            )

    @property
    def ends(self) -> NDArray[Any]:
        """The end position of each document, including the removed ones."""
        return _restore_ends(self)

    def restore_ends(self) -> NDArray[Any]:
        """Compute ``ends`` by inserting the lengths of the removed documents."""
        lengths = np.diff(self.later.ends.astype(np.int64), prepend=0)
        insert_at = self._numbers - np.arange(len(self._numbers))
        return np.cumsum(np.insert(lengths, insert_at, self._lengths)).astype(np.uint64)

    def to_later(self, position: int) -> int:
        """Convert a position before the cut to one in ``later``: the number of remaining ids before it."""
        return position - int((position - self._starts).clip(0, self._lengths).sum())

    def to_former(self, position: int) -> int:
        """Convert a position in ``later`` to the position that the same id had before the cut."""
        starts_in_later = self._starts - (np.cumsum(self._lengths) - self._lengths)
        return position + int(self._lengths[starts_in_later <= position].sum())

    def _fill(self, start: int, end: int, values: NDArray[Any]) -> NDArray[Any]:
        """Spread ``values`` over the range [start, end), with zeros where documents were removed."""
        is_present = np.ones(end - start, bool)
        is_near = (self._starts < end) & (self._starts + self._lengths > start)
        for first, length in zip(
            self._starts[is_near].tolist(), self._lengths[is_near].tolist(), strict=True
        ):
            is_present[max(0, first - start) : first + length - start] = False
        filled = np.zeros(end - start, values.dtype)
        filled[is_present] = values
        return filled

    def read(self, start: int, end: int) -> NDArray[Any]:
        """Return the ids in [start, end), with zeros for removed documents."""
        low = self.to_later(start)
        high = self.to_later(end)
        return self._fill(start, end, self.later.read(low, high) if low < high else np.zeros(0, np.uint32))

    def counted(self, start: int, end: int) -> NDArray[np.bool_] | None:
        """Return the mask of ``TokenSource.counted`` for [start, end), False for removed documents."""
        low = self.to_later(start)
        high = self.to_later(end)
        mask = self.later.counted(low, high) if low < high else None
        return None if mask is None else self._fill(start, end, mask)


_restore_ends = functools.lru_cache(maxsize=8)(UncutShard.restore_ends)
"""A small cache of ``ends``. A removal may have cut every shard, and all would not fit in memory."""


def as_read_at(shards: Sequence[TokenSource], data_time: float) -> list[TokenSource]:
    """Return views of the shards as they were at ``data_time``, with all later cuts undone."""
    restored = []
    urls = [shard.url for shard in shards]
    for shard, cuts in zip(shards, find_cuts(urls, data_time), strict=True):
        view = shard
        for dated in reversed(cuts):  # undo the newest cut first
            view = UncutShard(view, dated.cut)
        restored.append(view)
    return restored


def find_in_present(shard: TokenSource, position: int) -> tuple[TokenSource, int] | None:
    """Map a position in a restored shard to the current shard and the position there.

    Returns None if the document at that position was removed.
    """
    while isinstance(shard, UncutShard):
        is_removed = shard.to_later(position + 1) == shard.to_later(position)
        if is_removed:
            return None
        position = shard.to_later(position)
        shard = shard.later
    return shard, position


def find_in_former(shard: TokenSource, position: int) -> int:
    """Map a position in the current shard to its position in ``shard``, a result of ``as_read_at``."""
    if not isinstance(shard, UncutShard):
        return position
    return shard.to_former(find_in_former(shard.later, position))
