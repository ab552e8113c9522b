"""Run one optimizer step over all ranks, and compute the loss on held-out data.

The training loop calls ``Learner.learn`` once per step, which is the place to start reading:

    read microbatches ──► count the valid labels ──► forward and backward passes ──► reduce the gradients
                      ──► guard ──► clip, update the weights ──► all-gather the weights

A sample is one sequence of the data, and a label is valid unless it is masked. Buckets are the flat buffers
in which gradients are reduced. ``model.layout`` has the process groups: ``everyone`` is all ranks, ``dp`` the
data parallel ranks, and ``data`` the ranks that see different tokens (dp × cp).

A step changes no weights in two cases:

    left out   The user's ``skip_steps`` or ``skip_samples`` names it, so it is not even computed.
    refused    The guard, which checks the loss and the gradient norm, gives the verdict "skip" or
               "roll_back" instead of "take". The training loop carries out a rollback.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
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
from tokenmill.training.loader import Batch, Loader, document_lengths
from tokenmill.training.optimization.fp8 import use_fp8
from tokenmill.training.optimization.guard import GuardConfig, Verdict
from tokenmill.training.optimization.mup import factors_to_compose, optimizer_for
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.optimization.rules import with_frozen_routers
from tokenmill.training.optimization.update import GuardedOptimizer
from tokenmill.training.optimization.weights import EMA_KIND, MasterWeights, MovingAverage
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.samples.skipping import SkippedData
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.schedules.lr import LearningRateSchedule
from tokenmill.training.schedules.microbatches import count_passes, deal_microbatches
from tokenmill.training.step_clock import StepClock
from tokenmill.training.streams import Stream
from tokenmill.training.trainer_config import TrainerConfig


@dataclass(frozen=True, kw_only=True)
class StepResult:
    """Result of one training step."""

    loss: float
    """Mean negative log-likelihood per valid label of the global batch, in nats, plus custom losses."""
    gradient_norm: float
    """Norm of the gradient before clipping."""
    learning_rate: float
    num_valid: int
    """Number of unmasked labels in the global batch."""
    stop: bool
    """Whether any rank was asked to stop."""
    verdict: Verdict = "take"
    """The guard's decision about the step. The parameters change only if it is "take"."""
    expert_loads: tuple[Mapping[str, float], ...] = ()
    """Per local expert layer: minimum and maximum load relative to an even split, and entropy in nats."""
    seconds: Mapping[str, float] = field(default_factory=dict)
    """Time per phase: data, passes (forward and backward), wait (for other ranks), optimizer."""
    save: bool = False
    """Whether any rank asked for a checkpoint."""
    own_seconds: tuple[float, ...] = ()
    """Seconds that each rank worked in a recent step, excluding waits. Used to find stragglers."""
    terms: Mapping[str, float] = field(default_factory=dict)
    """The mean of each named term of the loss, such as a router's balance loss or a custom loss."""
    is_left_out: bool = False
    """Whether ``skip_steps`` or ``skip_samples`` excluded the step.

    Nothing was computed then, and the loss and the gradient norm are NaN.
    """
    document_lengths: tuple[int, ...] = ()
    """Length in tokens of each document in this rank's sequences. Empty without document masking."""

    @property
    def skip_reason(self) -> str:
        """The reason why the step was skipped, as text for the user."""
        if self.is_left_out:
            return "it is listed in skip_steps or skip_samples"
        if math.isfinite(self.loss) and math.isfinite(self.gradient_norm):
            return f"loss {self.loss:.4f} or gradient norm {self.gradient_norm:.3f} is an outlier"
        return "loss or gradient is not finite"


@dataclass(frozen=True, kw_only=True)
class _Reduced:
    """The loss and the flags of a step after their all-reduce. ``StepResult`` describes the fields."""

    loss: float
    stop: bool
    save: bool
    bad_ranks: list[int]
    """Ranks whose loss is not finite."""
    own_seconds: tuple[float, ...]


class Learner:
    """A model together with its optimizer and data loader, which runs training steps.

    Args:
        model: this rank's shard of the model.
        loader: source of batches.
        batches: batch size schedule. Each size is a whole number of microbatches.
        microbatch_size: sequences per forward pass.
        optimizer: the optimizer and its hyperparameters.
        schedule: the learning rate schedule.
        guard: handling of non-finite steps and loss spikes.

    Raises:
        ConfigError: a batch does not divide into microbatches.

    Attributes:
        objective: custom losses, or None to train on the cross-entropy alone.
        guard: judges each step.
        weights: the master weights, which the optimizer updates.
        average: the moving average of the weights, which the caller updates. None if it is disabled.
        before_update: called with step, loss and learning rate while the model's buckets hold the gradients.
        skipped: the user's ``skip_steps`` and ``skip_samples``, which name the steps to leave out.
        refused: the refused steps with their samples, for the error message if the run diverges.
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
        batches.check_division(microbatch_size=microbatch_size)
        self.model = model
        self._loader = loader
        self._batch_schedule = batches
        self._microbatch_size = microbatch_size
        self._optimizer_config = optimizer
        self._lr_schedule = schedule
        self._guarded_optimizer = GuardedOptimizer(
            model.buckets,
            optimizer,
            guard or GuardConfig(),
            model.layout.everyone,
            model=model.config,
            mup=factors_to_compose(optimizer, model.config),  # muP's factors of the learning rate
            peak_learning_rate=schedule.peak,
        )
        self.optimizer = self._guarded_optimizer.optimizer
        self.guard = self._guarded_optimizer.guard
        self.weights = MasterWeights(model, self.optimizer)
        self.average: MovingAverage | None = None
        self.before_update: Callable[[int, float, float], None] = lambda step, loss, rate: None
        self.objective: Objective | None = None
        self.skipped = SkippedData()
        self.refused: list[tuple[int, range]] = []
        self.last_loss = math.nan
        self._sample_offset = 0  # the number of samples that rollbacks have jumped over

    def start(self, task: Task, *, has_new_tokens: bool) -> None:
        """Apply and report the optimizer's per-parameter rules, such as freezing, before the first step.

        ``has_new_tokens`` says whether tokens were added to the vocabulary of the loaded model.
        """
        self._guarded_optimizer.start(task, has_new_tokens=has_new_tokens)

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
            overlap: all-gather the updated weights during the next forward pass, not at once.
            save: this rank asks for a checkpoint; passed on to all ranks.
            own_seconds: time that this rank worked in a recent step; passed on to all ranks.

        Raises:
            TrainingError: too many bad steps in a row.
            GangError: a rank is lost.
        """
        if self.is_left_out(step):
            return self._leave_out(step, stop=stop, save=save, own_seconds=own_seconds)
        clock = StepClock()  # each mark books the time since the previous mark
        batches = self._read_microbatches(step)
        clock.mark("data")

        # Count before the passes, so that every label has the same weight however the batch is split.
        num_valid = self._count_valid_labels(batches)
        clock.mark("wait")
        local_loss = self._run_passes(step, batches, num_valid)
        clock.mark("passes")

        # Reduce the gradients and the loss before the guard sees them, so that all ranks reach one verdict.
        finish_step(self.model.buckets)
        reduced = self._reduce_loss_and_flags(
            local_loss, num_valid, stop=stop, save=save, own_seconds=own_seconds
        )
        self.last_loss = reduced.loss
        clock.mark("wait")

        learning_rate = self._lr_schedule.rate_at(step, self._batch_schedule)
        verdict, gradient_norm = self._update_weights(step, reduced, learning_rate, overlap=overlap)
        clock.mark("optimizer")

        # Each mixture-of-experts layer returns its load, and moves its router's bias if the step was taken.
        loads = [layer.finish_step(moves=verdict == "take") for layer in self.model.experts()]
        return StepResult(
            loss=reduced.loss,
            gradient_norm=gradient_norm,
            learning_rate=learning_rate,
            num_valid=num_valid,
            stop=reduced.stop,
            save=reduced.save,
            own_seconds=reduced.own_seconds,
            verdict=verdict,
            expert_loads=tuple(loads),
            seconds=clock.seconds,
            document_lengths=_all_document_lengths(batches),
            terms=self._reduce_terms(num_valid),
        )

    def _read_microbatches(self, step: int) -> list[Batch]:
        """Return this rank's microbatches of a step with their padding, and prefetch those of the next."""
        index_ranges = self._sample_indices(step)
        self._loader.expect(index_ranges)  # nothing has prefetched the first step, so start all its reads now
        whole_batches = [self._loader.batch(indices) for indices in index_ranges]
        self._loader.expect(self._sample_indices(step + 1))

        num_own = len(self._deal(step))
        batches = [self.model.local(batch) for batch in whole_batches[:num_own]]
        batch_size = len(self.samples_of(step))
        dp = self.model.layout.dp
        num_passes = count_passes(self.model.parallel, batch_size, self._microbatch_size, dp=dp.size)
        if num_own < num_passes:
            # Padding repeats real tokens, so that it loads the experts as evenly as other microbatches do.
            masked = _pad(whole_batches[-1], self._microbatch_size, num_counted=0)
            batches += [replace(self.model.local(masked), is_padding=True)] * (num_passes - num_own)
        return batches

    def _deal(self, step: int) -> list[range]:
        """Return the global sample indices of each of this rank's microbatches. There may be none."""
        dp = self.model.layout.dp
        return deal_microbatches(self.samples_of(step), self._microbatch_size, dp=dp.size, rank=dp.rank)

    def _sample_indices(self, step: int) -> list[range]:
        """Return the microbatches that this rank reads: its own, or else the step's first as padding."""
        return self._deal(step) or [self.samples_of(step)[: self._microbatch_size]]

    def _count_valid_labels(self, batches: list[Batch]) -> int:
        """Return the number of unmasked labels in the global batch, but at least 1."""
        local_count = torch.tensor([sum(batch.num_valid for batch in batches)], device=self.model.device)
        return max(1, int(all_reduce(local_count, self.model.layout.data).item()))

    def _run_passes(self, step: int, batches: list[Batch], num_valid: int) -> Tensor:
        """Run the forward and backward passes of all microbatches, and return this rank's summed loss."""
        if self.objective is not None:
            self.objective.start_step(step)
        return self.model.backward(
            batches, num_valid, z_loss=self._optimizer_config.z_loss, objective=self.objective
        )

    def _reduce_loss_and_flags(
        self, local_loss: Tensor, num_valid: int, *, stop: bool, save: bool, own_seconds: float
    ) -> _Reduced:
        """Sum the loss, the stop and save flags and the timings over all ranks in one all-reduce."""
        everyone = self.model.layout.everyone
        # The message is [loss, stop, save, a non-finite flag for each rank, the seconds of each rank].
        flags_start = 3
        seconds_start = flags_start + everyone.size
        message = torch.zeros(seconds_start + everyone.size, dtype=torch.float64, device=local_loss.device)
        message[0] = local_loss
        # Unlike an assignment, `fill_` does not make the host wait while a number is copied to the GPU.
        message[1].fill_(float(stop))
        message[2].fill_(float(save))
        message[flags_start + everyone.rank] = ~torch.isfinite(local_loss)
        message[seconds_start + everyone.rank].fill_(own_seconds)
        sums = all_reduce(message, everyone).tolist()
        flags = sums[flags_start:seconds_start]
        return _Reduced(
            loss=sums[0] / num_valid,
            stop=sums[1] > 0,
            save=sums[2] > 0,
            bad_ranks=[rank for rank, flag in zip(everyone.ranks, flags, strict=True) if flag],
            own_seconds=tuple(sums[seconds_start:]),
        )

    def _update_weights(
        self, step: int, reduced: _Reduced, learning_rate: float, *, overlap: bool
    ) -> tuple[Verdict, float]:
        """Update the weights unless the guard refuses the step; return the verdict and the gradient norm."""
        consumed_tokens = self._batch_schedule.step(step).consumed_tokens
        decay = self._optimizer_config.weight_decay_after(consumed_tokens, self._lr_schedule.total_tokens)
        self.before_update(step, reduced.loss, learning_rate)
        # The step counts as refused until it is taken, since the guard raises after too many bad steps.
        self.refused.append((step, self.samples_of(step)))
        verdict, gradient_norm = self._guarded_optimizer.step(
            step,
            loss=reduced.loss,
            learning_rate=learning_rate,
            weight_decay=decay,
            bad_ranks=reduced.bad_ranks,
        )
        if verdict == "take":
            self.refused.pop()
            self.model.share_update(overlap=overlap)  # each rank has updated only its shard of the weights
        return verdict, gradient_norm

    def _reduce_terms(self, num_valid: int) -> dict[str, float]:
        """Return the mean of each named loss term over the global batch, for the metrics."""
        totals = self.model.sum_own_losses()
        if self.objective is not None:
            totals = totals | dict(zip(self.objective.names, self.objective.totals, strict=True))
        if not totals:
            return {}
        means = all_reduce(torch.stack(list(totals.values())), self.model.layout.everyone) / num_valid
        return dict(zip(totals, means.tolist(), strict=True))

    def is_left_out(self, step: int) -> bool:
        """Return whether the user has asked to leave out a step, or one of its samples."""
        return self.skipped.holds(step, self.samples_of(step))

    def _leave_out(self, step: int, *, stop: bool, save: bool, own_seconds: float) -> StepResult:
        """Skip a step without computing it. The ranks still exchange their stop and save requests."""
        no_loss = torch.zeros((), dtype=torch.float64, device=self.model.device)
        reduced = self._reduce_loss_and_flags(
            no_loss, num_valid=1, stop=stop, save=save, own_seconds=own_seconds
        )
        return StepResult(
            loss=math.nan,
            gradient_norm=math.nan,
            learning_rate=self._lr_schedule.rate_at(step, self._batch_schedule),
            num_valid=0,
            stop=reduced.stop,
            save=reduced.save,
            own_seconds=reduced.own_seconds,
            verdict="skip",
            is_left_out=True,
        )

    def samples_of(self, step: int) -> range:
        """Return the indices of a step's samples."""
        return range(self.next_sample(step - 1), self.next_sample(step))

    def next_sample(self, step: int) -> int:
        """Return the index of the first sample after those of a step, allowing for rollbacks."""
        return self._sample_offset + self._batch_schedule.step(step + 1).first_sample

    def consumed_tokens(self, step: int) -> int:
        """Return the total number of tokens consumed up to and including a step."""
        return self._batch_schedule.consumed_tokens(step)

    def read_first_microbatch(self, step: int) -> Batch:
        """Return the whole sequences of this rank's first microbatch of a step."""
        return self._loader.batch(self._sample_indices(step)[0])

    def checkpoint_tensors(self) -> list[LocalTensor]:
        """Return this rank's tensors for a checkpoint. All ranks must call it.

        To save, read them within ``weights.evaluating``. To load, fill them in place and call ``restore``.
        """
        self.model.finish_update()  # completes an all-gather that `overlap` has put off
        buffers = local_buffers(self.model.chunks, self.model.layout)
        average = local_state(self.model.buckets, EMA_KIND, self.average.rows) if self.average else []
        return local_tensors(self.model.buckets, self.optimizer) + buffers + average

    def counters(self) -> dict[str, Any]:
        """Return the state that is not a tensor, for a checkpoint."""
        # "skipped_samples" counts what rollbacks have jumped over, not the user's option `skip_samples`.
        counters = self._guarded_optimizer.counters() | {"skipped_samples": self._sample_offset}
        if self.average:
            counters |= self.average.counters()
        return counters

    def restore(self, counters: Mapping[str, Any], *, skip_samples: int = 0) -> None:
        """Load the non-tensor state of a checkpoint, after its tensors. All ranks must call it.

        Args:
            counters: as returned by ``counters``.
            skip_samples: how many more samples to jump over, as after a spike; not the user's option.
        """
        self._guarded_optimizer.restore(counters)
        self.weights.resume_training()
        if self.average:
            self.average.restore(counters)
        self._sample_offset = int(counters["skipped_samples"]) + skip_samples

    def set_schedules(self, batches: BatchSchedule, schedule: LearningRateSchedule) -> None:
        """Switch to the schedules of a resumed or branched run."""
        self._batch_schedule = batches
        self._lr_schedule = schedule

    @torch.no_grad()
    def evaluate(self, stream: Stream, num_windows: int) -> float | None:
        """Return the mean loss on held-out data in nats per label, or None if there are no labels.

        A window is one sequence of the stream. At most ``num_windows`` are used, evenly spaced.

        Raises:
            GangError: a rank is lost.
        """
        num_windows = min(num_windows, len(stream))
        if num_windows == 0:
            return None
        batches = self._read_heldout_microbatches(stream, num_windows)
        with self.weights.evaluating():
            local_loss = self.model.evaluate(batches)
        local_count = torch.tensor(sum(batch.num_valid for batch in batches), device=self.model.device)
        loss = all_reduce(local_loss, self.model.layout.everyone).item()
        num_valid = all_reduce(local_count, self.model.layout.data).item()
        return float(loss / num_valid) if num_valid else None

    def _read_heldout_microbatches(self, stream: Stream, num_windows: int) -> list[Batch]:
        """Return this rank's share of the held-out sequences as microbatches.

        Pipelines and experts need the same number and shape of forward passes on all ranks, so a rank that
        runs out of windows pads its microbatches with sequences whose labels are masked.
        """
        dp = self.model.layout.dp
        size = self._microbatch_size
        local_windows = [index * len(stream) // num_windows for index in range(dp.rank, num_windows, dp.size)]
        padding_window = local_windows[0] if local_windows else 0
        max_per_rank = math.ceil(num_windows / dp.size)
        # `num_evaluated` rounds up to a number that the pipeline schedule accepts.
        num_microbatches = self.model.num_evaluated(math.ceil(max_per_rank / size))
        batches = []
        for start in range(0, num_microbatches * size, size):
            windows = local_windows[start : start + size]
            to_read = windows or [padding_window]
            batch = self._loader.read([(stream, window) for window in to_read])
            batches.append(self.model.local(_pad(batch, size, num_counted=len(windows))))
        return batches


def _all_document_lengths(batches: list[Batch]) -> tuple[int, ...]:
    counted = (batch for batch in batches if not batch.is_padding)
    document_ids = (batch.documents for batch in counted if batch.documents is not None)
    return tuple(length for documents in document_ids for length in document_lengths(documents))


def _pad(batch: Batch, size: int, *, num_counted: int) -> Batch:
    """Pad a batch to ``size`` sequences by repeating its last sequence.

    Only the first ``num_counted`` sequences keep their labels. All other labels are masked.
    """
    rows = torch.arange(size).clamp(max=len(batch.inputs) - 1)
    labels = batch.labels[rows].clone()
    labels[num_counted:] = IGNORED
    documents = None if batch.documents is None else batch.documents[rows]
    return Batch(inputs=batch.inputs[rows], labels=labels, documents=documents)


def build_learner(
    config: TrainerConfig, model: TransformerConfig, world: World, loader: Loader, *, initialise: bool = True
) -> Learner:
    """Build this rank's ``Learner`` from the trainer config.

    With ``initialise=False`` the model's weights have no values yet.
    """
    # Try out the custom losses first, so that a broken one fails before the model is built.
    measure_losses(config.losses, model, cp=config.parallel.cp)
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
        optimizer=with_frozen_routers(optimizer_for(config.optimizer, model), model),
        schedule=config.learning_rates(),
        guard=config.guard,
    )
    learner.guard.num_steps = config.num_steps
    learner.model.mtp_weight = config.mtp_weight
    if config.fp8:
        use_fp8(learner.model)
    learner.skipped = SkippedData.parse(vars(config))
    learner.skipped.check_steps(config.num_steps)
    if config.ema_decay:
        learner.average = MovingAverage(learner.weights, config.ema_decay)
    if config.losses:
        learner.objective = Objective(config.losses, config.cross_entropy_weight, world.device)
    return learner
