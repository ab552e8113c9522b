"""One optimizer step, and the loss on held-out data.

count valid labels over all ranks ──► N
for each microbatch, in the pipeline's order: forward, Σ nll / N, backward ──► gradients into buckets
sum over data parallel ranks ──► norm over all ranks, clip ──► optimizer ──► all-gather parameters

A label is valid unless it is masked, and nll is its negative log-likelihood. A sample is one sequence of the
data. Buckets are the flat buffers in which gradients are reduced. The guard checks the loss and the gradient
norm, and gives the verdict on a step: take, skip or roll back.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World, all_reduce
from tokenmill.parallel.data_parallel import finish_step
from tokenmill.parallel.devices import choose_dtype
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.saving import LocalTensor, local_buffers, local_state, local_tensors
from tokenmill.training.custom.losses import Objective
from tokenmill.training.custom.trial import measure_losses
from tokenmill.training.loader import Batch, Loader, Stream, document_lengths
from tokenmill.training.optimization.fp8 import use_fp8
from tokenmill.training.optimization.guard import GuardConfig, Verdict
from tokenmill.training.optimization.mup import factors_to_compose, optimizer_for
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.optimization.update import GuardedOptimizer
from tokenmill.training.optimization.weights import EMA_KIND, MasterWeights, MovingAverage
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.samples.skipping import SkippedData
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.schedules.lr import LearningRateSchedule
from tokenmill.training.step_clock import StepClock
from tokenmill.training.trainer_config import TrainerConfig

__all__ = ["Learner", "StepResult", "build_learner"]


@dataclass(frozen=True, kw_only=True)
class StepResult:
    """Result of one step."""

    loss: float
    """Mean negative log-likelihood per valid label of the global batch, in nats, plus custom losses."""
    gradient_norm: float
    """Norm of the gradient before clipping."""
    learning_rate: float
    num_valid: int
    """Valid labels of the global batch."""
    stop: bool
    """Some rank was asked to stop."""
    verdict: Verdict = "take"
    """The guard's decision; the parameters change only if the step is taken."""
    expert_loads: tuple[Mapping[str, float], ...] = ()
    """Per local expert layer: minimum and maximum load relative to an even split, and entropy in nats."""
    seconds: Mapping[str, float] = field(default_factory=dict)
    """Time per phase: data, passes (forward and backward), wait (for other ranks), optimizer."""
    save: bool = False
    """Some rank asked for a checkpoint."""
    own_seconds: tuple[float, ...] = ()
    """The ``own_seconds`` of all ranks, in rank order."""
    terms: Mapping[str, float] = field(default_factory=dict)
    """The mean of each loss from within the model; with custom losses also theirs and the cross-entropy."""
    is_left_out: bool = False
    """The user has named the step or its data, so nothing was computed: loss and norm are NaN."""
    document_lengths: tuple[int, ...] = ()
    """Tokens of each document in this rank's sequences, if attention stays within documents."""

    @property
    def skip_reason(self) -> str:
        """The reason for the verdict ``skip``."""
        if self.is_left_out:
            return "skip_steps or skip_samples names it"
        if math.isfinite(self.loss) and math.isfinite(self.gradient_norm):
            return f"loss {self.loss:.4f} or gradient norm {self.gradient_norm:.3f} is an outlier"
        return "loss or gradient is not finite"


@dataclass(frozen=True, kw_only=True)
class _Agreed:
    """Values that all ranks share after the passes of a step."""

    loss: float
    stop: bool
    save: bool
    bad_ranks: list[int]
    """Ranks whose loss is not finite."""
    own_seconds: tuple[float, ...]


class Learner:
    """A model with its optimizer and data.

    Args:
        model: this rank's shard.
        loader: source of batches.
        batches: batch sizes, each a whole number of microbatches per data parallel rank.
        microbatch_size: sequences per forward pass.
        optimizer: the optimizer and its hyperparameters.
        schedule: the learning rate.
        guard: handling of non-finite steps and loss spikes.

    Raises:
        ConfigError: a batch does not divide into microbatches.

    Attributes:
        objective: custom losses; None: the cross-entropy alone.
        weights: the master weights.
        average: the moving average of the weights, which the caller updates; None: there is none.
        before_update: called with step, loss and learning rate while the model's buckets hold the gradients.
        skipped: the steps to leave out.
        refused: each step that the guard has not taken, with its samples; the caller may clear the list.
        last_loss: the loss of the last step, even if the guard has raised.
    """

    def __init__(
        self,
        model: ParallelModel,
        loader: Loader,
        *,
        batches: BatchSchedule,
        microbatch_size: int,
        optimizer: OptimizerConfig,
        schedule: LearningRateSchedule,
        guard: GuardConfig | None = None,
    ) -> None:
        batches.check_division(microbatch_size=microbatch_size, dp=model.layout.dp.size)
        self.model = model
        self._loader = loader
        self._batch_schedule = batches
        self._microbatch_size = microbatch_size
        self._config = optimizer
        self._schedule = schedule
        self._guarded = GuardedOptimizer(
            model.buckets,
            optimizer,
            guard or GuardConfig(),
            model.layout.everyone,
            model=model.config,
            mup=factors_to_compose(optimizer, model.config),
            peak_learning_rate=schedule.peak,
        )
        self.optimizer = self._guarded.optimizer
        self.weights = MasterWeights(model, self.optimizer)
        self.average: MovingAverage | None = None
        self.before_update: Callable[[int, float, float], None] = lambda step, loss, rate: None
        self.objective: Objective | None = None
        self.skipped = SkippedData()
        self.refused: list[tuple[int, range]] = []
        self.last_loss = math.nan
        self._skipped_samples = 0

    def start(self, task: Task, *, has_new_tokens: bool) -> None:
        """Assign and report the optimizer's rules, as ``GuardedOptimizer.start`` does."""
        self._guarded.start(task, has_new_tokens=has_new_tokens)

    def learn(
        self,
        step: int,
        *,
        stop: bool = False,
        overlap: bool = False,
        save: bool = False,
        own_seconds: float = 0.0,
    ) -> StepResult:
        """Run one optimizer step.

        Args:
            step: number of the step, from 1.
            stop: this rank was asked to stop; passed on to all ranks.
            overlap: as in ``ParallelModel.share_update``.
            save: this rank asks for a checkpoint; passed on to all ranks.
            own_seconds: time that this rank worked in a recent step; passed on to all ranks.

        Raises:
            TrainingError: too many bad steps in a row.
            GangError: a rank is lost.
        """
        samples = self.samples_of(step)
        if self.skipped.holds(step, samples):
            return self._leave_out(step, stop=stop, save=save, own_seconds=own_seconds)
        clock = StepClock()
        batches = self._batches(step)
        clock.mark("data")
        # Count before the passes, so that every label has the same weight however the batch is split.
        num_valid = self._count_valid(batches)
        clock.mark("wait")
        losses = self._run_passes(step, batches, num_valid)
        clock.mark("passes")
        # Reduce the gradients and the loss before the guard sees them, so that all ranks reach one verdict.
        finish_step(self.model.buckets)
        agreed = self._reduce_loss(losses, num_valid, stop=stop, save=save, own_seconds=own_seconds)
        clock.mark("wait")
        consumed_tokens = self._batch_schedule.step(step).consumed_tokens
        rate = self._schedule.rate_at(step, self._batch_schedule)
        decay = self._config.weight_decay_after(consumed_tokens, self._schedule.total_tokens)
        self.last_loss = agreed.loss
        self.before_update(step, agreed.loss, rate)
        self.refused.append((step, samples))  # in advance, since the guard may raise
        verdict, norm = self._guarded.step(
            step, loss=agreed.loss, learning_rate=rate, weight_decay=decay, bad_ranks=agreed.bad_ranks
        )
        if verdict == "take":
            self.refused.pop()
            self.model.share_update(overlap=overlap)
        clock.mark("optimizer")
        loads = [experts.finish_step(moves=verdict == "take") for experts in self.model.experts()]
        return StepResult(
            loss=agreed.loss,
            gradient_norm=norm,
            learning_rate=rate,
            num_valid=num_valid,
            stop=agreed.stop,
            save=agreed.save,
            own_seconds=agreed.own_seconds,
            verdict=verdict,
            expert_loads=tuple(loads),
            seconds=clock.seconds,
            document_lengths=_all_document_lengths(batches),
            terms=self._reduce_terms(num_valid),
        )

    def _run_passes(self, step: int, batches: list[Batch], num_valid: int) -> Tensor:
        """Run the forward and backward passes of all microbatches, and return this rank's summed loss."""
        if self.objective is not None:
            self.objective.start_step(step)
        return self.model.backward(batches, num_valid, z_loss=self._config.z_loss, objective=self.objective)

    def _leave_out(self, step: int, *, stop: bool, save: bool, own_seconds: float) -> StepResult:
        """Pass over a step; the ranks must still agree on a stop or a save."""
        no_loss = torch.zeros((), dtype=torch.float64, device=self.model.device)
        agreed = self._reduce_loss(no_loss, 1, stop=stop, save=save, own_seconds=own_seconds)
        return StepResult(
            loss=math.nan,
            gradient_norm=math.nan,
            learning_rate=self._schedule.rate_at(step, self._batch_schedule),
            num_valid=0,
            stop=agreed.stop,
            save=agreed.save,
            own_seconds=agreed.own_seconds,
            verdict="skip",
            is_left_out=True,
        )

    def _reduce_terms(self, num_valid: int) -> dict[str, float]:
        """Return the mean of each named loss term over the global batch, for the metrics."""
        totals = self.model.sum_own_losses()
        if self.objective is not None:
            totals = totals | dict(zip(self.objective.names, self.objective.totals, strict=True))
        if not totals:
            return {}
        means = all_reduce(torch.stack(list(totals.values())), self.model.layout.everyone) / num_valid
        return dict(zip(totals, means.tolist(), strict=True))

    def read_first_microbatch(self, step: int) -> Batch:
        """Return the whole sequences of this rank's first microbatch of a step."""
        return self._loader.batch(self._sample_indices(step)[0])

    def _batches(self, step: int) -> list[Batch]:
        """Return this rank's microbatches of a step, and start to prefetch those of the next."""
        wanted = self._sample_indices(step)
        self._loader.expect(wanted)  # nothing has prefetched the first step, so start all its reads now
        batches = [self.model.local(self._loader.batch(indices)) for indices in wanted]
        self._loader.expect(self._sample_indices(step + 1))
        return batches

    def _sample_indices(self, step: int) -> list[range]:
        """Return the global sample indices of each of this rank's microbatches."""
        samples = self._batch_schedule.step(step)
        dp = self.model.layout.dp
        size = self._microbatch_size
        per_rank = samples.batch_size // dp.size
        first = self._skipped_samples + samples.first_sample + dp.rank * per_rank
        return [range(first + start, first + start + size) for start in range(0, per_rank, size)]

    def _count_valid(self, batches: list[Batch]) -> int:
        local_count = torch.tensor([sum(batch.num_valid for batch in batches)], device=self.model.device)
        return max(1, int(all_reduce(local_count, self.model.layout.data).item()))

    def _reduce_loss(
        self, losses: Tensor, num_valid: int, *, stop: bool, save: bool, own_seconds: float
    ) -> _Agreed:
        """Share the loss and all that ranks must agree on, in one all-reduce."""
        everyone = self.model.layout.everyone
        # The layout is: loss, stop, save, a non-finite flag for each rank, and the seconds of each rank.
        message = torch.zeros(3 + 2 * everyone.size, dtype=torch.float64, device=losses.device)
        message[0] = losses
        # fill_ passes a number as an argument of its kernel, so the host does not wait for a copy
        message[1].fill_(float(stop))
        message[2].fill_(float(save))
        message[3 + everyone.rank] = ~torch.isfinite(losses)
        message[3 + everyone.size + everyone.rank].fill_(own_seconds)
        loss, stops, saves, *by_rank = all_reduce(message, everyone).tolist()
        return _Agreed(
            loss=loss / num_valid,
            stop=stops > 0,
            save=saves > 0,
            bad_ranks=[rank for rank, flag in zip(everyone.ranks, by_rank, strict=False) if flag],
            own_seconds=tuple(by_rank[everyone.size :]),
        )

    def held(self) -> list[LocalTensor]:
        """Return this rank's tensors for a checkpoint. All ranks call it alike.

        Save them within ``weights.evaluating``, and call ``restore`` after loading them.
        """
        self.model.finish_update()
        buffers = local_buffers(self.model.chunks, self.model.layout)
        average = local_state(self.model.buckets, EMA_KIND, self.average.rows) if self.average else []
        return local_tensors(self.model.buckets, self.optimizer) + buffers + average

    def counters(self) -> dict[str, Any]:
        """Return the state that is no tensor, for a checkpoint."""
        counters = self._guarded.counters() | {"skipped_samples": self._skipped_samples}
        return counters | self.average.counters() if self.average else counters

    def consumed_tokens(self, step: int) -> int:
        """Return the tokens that are consumed after a step."""
        return self._batch_schedule.consumed_tokens(step)

    def samples_of(self, step: int) -> range:
        """Return the indices of a step's samples."""
        return range(self.next_sample(step - 1), self.next_sample(step))

    def next_sample(self, step: int) -> int:
        """Return the index of the first sample after those of a step, counting all that were skipped."""
        return self._skipped_samples + self._batch_schedule.step(step + 1).first_sample

    def follow(self, batches: BatchSchedule, schedule: LearningRateSchedule) -> None:
        """Switch to the schedules of a resumed or branched run."""
        self._batch_schedule = batches
        self._schedule = schedule

    def restore(self, counters: Mapping[str, Any], *, skip_samples: int = 0) -> None:
        """Load the non-tensor state of a checkpoint, after its tensors. All ranks call it alike.

        Args:
            counters: as returned by ``counters``.
            skip_samples: samples to skip after the checkpoint, such as those that led to a spike.
        """
        self._guarded.restore(counters)
        self.weights.resume_training()
        if self.average:
            self.average.restore(counters)
        self._skipped_samples = int(counters["skipped_samples"]) + skip_samples

    @torch.no_grad()
    def evaluate(self, stream: Stream, num_windows: int) -> float | None:
        """Return the mean loss in nats per label over evenly spaced windows of a stream; None if it has none.

        Raises:
            GangError: a rank is lost.
        """
        num_used = min(num_windows, len(stream))
        dp = self.model.layout.dp
        size = self._microbatch_size
        if not num_used:
            return None
        local_indices = [index * len(stream) // num_used for index in range(dp.rank, num_used, dp.size)]
        # Pipelines and experts need the same number and shape of forward passes on all ranks.
        count = self.model.num_evaluated(math.ceil(math.ceil(num_used / dp.size) / size))
        batches = []
        for start in range(0, count * size, size):
            indices = local_indices[start : start + size]
            batch = self._loader.read([(stream, index) for index in indices or local_indices[:1] or [0]])
            batches.append(self.model.local(_pad(batch, size, num_counted=len(indices))))
        with self.weights.evaluating():
            total = self.model.evaluate(batches)
        num_valid = torch.tensor(sum(batch.num_valid for batch in batches), device=self.model.device)
        loss = all_reduce(total, self.model.layout.everyone).item()
        valid = all_reduce(num_valid, self.model.layout.data).item()
        return float(loss / valid) if valid else None


def _all_document_lengths(batches: list[Batch]) -> tuple[int, ...]:
    masks = (batch.documents for batch in batches if batch.documents is not None)
    return tuple(length for mask in masks for length in document_lengths(mask))


def _pad(batch: Batch, size: int, *, num_counted: int) -> Batch:
    """Pad a batch by repeating its last sequence; only the first ``num_counted`` keep their labels."""
    rows = torch.arange(size).clamp(max=len(batch.inputs) - 1)
    labels = batch.labels[rows].clone()
    labels[num_counted:] = IGNORED
    documents = None if batch.documents is None else batch.documents[rows]
    return Batch(inputs=batch.inputs[rows], labels=labels, documents=documents)


def build_learner(
    config: TrainerConfig, model: TransformerConfig, world: World, loader: Loader, *, initialise: bool = True
) -> Learner:
    """Build this rank's learner; without ``initialise`` its weights have no values yet."""
    measure_losses(config.losses, model, cp=config.parallel.cp)  # also if no plan has tried them
    learner = Learner(
        ParallelModel(
            model,
            world,
            config.parallel,
            microbatch_size=config.microbatch_size,
            seq_len=config.seq_len,
            dtype=choose_dtype(config.dtype, world.device),
            seed=config.seed if initialise else None,
        ),
        loader,
        batches=config.batches,
        microbatch_size=config.microbatch_size,
        optimizer=optimizer_for(config.optimizer, model),
        schedule=config.learning_rates(),
        guard=config.guard,
    )
    if config.fp8:
        use_fp8(learner.model)
    learner.skipped = SkippedData.parse(vars(config))
    learner.skipped.check_steps(config.num_steps)
    if config.ema_decay:
        learner.average = MovingAverage(learner.weights, config.ema_decay)
    if config.losses:
        learner.objective = Objective(config.losses, config.cross_entropy_weight, world.device)
    return learner
