"""Measure a pretraining run, and send its metrics to the log, the trackers and the run's curves.

The training loop calls ``TrainingMonitor`` after each step. Metrics come in two forms. A *record* has all
metrics of a logged step, and goes to the log, the checkpoints and the trackers. A *point* is written for
every step, and goes to the curves of the run.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting.telemetry import Tracker
from tokenmill.training.learner import Learner, StepResult
from tokenmill.training.monitoring.heldout import heldout_note
from tokenmill.training.monitoring.records import is_logged, measure_heldout, step_fields
from tokenmill.training.monitoring.step_log import StepLog
from tokenmill.training.monitoring.watch import Watch
from tokenmill.training.optimization.guard import divergence_error
from tokenmill.training.samples.epochs import report_epochs
from tokenmill.training.step_clock import TimeLeft
from tokenmill.training.tracking.tracked_job import TrackedJob
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData
from tokenmill.training.training_state import TrainingState


@dataclass(frozen=True, kw_only=True)
class TrainingMonitor:
    """Measures and reports the progress of training on one rank.

    All ranks must call the ``measure_`` methods together.
    """

    config: TrainerConfig
    task: Task
    data: TrainingData
    learner: Learner
    state: TrainingState
    watch: Watch
    log: StepLog
    trackers: TrackedJob
    """The trackers that the recipe names, such as W&B."""
    custom_tracker: Tracker
    """The tracker that the caller of ``train`` passed in."""
    time_left: TimeLeft = field(default_factory=TimeLeft)

    def measure_start(self, step: int) -> None:
        """Measure the initial held-out losses, for comparison with the final ones, and start their curve."""
        loss = self.state.bigram_start.measure_initialized() if step == 0 else None
        self.state.comparison.measure_before(step)
        if self.state.comparison.first:
            first_step, first_loss = self.state.comparison.first
            if first_step == step:
                loss = first_loss
        if loss is not None:
            point = {"consumed_tokens": self.state.batches.consumed_tokens(step), "heldout_loss": loss}
            self.watch.status.add_point(step, point)

    def measure_heldout(self, step: int) -> dict[str, Any]:
        """Return the held-out losses after a step, as fields of its record.

        Raises:
            DivergenceError: the held-out loss of the finished model is not finite.
        """
        # Announce the final measurement as a phase of its own. The estimated time left covers only the steps,
        # and this measurement may take far longer.
        is_announced = step == self.config.num_steps and len(self.data.heldout) > 0
        if is_announced:
            self.task.report_phase(f"step {step} of {step}, measuring the held-out loss")
        with (
            self.task.doing("evaluation", f"the evaluation after step {step}"),
            self.watch.status.timing("evaluation"),
            self.learner.weights.evaluating(),
        ):
            fields = measure_heldout(self.config, step, self.learner, self.data)
            fields |= self.state.comparison.measure_curves() | self.state.bigram_start.list_fields(step)
        if is_announced:
            self.task.report_phase(f"step {step} of {step}")
            loss = fields.get("heldout_loss") or 0.0
            if not math.isfinite(loss) and not self.config.guard.may_end_diverged:
                raise divergence_error("the final held-out loss", step=step, got=str(loss))
        return fields

    def count_step(self, step: int, result: StepResult, seconds: float) -> None:
        """Add a step to the throughput, and warn of a skipped step or of slow ranks."""
        if result.verdict == "skip" and self.task.rank == 0:
            self.task.log.warning("step %d skipped: %s", step, result.skip_reason)
        num_sequences = 0 if result.is_left_out else self.state.batches.step(step).batch_size
        num_tokens = num_sequences * self.config.seq_len
        self.log.count_step(num_tokens, seconds, result.document_lengths)
        self.watch.end_step(step, loss=result.loss, num_tokens=num_tokens, seconds=seconds)
        self.watch.compare_ranks(step, result.own_seconds)

    def log_step(self, step: int, result: StepResult, measured: Mapping[str, Any]) -> None:
        """Add a step to the curves, and log its record if one is due or ``measured`` has any metrics."""
        record = {}
        if measured or is_logged(self.config, self.task, self.data, step):
            record = self._write_record(step, result, measured)
        self.add_point(step, result, record)

    def _write_record(self, step: int, result: StepResult, measured: Mapping[str, Any]) -> dict[str, Any]:
        """Log a step's metrics and return them. Rank 0 also passes them to the checkpointer and trackers."""
        position = {"step": step, "consumed_tokens": self.state.batches.consumed_tokens(step)}
        record = self.log.log_step({**position, **step_fields(self.config, step, result), **measured})
        if self.task.rank == 0:
            self.state.checkpointer.metrics.append(record)
            self.trackers.log(record, step=step)
            scalars = {key: value for key, value in record.items() if isinstance(value, (int, float))}
            self.custom_tracker.log(scalars, step=step)
        return record

    def add_point(self, step: int, result: StepResult, record: Mapping[str, Any]) -> None:
        """Add a step to the curves even if it is not logged, since a loss spike may last only one step."""
        point = {
            **self._locate(step),
            "loss": None if result.is_left_out else result.loss,
            "gradient_norm": None if result.is_left_out else result.gradient_norm,
            "learning_rate": result.learning_rate,
        }
        self.watch.status.add_point(step, {**record, **point})

    def _locate(self, step: int) -> dict[str, int]:
        """Return a step's position in the data."""
        return {
            "consumed_tokens": self.state.batches.consumed_tokens(step),
            "first_sample": self.learner.samples_of(step).start,
        }

    def report_progress(self, step: int, loss: float) -> None:
        """Report progress and remaining time every few seconds."""
        num_steps = self.config.num_steps
        consumed = self.state.batches.consumed_tokens
        left_seconds = self.time_left.after_step(consumed(step), consumed(num_steps))
        self.watch.status.report(f"step {step} of {num_steps}, loss {loss:.3f}", left_seconds=left_seconds)

    def log_divergence(self, step: int) -> None:
        """Add the step at which the run diverged to the curves, where the user will look for it."""
        self.watch.status.add_point(step, {**self._locate(step), "loss": self.learner.last_loss})

    def log_hook(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Add the hook's metrics to the trackers and the curves."""
        self.trackers.log(metrics, step=step)
        self.watch.status.add_point(step, {**metrics, "consumed_tokens": self.learner.model.consumed_tokens})

    def alert_spike(self, step: int, loss: float, *, back_to: int, next_sample: int) -> None:
        """Alert the user to a loss spike. ``back_to`` is the step of the restored checkpoint, or 0."""
        if self.task.rank == 0:
            action = (
                f"rolling back to step {back_to}" if back_to else "skipped, as there is no checkpoint yet"
            )
            text = f"step {step}: loss {loss:.4f} is a spike: {action}"
            # Identify the alert by its position in the data, which is the same if the step is replayed.
            key = f"{self.task.job_url.rpartition('/')[2]}/{next_sample}"
            self.task.alert("loss_spike", text, key=key, step=step, loss=loss, back_to=back_to)

    def report_totals(self) -> None:
        """Add the totals of a finished run to the job's report and counters."""
        report_epochs(self.task, self.config.num_steps, self.data.source_tokens)
        if note := heldout_note(self.config, self.task, self.data):
            self.task.report.note("Held-out text", note)
        self.task.counters.add("model_parameters", self.data.model.num_parameters)
        self.task.counters.add("train_steps", self.config.num_steps)
        self.task.counters.add("train_tokens", self.state.batches.consumed_tokens(self.config.num_steps))
