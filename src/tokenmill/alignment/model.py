"""A sharded model that scores the tokens of examples and can be trained with any loss.

    examples ──▶ microbatches ──▶ pipeline ──▶ log-probabilities or scores, answer by answer ──▶ loss

Every alignment method runs its policy, reference and reward models as an ``ExampleModel``. All ranks get the
whole batch and take their part of it. Each loss is normalized by counts over the whole batch and then summed,
so the gradient depends on neither the ranks nor the microbatches.
"""

import contextlib
import functools
import itertools
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.alignment.auxiliary_losses import AuxiliaryLosses
from tokenmill.alignment.configs import ModelOptions
from tokenmill.alignment.examples import Example
from tokenmill.alignment.first_step import shorten
from tokenmill.alignment.joined_answers import SplitAnswers, has_joined
from tokenmill.alignment.lora import FrozenMatrix
from tokenmill.alignment.microbatches import (
    Microbatch,
    balanced,
    num_tokens,
    padded_sizes,
    rows_of,
    split_large,
)
from tokenmill.alignment.packing import packing_of
from tokenmill.alignment.planning.fit import CPU_MICROBATCH_TOKENS, GPU_MICROBATCH_TOKENS
from tokenmill.alignment.weights import Role, load_chunk
from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError
from tokenmill.inference.gpu.first_step import EngineCheck
from tokenmill.kernels.attention_masks import Spans
from tokenmill.kernels.checking.fast_paths import is_off
from tokenmill.kernels.log_probabilities import log_probabilities
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.rope import all_tables
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.autograd_collectives import sum_out
from tokenmill.parallel.collectives import World, all_reduce, gather_objects
from tokenmill.parallel.context_parallel import take_local
from tokenmill.parallel.data_parallel import finish_step
from tokenmill.parallel.devices import choose_dtype, dtype_name, takes_gpu_paths
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.schedule import forward_only
from tokenmill.parallel.tensor_parallel import enter
from tokenmill.training.first_step.job import JobCheck
from tokenmill.training.first_step.passes import CheckWorkload
from tokenmill.training.first_step.sketches import Sketches
from tokenmill.training.loader import MTPTargets
from tokenmill.training.mtp_loss import MTPLoss, name_losses
from tokenmill.training.parallel_config import check
from tokenmill.training.parallel_model import ParallelModel

Terms = Mapping[str, Tensor]
"""Named scalars that are summed over a batch. ``loss`` is minimised, and the others are metrics."""
Loss = Callable[[int, Sequence[Tensor]], Terms]
"""A loss function for one example.

It takes the example's index and, for each answer, the model's outputs at the scored tokens.
"""


@dataclass(frozen=True)
class MeanLikelihood:
    """The SFT loss. All tokens have the same weight, so a GPU can use the fused cross-entropy."""

    num_tokens: int
    """Number of scored tokens in the whole batch."""

    def __call__(self, number: int, logprobs: Sequence[Tensor]) -> Terms:
        """Return the terms of an example with one answer."""
        return {"loss": -logprobs[0].sum() / self.num_tokens}


class ExampleModel(ParallelModel):
    """One rank's shard of a model, initialized from a checkpoint.

    Args:
        source: the checkpoint.
        world: all ranks. They must all make the same method calls.
        options: the dtype and the parallelism.
        role: the kind of output layer, and which weights are trained.

    Raises:
        ConfigError: the model cannot be sharded as ``options`` ask.

    Attributes:
        role: the kind of output layer, and which weights are trained.
        source: the checkpoint.
        state: the checkpoint's state, with this model's config.
        sampler_check: the first-step check of the inference engines that sample from this model.
        cache_tokens: the size limit of the KV cache during sampling. 0: the engine's default.
        is_capacity_planned: true if memory is planned for ``microbatch_tokens``, which no microbatch may then
            exceed. Otherwise that option is the average size.
        checks: the job's first-step checks. If set, they run before this model's first passes.
        num_learnt_tokens: the tokens in the backward passes of all ranks so far.
        step: the current training step, which determines the dropout masks.
        trains_auxiliary_losses: whether SFT adds the auxiliary losses of a custom module to its loss.
    """

    def __init__(self, source: Checkpoint, world: World, options: ModelOptions, role: Role) -> None:
        config = _sizes(source, role)
        parallel = options.parallel
        self.role = role
        self.source = source
        self.state = replace(source.state, model=plain(config))
        dtype = choose_dtype(options.dtype, world.device)
        options = replace(options, dtype=dtype_name(dtype))  # type: ignore[arg-type]  # one of its names
        self._load = functools.partial(load_chunk, source=source, options=options, role=role)
        default = GPU_MICROBATCH_TOKENS[0] if world.device.type == "cuda" else CPU_MICROBATCH_TOKENS
        self._capacity = options.microbatch_tokens or default
        self.is_capacity_planned = world.device.type == "cuda"
        self.sampler_check = EngineCheck(is_wanted=options.check_first_step)
        self.cache_tokens = 0
        self.checks: JobCheck | None = None
        self.num_learnt_tokens = 0
        self.step = 0
        self.trains_auxiliary_losses = True
        self._mtp_loss: MTPLoss | None = None  # of the last backward passes
        # The length of a row must be a multiple of ``_unit``.
        self._packing, self._unit = packing_of(config, parallel)
        check(parallel, config, seq_len=self._unit, num_microbatches=())
        super().__init__(config, world, parallel, microbatch_size=1, seq_len=self._unit, dtype=dtype)
        self.mtp_weight = role.mtp_weight
        self._parts = [model.chunk for model in self.chunks]
        if self.chunks[0].tied and self.chunks[0].head is None:
            self.buckets[0].tied = None
        for experts in self.experts():  # the load-balancing loss would depend on what is packed together
            experts.loss_scale.value = 0.0

    def _build(self, chunk: Chunk, dtype: torch.dtype, seed: int | None) -> Transformer:
        with torch.device("meta"):
            model = Transformer(self.config, self.layout, chunk)
        is_sharded = self._sharding != "none"
        if "head.weight" in model.tied and chunk.has_embedding and dtype != torch.bfloat16 and not is_sharded:
            # Let the embedding and the head accumulate into one gradient in place. Each temporary gradient
            # would be as large as the embedding.
            model.head, model.embed.sparse = None, True
        return self._load(model, groups=self._groups if self._sharding == "parameters" else None)

    @contextlib.contextmanager
    def loaded(self) -> Iterator[None]:
        """Reload the weights for the duration of the context, if ``offload`` has dropped them."""
        if self.chunks:
            yield
            return
        self.chunks = self._build_chunks(self._parts, self._pipeline.boundary.dtype, 0)
        yield
        self.offload()

    def offload(self) -> None:
        """Free the weights of a frozen model. ``loaded`` reads them from the checkpoint again."""
        assert not self.role.learns
        self.chunks = []
        self._calls = {}
        release_freed_memory()

    def run(self, examples: Sequence[Example], loss: Loss, *, learn: bool) -> dict[str, float]:
        """Run the examples through the model, and return each loss term summed over all examples.

        With ``learn``, this also runs the backward pass, which leaves the gradient in ``buckets``. If the
        model has MTP layers, it trains them too, and the result has the loss of each depth.
        """
        values_by_term: dict[str, list[Tensor]] = defaultdict(list)

        def add(number: int, outputs: Sequence[Tensor]) -> Tensor:
            terms = loss(number, outputs)
            for name, value in terms.items():
                values_by_term[name].append(value.detach().double())
            return terms["loss"]

        auxiliary = None
        if learn and self.trains_auxiliary_losses and isinstance(loss, MeanLikelihood):
            auxiliary = AuxiliaryLosses(loss.num_tokens, values_by_term)
        self._passes(examples, add, learn=learn, is_fused=self._fuses(loss), auxiliary=auxiliary)
        totals: dict[str, float] = defaultdict(float)
        sums = {name: torch.stack(values).sum()[None] for name, values in values_by_term.items()}
        for name, [total] in self._gathered(sums):
            totals[name] += total
        if learn and self.config.num_mtp_layers:
            totals |= self._reduce_mtp_losses()
        return dict(totals)

    def _reduce_mtp_losses(self) -> dict[str, float]:
        """Return the mean loss of each depth in the last backward passes, by its name in the metrics."""
        means = torch.zeros(self.config.num_mtp_layers, dtype=torch.float64, device=self.device)
        if self._mtp_loss is not None:  # only the last pipeline stage has the MTP layers
            means += self._mtp_loss.means
        all_reduce(means, self.layout.everyone)
        return {f"loss/{name}": float(mean) for name, mean in name_losses(means.cpu()).items()}

    def _fuses(self, loss: Loss) -> bool:
        """Return whether ``loss`` can be computed by the fused cross-entropy kernel."""
        is_fused = isinstance(loss, MeanLikelihood) and self.role.temperature == 1
        is_fused &= not self.config.logit_soft_cap  # a soft cap would double the fused kernel's memory
        return is_fused and takes_gpu_paths(self.device)

    def learn_each(
        self, examples: Sequence[Example], loss: Callable[[int, Tensor], Terms]
    ) -> dict[str, float]:
        """Like ``run`` with ``learn``, but for a loss that takes one answer at a time.

        The answers are numbered consecutively across all examples. The answers of one example need not share
        a microbatch.
        """
        if has_joined(examples):
            split = SplitAnswers(examples)
            return self.learn_each(split.examples, split.build_loss(loss, self.outputs))
        parts = split_large(examples, self._packing, self._capacity)
        first_answers = [0, *itertools.accumulate(len(part.answers) for part in parts)]

        def summed(number: int, outputs: Sequence[Tensor]) -> Terms:
            terms = [
                loss(answer_index, output)
                for answer_index, output in enumerate(outputs, start=first_answers[number])
            ]
            return {
                name: torch.stack([answer_terms[name] for answer_terms in terms]).sum() for name in terms[0]
            }

        return self.run(parts, summed, learn=True)

    def outputs(self, examples: Sequence[Example]) -> list[Tensor]:
        """Return each answer's outputs at its scored tokens, as float64 on the CPU, on all ranks."""
        if has_joined(examples):
            split = SplitAnswers(examples)
            return split.join(self.outputs(split.examples))
        outputs_by_answer = {}

        def keep(number: int, outputs: Sequence[Tensor]) -> Tensor:
            outputs_by_answer.update(
                {(number, answer_index): output for answer_index, output in enumerate(outputs)}
            )
            return outputs[0].new_zeros(())

        self._passes(split_large(examples, self._packing, self._capacity), keep, learn=False)
        return [
            torch.tensor(values, dtype=torch.float64)
            for _, values in sorted(self._gathered(outputs_by_answer))
        ]

    @contextlib.contextmanager
    def without_adapters(self) -> Iterator[None]:
        """Switch the adapters off for the duration of the context, which gives the checkpoint's model.

        Raises:
            ConfigError: the embedding or the output layer is trained too.
        """
        if self.role.lora and self.role.lora.modules_to_save:
            raise ConfigError(
                "the model with its adapters disabled cannot be the reference model, since its embedding or "
                "head is trained too",
                where="lora.modules_to_save",
                expected="an input named reference, or beta=0",
                fix="--set jobs.JOB.inputs.reference=INPUT, where INPUT is the job's checkpoint input",
            )
        modules = [module for chunk in self.chunks for module in chunk.modules()]
        scales = {module: module.scale for module in modules if isinstance(module, FrozenMatrix)}
        for layer in scales:
            layer.scale = 0.0
        try:
            yield
        finally:
            for layer, scale in scales.items():
                layer.scale = scale

    def _gathered(self, values: Mapping[Any, Tensor]) -> list[tuple[Any, Any]]:
        """Gather the named vectors of all data parallel ranks, as pairs of a key and a list of numbers.

        The vectors are copied from the device in a single transfer.
        """
        local_items = []
        if values and self.layout.tp.rank == self.layout.cp.rank == 0:
            lengths = [len(vector) for vector in values.values()]
            parts = torch.split(torch.cat([*values.values()]).cpu(), lengths)
            local_items = [(key, part.tolist()) for key, part in zip(values, parts, strict=True)]
        return [item for items in gather_objects(local_items, self.layout.everyone) for item in items]

    def _passes(
        self,
        examples: Sequence[Example],
        loss: Callable[[int, Sequence[Tensor]], Tensor],
        *,
        learn: bool,
        is_fused: bool = False,
        auxiliary: AuxiliaryLosses | None = None,
    ) -> None:
        """Run the forward pass on this rank's microbatches and, with ``learn``, the backward pass."""
        if self.checks is not None:
            self._check_once(self.checks, examples, learn=learn, is_fused=is_fused)
        sizes, members = self._divide(examples)
        if not learn:
            self._run_microbatches(examples, members, loss, learn=False, is_fused=is_fused)
            return
        self.num_learnt_tokens += sum(sizes)
        # Only these passes are timed to find slow ranks. Sampling and rewards vary in time by nature.
        local_tokens = sum(sizes[number] for numbers in members for number in numbers)
        with self.layout.everyone.own_time.working(local_tokens):
            self._run_microbatches(
                examples, members, loss, learn=True, is_fused=is_fused, auxiliary=auxiliary
            )
        finish_step(self.buckets)

    def _check_once(
        self, checks: JobCheck, examples: Sequence[Example], *, learn: bool, is_fused: bool
    ) -> None:
        """Run the first-step check before this model's first training pass or first scoring pass.

        The check of training passes also covers scoring.
        """
        name = f"{self.role.head}-{zlib.crc32(storage.dump_json(self.state.model)):08x}"
        if learn or not checks.is_done(f"learning-{name}"):
            build = functools.partial(self._build_workload, examples, learn=learn, is_fused=is_fused)
            subject = f"learning-{name}" if learn else f"scoring-{name}"
            checks.check(subject, self, lambda divisor: contextlib.nullcontext(build(divisor)))

    def _build_workload(
        self, examples: Sequence[Example], divisor: int, *, learn: bool, is_fused: bool
    ) -> CheckWorkload:
        """Build the first-step check's workload: this rank's first microbatch, with the mean output as loss.

        The method's own loss may have no gradient, as when all advantages are zero.
        """
        _, members = self._divide(examples)
        shortened = [shorten(examples[number], divisor) for number in members[0]]
        num_scored = max(1, sum(answer.num_scored for example in shortened for answer in example.answers))

        def run(sketches: Sketches, count: int) -> None:
            first_outputs: dict[int, Tensor] = {}

            def loss(number: int, outputs: Sequence[Tensor]) -> Tensor:
                joined = torch.cat([output.reshape(-1) for output in outputs])
                first_outputs.setdefault(number, joined.detach())
                return -joined.sum() / num_scored

            repeated = [range(len(shortened))] * count  # the same microbatch, ``count`` times
            self._run_microbatches(shortened, repeated, loss, learn=learn, is_fused=is_fused)
            if learn:
                finish_step(self.buckets)
            if first_outputs:
                outputs_t = torch.cat(list(first_outputs.values()))
                sketches.add_mean_loss(-outputs_t.sum(), num_scored)
                if not is_fused:
                    sketches.add_scalars("the model's output", outputs_t)

        size = sum(self._divide(shortened)[0]) // self.layout.cp.size if shortened else 0
        return CheckWorkload(model=self, run=run, num_tokens=size, learns=learn, accumulates=len(members) > 1)

    def _divide(self, examples: Sequence[Example]) -> tuple[list[int], list[list[int]]]:
        """Return each example's token count, and the example indices of this rank's microbatches."""
        dp = self.layout.dp
        sizes = [num_tokens(example, self._packing) for example in examples]
        is_limit = self.is_capacity_planned
        if is_limit and self._packing == "rows":
            sizes = padded_sizes(examples)
        multiple = dp.size * self.num_evaluated(1)
        return sizes, balanced(sizes, self._capacity, multiple, is_limit=is_limit)[dp.rank :: dp.size]

    def _run_microbatches(
        self,
        examples: Sequence[Example],
        members: Sequence[Sequence[int]],
        loss: Callable[[int, Sequence[Tensor]], Tensor],
        *,
        learn: bool,
        is_fused: bool,
        auxiliary: AuxiliaryLosses | None = None,
    ) -> None:
        """Run the pipeline schedule over microbatches, each given by its example indices in ``members``."""
        batches = self._microbatches([[examples[number] for number in numbers] for numbers in members])
        has_dropout = learn and self.role.lora is not None and self.role.lora.dropout > 0
        mtp_targets = self._start_mtp(batches) if learn else []

        def forward(chunk: Transformer, received: Tensor | None, microbatch_index: int) -> Tensor:
            batch = batches[microbatch_index]
            inputs = self._local(batch.ids) if received is None else received
            if has_dropout:
                hidden = self._run_with_dropout(chunk, inputs, batch)
            else:
                hidden = chunk(inputs, **self._arguments(batch))
            own_losses = chunk.take_own_losses()
            if not chunk.chunk.has_head:
                return hidden
            total = compute_loss(chunk, hidden, microbatch_index)
            if auxiliary is not None and own_losses:
                total = auxiliary.add(total, own_losses, batch)
            if not mtp_targets:
                return total
            assert self._mtp_loss is not None
            targets = mtp_targets[microbatch_index]
            return total + self.run_mtp(self._mtp_loss, hidden, targets, self._arguments(batch))

        def compute_loss(chunk: Transformer, hidden: Tensor, microbatch_index: int) -> Tensor:
            batch = batches[microbatch_index]
            if is_fused:  # the microbatch counts as one answer
                local_loss = chunk.loss_of_rows(*self._scored(hidden, batch))
                return loss(0, [-sum_out(local_loss, self.layout.cp).double()])
            outputs = self._head(chunk, hidden, batch)
            # Start from a zero that is part of the autograd graph. Other ranks wait for the backward pass
            # even if this microbatch is empty.
            total = outputs[:0].sum()
            end = 0
            for number in members[microbatch_index]:
                counts = [answer.num_scored for answer in examples[number].answers]
                start, end = end, end + sum(counts)
                total = total + loss(number, torch.split(outputs[start:end].double(), counts))
            return total

        schedule = self._parallel.schedule(len(batches))
        passes = [functools.partial(forward, chunk) for chunk in self.chunks]
        if learn:
            for buckets in self.buckets:
                buckets.start_step()
        try:
            self.run_schedule(schedule if learn else forward_only(schedule), passes)
        finally:
            if has_dropout:
                for chunk in self.chunks:
                    _set_token_keys(chunk, None)

    def _start_mtp(self, batches: Sequence[Microbatch]) -> list[list[MTPTargets]]:
        """Begin the MTP loss of a step, and return the targets by microbatch and depth.

        The list is empty on a rank without MTP layers.
        """
        if not (self.config.num_mtp_layers and self.chunks[-1].chunk.has_head):
            return []
        depths = range(self.config.num_mtp_layers)
        targets = [[batch.shift_targets(depth) for depth in depths] for batch in batches]
        self._mtp_loss = MTPLoss.for_step(targets, self.layout, weight=self.mtp_weight)
        return targets

    def _run_with_dropout(self, chunk: Transformer, inputs: Tensor, batch: Microbatch) -> Tensor:
        from tokenmill.alignment.dropout import hash_tokens  # deferred: dropout is rarely used

        keys = self._local(hash_tokens(batch, self.step))
        _set_token_keys(chunk, keys)
        hidden: Tensor = chunk(inputs, **self._arguments(batch))
        # In a pipeline, other microbatches run before this one is recomputed, so restore its keys then.
        if hidden.requires_grad:
            hidden.register_hook(lambda _: _set_token_keys(chunk, keys))  # type: ignore[no-untyped-call]  # torch's
        return hidden

    def _microbatches(self, parts: Sequence[Sequence[Example]]) -> list[Microbatch]:
        """Build this rank's microbatches. With a pipeline, they are all padded to the same shape."""
        examples = [example for part in parts for example in part]
        lengths = (
            len(example.prompt) + len(answer.ids) for example in examples for answer in example.answers
        )
        fix = f"--set jobs.examples.config.max_tokens={self.config.learned_positions}"
        self.config.check_seq_len(max(lengths, default=0), where="an example", fix=fix)
        # Share a common prefix only on a CPU: a GPU's memory plan does not count the keys that this repeats.
        # MTP layers read the tokens that follow each position, so for them no prefix is common.
        shares_start = self.device.type == "cpu" and not (is_off("cpu_kernels") or self.config.num_mtp_layers)
        packed_rows = [rows_of(part, self._packing, shares_start=shares_start) for part in parts]
        longest = [max(1, *(len(row.ids) for row in rows)) for rows in packed_rows]
        # Each microbatch has the shape [rows, length], with the length rounded up to a multiple of ``_unit``.
        shapes = [
            (len(rows), size + -size % self._unit) for rows, size in zip(packed_rows, longest, strict=True)
        ]
        if self._parallel.pp * self._parallel.chunks_per_rank > 1:
            self._microbatch_size, self._seq_len = map(max, zip(*shapes, strict=True))
            self._pipeline.boundary = self._boundary(self._pipeline.boundary.dtype)
            shapes = [(self._microbatch_size, self._seq_len)] * len(shapes)
        return [
            Microbatch(rows, shape, self.device, self._local)
            for rows, shape in zip(packed_rows, shapes, strict=True)
        ]

    def _local(self, whole_bs: Tensor) -> Tensor:
        """Return this rank's context parallel part of a tensor [B, S]."""
        return take_local(whole_bs, self.layout.cp, self.layout.context_order)

    def _arguments(self, batch: Microbatch) -> dict[str, Any]:
        """Return the keyword arguments of a chunk's forward pass for a microbatch."""
        windows = (0, self.config.sliding_window)
        positions = self._local(batch.positions)
        if self.layout.cp.size == 1:
            attend = [functools.partial(batch.attend, window=window) for window in windows]
        else:
            spans = [Spans(*map(self._local, batch.spans(window))) for window in windows]
            attend = [functools.partial(self._attend, spans=self._tiles(span)) for span in spans]
        rope = all_tables(self.config, positions, self._pipeline.boundary.dtype, self._local(batch.text_lens))
        return {"positions": positions, "rope": rope, "attend": tuple(attend), "through": self._through}

    def _scored(self, hidden: Tensor, batch: Microbatch) -> tuple[Tensor, Tensor]:
        """Return the hidden states [T, H] and the labels [T] at this rank's scored positions."""
        hidden_th = enter(hidden, self.layout).flatten(0, 1).index_select(0, batch.scored)
        return hidden_th, self._local(batch.labels).flatten().index_select(0, batch.scored)

    def _head(self, chunk: Transformer, hidden: Tensor, batch: Microbatch) -> Tensor:
        """Return the outputs at all scored positions, the same on all tensor and context parallel ranks."""
        hidden_th, labels_t = self._scored(hidden, batch)
        if self.role.head == "tokens":
            hidden_th, weight = chunk.head_operands(hidden_th)
            is_embedding = chunk.head is None and weight is chunk.head_weight
            local_t = log_probabilities(
                hidden_th,
                weight,
                labels_t,
                temperature=self.role.temperature,
                rows=chunk.head_rows,
                soft_cap=self.config.logit_soft_cap,
                weight_gradient=self.buckets[0].gradients.get("embed.weight") if is_embedding else None,
            )
        else:
            local_t = sum_out(chunk.get_submodule("score")(hidden_th), self.layout.tp)
        if self.layout.cp.size == 1:
            return local_t
        # Each context parallel rank fills in its own positions, and the sum has all of them.
        return sum_out(
            local_t.new_zeros(batch.num_scored).index_copy(0, batch.places, local_t), self.layout.cp
        )


def _set_token_keys(chunk: Transformer, keys: Tensor | None) -> None:
    for module in chunk.modules():
        if isinstance(module, FrozenMatrix) and module.dropout:
            module.dropout.token_keys = keys


def _sizes(source: Checkpoint, role: Role) -> TransformerConfig:
    """Return the config of the checkpoint's model, adjusted for ``role``.

    Experts get no capacity limit, because dropping tokens would make packed examples affect each other.
    """
    config = TransformerConfig(**source.state.model)
    return replace(
        config,
        tied_embeddings=config.tied_embeddings and role.head == "tokens",
        experts=config.experts and replace(config.experts, capacity_factor=None),
    )
