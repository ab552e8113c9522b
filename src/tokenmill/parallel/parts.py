"""Sharding arithmetic: compute which slice of a model or a sequence a rank holds.

Both the models and the planning code use these functions, so this module does not import torch.
"""

from dataclasses import dataclass
from typing import Protocol

from tokenmill.errors import ConfigError

Shape = tuple[int, ...]
MIN_OWN_BUCKET_VALUES = 1 << 18
"""Minimum elements per rank for a matrix to get its own bucket. Smaller messages are mostly latency."""
MAX_ROUND_VALUES = 1 << 26
"""Maximum elements of whole matrices that Muon gathers on a rank in one round.

A larger matrix gets a round to itself.
"""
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
    """Return (start, end) of slice ``index`` when ``size`` items are split into ``parts`` slices.

    The slices are nearly equal, and the first ones take the remainder.

    >>> [divide(10, 4, index) for index in range(4)]
    [(0, 3), (3, 6), (6, 8), (8, 10)]
    """
    base, remainder = divmod(size, parts)
    start = index * base + min(index, remainder)
    length = base + 1 if index < remainder else base
    return start, start + length


@dataclass(frozen=True, kw_only=True)
class Chunk:
    """Consecutive layers of a model, possibly with the embedding or the output layer."""

    first_layer: int
    """First layer, numbered in the whole model."""
    end_layer: int
    """Index of the layer after the chunk's last layer."""
    has_embedding: bool
    """Whether the chunk starts with the embedding, and so takes token ids."""
    has_head: bool
    """Whether the chunk ends with the final norm and the output layer."""

    @classmethod
    def whole(cls, num_layers: int) -> "Chunk":
        """Return the chunk that is the whole model."""
        return cls(first_layer=0, end_layer=num_layers, has_embedding=True, has_head=True)


@dataclass(frozen=True, kw_only=True)
class DimSlice:
    """A rank's slice of one dim of a parameter."""

    size: int
    """Size of the whole dim."""
    start: int
    end: int
    """The index after the last index of the slice."""
    sums: tuple[str, ...] = ()
    """Names of the groups over which the slice's gradient must be summed, as in ``Placement``."""
    is_owner: bool = True
    """Whether this rank counts and saves the slice if several ranks hold it, as in ``Placement``."""

    @property
    def length(self) -> int:
        """Length of the slice."""
        return self.end - self.start


def equal_part(number: int, group: Ranks, *, unit: int = 1, what: str) -> DimSlice:
    """Return a rank's equal share of ``number`` items, such as heads, that are each ``unit`` indices wide.

    Raises:
        ConfigError: the group size does not divide ``number``. The message calls the items ``what``.
    """
    per_rank, remainder = divmod(number, group.size)
    if remainder:
        raise ConfigError(
            f"{what} cannot be divided among the tensor parallel ranks",
            where=what,
            expected=f"a multiple of tp={group.size}",
            got=str(number),
            fix="choose a tp that divides it",
        )
    start = group.rank * per_rank * unit
    return DimSlice(size=number * unit, start=start, end=start + per_rank * unit)


def key_part(num_kv_heads: int, head_dim: int, group: Ranks) -> DimSlice:
    """Return a rank's slice of the key or value heads, which are exactly those that its query heads use."""
    return shared_part(num_kv_heads, group, unit=head_dim, what="num_kv_heads", sums="kv")


def group_part(num_groups: int, state_size: int, group: Ranks) -> DimSlice:
    """Return a rank's slice of Mamba's head groups, which are replicated if there are fewer than ranks."""
    return shared_part(num_groups, group, unit=state_size, what="num_groups of Mamba", sums="mamba")


def shared_part(number: int, group: Ranks, *, unit: int, what: str, sums: str) -> DimSlice:
    """Return a rank's equal share of ``number`` items, replicating them if there are fewer than ranks.

    Each item is ``unit`` indices wide, as in ``equal_part``. ``sums`` names the process group over which the
    gradient of a replicated item is summed.

    Raises:
        ConfigError: neither of ``number`` and the group size divides the other.
    """
    if number >= group.size or group.size % number:
        return equal_part(number, group, unit=unit, what=what)
    index, replica = divmod(group.rank, group.size // number)
    start = index * unit
    return DimSlice(size=number * unit, start=start, end=start + unit, sums=(sums,), is_owner=replica == 0)


def vocabulary_part(vocab_size: int, group: Ranks) -> DimSlice:
    """Return a rank's rows of the vocabulary, without padding.

    The rows are divided as evenly as possible, for a large vocabulary in blocks of 64.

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
    num_blocks = -(-vocab_size // unit)
    start, end = divide(num_blocks, group.size, group.rank)
    return DimSlice(size=vocab_size, start=start * unit, end=min(end * unit, vocab_size))


def expert_part(num_experts: int, group: Ranks) -> DimSlice:
    """Return a rank's equal share of the experts. Raises ConfigError if they cannot be divided equally."""
    per_rank, remainder = divmod(num_experts, group.size)
    if remainder:
        raise ConfigError(
            "experts cannot be divided among the expert parallel ranks",
            where="num_experts",
            expected=f"a multiple of ep={group.size}",
            got=str(num_experts),
            fix="choose an ep that divides it",
        )
    return DimSlice(size=num_experts, start=group.rank * per_rank, end=(group.rank + 1) * per_rank)


def local_ranges(seq_len: int, size: int, rank: int, order: str) -> list[tuple[int, int]]:
    """Return the positions that a context-parallel rank holds, as (start, end) in ascending order.

    Args:
        seq_len: the length of the whole sequence.
        size: the number of ranks that share the sequence.
        rank: this rank's index among them.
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
    length, remainder = divmod(seq_len, size * len(chunks))
    if remainder:
        raise ConfigError(
            "the sequence cannot be split into equal chunks for the context parallel ranks",
            where=f"context parallelism, cp={size}, {order}",
            expected=f"a multiple of {size * len(chunks)}",
            got=f"{seq_len} positions",
            fix="change seq_len or cp, or use context_order contiguous",
        )
    return [(chunk * length, (chunk + 1) * length) for chunk in chunks]


def has_own_bucket(shape: Shape, num_ranks: int) -> bool:
    """Return whether a parameter is a large matrix whose rows divide equally among ``num_ranks`` ranks.

    Such a matrix gets its own gradient bucket on a GPU.
    """
    is_large = len(shape) == 2 and shape[0] * shape[1] >= MIN_OWN_BUCKET_VALUES * num_ranks
    return is_large and shape[0] % num_ranks == 0


def shrink_count(count: int) -> int:
    """Return the product of a count's distinct prime factors, to which a smoke test shrinks it.

    If one count divides another, it still does after both were shrunk.

    >>> [shrink_count(count) for count in (1, 8, 12, 9)]
    [1, 2, 6, 3]
    """
    product = 1
    for factor in range(2, count + 1):
        if count % factor == 0:
            product *= factor
        while count % factor == 0:
            count //= factor
    return product
