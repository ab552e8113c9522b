"""Exact bytes of the model states that a rank holds between steps.

parameters   elements · bytes of the dtype; a few are kept in float32 (``exact``)
gradients    at least float32, in buckets [part][row]; with ZeRO-1 also the rank's reduced shard
optimizer    its state in at least float32 (two moments for AdamW), and master weights for narrower
             dtypes; with ZeRO-1 only for the rank's rows

With sharded gradients (ZeRO-2) a rank has only its rows of them, and with sharded parameters (ZeRO-3) of
those too. The passes then hold a few units whole: see ``unit_bytes``.
"""

import functools
import math
from collections import Counter
from dataclasses import dataclass

from tokenmill.models.dtypes import Dtype, bytes_of, exact_bytes
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.models.parameter_shapes import ParameterShard, block_pieces, end_pieces, is_hidden_matrix
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import MAX_ROUND_VALUES, Chunk, RankOf, Shape, divide, has_own_bucket
from tokenmill.training.optimization.entry import OptimizerEntry, is_expert_stack
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.parallel_config import ShardingKind

__all__ = ["ModelStates", "UnitBytes"]

_MUON_COPIES = 5
"""Tensors of a round's size that Muon may hold at once: the gathered matrices, and of one of them the old and
the new iterate, its Gram matrix and the polynomial of that."""
_EXCHANGE_COPIES = 4
"""The same for a class that needs whole parameters: weights, gradients, and what is sent and received."""
_STEP_COPIES = 2
"""Temporaries of a parameter's size in the step of a class; torch's Adam has two."""


@dataclass(frozen=True, kw_only=True)
class ModelStates:
    """Bytes that a rank holds between steps."""

    parameters: int
    gradients: int
    """Buckets and their reduced shards."""
    optimizer: int
    """The optimizer's moments and the master weights."""

    @property
    def total(self) -> int:
        """Sum of the three."""
        return self.parameters + self.gradients + self.optimizer

    def __add__(self, other: "ModelStates") -> "ModelStates":
        return ModelStates(**{name: size + getattr(other, name) for name, size in vars(self).items()})

    def __rmul__(self, count: int) -> "ModelStates":
        return ModelStates(**{name: count * size for name, size in vars(self).items()})


@dataclass(frozen=True, kw_only=True)
class StateOptions:
    """The options of a training that decide the size of its model states."""

    dtype: Dtype
    sharding: ShardingKind
    group_size: int = 0
    """Ranks that shard a state; 0: all data parallel ones."""
    data_rank: int = 0
    """The rank whose shard is counted; the first has the largest."""
    optimizer: OptimizerEntry | str = "adamw"
    """Its entry in the table of optimizers, or its kind."""


def chunk_states(
    config: TransformerConfig, chunk: Chunk, mesh: Mesh, dtype: Dtype, *, shard: bool, data_rank: int = 0
) -> ModelStates:
    """Return a chunk's model states with AdamW, as ``count_states`` does.

    With ``shard`` (ZeRO-1), ``data_rank`` selects the optimizer shard; the first is the largest.

    Raises:
        ConfigError: heads, channels, groups, experts or vocabulary cannot be sharded this way.
    """
    sharding: ShardingKind = "optimizer" if shard else "none"
    return sharded_states(config, chunk, mesh, dtype, sharding=sharding, data_rank=data_rank)


def sharded_states(
    config: TransformerConfig,
    chunk: Chunk,
    mesh: Mesh,
    dtype: Dtype,
    *,
    sharding: ShardingKind,
    group_size: int = 0,
    data_rank: int = 0,
) -> ModelStates:
    """Return ``chunk_states`` for any sharding; the arguments are as in ``StateOptions``."""
    options = StateOptions(dtype=dtype, sharding=sharding, group_size=group_size, data_rank=data_rank)
    return count_states(config, chunk, mesh, options)


@functools.lru_cache(maxsize=4096)  # a search of layouts asks again for every schedule and microbatch size
def count_states(config: TransformerConfig, chunk: Chunk, mesh: Mesh, options: StateOptions) -> ModelStates:
    """Return a chunk's model states on the first tensor parallel rank, whose vocabulary shard is largest.

    Raises:
        ConfigError: heads, channels, groups, experts or vocabulary cannot be sharded this way.
    """
    ranks = _shard_ranks(mesh, options)
    ends = tuple(end_pieces(config, tp=mesh.tp, has_embedding=chunk.has_embedding, has_head=chunk.has_head))
    total = _count_pieces(ends, options, ranks)
    if config.is_whole and chunk.has_embedding:
        kept = load_with_torch("whole.trace").list_shapes(config).num_kept * bytes_of(options.dtype)
        total += ModelStates(parameters=kept, gradients=0, optimizer=0)
    for pieces, count in _blocks(config, chunk, mesh):
        total += count * _count_pieces(pieces, options, ranks)
    return total


def count_expert_states(
    config: TransformerConfig, chunk: Chunk, mesh: Mesh, options: StateOptions
) -> ModelStates:
    """Return the part of ``count_states`` that belongs to experts."""
    total = ModelStates(parameters=0, gradients=0, optimizer=0)
    for pieces, count in _blocks(config, chunk, mesh):
        experts = tuple(piece for piece in pieces if piece.is_expert)
        total += count * _count_pieces(experts, options, _shard_ranks(mesh, options))
    return total


def _shard_ranks(mesh: Mesh, options: StateOptions) -> tuple[RankOf, RankOf]:
    """Return a rank's place in the sharding group of non-experts, then in that of experts."""
    size = 1 if options.sharding == "none" else options.group_size or mesh.dp * mesh.cp
    expert_size = size // math.gcd(size, mesh.ep)
    rank = options.data_rank
    return RankOf(size, rank % size), RankOf(expert_size, rank // mesh.ep % expert_size)


def muon_update_bytes(config: TransformerConfig, chunk: Chunk, mesh: Mesh, dtype: Dtype) -> int:
    """Return an upper bound of the temporaries with which Muon orthogonalises the matrices of a chunk."""
    matrices = [
        (piece, count)
        for pieces, count in _blocks(config, chunk, mesh)
        for piece in pieces
        if is_hidden_matrix(piece.name, piece.shape)
    ]
    # Muon gathers each matrix over the tensor parallel ranks, and cuts a stack of experts to a round's size.
    largest = mesh.tp * max((math.prod(piece.shape[-2:]) for piece, _ in matrices), default=0)
    total = mesh.tp * sum(count * piece.size for piece, count in matrices)
    return _MUON_COPIES * bytes_of(dtype) * min(total, max(largest, MAX_ROUND_VALUES))


def class_update_bytes(
    config: TransformerConfig, chunk: Chunk, mesh: Mesh, options: StateOptions, entry: OptimizerEntry
) -> int:
    """Return about the bytes of the temporaries with which a ``torch.optim`` class updates a chunk."""
    ends = end_pieces(config, tp=mesh.tp, has_embedding=chunk.has_embedding, has_head=chunk.has_head)
    pieces = [
        (piece, count)
        for pieces, count in ((tuple(ends), 1), *_blocks(config, chunk, mesh))
        for piece in pieces
        if entry.updates(piece.name, piece.shape)
    ]
    exact = exact_bytes(options.dtype)
    parts = 1 if options.sharding == "none" else options.group_size or mesh.dp * mesh.cp
    if not entry.needs_whole:
        return _STEP_COPIES * exact * max((piece.size for piece, _ in pieces), default=0) // parts
    sizes = (
        math.prod(piece.shape[-2:]) if is_expert_stack(piece.name, piece.shape) else piece.size
        for piece, _ in pieces
    )
    largest = mesh.tp * max(sizes, default=0)
    share = sum(count * piece.size for piece, count in pieces) // parts
    in_round = max(largest, min(share, MAX_ROUND_VALUES))
    # Parameters are not divided, so a rank has more than its share of the state if one is larger than that.
    excess = entry.max_moments * max(0, largest - share)
    return exact * (_EXCHANGE_COPIES * in_round + _STEP_COPIES * largest + excess)


@dataclass(frozen=True, kw_only=True)
class UnitBytes:
    """Bytes of gathered parameters and of gradients that are not yet reduced, at each stage of the passes."""

    forward: int = 0
    """In a block's forward pass."""
    loss: int = 0
    """In the loss and its backward pass."""
    blocks: int = 0
    """In a block's backward pass."""
    ends: int = 0
    """While the gradient of the embedding or the output layer is reduced."""


def unit_bytes(
    config: TransformerConfig,
    chunk: Chunk,
    mesh: Mesh,
    dtype: Dtype,
    *,
    sharding: ShardingKind,
    learns: bool = True,
    num_gpus: int = 0,
) -> UnitBytes:
    """Return the bytes that sharding adds to a chunk's passes; without ``learns`` it is frozen.

    ``num_gpus`` is the size of a sharding group of GPUs, on which a matrix with a bucket of its own needs no
    copy, and has its gradient in float32 from the start.
    """
    if sharding in ("none", "optimizer"):
        return UnitBytes()
    block = max(sum(piece.size for piece in pieces) for pieces, _ in _blocks(config, chunk, mesh))
    table = -(-config.vocab_size // mesh.tp) * config.hidden_size
    embedding = table if chunk.has_embedding else 0
    head = table if chunk.has_head else 0
    gathered = bytes_of(dtype) if sharding == "parameters" else 0
    found = bytes_of(dtype) if learns else 0
    sent = exact_bytes(dtype) if learns else 0
    last_block = gathered * block if chunk.has_head else 0
    direct = max(
        sum(piece.size for piece in pieces if num_gpus and has_own_bucket(piece.shape, num_gpus))
        for pieces, _ in _blocks(config, chunk, mesh)
    )
    if config.is_whole:  # all that is outside its blocks stays gathered, and waits with its gradients
        ends = sum(
            each.size for each in end_pieces(config, tp=1, has_embedding=True, has_head=chunk.has_head)
        )
        waiting = gathered * ends + found * (ends - embedding - head) + sent * head
        return UnitBytes(
            forward=gathered * (ends + 2 * block),
            loss=gathered * (ends + block),
            blocks=waiting + (2 * gathered + found + sent) * block + (sent - found) * direct,
            ends=waiting + (found + sent) * embedding,
        )
    is_table_direct = num_gpus and has_own_bucket((table // config.hidden_size, config.hidden_size), num_gpus)
    # Any other unit is copied out of the buffer that it arrives in.
    with_table = max(embedding, head) * (1 if is_table_direct else 2)
    return UnitBytes(
        forward=gathered * max(2 * block, with_table) + last_block,
        loss=gathered * (block + head),
        # the gradients of the unit before are in flight, of the output layer for the last block
        blocks=(2 * gathered + found) * block + (sent - found) * direct + sent * max(block, head),
        ends=(found + sent) * max(embedding, head) + last_block,
    )


def _blocks(
    config: TransformerConfig, chunk: Chunk, mesh: Mesh
) -> list[tuple[tuple[ParameterShard, ...], int]]:
    """Return the parameters of each kind of block in a chunk, and the number of such blocks."""
    grid = Mesh(dp=mesh.ep, tp=mesh.tp, ep=mesh.ep)  # the axes that decide what a rank holds of a layer
    kinds = Counter(config.block_kind(layer) for layer in range(chunk.first_layer, chunk.end_layer))
    return [(_block_pieces(config, grid, kind), count) for kind, count in kinds.items()]


@functools.lru_cache(maxsize=4096)
def _block_pieces(config: TransformerConfig, mesh: Mesh, kind: tuple[int, ...]) -> tuple[ParameterShard, ...]:
    """Return the parameters of a block of one ``block_kind``; all such blocks are identical."""
    first = next(layer for layer in range(config.num_layers) if config.block_kind(layer) == kind)
    return tuple(block_pieces(config, first, tp=mesh.tp, ep=mesh.ep))


@functools.lru_cache(maxsize=4096)
def _count_pieces(
    pieces: tuple[ParameterShard, ...], options: StateOptions, ranks: tuple[RankOf, RankOf]
) -> ModelStates:
    """Return the model states of parameters; ``ranks`` is for non-experts, then for experts.

    An output layer that is tied to a local embedding shares its memory, unless parameters are sharded.
    """
    short = bytes_of(options.dtype)
    exact = exact_bytes(options.dtype)
    sharding = options.sharding
    has_embedding = any(piece.name == "embed.weight" for piece in pieces)
    parameters = gradients = optimizer = 0
    for piece in pieces:
        size = exact if piece.is_exact else short
        parts = ranks[piece.is_expert].size
        local, largest = _rows(piece.shape, parts, ranks[piece.is_expert].rank)
        # ZeRO-1 keeps the gradients of all shards, and beside them the reduced one of its own
        num_shards = parts + 1 if sharding == "optimizer" and parts > 1 else 1
        gradients += largest * exact * num_shards
        if has_embedding and piece.is_tied and sharding != "parameters":
            continue
        parameters += (largest if sharding == "parameters" else piece.size) * size
        state = entry_of(options.optimizer).state_values(piece.name, piece.shape)
        num_masters = 1 if size < exact else 0
        optimizer += exact * (state * local // piece.size + local * num_masters)
    return ModelStates(parameters=parameters, gradients=gradients, optimizer=optimizer)


def _rows(shape: Shape, parts: int, rank: int) -> tuple[int, int]:
    """Return the element counts of a rank's shard and of the largest shard."""
    dim = next((index for index, size in enumerate(shape) if size >= parts), 0)
    per_row = math.prod(shape) // shape[dim]
    start, end = divide(shape[dim], parts, min(rank, parts - 1))
    return (end - start) * per_row, -(-shape[dim] // parts) * per_row
