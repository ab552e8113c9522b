"""Sharding arithmetic: which slice of a model or a sequence a rank holds. Does not import torch."""

from dataclasses import dataclass
from typing import Protocol

from tokenmill.errors import ConfigError

__all__ = [
    "MAX_ROUND_VALUES",
    "Chunk",
    "DimSlice",
    "RankOf",
    "Ranks",
    "Shape",
    "divide",
    "equal_part",
    "expert_part",
    "group_part",
    "key_part",
    "local_ranges",
    "shared_part",
    "vocabulary_part",
]

Shape = tuple[int, ...]
MIN_OWN_BUCKET_VALUES = 1 << 18
"""For each rank: a message of a smaller matrix alone would be mostly latency."""
MAX_ROUND_VALUES = 1 << 26
"""Values of whole matrices that Muon gathers on a rank in a round; a larger matrix has a round to itself."""
_VOCABULARY_UNIT = 64
"""A large vocabulary is sharded in multiples of this many rows, which keeps matmuls fast."""


class Ranks(Protocol):
    """A rank and a group size: a ``Group``, or a ``RankOf``."""

    @property
    def rank(self) -> int:
        """Rank within the group."""

    @property
    def size(self) -> int:
        """Number of ranks."""


@dataclass(frozen=True)
class RankOf:
    """A rank and a group size, without any processes."""

    size: int
    rank: int = 0


def divide(size: int, parts: int, index: int) -> tuple[int, int]:
    """Start and end of one of ``parts`` nearly equal slices of a range; the first ones take the remainder.

    >>> [divide(10, 4, index) for index in range(4)]
    [(0, 3), (3, 6), (6, 8), (8, 10)]
    """
    base, remainder = divmod(size, parts)
    start = index * base + min(index, remainder)
    return start, start + base + (index < remainder)


@dataclass(frozen=True, kw_only=True)
class Chunk:
    """Consecutive layers of a model, possibly with the embedding or the output layer."""

    first_layer: int
    """First layer, numbered in the whole model."""
    end_layer: int
    """Layer after the last."""
    has_embedding: bool
    """It begins with token ids."""
    has_head: bool
    """It ends with the last norm and the output layer."""

    @classmethod
    def whole(cls, num_layers: int) -> "Chunk":
        """The whole model."""
        return cls(first_layer=0, end_layer=num_layers, has_embedding=True, has_head=True)


@dataclass(frozen=True, kw_only=True)
class DimSlice:
    """A rank's slice of one dim of a parameter."""

    size: int
    """Size of the whole dim."""
    start: int
    end: int
    """Exclusive."""
    sums: tuple[str, ...] = ()
    """As in ``Placement``."""
    is_owner: bool = True
    """As in ``Placement``."""

    @property
    def length(self) -> int:
        """Length of the slice."""
        return self.end - self.start


def equal_part(number: int, group: Ranks, *, unit: int = 1, what: str) -> DimSlice:
    """A rank's equal share of ``number`` items, such as heads or channels, each ``unit`` indices wide.

    Raises:
        ConfigError: the group size does not divide ``number``; the message calls the items ``what``.
    """
    each, rest = divmod(number, group.size)
    if rest:
        raise ConfigError(
            f"{what} cannot be divided among the tensor parallel ranks",
            where=what,
            expected=f"a multiple of tp={group.size}",
            got=str(number),
            fix="choose a tp that divides it",
        )
    start = group.rank * each * unit
    return DimSlice(size=number * unit, start=start, end=start + each * unit)


def key_part(num_kv_heads: int, head_dim: int, group: Ranks) -> DimSlice:
    """A rank's ``shared_part`` of the key or value heads: exactly those that its query heads use."""
    return shared_part(num_kv_heads, group, unit=head_dim, what="num_kv_heads", sums="kv")


def group_part(num_groups: int, state_size: int, group: Ranks) -> DimSlice:
    """A rank's ``shared_part`` of Mamba's head groups."""
    return shared_part(num_groups, group, unit=state_size, what="num_groups of Mamba", sums="mamba")


def shared_part(number: int, group: Ranks, *, unit: int, what: str, sums: str) -> DimSlice:
    """Like ``equal_part``, but items are replicated if there are fewer items than ranks.

    ``sums`` names the group of ``with_sharing`` over which the gradient of a replicated item is summed.

    Raises:
        ConfigError: neither of ``number`` and the group size divides the other.
    """
    if number >= group.size or group.size % number:
        return equal_part(number, group, unit=unit, what=what)
    index, replica = divmod(group.rank, group.size // number)
    start = index * unit
    return DimSlice(size=number * unit, start=start, end=start + unit, sums=(sums,), is_owner=replica == 0)


def vocabulary_part(vocab_size: int, group: Ranks) -> DimSlice:
    """A rank's rows of the vocabulary: as even as whole units of rows allow, without padding.

    Raises:
        ConfigError: there are fewer rows than ranks.
    """
    if vocab_size < group.size:
        raise ConfigError(
            "the vocabulary is too small for the tensor parallel ranks",
            where="vocab_size",
            expected=f"at least tp={group.size}",
            got=str(vocab_size),
            fix="use fewer tensor parallel ranks",
        )
    unit = _VOCABULARY_UNIT if vocab_size >= _VOCABULARY_UNIT * group.size else 1
    start, end = divide(-(-vocab_size // unit), group.size, group.rank)
    return DimSlice(size=vocab_size, start=start * unit, end=min(end * unit, vocab_size))


def expert_part(num_experts: int, group: Ranks) -> DimSlice:
    """A rank's equal share of the experts; raises ConfigError if the group size does not divide them."""
    each, rest = divmod(num_experts, group.size)
    if rest:
        raise ConfigError(
            "experts cannot be divided among the expert parallel ranks",
            where="num_experts",
            expected=f"a multiple of ep={group.size}",
            got=str(num_experts),
            fix="choose an ep that divides it",
        )
    return DimSlice(size=num_experts, start=group.rank * each, end=(group.rank + 1) * each)


def local_ranges(seq_len: int, size: int, rank: int, order: str) -> list[tuple[int, int]]:
    """Positions of a sequence that a rank holds, as ranges in ascending order.

    Args:
        seq_len: positions of the whole sequence.
        size: ranks that share it, c.
        rank: one of them.
        order: ``zigzag`` or ``contiguous``.

    Raises:
        ConfigError: the sequence cannot be divided into equal chunks.

    >>> local_ranges(16, 2, 0, "zigzag"), local_ranges(16, 2, 1, "zigzag")
    ([(0, 4), (12, 16)], [(4, 8), (8, 12)])
    >>> local_ranges(16, 2, 1, "contiguous")
    [(8, 16)]
    """
    assert order in ("zigzag", "contiguous"), order
    chunks = [rank, 2 * size - 1 - rank] if order == "zigzag" and size > 1 else [rank]
    length, rest = divmod(seq_len, size * len(chunks))
    if rest:
        raise ConfigError(
            "a sequence has no equal chunks for every context parallel rank",
            where=f"context parallelism, cp={size}, {order}",
            expected=f"a multiple of {size * len(chunks)}",
            got=f"{seq_len} positions",
            fix="change seq_len or cp, or use context_order contiguous",
        )
    return [(chunk * length, (chunk + 1) * length) for chunk in chunks]


def has_own_bucket(shape: Shape, num_ranks: int) -> bool:
    """Return whether a parameter that some GPUs shard is a large matrix, of which each has as many rows."""
    is_large = len(shape) == 2 and shape[0] * shape[1] >= MIN_OWN_BUCKET_VALUES * num_ranks
    return is_large and shape[0] % num_ranks == 0
