"""A model divided among ranks: this rank's chunks of layers, and what they do with microbatches.

ParallelConfig ──► check: refuses before anything starts
       │
DividedModel: layout, chunks ──► pipeline ──► forward and backward passes, in the order of a schedule
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from tokenmill.kernels.attention import (
    ScoreOptions,
    Spans,
    attention_with_lse,
    sinks_gradient,
    soft_capped_backward,
)
from tokenmill.models.experts import Experts
from tokenmill.models.parameters import initialise, placements, set_dtype
from tokenmill.models.rotation import all_tables
from tokenmill.models.transformer import Transformer, with_shared_parts
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.context_parallel import Kernels, local_positions, ring_attention, take_local
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.pipeline_parallel import (
    Boundary,
    LaneGroups,
    Pipeline,
    chunks_of_rank,
    lane_groups,
)
from tokenmill.parallel.schedule import Schedule, forward_only
from tokenmill.training.loader import Batch
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.processor import check_compiler
from tokenmill.training.recompute import through


class DividedModel:
    """What one rank holds of a model, with drawn weights.

    Args:
        config: sizes of the whole model.
        world: all ranks; all of them must make theirs alike.
        parallel: the division.
        microbatch_size: sequences per forward pass.
        seq_len: tokens per sequence.
        dtype: of parameters and activations.
        seed: seed of the weights.

    Raises:
        ConfigError: the model cannot be divided so.

    Attributes:
        config: sizes of the whole model.
        layout: this rank's groups.
        chunks: its layers.
        buckets: its gradients, chunk by chunk.
        consumed_tokens: tokens that it has learnt from, as its trainer says when it shows the model.
    """

    def __init__(
        self,
        config: TransformerConfig,
        world: World,
        parallel: ParallelConfig,
        *,
        microbatch_size: int,
        seq_len: int,
        dtype: torch.dtype = torch.float32,
        seed: int = 0,
    ) -> None:
        self.config, self._parallel = config, parallel
        self.consumed_tokens = 0
        layout = Layout.of(
            world, sequence_parallel=parallel.sequence_parallel, context_order=parallel.context_order
        )
        self.layout = with_shared_parts(layout, world, config)
        self.chunks = [self._build(chunk, dtype, seed) for chunk in self._chunks()]
        self._microbatch_size, self._seq_len = microbatch_size, seq_len
        positions = torch.arange(seq_len, device=self.device)[None]
        if self.layout.cp.size > 1:
            positions = local_positions(seq_len, self.layout.cp, self.layout.context_order).view(1, -1)
        self._rope = all_tables(config, positions, dtype, torch.full_like(positions, seq_len))
        lanes: LaneGroups = lane_groups(world) if world.device.type == "cuda" and parallel.pp > 1 else {}
        self._pipeline = Pipeline(self.layout.pp, self._boundary(dtype), groups=lanes)
        self._schedules: dict[int, Schedule] = {}
        self._through = through(parallel.recompute)
        tied = ("embed.weight", "head.weight") if config.tied_embeddings else None
        self.buckets = [
            GradientBuckets(
                dict(chunk.named_parameters()),
                placements(chunk),
                self.layout,
                shard=parallel.shard_optimizer and world.mesh.dp * world.mesh.cp > 1,
                tied=tied,
            )
            for chunk in self.chunks
        ]

    @property
    def device(self) -> torch.device:
        """Where it lies."""
        return self.layout.everyone.device

    def experts(self) -> list[Experts]:
        """Mixtures of experts of this rank's layers, in order."""
        return [module for chunk in self.chunks for module in chunk.modules() if isinstance(module, Experts)]

    def local(self, batch: Batch) -> Batch:
        """What this rank has of some sequences, on its device."""
        group, order = self.layout.cp, self.layout.context_order
        inputs, labels = (take_local(part, group, order) for part in (batch.inputs, batch.labels))
        return Batch(
            inputs=inputs.to(self.device, non_blocking=True), labels=labels.to(self.device, non_blocking=True)
        )

    def backward(self, batches: Sequence[Batch], num_valid: int, *, z_loss: float = 0.0) -> Tensor:
        """Forward and backward passes of a step; gradients go to ``buckets``, which are not finished.

        Args:
            batches: what this rank has of each microbatch, all of one size.
            num_valid: valid labels of the whole step, over all ranks.
            z_loss: as in ``Transformer.loss``.

        Returns:
            Σ of negative log-likelihoods, with the z-loss, that this rank counts, float64: zero but in the
            last stage of the pipeline, and there but in the first of tensor parallel ranks.

        Raises:
            GangError: a rank is gone.
        """
        if len(batches) not in self._schedules:
            self._schedules[len(batches)] = self._parallel.schedule(len(batches))
        for module in self.experts():
            module.loss_scale.value = 1 / num_valid
        for buckets in self.buckets:
            buckets.start_step()
        passes = [_Pass(self, chunk, batches, num_valid, z_loss=z_loss) for chunk in self.chunks]
        self._pipeline.run(
            self._schedules[len(batches)],
            passes,
            before_last_backward=lambda chunk: self.buckets[chunk].start_last_microbatch(),
        )
        return self._counted(passes)

    @torch.no_grad()
    def evaluate(self, batches: Sequence[Batch]) -> Tensor:
        """Σ of negative log-likelihoods as in ``backward``, without gradients; all ranks as many batches."""
        schedule = forward_only(self._parallel.schedule(len(batches)))
        passes = [_Pass(self, chunk, batches, 1) for chunk in self.chunks]
        self._pipeline.run(schedule, passes)
        return self._counted(passes)

    def num_evaluated(self, num_microbatches: int) -> int:
        """Microbatches of an evaluation: at least as many as asked, as the pipeline's schedule takes them."""
        unit = self._parallel.pp if self._parallel.pipeline == "interleaved" else 1
        return -(-num_microbatches // unit) * unit

    def _counted(self, passes: Sequence["_Pass"]) -> Tensor:
        total = torch.zeros((), dtype=torch.float64, device=self.device)
        if self.layout.tp.rank == 0:
            for each in passes:
                total += each.total
        return total

    def _chunks(self) -> list[Chunk]:
        parallel = self._parallel
        return chunks_of_rank(
            self.config.num_layers,
            self.layout.pp,
            num_chunks=parallel.chunks_per_rank,
            embedding_cost=parallel.embedding_cost,
            head_cost=parallel.head_cost,
        )

    def _build(self, chunk: Chunk, dtype: torch.dtype, seed: int) -> Transformer:
        """Freshly drawn layers on the device."""
        with torch.device("meta"):
            model = Transformer(self.config, self.layout, chunk)
        model = set_dtype(model.to_empty(device=self.device), dtype)
        initialise(model, seed=seed)
        if self._parallel.compile:
            self._compile(model)
        model.share_tied()
        return model

    def _compile(self, model: Transformer) -> None:
        """Compile a chunk block by block, for a CPU whole: it computes as fast as Python calls its blocks.

        What sends, and what is computed twice, stays between compiled blocks.
        """
        check_compiler(self.device)
        sends = self.layout.tp.size * self.layout.cp.size > 1 or self.config.experts is not None
        if self.device.type == "cpu" and not sends and self._parallel.recompute == "none":
            model.compile()
            return
        for block in model.layers.children():
            block.compile()

    def _boundary(self, dtype: torch.dtype) -> Boundary:
        positions = self._seq_len // self.layout.cp.size
        if self.layout.sequence_parallel:
            positions //= self.layout.tp.size
        return Boundary(shape=(self._microbatch_size, positions, self.config.hidden_size), dtype=dtype)

    def options(self, batch_size: int) -> Mapping[str, Any]:
        """Arguments of a forward pass: where this rank's tokens stand, and what is computed twice."""
        layout = self.layout
        if layout.cp.size == 1:
            return {"rope": self._rope, "through": self._through}
        positions = local_positions(self._seq_len, layout.cp, layout.context_order)
        positions = positions.expand(batch_size, -1)
        spans = None
        if window := self.config.sliding_window:
            spans = Spans((positions - window + 1).clamp(min=0).int(), (positions + 1).int())
        return {
            "positions": positions,
            # a rank cannot see from its own positions how long a sequence is, which longrope asks for
            "rope": self._rope if self.config.switch_len else None,
            "attend": tuple(functools.partial(self._attend, spans=each) for each in (None, spans)),
            "through": self._through,
        }

    def _attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        options: ScoreOptions | None = None,
        *,
        spans: Spans | None,
    ) -> Tensor:
        group, order = self.layout.cp, self.layout.context_order
        soft_cap, sinks = options or ScoreOptions()
        kernels = Kernels(
            forward=functools.partial(attention_with_lse, soft_cap=soft_cap),
            backward=soft_capped_backward(soft_cap),
            sinks=sinks,
            sinks_gradient=sinks_gradient,
        )
        return ring_attention(query, key, value, group, kernels, order=order, spans=spans)


class _Pass:
    """Forward passes of one chunk."""

    def __init__(
        self,
        parts: DividedModel,
        chunk: Transformer,
        batches: Sequence[Batch],
        num_valid: int,
        *,
        z_loss: float = 0.0,
    ) -> None:
        self._parts, self._chunk, self._batches, self._num_valid = parts, chunk, batches, num_valid
        self._z_loss = z_loss
        self.total = torch.zeros((), dtype=torch.float64, device=parts.device)

    def __call__(self, received: Tensor | None, microbatch: int) -> Tensor:
        batch = self._batches[microbatch]
        inputs = batch.inputs if received is None else received
        hidden: Tensor = self._chunk(inputs, **self._parts.options(len(batch.inputs)))
        if not self._chunk.chunk.has_head:
            return hidden
        loss = self._chunk.loss(hidden, batch.labels, z_loss=self._z_loss)
        self.total += loss.detach()
        return loss / self._num_valid
