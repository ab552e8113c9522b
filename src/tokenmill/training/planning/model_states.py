"""Exact bytes of the model states that a rank holds between steps.

parameters   elements · bytes of the dtype; a few are kept in float32 (``exact``)
gradients    at least float32, in buckets [part][row]; with ZeRO-1 also the rank's reduced shard
optimizer    two moments in at least float32, and master weights for narrower dtypes; with ZeRO-1 only for
             the rank's rows
"""

import functools
import math
from collections import Counter
from dataclasses import dataclass

from tokenmill.models.dtypes import Dtype, bytes_of, exact_bytes
from tokenmill.models.parameter_shapes import ParameterShard, block_pieces, end_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import Chunk, Shape, divide


@dataclass(frozen=True, kw_only=True)
class ModelStates:
    """Bytes that a rank holds between steps."""

    parameters: int
    gradients: int
    """Buckets and their reduced shards."""
    optimizer: int
    """Adam's moments and the master weights."""

    @property
    def total(self) -> int:
        """Sum of the three."""
        return self.parameters + self.gradients + self.optimizer

    def __add__(self, other: "ModelStates") -> "ModelStates":
        return ModelStates(**{name: size + getattr(other, name) for name, size in vars(self).items()})

    def __rmul__(self, count: int) -> "ModelStates":
        return ModelStates(**{name: count * size for name, size in vars(self).items()})


def chunk_states(
    config: TransformerConfig, chunk: Chunk, mesh: Mesh, dtype: Dtype, *, shard: bool, data_rank: int = 0
) -> ModelStates:
    """Model states of a chunk on the first tensor parallel rank, which has the largest vocabulary shard.

    With ``shard`` (ZeRO-1), ``data_rank`` selects the optimizer shard; the first is the largest.

    Raises:
        ConfigError: heads, channels, groups, experts or vocabulary cannot be sharded this way.
    """
    grid = Mesh(dp=mesh.ep, tp=mesh.tp, ep=mesh.ep)  # the axes that decide what a rank holds of a layer
    kinds = Counter(
        (config.attends(layer), config.has_experts(layer))
        for layer in range(chunk.first_layer, chunk.end_layer)
    )
    ends = tuple(end_pieces(config, tp=mesh.tp, has_embedding=chunk.has_embedding, has_head=chunk.has_head))
    total = _states(ends, mesh, dtype, shard, data_rank)
    for kind, count in kinds.items():
        total += count * _states(_block_pieces(config, grid, kind), mesh, dtype, shard, data_rank)
    return total


@functools.lru_cache(maxsize=4096)
def _block_pieces(
    config: TransformerConfig, mesh: Mesh, kind: tuple[bool, bool]
) -> tuple[ParameterShard, ...]:
    """Parameters of a block of one kind (has attention, has experts); all such blocks are identical."""
    first = next(
        layer
        for layer in range(config.num_layers)
        if (config.attends(layer), config.has_experts(layer)) == kind
    )
    return tuple(block_pieces(config, first, tp=mesh.tp, ep=mesh.ep))


@functools.lru_cache(maxsize=4096)
def _states(
    pieces: tuple[ParameterShard, ...], mesh: Mesh, dtype: Dtype, shard: bool, data_rank: int
) -> ModelStates:
    """Model states of these parameters; an output layer tied to a local embedding shares its memory."""
    short, exact = bytes_of(dtype), exact_bytes(dtype)
    has_embedding = any(piece.name == "embed.weight" for piece in pieces)
    parameters = gradients = optimizer = 0
    for piece in pieces:
        size = exact if piece.is_exact else short
        parts = mesh.dp * mesh.cp // (mesh.ep if piece.is_expert else 1) if shard else 1
        index = data_rank // mesh.ep if piece.is_expert else data_rank
        local, largest = _rows(piece.shape, parts, index)
        gradients += largest * exact * (parts + (parts > 1))
        if has_embedding and piece.is_tied:
            continue
        parameters += piece.size * size
        optimizer += local * exact * (2 + (size < exact))
    return ModelStates(parameters=parameters, gradients=gradients, optimizer=optimizer)


def _rows(shape: Shape, parts: int, rank: int) -> tuple[int, int]:
    """Element counts of a rank's shard and of the largest shard."""
    dim = next((index for index, size in enumerate(shape) if size >= parts), 0)
    per_row = math.prod(shape) // shape[dim]
    start, end = divide(shape[dim], parts, min(rank, parts - 1))
    return (end - start) * per_row, -(-shape[dim] // parts) * per_row
