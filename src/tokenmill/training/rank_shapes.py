"""What a rank holds of a model between steps: parameters, gradients, the optimizer's state; to the byte.

parameters   numbers · bytes of the dtype, a few in float32 (``exact``)
gradients    float32 or more, in buckets [part][row]; with ZeRO-1 a rank's summed part beside them
optimizer    mean and square in float32 or more, and a master where the dtype is shorter; with ZeRO-1
             of the rank's rows alone
"""

import functools
import math
from collections import Counter
from dataclasses import dataclass

from tokenmill.models.dtypes import Dtype, bytes_of, exact_bytes
from tokenmill.models.parameter_shapes import Piece, block_pieces, end_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import Chunk, Shape, divide


@dataclass(frozen=True, kw_only=True)
class States:
    """Bytes that a rank holds between steps."""

    parameters: int
    """Weights."""
    gradients: int
    """Buckets, and the summed parts of them."""
    optimizer: int
    """Means, squares, masters."""

    @property
    def total(self) -> int:
        """All of it."""
        return self.parameters + self.gradients + self.optimizer

    def __add__(self, other: "States") -> "States":
        return States(
            parameters=self.parameters + other.parameters,
            gradients=self.gradients + other.gradients,
            optimizer=self.optimizer + other.optimizer,
        )

    def __rmul__(self, count: int) -> "States":
        return States(
            parameters=count * self.parameters,
            gradients=count * self.gradients,
            optimizer=count * self.optimizer,
        )


def chunk_states(
    config: TransformerConfig,
    chunk: Chunk,
    mesh: Mesh,
    dtype: Dtype,
    *,
    shard: bool,
    data_rank: int = 0,
) -> States:
    """Bytes of some layers on the first of the tensor parallel ranks, which has most of the vocabulary.

    Args:
        config: sizes of the model.
        chunk: the layers.
        mesh: all ranks.
        dtype: of parameters.
        shard: data parallel ranks divide the optimizer's state (ZeRO-1).
        data_rank: place of the rank among those that divide the state; the first has most.

    Raises:
        ConfigError: heads, channels, groups, experts or vocabulary cannot be divided so.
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
def _block_pieces(config: TransformerConfig, mesh: Mesh, kind: tuple[bool, bool]) -> tuple[Piece, ...]:
    """Blocks of one kind (attends, has experts) are alike."""
    first = next(
        layer
        for layer in range(config.num_layers)
        if (config.attends(layer), config.has_experts(layer)) == kind
    )
    return tuple(block_pieces(config, first, tp=mesh.tp, ep=mesh.ep))


@functools.lru_cache(maxsize=4096)
def _states(held: tuple[Piece, ...], mesh: Mesh, dtype: Dtype, shard: bool, data_rank: int) -> States:
    """Bytes of some parameters; an output layer tied to an embedding that is here shares its memory."""
    short, exact = bytes_of(dtype), exact_bytes(dtype)
    has_embedding = any(piece.name == "embed.weight" for piece in held)
    parameters = gradients = optimizer = 0
    for piece in held:
        size = exact if piece.is_exact else short
        parts = mesh.dp * mesh.cp // (mesh.ep if piece.is_expert else 1) if shard else 1
        place = data_rank // mesh.ep if piece.is_expert else data_rank
        mine, most = _rows(piece.shape, parts, place)
        gradients += most * exact * (parts + (parts > 1))
        if has_embedding and piece.is_tied:
            continue
        parameters += piece.size * size
        optimizer += mine * exact * (2 + (size < exact))
    return States(parameters=parameters, gradients=gradients, optimizer=optimizer)


def _rows(shape: Shape, parts: int, place: int) -> tuple[int, int]:
    """Numbers of a rank's rows, and of the largest part."""
    dim = next((index for index, size in enumerate(shape) if size >= parts), 0)
    per_row = math.prod(shape) // shape[dim]
    start, end = divide(shape[dim], parts, min(place, parts - 1))
    return (end - start) * per_row, -(-shape[dim] // parts) * per_row
