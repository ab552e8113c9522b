"""Count exactly the bytes of the model states that a rank holds between steps.

The memory and speed estimates of pretraining and alignment use these counts. The *model states* are:

    parameters   in the training dtype, except for a few that are kept in float32 (``is_exact``)
    gradients    in at least float32, in buckets [part][row]; with ZeRO-1 also the rank's reduced shard
    optimizer    its state in at least float32 (two moments for AdamW), and master weights for narrower
                 dtypes; with ZeRO-1 only for the rank's rows

With ZeRO-2 a rank holds only its rows of the gradients, and with ZeRO-3 only its rows of the parameters too.
The forward and backward passes then hold a few *units* (a block, the embedding or the output layer) in full,
which ``unit_bytes`` counts. A *chunk* is the range of layers that a rank holds.
"""

import functools
import math
from collections import Counter
from dataclasses import dataclass

from tokenmill.models.dtypes import Dtype, bytes_of, exact_bytes
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.models.layers.sizes import ParameterShard
from tokenmill.models.parameter_shapes import block_pieces, end_pieces, is_hidden_matrix, mtp_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import MAX_ROUND_VALUES, Chunk, RankOf, Shape, divide, has_own_bucket
from tokenmill.training.optimization.entry import OptimizerEntry, is_expert_stack
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.parallel_config import ShardingKind

_MUON_COPIES = 5
"""The number of temporaries that Muon may hold at once, each the size of one round of matrices.

They are the gathered matrices and, for one of them, the old and new iterate, its Gram matrix and the
polynomial of that Gram matrix.
"""
_EXCHANGE_COPIES = 4
"""The number of temporaries that a ``torch.optim`` class needs for gathering whole parameters.

They are the weights, the gradients, and the send and receive buffers. Each has the size of the parameters
that are exchanged in one round.
"""
_STEP_COPIES = 2
"""The number of parameter-sized temporaries in the step of a ``torch.optim`` class. Adam has two."""


@dataclass(frozen=True, kw_only=True)
class ModelStates:
    """The bytes of parameters, gradients and optimizer state that a rank holds between steps."""

    parameters: int
    gradients: int
    """The bytes of the gradient buckets and of their reduced shards."""
    optimizer: int
    """The optimizer's moments and the master weights."""

    @property
    def total(self) -> int:
        """The bytes of parameters, gradients and optimizer state together."""
        return self.parameters + self.gradients + self.optimizer

    def __add__(self, other: "ModelStates") -> "ModelStates":
        return ModelStates(**{name: size + getattr(other, name) for name, size in vars(self).items()})

    def __rmul__(self, count: int) -> "ModelStates":
        return ModelStates(**{name: count * size for name, size in vars(self).items()})


@dataclass(frozen=True, kw_only=True)
class StateOptions:
    """The training options that determine the size of the model states."""

    dtype: Dtype
    sharding: ShardingKind
    group_size: int = 0
    """The number of ranks over which a state is sharded. 0 means all data parallel ranks."""
    data_rank: int = 0
    """The data parallel rank whose shard is counted. Rank 0 has the largest shard."""
    optimizer: OptimizerEntry | str = "adamw"
    """The optimizer's entry in the table of optimizers, or the name of its kind."""


def chunk_states(
    config: TransformerConfig, chunk: Chunk, mesh: Mesh, dtype: Dtype, *, shard: bool, data_rank: int = 0
) -> ModelStates:
    """Count the model states of a chunk of layers with AdamW. See ``count_states``.

    With ``shard`` (ZeRO-1), ``data_rank`` selects the optimizer shard. Rank 0 has the largest.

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
    """Count a chunk's model states with AdamW under any sharding. See ``StateOptions``."""
    options = StateOptions(dtype=dtype, sharding=sharding, group_size=group_size, data_rank=data_rank)
    return count_states(config, chunk, mesh, options)


@functools.lru_cache(maxsize=4096)  # a search of layouts asks again for every schedule and microbatch size
def count_states(config: TransformerConfig, chunk: Chunk, mesh: Mesh, options: StateOptions) -> ModelStates:
    """Return a chunk's model states on the first tensor parallel rank, whose vocabulary shard is largest.

    Raises:
        ConfigError: heads, channels, groups, experts or vocabulary cannot be sharded this way.
    """
    ranks = _shard_ranks(mesh, options)
    total = _count_pieces(_ends(config, chunk, mesh), options, ranks)
    if config.is_whole and chunk.has_embedding:
        other_bytes = load_with_torch("whole.trace").list_shapes(config).num_kept * bytes_of(options.dtype)
        total += ModelStates(parameters=other_bytes, gradients=0, optimizer=0)
    for pieces, count in _blocks(config, chunk, mesh):
        total += count * _count_pieces(pieces, options, ranks)
    return total


def count_expert_states(
    config: TransformerConfig, chunk: Chunk, mesh: Mesh, options: StateOptions
) -> ModelStates:
    """Count only the model states of a chunk's experts."""
    total = ModelStates(parameters=0, gradients=0, optimizer=0)
    for pieces, count in (*_blocks(config, chunk, mesh), (_mtp(config, chunk, mesh), 1)):
        experts = tuple(piece for piece in pieces if piece.is_expert)
        total += count * _count_pieces(experts, options, _shard_ranks(mesh, options))
    return total


def _shard_ranks(mesh: Mesh, options: StateOptions) -> tuple[RankOf, RankOf]:
    """Return a rank's position in two sharding groups: for other parameters, and for experts."""
    size = 1 if options.sharding == "none" else options.group_size or mesh.dp * mesh.cp
    expert_size = size // math.gcd(size, mesh.ep)
    rank = options.data_rank
    return RankOf(size, rank % size), RankOf(expert_size, rank // mesh.ep % expert_size)


def muon_update_bytes(config: TransformerConfig, chunk: Chunk, mesh: Mesh, dtype: Dtype) -> int:
    """Return an upper bound on the bytes of Muon's temporaries for the matrices of a chunk."""
    matrices = [
        (piece, count)
        for pieces, count in (*_blocks(config, chunk, mesh), (_mtp(config, chunk, mesh), 1))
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
    """Estimate the bytes of the temporaries that a ``torch.optim`` class needs to update a chunk."""
    updated = [  # the parameters that the class updates, each with its number of occurrences
        (piece, count)
        for pieces, count in ((_ends(config, chunk, mesh), 1), *_blocks(config, chunk, mesh))
        for piece in pieces
        if entry.updates(piece.name, piece.shape)
    ]
    value_bytes = exact_bytes(options.dtype)
    num_shards = 1 if options.sharding == "none" else options.group_size or mesh.dp * mesh.cp
    if not entry.needs_whole:  # an elementwise class works on one shard of one parameter at a time
        return _STEP_COPIES * value_bytes * max((piece.size for piece, _ in updated), default=0) // num_shards

    # The remaining quantities are numbers of values. The experts of a stack are updated one by one.
    sizes = (
        math.prod(piece.shape[-2:]) if is_expert_stack(piece.name, piece.shape) else piece.size
        for piece, _ in updated
    )
    largest = mesh.tp * max(sizes, default=0)
    rank_share = sum(count * piece.size for piece, count in updated) // num_shards
    in_round = max(largest, min(rank_share, MAX_ROUND_VALUES))
    # Such an optimizer gets each parameter whole, so one that exceeds a rank's share adds to its state.
    extra_state = entry.max_moments * max(0, largest - rank_share)
    return value_bytes * (_EXCHANGE_COPIES * in_round + _STEP_COPIES * largest + extra_state)


@dataclass(frozen=True, kw_only=True)
class UnitBytes:
    """The bytes of gathered parameters and unreduced gradients in each phase of a training step."""

    forward: int = 0
    """The bytes during a block's forward pass."""
    loss: int = 0
    """The bytes during the loss and its backward pass."""
    blocks: int = 0
    """The bytes during a block's backward pass."""
    ends: int = 0
    """The bytes while the gradient of the embedding or the output layer is reduced."""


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
    """Return the temporary bytes that ZeRO-2 or ZeRO-3 adds to a chunk's forward and backward passes.

    ``learns`` is False for a frozen model. ``num_gpus`` is the size of the sharding group, if it consists of
    GPUs. There, a matrix with its own bucket needs no copy, and has a float32 gradient from the start.
    """
    if sharding in ("none", "optimizer"):
        return UnitBytes()

    # Parameter counts of the largest block, the embedding and the output layer.
    block = max(sum(piece.size for piece in pieces) for pieces, _ in _blocks(config, chunk, mesh))
    local_vocab_size = -(-config.vocab_size // mesh.tp)  # rounded up
    table = local_vocab_size * config.hidden_size
    embedding = table if chunk.has_embedding else 0
    head = table if chunk.has_head else 0
    # The number of a block's parameters that have their own bucket.
    in_own_buckets = max(
        sum(piece.size for piece in pieces if num_gpus and has_own_bucket(piece.shape, num_gpus))
        for pieces, _ in _blocks(config, chunk, mesh)
    )

    # Bytes per parameter: of a gathered weight, of a gradient as computed, and of a gradient as reduced.
    gathered = bytes_of(dtype) if sharding == "parameters" else 0
    computed = bytes_of(dtype) if learns else 0
    reduced = exact_bytes(dtype) if learns else 0
    wider_gradient_bytes = (reduced - computed) * in_own_buckets

    # In a custom module, everything outside the blocks stays gathered, and its gradients wait to be reduced.
    if config.is_whole:
        outside_blocks = sum(
            piece.size for piece in end_pieces(config, tp=1, has_embedding=True, has_head=chunk.has_head)
        )
        waiting_bytes = (
            gathered * outside_blocks + computed * (outside_blocks - embedding - head) + reduced * head
        )
        return UnitBytes(
            forward=gathered * (outside_blocks + 2 * block),
            loss=gathered * (outside_blocks + block),
            blocks=waiting_bytes + (2 * gathered + computed + reduced) * block + wider_gradient_bytes,
            ends=waiting_bytes + (computed + reduced) * embedding,
        )

    # The MTP layers and their copy of the embedding are gathered and reduced together with the output layer.
    mtp = sum(piece.size for piece in _mtp(config, chunk, mesh))
    if mtp and not config.tied_embeddings:
        mtp += table
    head += mtp
    last_block_bytes = gathered * block if chunk.has_head else 0
    table_has_own_bucket = num_gpus and has_own_bucket((local_vocab_size, config.hidden_size), num_gpus)
    # A unit without its own bucket is copied out of the buffer that it arrives in, and so counts twice.
    gathered_table = max(embedding, head) * (1 if table_has_own_bucket else 2)
    return UnitBytes(
        forward=gathered * max(2 * block, gathered_table) + last_block_bytes,
        loss=gathered * (block + head) + computed * mtp,
        # The previous unit's gradients are still being reduced. For the last block, that unit is the output
        # layer.
        blocks=(2 * gathered + computed) * block + wider_gradient_bytes + reduced * max(block, head),
        ends=(computed + reduced) * max(embedding, head) + last_block_bytes,
    )


def _ends(config: TransformerConfig, chunk: Chunk, mesh: Mesh) -> tuple[ParameterShard, ...]:
    """Return the parameters of a chunk outside its blocks, including those of the MTP layers."""
    return tuple(
        end_pieces(config, tp=mesh.tp, ep=mesh.ep, has_embedding=chunk.has_embedding, has_head=chunk.has_head)
    )


def _mtp(config: TransformerConfig, chunk: Chunk, mesh: Mesh) -> tuple[ParameterShard, ...]:
    """Return the parameters of a chunk's MTP layers."""
    return tuple(mtp_pieces(config, tp=mesh.tp, ep=mesh.ep)) if chunk.has_head else ()


def _blocks(
    config: TransformerConfig, chunk: Chunk, mesh: Mesh
) -> list[tuple[tuple[ParameterShard, ...], int]]:
    """Return the parameters of each kind of block in a chunk, and the number of such blocks."""
    grid = Mesh(dp=mesh.ep, tp=mesh.tp, ep=mesh.ep)  # the axes that decide what a rank holds of a layer
    kinds = Counter(config.block_kind(layer) for layer in range(chunk.first_layer, chunk.end_layer))
    return [(_block_pieces(config, grid, kind), count) for kind, count in kinds.items()]


@functools.lru_cache(maxsize=4096)
def _block_pieces(config: TransformerConfig, mesh: Mesh, kind: tuple[int, ...]) -> tuple[ParameterShard, ...]:
    """Return the parameters of a block of one ``block_kind``. All blocks of a kind have the same shapes."""
    first = next(layer for layer in range(config.num_layers) if config.block_kind(layer) == kind)
    return tuple(block_pieces(config, first, tp=mesh.tp, ep=mesh.ep))


@functools.lru_cache(maxsize=4096)
def _count_pieces(
    pieces: tuple[ParameterShard, ...], options: StateOptions, ranks: tuple[RankOf, RankOf]
) -> ModelStates:
    """Count the model states of some parameters, with ``ranks`` as ``_shard_ranks`` returns them.

    An output layer that is tied to a local embedding shares its memory, unless parameters are sharded.
    """
    dtype_bytes = bytes_of(options.dtype)
    wide_bytes = exact_bytes(options.dtype)  # at least float32
    sharding = options.sharding
    dense_rank, expert_rank = ranks
    has_embedding = any(piece.name == "embed.weight" for piece in pieces)
    parameters = gradients = optimizer = 0
    for piece in pieces:
        value_bytes = wide_bytes if piece.is_exact else dtype_bytes
        shard_rank = expert_rank if piece.is_expert else dense_rank
        num_shards = shard_rank.size
        own_values, largest_values = _rows(piece.shape, num_shards, shard_rank.rank)
        # ZeRO-1 keeps the gradients of all shards, plus the reduced gradient of the rank's own shard.
        num_gradient_shards = num_shards + 1 if sharding == "optimizer" and num_shards > 1 else 1
        gradients += largest_values * wide_bytes * num_gradient_shards
        if has_embedding and piece.is_tied and sharding != "parameters":
            continue
        parameters += (largest_values if sharding == "parameters" else piece.size) * value_bytes
        state_values = entry_of(options.optimizer).state_values(piece.name, piece.shape)
        num_masters = 1 if value_bytes < wide_bytes else 0
        optimizer += wide_bytes * (state_values * own_values // piece.size + own_values * num_masters)
    return ModelStates(parameters=parameters, gradients=gradients, optimizer=optimizer)


def _rows(shape: Shape, parts: int, rank: int) -> tuple[int, int]:
    """Return the element counts of a rank's shard and of the largest shard."""
    # A parameter is sharded along its first dim that has at least one row for each rank.
    dim = next((index for index, size in enumerate(shape) if size >= parts), 0)
    per_row = math.prod(shape) // shape[dim]
    start, end = divide(shape[dim], parts, min(rank, parts - 1))
    return (end - start) * per_row, -(-shape[dim] // parts) * per_row
