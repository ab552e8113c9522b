"""One rank's shard of a model, with its forward and backward passes in the order of a pipeline schedule.

``ParallelModel`` combines all kinds of parallelism. ``Learner`` uses it for pretraining, and the alignment
jobs for fine-tuning. Terms used in this file:

    chunk         consecutive layers on one pipeline rank, as a ``Transformer``; a rank may have several
    unit          parameters that ZeRO gathers and reduces together, such as one transformer block
    buckets       the flat buffers in which a chunk's gradients are reduced
    resident      weights that a rank holds in full, although it updates only its rows (ZeRO-1 and ZeRO-2)
    whole model   a custom ``nn.Module`` or a Hugging Face transformers model (``config.is_whole``)
    through       the function through which a chunk calls each block, for recomputation or gathering
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from tokenmill.kernels.attention import ScoreOptions, attention_with_lse, sinks_gradient, soft_capped_backward
from tokenmill.kernels.attention_masks import Spans, document_spans, packed_sequences
from tokenmill.kernels.attention_merge import merge_attention
from tokenmill.kernels.checking.fast_paths import is_off, is_on, turned_off
from tokenmill.kernels.jit import use_triton
from tokenmill.kernels.matmuls.wide import passes_wide_check
from tokenmill.models.attention import BlockWrapper, ForwardContext, WithinDocuments
from tokenmill.models.experts import Experts, uncounted
from tokenmill.models.parameters import allocate, draw_shards, fill_buffers, initialise, placements, set_dtype
from tokenmill.models.rope import all_tables
from tokenmill.models.stage_boundary import StageBoundary
from tokenmill.models.transformer import Transformer, with_shared_parts
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.context_parallel import Kernels, local_positions, ring_attention, take_local
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.linear import remove_sink
from tokenmill.parallel.onednn import choose_matmuls
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.pipeline_parallel import (
    Boundary,
    ForwardPass,
    LaneGroups,
    Pipeline,
    chunks_of_rank,
    lane_groups,
)
from tokenmill.parallel.ring_tiles import RingTiles, document_tiles, span_tiles
from tokenmill.parallel.schedule import PipelineSchedule, forward_only
from tokenmill.parallel.sharded_gradients import ShardedGradients
from tokenmill.parallel.sharded_weights import ShardedWeights, ShardGroups, shard_parameters, shards_of
from tokenmill.parallel.unit_passes import CallPasses, UnitPasses
from tokenmill.training.document_masks import attend_within_documents
from tokenmill.training.loader import Batch, MTPTargets
from tokenmill.training.mtp_loss import MTPLoss, name_losses, shift_targets
from tokenmill.training.mtp_options import MTP_WEIGHT
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.recompute import block_runner, only_for
from tokenmill.training.torch_setup import allow_varying_sizes, check_compiler, skip_triton_hash


class LossFunction(Protocol):
    """A replacement of the plain cross-entropy, such as the ``Objective`` of ``custom.losses``."""

    def __call__(self, chunk: Transformer, hidden: Tensor, batch: Batch, *, z_loss: float) -> Tensor:
        """Return the summed loss of a microbatch."""


class ParallelModel:
    """One rank's shard of a model, randomly initialised.

    Args:
        config: sizes of the full model.
        world: all ranks. Each rank must construct its shard with the same arguments.
        parallel: the parallelism options.
        microbatch_size: sequences per forward pass.
        seq_len: tokens per sequence.
        dtype: dtype of parameters and activations.
        seed: seed of the weights. With None they have no values until a checkpoint or ``initialise`` sets
            them.

    Raises:
        ConfigError: the model cannot be sharded this way.

    Attributes:
        config: sizes of the full model.
        dtype: dtype of parameters and activations.
        uses_fp8: whether any rank runs matmuls in FP8.
        layout: this rank's process groups.
        chunks: this rank's layers. Sharded parameters have values only in a pass and in ``whole_weights``.
        buckets: this rank's gradients, chunk by chunk.
        consumed_tokens: tokens trained on so far. The trainer sets it before it calls a hook.
        own_losses: the MTP losses, or the auxiliary losses that a custom or transformers model returned, by
            name. Each is summed over this rank's tokens of the last step.
        mtp_weight: the weight of the MTP loss, in a model with MTP layers.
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
        seed: int | None = 0,
    ) -> None:
        self.config = config
        self.dtype = dtype
        self._parallel = parallel
        self.uses_fp8 = False
        self.consumed_tokens = 0
        self.own_losses: dict[str, Tensor] = {}
        self.mtp_weight = MTP_WEIGHT
        if parallel.ep > 1:
            allow_varying_sizes(world.device)

        # Build the process groups, and this rank's chunks of the model.
        layout = Layout.of(
            world, sequence_parallel=parallel.sequence_parallel, context_order=parallel.context_order
        )
        self.layout = with_shared_parts(layout, world, config)
        chunks = chunks_of_rank(
            config.num_layers,
            self.layout.pp,
            num_chunks=parallel.chunks_per_rank,
            embedding_cost=parallel.embedding_cost,
            head_cost=parallel.head_cost,
        )
        self._sharding = parallel.sharding_on(world.mesh)
        shard_size = self.layout.data.size if self._sharding == "none" else parallel.shard_size(world.mesh)
        self._groups = ShardGroups.of(world, self.layout, shard_size)
        self.chunks = self._build_chunks(chunks, dtype, seed)
        self._microbatch_size = microbatch_size
        self._seq_len = seq_len

        # Set up the pipeline. With NCCL it needs separate communicators (lanes), so that a posted receive
        # cannot block a send.
        lanes: LaneGroups = (
            lane_groups(world, parallel.chunks_per_rank)
            if world.device.type == "cuda" and parallel.pp > 1
            else {}
        )
        self._pipeline = Pipeline(self.layout.pp, self._boundary(dtype), groups=lanes)
        self.set_seq_len(seq_len)
        self._schedules: dict[int, PipelineSchedule] = {}  # by the number of microbatches

        # Set up recomputation, weight gathering and gradient reduction.
        self._through = self._build_block_wrapper()
        self._mtp_through = self._through  # never gathers, since MTP blocks are gathered with the head
        self._calls: dict[ShardedWeights, CallPasses] = {}
        self._resident = [self._build_resident_weights(chunk) for chunk in self.chunks]
        self.buckets = [
            self._build_buckets(chunk, weights)
            for chunk, weights in zip(self.chunks, self._list_weights(), strict=True)
        ]

    def _build_chunks(
        self, chunks: Sequence[Chunk], dtype: torch.dtype, seed: int | None
    ) -> list[Transformer]:
        """Build this rank's chunks, with the matmuls that are fastest on its device."""
        models = [self._build(chunk, dtype, seed) for chunk in chunks]
        for model in models:
            choose_matmuls(model, self.config.hidden_size, self.device, dtype)
        return models

    def _build(self, chunk: Chunk, dtype: torch.dtype, seed: int | None) -> Transformer:
        """Build one chunk on the meta device, then allocate or shard its parameters and initialise them."""
        with torch.device("meta"):
            model = set_dtype(Transformer(self.config, self.layout, chunk), dtype)
        if self._sharding == "parameters":
            shard_parameters(model, placements(model), self._groups, None)
        else:
            allocate(model, self.device)
            model.share_tied()
        fill_buffers(model, self.device)
        if seed is not None:
            _initialise(model, seed)
        if self._parallel.compile and not is_off("compile"):
            self._compile(model)
        return model

    def _build_block_wrapper(self) -> BlockWrapper | None:
        """Return the wrapper that recomputes the activations of blocks, or None without recomputation."""
        parallel = self._parallel
        runner = block_runner(parallel.recompute_kind, is_ring=parallel.cp > 1, sends_tokens=parallel.ep > 1)
        if runner is None or not parallel.recompute_layers:
            return runner
        first_blocks = (list(chunk.layers.values())[: parallel.recompute_layers] for chunk in self.chunks)
        return only_for(weakref.WeakSet(block for blocks in first_blocks for block in blocks), runner)

    def _build_resident_weights(self, chunk: Transformer) -> ShardedWeights | None:
        """Return a chunk's trainable parameters under ZeRO-1 and ZeRO-2, or None under other sharding.

        Each rank holds these parameters in full, but updates only some of their rows.
        """
        if self._sharding not in ("optimizer", "gradients"):
            return None
        trainable = {name: value for name, value in chunk.named_parameters() if value.requires_grad}
        if chunk.chunk.has_embedding:  # a tied copy shares the embedding's memory
            trainable = {name: value for name, value in trainable.items() if name not in chunk.tied}
        return ShardedWeights(trainable, placements(chunk), self._groups, is_resident=True)

    def _list_weights(self) -> list[ShardedWeights | None]:
        """Return each chunk's sharded (ZeRO-3) or resident weights, or None for a chunk that has neither."""
        return [
            shards_of(chunk) or resident for chunk, resident in zip(self.chunks, self._resident, strict=True)
        ]

    def _build_buckets(self, chunk: Transformer, weights: ShardedWeights | None) -> GradientBuckets:
        """Create the buffers in which a chunk's gradients are accumulated and reduced."""
        tied = ("embed.weight", self.config.tied_copy) if self.config.tied_copy else None
        parameters = dict(chunk.named_parameters())
        shard_placements = placements(chunk)
        is_trainable = any(value.requires_grad for value in parameters.values())
        buckets: GradientBuckets
        if weights is not None and is_trainable and self._sharding != "optimizer":  # ZeRO-2 and ZeRO-3
            buckets = ShardedGradients(
                parameters, shard_placements, self.layout, self._groups, weights, tied=tied
            )
        else:
            buckets = GradientBuckets(
                parameters, shard_placements, self.layout, shard=weights is not None, tied=tied
            )
        # Without usable 16-bit matmuls that accumulate in float32, gradients reach their buckets through
        # autograd. That changes neither the buckets nor the collectives, so each rank may decide it alone.
        is_half_precision = self.dtype.itemsize < torch.float32.itemsize
        if is_half_precision and (is_off("fused_accumulation") or not passes_wide_check(self.device)):
            for parameter in parameters.values():
                remove_sink(parameter)
        return buckets

    def _compile(self, model: Transformer) -> None:
        """Compile block by block, or the whole chunk on a CPU, where Python's call overhead dominates.

        A chunk that communicates or recomputes activations is always compiled block by block.
        """
        check_compiler(self.device)
        skip_triton_hash()
        communicates = self.layout.tp.size * self.layout.cp.size > 1 or self.config.experts is not None
        communicates |= self._sharding in ("gradients", "parameters") or self.config.is_whole
        if self.device.type == "cpu" and not communicates and self._parallel.recompute_kind == "none":
            model.compile()
            return
        for block in model.layers.children():
            block.compile()
        if self.config.num_mtp_layers:
            for layer in model.mtp:
                layer.get_submodule("block").compile()

    def _boundary(self, dtype: torch.dtype) -> Boundary:
        """Return the shape and dtype of the activations that pipeline stages send to each other."""
        positions = self._seq_len // self.layout.cp.size
        if self.layout.sequence_parallel:
            positions //= self.layout.tp.size
        width = StageBoundary(self.config, self.layout).width
        return Boundary(shape=(self._microbatch_size, positions, width), dtype=dtype)

    @property
    def device(self) -> torch.device:
        """Device of this rank."""
        return self.layout.everyone.device

    @property
    def parallel(self) -> ParallelConfig:
        """The parallelism options."""
        return self._parallel

    @property
    def gathers_updates(self) -> bool:
        """Whether this rank holds full parameters but updates only some of their rows (ZeRO-1, ZeRO-2)."""
        return any(self._resident)

    def set_seq_len(self, seq_len: int) -> None:
        """Switch to a new sequence length, which must divide evenly under the parallel layout."""
        self._seq_len = seq_len
        positions = torch.arange(seq_len, device=self.device)[None]
        if self.layout.cp.size > 1:
            positions = local_positions(seq_len, self.layout.cp, self.layout.context_order).view(1, -1)
        self._rope = all_tables(self.config, positions, self.dtype, torch.full_like(positions, seq_len))
        self._pipeline.boundary = self._boundary(self.dtype)

    def recompute_all(self) -> bool:
        """Turn on full recomputation for every block, and return False if it was already on."""
        before = self._parallel
        self._parallel = before.fully_recomputed()
        self._through = self._build_block_wrapper()
        self._mtp_through = self._through
        return self._parallel != before

    @contextlib.contextmanager
    def wrapping_blocks(self, wrapper: Callable[..., Tensor], *, recomputes: bool) -> Iterator[None]:
        """Call every transformer block through ``wrapper`` within the ``with`` block.

        The first argument of ``wrapper`` is the usual ``BlockWrapper``, or None if there is none. With
        ``recomputes`` it is the ``BlockWrapper`` for full recomputation.
        """
        before = self._through
        self._through = functools.partial(wrapper, block_runner("full") if recomputes else before)
        self._mtp_through = self._through
        try:
            yield
        finally:
            self._through = before
            self._mtp_through = before

    def initialise(self, seed: int) -> None:
        """Initialise this rank's shard of the weights. The values do not depend on the parallel layout."""
        for chunk in self.chunks:
            _initialise(chunk, seed)

    def share_update(self, *, overlap: bool = False) -> None:
        """All-gather the parameter rows that each rank has updated, unless the parameters stay sharded.

        With ``overlap``, the next forward pass gathers them, unit by unit. Any other code that reads the
        parameters must call ``finish_update`` first.
        """
        for buckets, weights in zip(self.buckets, self._resident, strict=True):
            if overlap and weights is not None and is_on("overlap"):
                weights.invalidate()
            else:
                buckets.gather()

    def finish_update(self) -> None:
        """Complete the all-gather that ``share_update`` deferred. All ranks must call it."""
        for weights in filter(None, self._resident):
            weights.refresh()

    @contextlib.contextmanager
    def whole_weights(self) -> Iterator[None]:
        """Gather the current weights of ``chunks`` for the ``with`` block. All ranks must enter it."""
        self.finish_update()
        with contextlib.ExitStack() as stack:
            for weights in filter(None, map(shards_of, self.chunks)):
                stack.enter_context(weights.whole())
            yield

    def run_schedule(self, schedule: PipelineSchedule, passes: Sequence[ForwardPass]) -> None:
        """Run this rank's part of a pipeline schedule, gathering sharded weights and reducing gradients.

        Args:
            schedule: the pipeline schedule, with the same number of microbatches on all ranks.
            passes: one forward function per chunk. It must give the chunk the ``through`` from ``options``.
        """
        chunks = zip(passes, self.chunks, self._list_weights(), self.buckets, strict=True)
        runs_eagerly = self._parallel.compile and not is_on("compile")
        with torch.compiler.set_stance("force_eager") if runs_eagerly else contextlib.nullcontext():
            self._pipeline.run(
                schedule,
                [self._wrap_unit_by_unit(*chunk_parts) for chunk_parts in chunks],
                before_last_backward=lambda chunk: self.buckets[chunk].start_last_microbatch(),
            )

    def _wrap_unit_by_unit(
        self, run: ForwardPass, chunk: Transformer, weights: ShardedWeights | None, buckets: GradientBuckets
    ) -> ForwardPass:
        """Wrap a chunk's forward pass so that it gathers weights and reduces gradients unit by unit.

        Returns ``run`` itself if there is nothing to gather or reduce.
        """
        gradients = buckets if isinstance(buckets, ShardedGradients) else None
        if weights is not None and self.config.is_whole:
            weights.refresh()  # gather all at once, since a whole model may call its blocks in any order
        if weights is None or (gradients is None and weights.is_resident and not weights.is_stale):
            return run
        # `CallPasses` remembers the order of the model's calls, so it is kept from one step to the next.
        if self.config.is_whole and weights not in self._calls:
            self._calls = {weights: CallPasses(chunk, weights, gradients, self.layout.data)}
        units = self._calls.get(weights) or UnitPasses(chunk, weights, gradients)
        inner_wrapper = self._through

        def forward(received: Tensor | None, microbatch: int) -> Tensor:
            self._through = functools.partial(_run_unit, units, inner_wrapper)
            try:
                return units.forward(lambda: run(received, microbatch))
            finally:
                self._through = inner_wrapper

        return forward

    def experts(self) -> list[Experts]:
        """Return this rank's mixture-of-experts modules, in layer order."""
        return [module for chunk in self.chunks for module in chunk.modules() if isinstance(module, Experts)]

    def sum_own_losses(self) -> dict[str, Tensor]:
        """Return the model's auxiliary losses in the last step by name, summed over this rank's tokens.

        These are the routers' balance loss and z-loss, and ``own_losses``. All ranks return the same names.
        """
        experts = self.config.experts
        if experts is None:
            return self.own_losses
        totals = sum((module.router.losses for module in self.experts()), torch.zeros(2, device=self.device))
        loss_weights = {"balance": experts.balance_loss, "router_z": experts.z_loss}
        router_losses = {
            name: totals[index].double() for index, name in enumerate(loss_weights) if loss_weights[name]
        }
        return router_losses | self.own_losses

    def local(self, batch: Batch) -> Batch:
        """Return this rank's context parallel slice of a batch, on its device.

        ``Batch.documents`` is not sliced. The targets of MTP are shifted first, since they cross the slices.
        """
        depths = range(self.config.num_mtp_layers if self.chunks[-1].chunk.has_head else 0)
        whole_targets = [
            shift_targets(batch.inputs, batch.labels, batch.documents, depth) for depth in depths
        ]
        return Batch(
            inputs=self._send_local(batch.inputs),
            labels=self._send_local(batch.labels),
            documents=batch.documents,
            mtp_targets=tuple(
                MTPTargets(next_ids=self._send_local(whole.next_ids), labels=self._send_local(whole.labels))
                for whole in whole_targets
            ),
        )

    def _send_local(self, whole_bs: Tensor) -> Tensor:
        """Copy this rank's context parallel slice of a tensor [B, S] to its device."""
        local_bs = take_local(whole_bs, self.layout.cp, self.layout.context_order)
        return local_bs.to(self.device, non_blocking=True)

    def run_mtp(
        self, loss: MTPLoss, hidden: Tensor, targets: Sequence[MTPTargets], options: Mapping[str, Any]
    ) -> Tensor:
        """Run the MTP layers after the last chunk's forward pass, and return the result of ``loss``.

        ``hidden`` is the result of that pass, and ``options`` are its keyword arguments.
        """
        chunk = self.chunks[-1]
        call = chunk.build_context(
            hidden, positions=options.get("positions"), attend=options["attend"], rope=options["rope"]
        )
        return loss.compute(chunk, hidden, targets, call, self._mtp_through, self.buckets[-1])

    def backward(
        self,
        batches: Sequence[Batch],
        num_valid: int,
        *,
        z_loss: float = 0.0,
        objective: LossFunction | None = None,
    ) -> Tensor:
        """Run the forward and backward passes of a step. The caller must finish reducing ``buckets``.

        Args:
            batches: this rank's slices of the microbatches, all of one size. Every rank has as many, some of
                which may be padding.
            num_valid: valid labels of the whole step, over all ranks.
            z_loss: as in ``Transformer.loss``.
            objective: replaces the plain cross-entropy, for example to add custom losses to it.

        Returns:
            Sum of negative log-likelihoods and z-loss, float64. Zero except on the first tensor parallel rank
            of the last pipeline stage. The MTP losses are trained on too, but are left in ``own_losses``.

        Raises:
            GangError: a rank is lost.
        """
        if len(batches) not in self._schedules:
            self._schedules[len(batches)] = self._parallel.schedule(len(batches))
        for module in self.experts():
            module.loss_scale.value = 1 / num_valid
            module.router.losses.zero_()
        self.own_losses = {}
        for buckets in self.buckets:
            buckets.start_step()
        mtp_loss = None
        if batches[0].mtp_targets:
            targets = [batch.mtp_targets for batch in batches]
            mtp_loss = MTPLoss.for_step(targets, self.layout, weight=self.mtp_weight, z_loss=z_loss)
        passes = [
            _ChunkForward(self, chunk, batches, num_valid, z_loss=z_loss, objective=objective, mtp=mtp_loss)
            for chunk in self.chunks
        ]
        self.run_schedule(self._schedules[len(batches)], passes)
        if self.config.num_mtp_layers:
            # All ranks report the same names, so the earlier pipeline stages report zeros.
            zeros = torch.zeros(self.config.num_mtp_layers, dtype=torch.float64, device=self.device)
            self.own_losses = name_losses(zeros if mtp_loss is None else num_valid * mtp_loss.means)
        return self._local_loss(passes)

    @torch.no_grad()
    def evaluate(self, batches: Sequence[Batch]) -> Tensor:
        """Return the summed loss as ``backward`` does, but in evaluation mode, without gradients or MTP.

        All ranks must pass the same number of batches.
        """
        schedule = forward_only(self._parallel.schedule(len(batches)))
        passes = [_ChunkForward(self, chunk, batches, 1) for chunk in self.chunks]
        # On a CPU, compiling a second graph for evaluation costs more time than it saves.
        runs_eagerly = self._parallel.compile and self.device.type == "cpu"
        with evaluation_mode(self.chunks), turned_off(["compile"] if runs_eagerly else []):
            self.run_schedule(schedule, passes)
        return self._local_loss(passes)

    def num_evaluated(self, num_microbatches: int) -> int:
        """Round a microbatch count up to one that the pipeline schedule accepts."""
        multiple = self._parallel.pp if self._parallel.pipeline == "interleaved" else 1
        return -(-num_microbatches // multiple) * multiple

    def _local_loss(self, passes: Sequence["_ChunkForward"]) -> Tensor:
        """Sum the losses of this rank's chunks. Only the first tensor parallel rank counts them."""
        total = torch.zeros((), dtype=torch.float64, device=self.device)
        if self.layout.tp.rank == 0:
            for forward_pass in passes:
                total += forward_pass.total
        return total

    def options(self, batch_size: int, documents: Tensor | None = None) -> Mapping[str, Any]:
        """Return the keyword arguments of a chunk's forward pass: positions, attention and recomputation.

        With ``documents`` (see ``Batch.documents``), every token attends only within its own document.
        """
        layout = self.layout
        window = self.config.sliding_window
        options = {"rope": self._rope, "through": self._through}
        if layout.cp.size == 1 and documents is None:
            return options | {"attend": None}
        positions = local_positions(self._seq_len, layout.cp, layout.context_order).expand(batch_size, -1)
        # For each token, the position at which its document starts. Positions restart in every document.
        first_positions = torch.zeros_like(positions, dtype=torch.int32)
        if documents is not None:
            starts = document_spans(documents).first
            first_positions = take_local(starts, layout.cp, layout.context_order).to(
                self.device, non_blocking=True
            )
        if layout.cp.size == 1 and documents is not None:
            attend = attend_within_documents(documents, window, self.device)
            return options | {"positions": positions - first_positions, "attend": WithinDocuments(*attend)}
        # Context parallelism: ring attention, in one variant for full and one for sliding window layers.
        full_tiles = None
        if documents is not None:
            pack = functools.partial(packed_sequences, device=self.device)
            full_tiles = document_tiles(starts, layout.cp, layout.context_order, pack)
        window_tiles = full_tiles
        if window:
            window_starts = (positions - window + 1).maximum(first_positions)
            window_tiles = self._tiles(Spans(window_starts.int(), (positions + 1).int()))
        ring = tuple(functools.partial(self._attend, spans=tiles) for tiles in (full_tiles, window_tiles))
        return options | {
            "positions": positions - first_positions,
            "attend": ring if documents is None else WithinDocuments(*ring),
        }

    def _tiles(self, spans: Spans) -> RingTiles:
        """Return the tiles of ring attention, given the span of keys that each local query attends to."""
        return span_tiles(spans.first.shape[1], self.layout.cp, self.layout.context_order, spans)

    def _attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        options: ScoreOptions | None = None,
        *,
        spans: RingTiles | None,
    ) -> Tensor:
        """Compute ring attention over the context parallel ranks."""
        group, order = self.layout.cp, self.layout.context_order
        soft_cap, sinks = options or ScoreOptions()
        kernels = Kernels(
            forward=functools.partial(attention_with_lse, soft_cap=soft_cap),
            backward=soft_capped_backward(soft_cap),
            sinks=sinks,
            sinks_gradient=sinks_gradient,
            merge=merge_attention if use_triton(query) and is_on("attention_merge") else None,
        )
        return ring_attention(query, key, value, group, kernels, order=order, spans=spans)


@contextlib.contextmanager
def evaluation_mode(chunks: Sequence[nn.Module]) -> Iterator[None]:
    """Put modules into evaluation mode for the ``with`` block, then restore the mode of each submodule.

    Modes are restored one by one, since a frozen module may have to stay in evaluation mode.
    """
    modes = {module: module.training for chunk in chunks for module in chunk.modules()}
    try:
        for chunk in chunks:
            chunk.eval()
        yield
    finally:
        for module, mode in modes.items():  # parents come first, and ``train`` also sets their children
            if module.training != mode:
                module.train(mode)


def _initialise(model: Transformer, seed: int) -> None:
    """Initialise a chunk's weights, or only this rank's rows of them under ZeRO-3."""
    if (weights := shards_of(model)) is None:
        initialise(model, seed=seed)
        return
    draw_shards(model, weights.box, seed=seed)


def _run_unit(
    units: UnitPasses | CallPasses,
    inner: BlockWrapper | None,
    block: nn.Module,
    x_bph: Tensor,
    call: ForwardContext,
) -> Tensor:
    """Run one block with its weights gathered, through the ``inner`` wrapper if there is one."""
    return units.block(
        block, x_bph, lambda: block(x_bph, call) if inner is None else inner(block, x_bph, call)
    )


class _ChunkForward:
    """The forward function of one chunk, which the pipeline calls for each microbatch.

    It returns the hidden states, or the normalised loss if the chunk has the output head. ``total``
    accumulates the summed loss.
    """

    def __init__(
        self,
        model: ParallelModel,
        chunk: Transformer,
        batches: Sequence[Batch],
        num_valid: int,
        *,
        z_loss: float = 0.0,
        objective: LossFunction | None = None,
        mtp: MTPLoss | None = None,
    ) -> None:
        self._model = model
        self._chunk = chunk
        self._batches = batches
        self._num_valid = num_valid
        self._z_loss = z_loss
        self._objective = objective
        self._mtp = mtp
        has_padding = any(batch.is_padding for batch in batches)
        self._padded_experts = model.experts() if has_padding else []
        self.total = torch.zeros((), dtype=torch.float64, device=model.device)

    def __call__(self, received: Tensor | None, microbatch: int) -> Tensor:
        batch = self._batches[microbatch]
        if not self._padded_experts:
            return self._forward(received, batch)

        # Routers ignore the labels, so masked labels do not keep padding out of their counts and losses.
        def set_loss_scale(_: Tensor | None = None) -> None:
            for layer in self._padded_experts:
                layer.loss_scale.value = 0.0 if batch.is_padding else 1 / self._num_valid

        set_loss_scale()
        with uncounted(self._padded_experts if batch.is_padding else ()):
            output = self._forward(received, batch)
        # In a pipeline, other microbatches run before this one's backward pass, so set the scale again then.
        if output.requires_grad:
            output.register_hook(set_loss_scale)  # type: ignore[no-untyped-call]  # torch's
        return output

    def _forward(self, received: Tensor | None, batch: Batch) -> Tensor:
        inputs = batch.inputs if received is None else received
        options = self._model.options(len(batch.inputs), batch.documents)
        hidden: Tensor = self._chunk(inputs, **options)
        if not self._chunk.chunk.has_head:
            return hidden
        # Custom losses never see padding, since one that divides by its number of labels would give NaN.
        if self._objective is None or batch.is_padding:
            loss = self._chunk.loss(hidden, batch.labels, z_loss=self._z_loss)
        else:
            loss = self._objective(self._chunk, hidden, batch, z_loss=self._z_loss)
        self.total += loss.detach()
        # The auxiliary losses of a whole model are trained on, but are reported apart from `total`.
        for name, position_losses in self._chunk.take_own_losses().items():
            if torch.is_grad_enabled():
                auxiliary_loss = position_losses.sum()
                if batch.is_padding:
                    auxiliary_loss = 0 * auxiliary_loss  # all ranks must still report the loss's name
                totals = self._model.own_losses
                totals[name] = totals.get(name, 0) + auxiliary_loss.detach().double()
                loss = loss + auxiliary_loss
        if self._mtp is None:
            return loss / self._num_valid
        return loss / self._num_valid + self._model.run_mtp(self._mtp, hidden, batch.mtp_targets, options)
