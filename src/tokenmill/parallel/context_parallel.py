"""Context parallelism: each rank holds a slice of every sequence, and keys and values circulate in a ring.

With c ranks, a sequence is split in one of two orders. The numbers show which rank holds each chunk:

    contiguous, 4 ranks     0 0 1 1 2 2 3 3     early tokens attend to few keys, so rank 3 works most
    zigzag, 4 ranks         0 1 2 3 3 2 1 0     rank r has chunks r and 2c - 1 - r, so the work is equal

Attention takes c *turns*. In turn i, rank r attends to the keys of rank r - i, merges the result into its
output, and passes those keys on to rank r + 1. The backward pass makes the same turns. The key gradients
travel with the keys, and one extra hop returns them to their owner.

Keys are sent before each turn's computation, so that the two overlap. A turn in which every key comes after
every query is skipped.

Papers: Ring Attention (arXiv:2310.01889), section 3; merging: FlashAttention-2 (arXiv:2307.08691), 3.1;
zigzag order: Llama 3 (arXiv:2407.21783), section 3.3.2.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor

from tokenmill.parallel.collectives import Group, PendingCollective, start_exchange
from tokenmill.parallel.parts import local_ranges
from tokenmill.parallel.ring_tiles import KeySpans, RingTiles, Tile, positions_of, span_tiles

Pair = tuple[Tensor, Tensor]
"""The result of attention over some keys: the output, and the log-sum-exp (lse) of the scores."""


class ForwardKernel(Protocol):
    """Attention over a block of keys, with the log-sum-exp of its scores."""

    def __call__(
        self, query: Tensor, key: Tensor, value: Tensor, *, causal: bool = False, mask: Any = None
    ) -> Pair:
        """Return out [B, H, S, D] and lse [B, H, S]. They are 0 and -∞ where a query attends to no key."""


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
    """Attention sinks [H]: for each head, the score of an extra key with value zero that all queries see."""
    sinks_gradient: Callable[[Tensor, Pair, Tensor], Tensor] | None = None
    """Computes the gradient of the sinks from the output gradient, (out, lse) over all keys, and the sinks.
    """
    merge: Callable[[Pair, Pair], None] | None = None
    """Merges (out, lse) over further keys into the running result, in place. None uses plain torch."""


def local_positions(seq_len: int, group: Group, order: str) -> Tensor:
    """Return the global positions of this rank's tokens for rotary embeddings: [S / c] int64, ascending.

    See ``parts.local_ranges`` for ``order`` and the errors.
    """
    return positions_of(seq_len, group.size, group.rank, order, group.device)


def take_local(whole: Tensor, group: Group, order: str, *, dim: int = 1) -> Tensor:
    """Return this rank's slice along ``dim`` of a per-position tensor, such as ids, labels or spans.

    Shift the labels before slicing, since the label of a slice's last token is on another rank. See
    ``parts.local_ranges`` for ``order`` and the errors.
    """
    ranges = local_ranges(whole.shape[dim], group.size, group.rank, order)
    return torch.cat([whole.narrow(dim, start, end - start) for start, end in ranges], dim=dim)


def join_parts(parts: Sequence[Tensor], order: str, *, dim: int = 1) -> Tensor:
    """Reassemble whole sequences from the slices of all ranks, in rank order. This undoes ``take_local``."""
    size = len(parts)
    length = parts[0].shape[dim]
    positions = [positions_of(size * length, size, rank, order, parts[0].device) for rank in range(size)]
    return torch.cat(list(parts), dim=dim).index_select(dim, torch.cat(positions).argsort())


def ring_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    group: Group,
    kernels: Kernels,
    *,
    order: str = "zigzag",
    spans: KeySpans | RingTiles | None = None,
) -> Tensor:
    """Compute causal attention over sequences that are sharded over the ranks of a group.

    The results over two sets of keys are merged in at least float32: lse = log(e^lse₁ + e^lse₂), and out =
    out₁ e^(lse₁ - lse) + out₂ e^(lse₂ - lse).

    Args:
        query: [B, H, S, D] at this rank's S positions, already rotated by their global positions.
        key: [B, KVH, S, D] at the same positions.
        value: [B, KVH, S, D].
        group: the ranks that share the sequences.
        kernels: attention over a block of keys.
        order: how the sequences are sharded, ``zigzag`` or ``contiguous``.
        spans: for document masks and sliding windows, the global positions of the keys that each local
            query attends to. A query must attend to itself and to nothing after it. None means plain
            causal attention. The tiles that ``ring_tiles`` makes from spans may be passed instead.

    Returns:
        [B, H, S, D] in the dtype of the query.

    Raises:
        ConfigError: in zigzag order, the rank's positions are not two equal chunks.
        GangError: a rank is lost.
    """
    # Called only to validate the length and the order.
    local_ranges(query.shape[2] * group.size, group.size, group.rank, order)
    tiles = spans if isinstance(spans, RingTiles) else span_tiles(query.shape[2], group, order, spans)
    ring = _Ring(group, kernels, tiles)
    result: Tensor = _RingAttention.apply(query, key, value, kernels.sinks, ring)  # type: ignore[no-untyped-call]  # torch's
    return result


@dataclass(frozen=True)
class _Ring:
    """One rank's view of the ring."""

    group: Group
    kernels: Kernels
    tiles: RingTiles

    def exchange(self, sent: Sequence[Tensor]) -> "_Exchange":
        """Start sending tensors to the next rank, and receiving those of the previous rank.

        The tensors must have the memory layout of ``_by_token``.
        """
        size = self.group.size
        rank = self.group.rank
        received = [torch.empty_like(tensor) for tensor in sent]
        to = (rank + 1) % size
        source = (rank - 1) % size
        # Transposed to [B, S, H, D], the tensors are contiguous, as the exchange requires.
        leaving = [tensor.transpose(1, 2) for tensor in sent]
        arriving = [tensor.transpose(1, 2) for tensor in received]
        return _Exchange(sent, received, start_exchange(leaving, arriving, self.group, to=to, source=source))

    def turns(self, key: Tensor, value: Tensor) -> Iterator[tuple[Sequence[Tile], list[Tensor]]]:
        """Yield the work of each ring step: its tiles of queries and keys, and the keys and values held then.

        The keys and values of the next step are in flight meanwhile.
        """
        current = [_by_token(key), _by_token(value)]
        for turn in range(self.group.size):
            incoming = None if turn == self.group.size - 1 else self.exchange(current)
            yield self.tiles.turns[turn], current
            if incoming is not None:
                current = incoming.wait()


@dataclass(frozen=True)
class _Exchange:
    """Tensors in flight in both directions."""

    sent: Sequence[Tensor]
    """The tensors being sent, which are kept alive until the send completes."""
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
        accumulation_dtype = torch.promote_types(query.dtype, torch.float32)
        out = _zeros_by_token(query, accumulation_dtype)
        lse = torch.full(query.shape[:3], float("-inf"), dtype=accumulation_dtype, device=query.device)
        if sinks is not None:  # a sink is a key with value zero, so it only sets the initial lse
            lse.copy_(sinks[:, None])
        merge = ring.kernels.merge or _merge
        for tiles, key_and_value in ring.turns(key, value):
            for tile in tiles:
                tile_key, tile_value = map(tile.of_keys, key_and_value)
                tile_result = ring.kernels.forward(
                    tile.of_queries(query), tile_key, tile_value, **tile.options
                )
                merge((tile.of_queries(out), tile.of_queries(lse)), tile_result)
        result = out.to(query.dtype)
        ctx.ring = ring
        ctx.save_for_backward(query, key, value, result, lse, sinks)
        return result

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, out, lse, sinks = ctx.saved_tensors
        ring: _Ring = ctx.ring
        grad_out = gradients[0]
        accumulation_dtype = lse.dtype
        grad_query = _zeros_by_token(query, accumulation_dtype)
        grad_exchange: _Exchange | None = None
        for tiles, key_and_value in ring.turns(key, value):
            # Compute the gradients of this turn's tiles, while those of the previous rank are in flight.
            tile_grads = []
            for tile in tiles:
                tile_grad_out, tile_query, tile_out, tile_lse = map(
                    tile.of_queries, (grad_out, query, out, lse)
                )
                tile_key, tile_value = map(tile.of_keys, key_and_value)
                tile_grad_query, tile_grad_key, tile_grad_value = ring.kernels.backward(
                    tile_grad_out, tile_query, tile_key, tile_value, (tile_out, tile_lse), **tile.options
                )
                tile.of_queries(grad_query).add_(tile_grad_query)
                tile_grads.append((tile, tile_grad_key, tile_grad_value))

            # Add them to what the earlier ranks have found for these keys and values, and pass the sums on.
            if grad_exchange:
                grad_key, grad_value = grad_exchange.wait()
            else:
                grad_key, grad_value = (
                    _zeros_by_token(tensor, accumulation_dtype) for tensor in key_and_value
                )
            for tile, tile_grad_key, tile_grad_value in tile_grads:
                tile.of_keys(grad_key).add_(tile_grad_key)
                tile.of_keys(grad_value).add_(tile_grad_value)
            grad_exchange = ring.exchange([grad_key, grad_value])

        # The last hop brings this rank the gradients of its own keys and values.
        assert grad_exchange is not None
        grad_key, grad_value = grad_exchange.wait()
        grads = grad_query.to(query.dtype), grad_key.to(key.dtype), grad_value.to(value.dtype)
        grad_sinks = None
        if sinks is not None and ring.kernels.sinks_gradient is not None:
            grad_sinks = ring.kernels.sinks_gradient(grad_out, (out, lse), sinks)
        return *grads, grad_sinks, None


def _by_token(tensor: Tensor) -> Tensor:
    """Return a [B, H, S, D] tensor that is stored as [B, S, H, D], as projections and kernels have it."""
    return tensor.transpose(1, 2).contiguous().transpose(1, 2)


def _zeros_by_token(like: Tensor, dtype: torch.dtype) -> Tensor:
    return like.new_zeros(like.transpose(1, 2).shape, dtype=dtype).transpose(1, 2)


def _merge(running: Pair, new: Pair) -> None:
    """Merge the attention (out, lse) over further keys into the ``running`` result, in place."""
    out, lse = running
    new_out, new_lse = new
    merged_lse = torch.logaddexp(lse, new_lse.to(lse.dtype))
    # Avoid -∞ minus -∞ for a query that has seen no key yet. This ends with the first turn, in which every
    # query attends to itself.
    safe_lse = merged_lse.masked_fill(merged_lse.isneginf(), 0.0)
    out.mul_((lse - safe_lse).exp_()[..., None])
    out.addcmul_((new_lse.to(lse.dtype) - safe_lse).exp_()[..., None], new_out.to(out.dtype))
    lse.copy_(merged_lse)
