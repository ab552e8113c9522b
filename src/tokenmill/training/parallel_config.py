"""Parallelism options and their divisibility checks. Does not import torch."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from tokenmill.config.values import added, changed, check_range
from tokenmill.errors import ConfigError
from tokenmill.models.transformer_config import TransformerConfig, check_tensor_parallel
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import local_ranges
from tokenmill.parallel.schedule import PipelineSchedule, make, split_layers

__all__ = ["ParallelConfig", "Recompute", "ShardingKind", "check"]

Recompute = Literal["none", "selective", "full"]
ShardingKind = Literal["none", "optimizer", "gradients", "parameters"]
"""The last kind of model state that data parallel ranks shard: ZeRO's stages 0 to 3."""


@dataclass(frozen=True, kw_only=True)
class ParallelConfig:
    """Parallelism options; data parallelism takes the ranks that the other axes leave."""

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
    """Split of sequences over context parallel ranks; zigzag balances the work."""
    pipeline: Literal["1f1b", "afab", "interleaved", "breadth-first"] = "1f1b"
    """Schedule of the pipeline."""
    chunks_per_rank: int = 1
    """Chunks of layers per pipeline rank; more than one needs interleaved or breadth-first."""
    embedding_cost: float = 0.0
    """Cost of the embedding for the first stage, in layers."""
    head_cost: float = 0.0
    """Cost of the output layer and the loss for the last stage, in layers."""
    shard_optimizer: bool = True
    """Whether the data parallel ranks shard any model states.

    Deprecated: use ``sharding: none`` in place of ``shard_optimizer: false``.
    """
    sharding: Literal["auto", "none", "optimizer", "gradients", "parameters"] = added("auto")
    """Model states that the data parallel ranks shard: none; the optimizer's (ZeRO-1); also the gradients
    (ZeRO-2); also the parameters (ZeRO-3, FSDP). auto: optimizer, or more if the GPUs are too small."""
    shard_group_size: int = added(0)
    """Adjacent data and context parallel ranks that shard gradients or parameters; the groups are replicas of
    each other (HSDP). 0: all of them."""
    recompute: Literal["auto", "none", "selective", "full"] = changed("auto", was="none")
    """Activations that each block recomputes in the backward pass: all (full), or all but the outputs of
    matmuls and attention (selective). auto: none, or more if the GPUs are too small."""
    recompute_layers: int = added(0)
    """Blocks of each pipeline stage that ``selective`` or ``full`` applies to, from the first on; 0: all.
    ``recompute: auto`` takes as few as fit in a pretraining."""
    compile: bool = False
    """Use torch.compile on every block instead of tokenmill's kernels; on a CPU this needs a C++ compiler."""

    def __post_init__(self) -> None:
        check_range(self, "tp", "pp", "cp", "ep", at_least=1)
        check_range(self, "recompute_layers", at_least=0)
        if self.recompute_layers and self.recompute_kind == "none":
            raise ConfigError(
                "recompute_layers needs a kind of recomputation",
                where="recompute_layers",
                expected="recompute: selective or full",
                got=f"recompute: {self.recompute}",
                fix="--set jobs.JOB.config.parallel.recompute=full",
            )
        if not self.shard_optimizer and self.sharding not in ("auto", "none"):
            raise ConfigError(
                "two options contradict each other",
                where="shard_optimizer",
                expected=f"true with sharding: {self.sharding}",
                got="false",
                fix="remove shard_optimizer",
            )
        is_grouped = self.shard_optimizer and self.sharding in ("auto", "gradients", "parameters")
        if not self.shard_group_size >= 0 or (self.shard_group_size and not is_grouped):
            raise ConfigError(
                "invalid size of the sharding groups",
                where="shard_group_size",
                expected="0, or a positive size with sharding: gradients or parameters",
                got=f"{self.shard_group_size} with sharding: {self.sharding_kind}",
                fix="remove shard_group_size, or add sharding: parameters",
            )

    @property
    def sharding_kind(self) -> ShardingKind:
        """``sharding``; for auto, the least that the other options allow."""
        if self.sharding != "auto":
            return self.sharding
        if self.shard_group_size:
            return "gradients"
        return "optimizer" if self.shard_optimizer else "none"

    @property
    def recompute_kind(self) -> Recompute:
        """``recompute``; none for auto."""
        return "none" if self.recompute == "auto" else self.recompute

    @property
    def recompute_label(self) -> str:
        """``recompute_kind`` with the number of layers, unless that is all."""
        return self.recompute_kind + (f", {self.recompute_layers} layers" if self.recompute_layers else "")

    def recompute_of(self, place: int) -> Recompute:
        """Return the recomputation of a block, by its place in its pipeline stage."""
        return "none" if 0 < self.recompute_layers <= place else self.recompute_kind

    @property
    def node_groups(self) -> tuple[int, ...]:
        """Sizes of the groups of consecutive ranks that exchange activations in every layer."""
        return tuple(sorted({self.tp, self.tp * self.ep} - {1}))

    def shard_size(self, mesh: Mesh) -> int:
        """Ranks over which a model state is sharded; 1 without sharding."""
        return 1 if self.sharding_kind == "none" else self.shard_group_size or mesh.dp * mesh.cp

    def sharding_on(self, mesh: Mesh) -> ShardingKind:
        """``sharding_kind`` on a grid of ranks: none if a group has one rank."""
        return self.sharding_kind if self.shard_size(mesh) > 1 else "none"

    def fully_recomputed(self) -> "ParallelConfig":
        """Return these options with full recomputation of every block."""
        return replace(self, recompute="full", recompute_layers=0)

    def mesh(self, world_size: int) -> Mesh:
        """The grid of ranks; raises ConfigError if the ranks do not fill it, or the sharding groups."""
        mesh = Mesh.of_world(world_size, pp=self.pp, cp=self.cp, tp=self.tp, ep=self.ep)
        if mesh.dp * mesh.cp % self.shard_size(mesh):
            raise ConfigError(
                "the sharding groups do not divide the data and context parallel ranks",
                where="shard_group_size",
                expected=f"a divisor of dp × cp = {mesh.dp * mesh.cp}",
                got=str(self.shard_group_size),
                fix="set it to 0 for one group of all",
            )
        return mesh

    def schedule(self, num_microbatches: int) -> PipelineSchedule:
        """Schedule of the pipeline for one step; raises ConfigError if there is none of this size."""
        return make(
            self.pipeline,
            num_ranks=self.pp,
            num_microbatches=num_microbatches,
            num_chunks=self.chunks_per_rank,
        )


def check(
    parallel: ParallelConfig, model: TransformerConfig, *, seq_len: int, num_microbatches: Sequence[int]
) -> None:
    """Check, before anything starts, that the model and the sequences can be sharded this way.

    ``num_microbatches`` has the microbatches per rank and step for each stage of the batch size schedule.

    Raises:
        ConfigError: names what does not divide.
    """
    model.check_seq_len(
        seq_len, where="seq_len", fix=f"--set jobs.JOB.config.seq_len={model.learned_positions}"
    )
    if model.whole is not None:
        stages = parallel.pp * parallel.chunks_per_rank
        model.whole.check_layout(tp=parallel.tp, cp=parallel.cp, pp=stages, ep=parallel.ep)
    if model.whole is not None and parallel.recompute == "selective":
        raise ConfigError(
            f"{model.whole.title} does not support selective recomputation",
            where="recompute",
            expected="none or full: its code may change in place the results of matmuls, which would be kept",
            got="selective",
            fix="--set jobs.JOB.config.parallel.recompute=full",
        )
    for layer in model.all_layers:
        layer.check_layout(cp=parallel.cp)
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
