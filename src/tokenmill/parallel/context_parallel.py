"""Context parallelism: ranks hold slices of the same sequences, and keys and values circulate in a ring.

    contiguous, 4 ranks     0 0 1 1 2 2 3 3     early tokens attend to few keys: rank 3 works most
    zigzag, 4 ranks         0 1 2 3 3 2 1 0     rank r has chunks r and 2c - 1 - r: equal work

    turn 0   rank r attends to its own keys                       ring: keys of r to r + 1
    turn i   rank r attends to keys of r - i, merges the parts    ring: keys of r - i to r + 1
    backward the same turns; key gradients travel with the keys, and one extra hop returns them to their owner

Keys are sent before each turn's computation, so that the two overlap. A turn in which every key comes after
every query is skipped.

Papers: Ring Attention (arXiv:2310.01889), section 3; merging: FlashAttention-2 (arXiv:2307.08691), 3.1;
zigzag order: Llama 3 (arXiv:2407.21783), section 3.3.2.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

import torch
from torch import Tensor

from tokenmill.parallel.collectives import Group, PendingCollective, start_exchange
from tokenmill.parallel.parts import local_ranges

__all__ = [
    "BackwardKernel",
    "ForwardKernel",
    "Kernels",
    "KeySpans",
    "Pair",
    "join_parts",
    "local_positions",
    "ring_attention",
    "take_local",
]

Pair = tuple[Tensor, Tensor]


class KeySpans(Protocol):
    """The contiguous key range that each query attends to: a named tuple of two [B, S] int32 tensors."""

    @property
    def first(self) -> Tensor:
        """The first key of each query."""

    @property
    def end(self) -> Tensor:
        """The key after its last one."""

    def _replace(self, *, first: Tensor, end: Tensor) -> Self: ...


class ForwardKernel(Protocol):
    """Attention over a block of keys, with the log-sum-exp of its scores."""

    def __call__(
        self, query: Tensor, key: Tensor, value: Tensor, *, causal: bool = False, mask: Any = None
    ) -> Pair:
        """Return out [B, H, S, D] and lse [B, H, S]; zeros and -∞ where a query attends to nothing."""


class BackwardKernel(Protocol):
    """Gradients of attention over a block of keys, given out and lse over all keys."""

    def __call__(
        self,
        grad_out: Tensor,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        result: Pair,
        *,
        causal: bool = False,
        mask: Any = None,
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Return the gradients of query, key and value, in at least float32."""


@dataclass(frozen=True, kw_only=True)
class Kernels:
    """The attention kernels that the ring calls."""

    forward: ForwardKernel
    backward: BackwardKernel
    sinks: Tensor | None = None
    """[H], for each head the score of one more key, whose value is zero, that all queries attend to."""
    sinks_gradient: Callable[[Tensor, Pair, Tensor], Tensor] | None = None
    """Gradient of the sinks, from the output gradient, (out, lse) over all keys, and the sinks."""


def local_positions(seq_len: int, group: Group, order: str) -> Tensor:
    """Global positions of this rank's tokens, for rotary embeddings: [S / c] int64, ascending.

    See ``parts.local_ranges`` for ``order`` and the errors.
    """
    return _positions(seq_len, group.size, group.rank, order, group.device)


def take_local(whole: Tensor, group: Group, order: str, *, dim: int = 1) -> Tensor:
    """This rank's slice along ``dim`` of a per-position tensor, such as ids, labels or spans.

    Shift labels first: the label of a slice's last token is on another rank. See ``parts.local_ranges`` for
    ``order`` and the errors.
    """
    ranges = local_ranges(whole.shape[dim], group.size, group.rank, order)
    return torch.cat([whole.narrow(dim, start, end - start) for start, end in ranges], dim=dim)


def join_parts(parts: Sequence[Tensor], order: str, *, dim: int = 1) -> Tensor:
    """The whole sequences from the parts of all ranks, in order of rank: undoes ``take_local``."""
    size, length = len(parts), parts[0].shape[dim]
    positions = [_positions(size * length, size, rank, order, parts[0].device) for rank in range(size)]
    return torch.cat(list(parts), dim=dim).index_select(dim, torch.cat(positions).argsort())


def ring_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    group: Group,
    kernels: Kernels,
    *,
    order: str = "zigzag",
    spans: KeySpans | None = None,
) -> Tensor:
    """Causal attention over sequences that are sharded over the ranks of a group.

    Over two sets of keys: lse = log(e^lse₁ + e^lse₂), out = out₁ e^(lse₁ - lse) + out₂ e^(lse₂ - lse),
    in at least float32.

    Args:
        query: [B, H, S, D], this rank's S positions; rotated by their global positions.
        key: [B, KVH, S, D] of the same positions.
        value: [B, KVH, S, D].
        group: ranks that share the sequences.
        kernels: attention over a block of keys.
        order: how the sequences are divided, ``zigzag`` or ``contiguous``.
        spans: keys that each of this rank's queries attends to, in global positions, for documents and
            windows: it must attend to itself and to nothing after it; None: to all before it.

    Returns:
        [B, H, S, D] in the dtype of the query.

    Raises:
        ConfigError: the rank's positions are not two equal chunks, in zigzag order.
        GangError: a rank is lost.
    """
    local_ranges(query.shape[2] * group.size, group.size, group.rank, order)
    ring = _Ring(group, kernels, order, query.shape[2], spans)
    result: Tensor = _RingAttention.apply(query, key, value, kernels.sinks, ring)  # type: ignore[no-untyped-call]  # torch's
    return result


class _Tile(NamedTuple):
    """The queries and keys of one turn."""

    queries: slice
    keys: slice
    options: dict[str, Any]


@dataclass(frozen=True)
class _Ring:
    """One rank's view of the ring."""

    group: Group
    kernels: Kernels
    order: str
    length: int
    spans: KeySpans | None

    def tile(self, turn: int) -> _Tile | None:
        """The queries and keys of a turn; None if every key comes after every query."""
        rank, source = self.group.rank, (self.group.rank - turn) % self.group.size
        everything, half = slice(0, self.length), self.length // 2
        if source == rank:
            return self._make_tile(everything, everything, source)
        if self.order == "contiguous":
            return self._make_tile(everything, everything, source) if source < rank else None
        if source < rank:  # its second chunk comes after both of ours
            return self._make_tile(everything, slice(0, half), source)
        # our first chunk comes before both of its chunks
        return self._make_tile(slice(half, self.length), everything, source)

    def _make_tile(self, queries: slice, keys: slice, source: int) -> _Tile:
        if self.spans is None:
            return _Tile(queries, keys, {"causal": source == self.group.rank})
        size = self.group.size
        positions = _positions(self.length * size, size, source, self.order, self.group.device)[keys]
        first, end = (
            torch.searchsorted(positions, bound[:, queries].contiguous().long()).int()
            for bound in (self.spans.first, self.spans.end)
        )
        return _Tile(queries, keys, {"mask": self.spans._replace(first=first, end=end)})

    def exchange(self, sent: Sequence[Tensor]) -> "_Exchange":
        """Start to send tensors to the next rank and to receive those of the previous one."""
        size, rank = self.group.size, self.group.rank
        received = [torch.empty_like(tensor) for tensor in sent]
        to, source = (rank + 1) % size, (rank - 1) % size
        return _Exchange(sent, received, start_exchange(sent, received, self.group, to=to, source=source))

    def turns(self, key: Tensor, value: Tensor) -> Iterator[tuple[int, list[Tensor]]]:
        """Yield each turn with its keys and values, while the next ones are in flight."""
        current = [key.contiguous(), value.contiguous()]
        for turn in range(self.group.size):
            incoming = None if turn == self.group.size - 1 else self.exchange(current)
            yield turn, current
            if incoming is not None:
                current = incoming.wait()


@dataclass(frozen=True)
class _Exchange:
    """Tensors in flight in both directions."""

    sent: Sequence[Tensor]
    """Kept alive until the send completes."""
    received: list[Tensor]
    pending: PendingCollective

    def wait(self) -> list[Tensor]:
        self.pending.wait()
        return self.received


class _RingAttention(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, query: Tensor, key: Tensor, value: Tensor, sinks: Tensor | None, ring: _Ring
    ) -> Tensor:
        exact = torch.promote_types(query.dtype, torch.float32)
        out = torch.zeros(query.shape, dtype=exact, device=query.device)
        lse = torch.full(query.shape[:3], float("-inf"), dtype=exact, device=query.device)
        if sinks is not None:
            lse.copy_(sinks[:, None])
        for turn, (keys, values) in ring.turns(key, value):
            tile = ring.tile(turn)
            if tile is not None:
                part = ring.kernels.forward(
                    query[:, :, tile.queries], keys[:, :, tile.keys], values[:, :, tile.keys], **tile.options
                )
                _merge((out[:, :, tile.queries], lse[:, :, tile.queries]), part)
        result = out.to(query.dtype)
        ctx.ring = ring
        ctx.save_for_backward(query, key, value, result, lse, sinks)
        return result

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, out, lse, sinks = ctx.saved_tensors
        ring: _Ring = ctx.ring
        exact = lse.dtype
        grad_query = torch.zeros(query.shape, dtype=exact, device=query.device)
        incoming: _Exchange | None = None
        for turn, (keys, values) in ring.turns(key, value):
            tile = ring.tile(turn)
            partials: tuple[Tensor, ...] = ()
            if tile is not None:
                queries = tile.queries
                partials = ring.kernels.backward(
                    gradients[0][:, :, queries],
                    query[:, :, queries],
                    keys[:, :, tile.keys],
                    values[:, :, tile.keys],
                    (out[:, :, queries], lse[:, :, queries]),
                    **tile.options,
                )
                grad_query[:, :, queries] += partials[0]
            if incoming is None:
                grad_kv = [each.new_zeros(each.shape, dtype=exact) for each in (keys, values)]
            else:
                grad_kv = incoming.wait()
            if tile is not None:
                for sums, partial in zip(grad_kv, partials[1:], strict=True):
                    sums[:, :, tile.keys] += partial
            incoming = ring.exchange(grad_kv)
        assert incoming is not None
        grad_key, grad_value = incoming.wait()
        grads = grad_query.to(query.dtype), grad_key.to(key.dtype), grad_value.to(value.dtype)
        grad_sinks = None
        if sinks is not None and ring.kernels.sinks_gradient is not None:
            grad_sinks = ring.kernels.sinks_gradient(gradients[0], (out, lse), sinks)
        return *grads, grad_sinks, None


def _merge(whole: Pair, part: Pair) -> None:
    """Add attention over further keys, in place."""
    out, lse = whole
    merged = torch.logaddexp(lse, part[1].to(lse.dtype))
    # The first turn is a rank's own: every query attends to itself, and nothing here is -∞ after it.
    shared = merged.masked_fill(merged.isneginf(), 0.0)
    out.mul_((lse - shared).exp_()[..., None])
    out.addcmul_((part[1].to(lse.dtype) - shared).exp_()[..., None], part[0].to(out.dtype))
    lse.copy_(merged)


def _positions(seq_len: int, size: int, rank: int, order: str, device: torch.device) -> Tensor:
    ranges = local_ranges(seq_len, size, rank, order)
    return torch.cat([torch.arange(start, end, device=device) for start, end in ranges])
