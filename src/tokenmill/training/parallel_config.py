"""Parallelism options and their divisibility checks. Does not import torch."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from tokenmill.errors import ConfigError
from tokenmill.models.transformer_config import TransformerConfig, check_tensor_parallel
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import local_ranges
from tokenmill.parallel.schedule import PipelineSchedule, make, split_layers

Recompute = Literal["none", "selective", "full"]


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
    """Shard the optimizer state over the data parallel ranks (ZeRO-1)."""
    recompute: Recompute = "none"
    """Activations that each block recomputes in the backward pass: all (full), or all but the outputs of
    matmuls and attention (selective)."""
    compile: bool = False
    """Use torch.compile on every block instead of tokenmill's kernels; on a CPU this needs a C++ compiler."""

    def mesh(self, world_size: int) -> Mesh:
        """The grid of ranks; raises ConfigError if the ranks do not fill it."""
        return Mesh.of_world(world_size, pp=self.pp, cp=self.cp, tp=self.tp, ep=self.ep)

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
    local_ranges(seq_len, parallel.cp, 0, parallel.context_order)
    check_tensor_parallel(
        model,
        parallel.tp,
        seq_len=seq_len // parallel.cp,
        sequence_parallel=parallel.sequence_parallel and parallel.tp > 1,
    )
    split_layers(model.num_layers, parallel.pp * parallel.chunks_per_rank)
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
