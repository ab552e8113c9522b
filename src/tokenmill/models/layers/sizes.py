"""The types in which layers report their parameter shards and activation memory to the planner.

This module does not import torch.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from tokenmill.models.dtypes import Dtype, bytes_of, exact_bytes
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import Shape


@dataclass(frozen=True, kw_only=True)
class ParameterShard:
    """The part of a parameter that one rank holds."""

    name: str
    shape: Shape
    """The shape of this rank's shard."""
    is_exact: bool = False
    """Whether the parameter stays in at least float32."""
    is_expert: bool = False
    """Whether this is an expert's parameter, whose data parallel ranks are those with the same experts."""
    is_tied: bool = False
    """Whether the parameter is a tied copy of the embedding."""

    @property
    def size(self) -> int:
        """Number of elements in this rank's shard."""
        return math.prod(self.shape)


def linear_shards(name: str, rows: int, columns: int, *, bias: bool = False) -> Iterator[ParameterShard]:
    """Yield the weight of a linear layer, and its bias if it has one."""
    yield ParameterShard(name=f"{name}.weight", shape=(rows, columns))
    if bias:
        yield ParameterShard(name=f"{name}.bias", shape=(rows,))


def norm_shards(name: str, width: int, *, is_there: bool) -> Iterator[ParameterShard]:
    """Yield the weight of a norm, if the model has that norm."""
    if is_there:
        yield ParameterShard(name=f"{name}.weight", shape=(width,))


@dataclass(frozen=True, kw_only=True)
class LocalMicrobatch:
    """A microbatch as one rank sees it, assuming balanced expert routing."""

    mesh: Mesh
    batch: int
    seq_len: int
    """Tokens per sequence, before context parallel sharding."""
    dtype: Dtype
    sequence_parallel: bool = False
    """Whether the residual stream is sharded over tensor parallel ranks."""
    context_order: str = "zigzag"
    """The order in which sequences are split over context parallel ranks: zigzag or contiguous."""
    is_fused: bool = True
    """Whether the fused GPU kernels run."""
    is_gpu: bool = False
    """Whether the rank has a GPU. This matters only if ``is_fused`` is false."""

    @property
    def is_cpu(self) -> bool:
        """Whether the kernels for CPUs run."""
        return not (self.is_fused or self.is_gpu)

    @property
    def short(self) -> int:
        """Bytes per element of ``dtype``."""
        return bytes_of(self.dtype)

    @property
    def exact(self) -> int:
        """Bytes per element of the values that stay in at least float32."""
        return exact_bytes(self.dtype)

    @property
    def is_by_hand(self) -> bool:
        """Whether the CPU kernels with hand-written backward passes run."""
        return self.is_cpu and self.short == self.exact

    @property
    def length(self) -> int:
        """Number of tokens of a sequence that this rank has, after context parallel sharding."""
        return self.seq_len // self.mesh.cp

    @property
    def num_context_chunks(self) -> int:
        """Number of contiguous pieces of a sequence that this rank has."""
        return 2 if self.mesh.cp > 1 and self.context_order == "zigzag" else 1

    @property
    def tokens(self) -> int:
        """Number of this rank's tokens inside a tensor parallel layer, where the sequence is not sharded."""
        return self.batch * self.length

    @property
    def stream(self) -> int:
        """Number of this rank's tokens in the residual stream, which sequence parallelism shards."""
        return self.tokens // (self.mesh.tp if self.sequence_parallel else 1)


@dataclass(frozen=True, kw_only=True)
class SavedBytes:
    """The bytes of activations that one part of a model saves for the backward pass."""

    whole: int = 0
    """Bytes saved when nothing is recomputed."""
    products: int = 0
    """Bytes saved under selective recomputation: the outputs of matmuls and of torch's attention."""

    def __add__(self, other: "SavedBytes") -> "SavedBytes":
        return SavedBytes(whole=self.whole + other.whole, products=self.products + other.products)


def norm_bytes(width: int, rows: int, load: LocalMicrobatch) -> SavedBytes:
    """Count the bytes that a norm saves for the backward pass.

    A norm kernel saves its input and one value per row. Under plain autograd, the input is saved both upcast
    and normalised.
    """
    numel = rows * width
    if not load.is_cpu or load.is_by_hand:
        return SavedBytes(whole=numel * load.short + rows * load.exact)
    return SavedBytes(whole=numel * (load.exact + load.short) + rows * load.exact)


def gated_bytes(width: int, rows: int, load: LocalMicrobatch) -> SavedBytes:
    """Count the bytes that a gated unit saves: gate, up projection, product and, if unfused, the SiLU."""
    whole = rows * width * load.short * (3 if load.is_fused else 4)
    return SavedBytes(whole=whole, products=rows * width * load.short * 2)


@dataclass(frozen=True, kw_only=True)
class ForwardCosts:
    """Measured costs of one forward pass."""

    flops: int
    saved: int
    """Bytes saved for the backward pass, without parameters."""
    products: int
    """Bytes of the outputs of matmuls, which selective recomputation keeps."""
    largest: int
    """Number of elements of the largest activation."""
    inputs: int = 0
    """Bytes of a block's input, which full recomputation keeps.

    It is set only for the blocks of a custom ``nn.Module`` or of a model that transformers runs.
    """
