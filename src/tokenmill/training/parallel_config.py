"""The options for parallelism, sharding and activation recomputation, and their checks.

Training, alignment and the planning of jobs share these options. This module does not import torch, so a
layout can be checked before a job starts.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, Self

from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.models.transformer_config import TransformerConfig, check_tensor_parallel
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import local_ranges, shrink_count
from tokenmill.parallel.schedule import PipelineSchedule, make, split_layers

Recompute = Literal["none", "selective", "full"]
ShardingKind = Literal["none", "optimizer", "gradients", "parameters"]
"""The level of model state that data parallel ranks shard. The values are ZeRO stages 0 to 3."""


@dataclass(frozen=True, kw_only=True)
class ParallelConfig:
    """Parallelism options. Data parallelism uses the ranks that ``tp``, ``pp`` and ``cp`` leave over."""

    tp: int = 1
    """Tensor parallel size: adjacent ranks split heads, channels and the vocabulary."""
    pp: int = 1
    """Pipeline parallel size: ranks split the layers."""
    cp: int = 1
    """Context parallel size: ranks split each sequence."""
    ep: int = 1
    """Expert parallel size: this many of the data and context parallel ranks split the experts."""
    sequence_parallel: bool = False
    """Also shard norms and residuals over the tensor parallel ranks."""
    context_order: Literal["zigzag", "contiguous"] = "zigzag"
    """Order in which a sequence is split over context parallel ranks. ``zigzag`` balances the work."""
    pipeline: Literal["1f1b", "afab", "interleaved", "breadth-first"] = "1f1b"
    """Pipeline parallel schedule."""
    chunks_per_rank: int = 1
    """Chunks of layers per pipeline rank. More than one needs the interleaved or breadth-first schedule."""
    embedding_cost: float = 0.0
    """Cost of the embedding, in layers, that the first stage is charged when layers are split into stages."""
    head_cost: float = 0.0
    """Cost of the output layer and the loss, in layers, that the last pipeline stage is charged."""
    sharding: Literal["auto", "none", "optimizer", "gradients", "parameters"] = added("auto")
    """Model states that the data parallel ranks shard.

    ``none`` shards nothing, ``optimizer`` the optimizer state (ZeRO-1), ``gradients`` also the gradients
    (ZeRO-2), and ``parameters`` also the parameters (ZeRO-3, FSDP). ``auto`` chooses ``optimizer``, or more
    if the model does not fit into GPU memory.
    """
    shard_group_size: int = added(0)
    """Number of adjacent data and context parallel ranks that shard gradients or parameters together.

    The groups are replicas of each other (HSDP). 0 puts all of these ranks into one group.
    """
    recompute: Literal["auto", "none", "selective", "full"] = "auto"
    """Activations that each transformer block recomputes in the backward pass.

    ``full`` recomputes all of them, and ``selective`` all but the outputs of matmuls and attention. ``auto``
    chooses ``none``, or more if the model does not fit into GPU memory.
    """
    recompute_layers: int = added(0)
    """Number of blocks at the start of each pipeline stage that recompute activations. 0 means all.

    In pretraining, ``recompute: auto`` chooses the fewest blocks with which the model fits into memory.
    """
    compile: bool = False
    """Use torch.compile on every block instead of tokenmill's kernels. On a CPU it needs a C++ compiler."""

    def __post_init__(self) -> None:
        check_range(self, "tp", "pp", "cp", "ep", at_least=1)
        check_range(self, "recompute_layers", at_least=0)
        if self.recompute_layers and self.recompute_kind == "none":
            raise ConfigError(
                "recompute_layers is set, but recomputation is not turned on",
                where="recompute_layers",
                expected="recompute: selective or full",
                got=f"recompute: {self.recompute}",
                fix="--set jobs.JOB.config.parallel.recompute=full",
            )
        allows_groups = self.sharding in ("auto", "gradients", "parameters")
        if not self.shard_group_size >= 0 or (self.shard_group_size and not allows_groups):
            raise ConfigError(
                "invalid size of the sharding groups",
                where="shard_group_size",
                expected="0, or a positive size with sharding: gradients or parameters",
                got=f"{self.shard_group_size} with sharding: {self.sharding_kind}",
                fix="remove shard_group_size, or add sharding: parameters",
            )

    @property
    def sharding_kind(self) -> ShardingKind:
        """The value of ``sharding``, with ``auto`` resolved to the least that the other options allow."""
        if self.sharding != "auto":
            return self.sharding
        return "gradients" if self.shard_group_size else "optimizer"

    @property
    def recompute_kind(self) -> Recompute:
        """The value of ``recompute``, with ``auto`` resolved to ``none``."""
        return "none" if self.recompute == "auto" else self.recompute

    @property
    def recompute_label(self) -> str:
        """The kind of recomputation as text, with the number of layers if ``recompute_layers`` is set."""
        return self.recompute_kind + (f", {self.recompute_layers} layers" if self.recompute_layers else "")

    @property
    def mtp_recompute(self) -> Recompute:
        """The recomputation of MTP blocks, which are never among the first ``recompute_layers`` blocks."""
        return "none" if self.recompute_layers else self.recompute_kind

    def recompute_of(self, place: int) -> Recompute:
        """Return the kind of recomputation for the block at index ``place`` of its pipeline stage."""
        return "none" if 0 < self.recompute_layers <= place else self.recompute_kind

    @property
    def node_groups(self) -> tuple[int, ...]:
        """Sizes of the groups of consecutive ranks that exchange activations in every layer."""
        return tuple(sorted({self.tp, self.tp * self.ep} - {1}))

    @property
    def rank_multiple(self) -> int:
        """The number of ranks must be a multiple of this."""
        return self.pp * self.tp * math.lcm(self.cp, self.ep, self.shard_group_size or 1)

    def shard_size(self, mesh: Mesh) -> int:
        """Return the number of ranks over which model state is sharded, or 1 without sharding."""
        if self.sharding_kind == "none":
            return 1
        return self.shard_group_size or mesh.dp * mesh.cp

    def sharding_on(self, mesh: Mesh) -> ShardingKind:
        """Return the sharding in effect on a mesh, which is ``none`` if a sharding group has one rank."""
        return self.sharding_kind if self.shard_size(mesh) > 1 else "none"

    def fully_recomputed(self) -> "ParallelConfig":
        """Return these options with full recomputation of every block."""
        return replace(self, recompute="full", recompute_layers=0)

    def mesh(self, world_size: int) -> Mesh:
        """Return the mesh of ranks for a world size.

        Raises:
            ConfigError: the parallel sizes or the sharding groups do not divide the number of ranks.
        """
        mesh = Mesh.of_world(world_size, pp=self.pp, cp=self.cp, tp=self.tp, ep=self.ep)
        if mesh.dp * mesh.cp % self.shard_size(mesh):
            raise ConfigError(
                "shard_group_size does not divide the number of data and context parallel ranks",
                where="shard_group_size",
                expected=f"a divisor of dp × cp = {mesh.dp * mesh.cp}",
                got=str(self.shard_group_size),
                fix="set shard_group_size to 0 to shard over all of these ranks",
            )
        return mesh

    def schedule(self, num_microbatches: int) -> PipelineSchedule:
        """Return the pipeline schedule for one step.

        Raises:
            ConfigError: the chosen schedule does not support these numbers of ranks, chunks and microbatches.
        """
        return make(
            self.pipeline,
            num_ranks=self.pp,
            num_microbatches=num_microbatches,
            num_chunks=self.chunks_per_rank,
        )

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the smallest layout that still uses each of these kinds of parallelism."""
        return replace(
            self,
            tp=shrink_count(self.tp),
            ep=shrink_count(self.ep),
            pp=min(self.pp, 2),
            cp=min(self.cp, 2),
            chunks_per_rank=min(self.chunks_per_rank, 2),
            embedding_cost=0.0,
            head_cost=0.0,
            sharding=self.sharding_kind if self.shard_group_size else self.sharding,
            shard_group_size=0,
            recompute_layers=min(self.recompute_layers, 1),
            compile=False,
        )

    def count_smoke_replicas(self) -> int:
        """Return the data parallel size of a smoke test: the smallest above 1 that fits ``ep``."""
        return max(2, self.ep // math.gcd(self.ep, self.cp))

    def count_smoke_sequences(self) -> int:
        """Return the batch size of a smoke test, which gives every pipeline stage a microbatch."""
        return self.count_smoke_replicas() * self.pp


def check(
    parallel: ParallelConfig, model: TransformerConfig, *, seq_len: int, num_microbatches: Sequence[int]
) -> None:
    """Check, before a job starts, that the model and the sequences can be split as configured.

    ``num_microbatches`` has the microbatches per rank and step for each stage of the batch size schedule.

    Raises:
        ConfigError: a size does not divide evenly, or options cannot be combined.
    """
    model.check_seq_len(
        seq_len, where="seq_len", fix=f"--set jobs.JOB.config.seq_len={model.learned_positions}"
    )
    # A model that transformers runs as a whole has limits of its own.
    if model.whole is not None:
        stages = parallel.pp * parallel.chunks_per_rank
        model.whole.check_layout(tp=parallel.tp, cp=parallel.cp, pp=stages, ep=parallel.ep)
    if model.whole is not None and parallel.recompute == "selective":
        raise ConfigError(
            f"{model.whole.title} does not support selective recomputation",
            where="recompute",
            expected="none or full, since the model's code may modify saved matmul outputs in place",
            got="selective",
            fix="--set jobs.JOB.config.parallel.recompute=full",
        )
    for layer in model.all_layers:
        layer.check_layout(cp=parallel.cp)
    # Several calls below are made only for the ConfigError that they raise if a size does not fit.
    local_ranges(seq_len, parallel.cp, 0, parallel.context_order)
    check_tensor_parallel(
        model,
        parallel.tp,
        seq_len=seq_len // parallel.cp,
        sequence_parallel=parallel.sequence_parallel and parallel.tp > 1,
    )
    split_layers(model.num_layers, parallel.pp * parallel.chunks_per_rank)
    check_range(parallel, "recompute_layers", at_most=model.num_layers)
    for count in num_microbatches:
        parallel.schedule(count)
    if parallel.compile and parallel.recompute == "selective":
        raise ConfigError(
            "compiled blocks do not support selective recomputation",
            where="recompute",
            expected="none or full with compile",
            got="selective",
        )
    if parallel.ep > 1 and (model.experts is None or model.experts.num_experts % parallel.ep):
        raise ConfigError(
            "experts cannot be divided among the expert parallel ranks",
            where="ep",
            expected="a divisor of the number of experts",
            got=f"ep={parallel.ep}, {model.experts.num_experts if model.experts else 'no'} experts",
        )
