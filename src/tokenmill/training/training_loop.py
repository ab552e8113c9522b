"""The training loop of one rank: steps, held-out loss, checkpoints and metrics.

    open the data ──► connect the ranks ──► build the model ──► load a checkpoint ──► steps ──► outputs
    each step: learn ──► callbacks ──► held-out loss ──► log ──► save ──► hook

The ``Learner`` computes a step, and returns a verdict: take it, skip it, or roll back to a checkpoint after a
loss spike. Callbacks are the user's classes, and may change the weights. The hook only reads the model, for
example to evaluate it. The ``Watch`` keeps the status, times the ranks, and asks for saves by the clock.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill.config.values import plain
from tokenmill.errors import DivergenceError
from tokenmill.executors.gangs.ending import recording_errors
from tokenmill.kernels.checking.fast_paths import job_scope
from tokenmill.operations.curves.logged_steps import keeping_diverged_steps
from tokenmill.parallel.collectives import World, gather_objects
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped
from tokenmill.telemetry import NoTracker, Tracker
from tokenmill.tokens.shards import TokenSource
from tokenmill.training.callback_calls import CallbackCalls
from tokenmill.training.compute_settings import collecting_together, compute_settings
from tokenmill.training.custom.callbacks import Callbacks
from tokenmill.training.first_step.pretraining import check_learner
from tokenmill.training.gang import connect
from tokenmill.training.hook import Hook, HookRunner
from tokenmill.training.job_outputs import publish_outputs
from tokenmill.training.learner import StepResult, build_learner
from tokenmill.training.monitoring.heldout import (
    heldout_note,
)
from tokenmill.training.monitoring.profiler import StepProfiler
from tokenmill.training.monitoring.records import is_logged, measure_heldout, step_fields
from tokenmill.training.monitoring.step_log import StepLog
from tokenmill.training.monitoring.watch import Watch
from tokenmill.training.planning.auto_options import choose_options
from tokenmill.training.planning.out_of_memory import guarding_memory
from tokenmill.training.samples.advice import advising_on_data
from tokenmill.training.samples.epochs import report_epochs
from tokenmill.training.step_clock import TimeLeft
from tokenmill.training.tracking.tracked_job import track_job
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import (
    TrainingData,
    gather_footers,
    open_data,
    open_pieces,
    shared_shards,
)
from tokenmill.training.training_state import TrainingState
from tokenmill.training.weight_outputs import publish_ema

__all__ = ["Opener", "train"]

Opener = Callable[[str, Sequence[Piece]], Sequence[TokenSource]]
"""Name of an input and its files -> sources of ids, in order."""


def train(
    config: TrainerConfig,
    task: Task,
    tracker: Tracker | None = None,
    opener: Opener | None = None,
    hook: Hook | None = None,
) -> None:
    """Train, or resume a stopped training; raises the errors listed at ``trainer.run``.

    Args:
        config: the run.
        task: one rank of the gang.
        tracker: gets the metrics of each logged step.
        opener: opens the files of an input; by default as token shards.
        hook: called periodically with the model; it does not affect the training.
    """
    mesh = config.parallel.mesh(task.world_size)
    config.batches.check_division(microbatch_size=config.microbatch_size, dp=mesh.dp)
    task.report_phase("opening the data and connecting the ranks")
    # Many shards in an object store are opened only after connecting, so that the ranks can share the
    # requests for their footers. Other data is opened now, so that bad input fails before the rendezvous.
    shared = [] if opener else shared_shards(config, task)
    data = None if shared else open_data(config, task, opener or open_pieces)
    device = choose_task_device(config.device, task)
    with (
        compute_settings(device, num_threads=config.num_threads, products=config.products),
        job_scope(plain=config.plain, triton=config.triton),
        connect(task, mesh, device, timeout_seconds=config.gang_timeout_seconds) as world,
    ):
        if data is None:
            footers = gather_footers(shared, world.everyone)
            data = open_data(config, task, functools.partial(open_pieces, footers=footers))
        with contextlib.closing(data.loader):
            # Options set to auto depend on the devices of all ranks, and the model is built from them.
            config, choice = choose_options(config, task, world, data.identity(config))
            with guarding_memory(task, device, choice):
                _TrainingLoop(config, task, world, data, tracker or NoTracker(), hook).run()


class _TrainingLoop:
    """One rank's part in a training run."""

    def __init__(
        self,
        config: TrainerConfig,
        task: Task,
        world: World,
        data: TrainingData,
        tracker: Tracker,
        hook: Hook | None,
    ) -> None:
        self._config = config
        self._task = task
        self._world = world
        self._data = data
        self._tracker = tracker
        self._hook = HookRunner(hook, task, tracker, config.num_steps)
        self._callbacks = Callbacks(config.callbacks, world.everyone)
        self._log = StepLog(config, task, world, data)
        task.report_phase("building the model")
        self._learner = build_learner(config, data.model, world, data.loader, initialise=False)
        self._is_logged = functools.partial(is_logged, config, task, data)
        self._calls = CallbackCalls(self._callbacks, self._learner, task, self._is_logged)
        if config.callbacks:
            self._learner.before_update = self._calls.before_update
        self._state = TrainingState(config, task, world, data, self._learner, self._callbacks)
        self._checkpointer = self._state.checkpointer
        self._profiler = StepProfiler(config.profile_steps, task.progress_url, rank=task.rank)
        self._time_left = TimeLeft()
        task.pace.expect(factor=config.slow_step_factor, least_seconds=config.slow_step_seconds)

    def run(self) -> None:
        """Train up to the last step and publish the outputs."""
        self._log.log_start()
        config = self._config
        step = self._saved_step = self._state.load()
        layout = self._learner.model.layout
        self._watch = Watch(
            config, self._task, layout, self._checkpointer, first_step=step, num_steps=config.num_steps
        )
        try:
            with track_job(self._task, plain(config), config.trackers, step=step) as self._tracked:
                self._train_and_publish(step)
        except TaskStopped:  # mark the stop after the trackers have closed: the driver may then end the ranks
            self._watch.end_if_at_stop(self._saved_step)
            raise
        self._tracker.close()

    def _train_and_publish(self, step: int) -> None:
        try:
            with recording_errors():
                self._train_from(step)
        finally:
            self._checkpointer.close()
            self._watch.status.write()
        last_url = self._checkpointer.folder(self._config.num_steps)
        publish_ema(self._task, self._learner, self._state.identity, last_url)
        if self._task.rank == 0:
            self._publish_outputs()
        # This comes last, because it allows `tokenmill gc` to remove checkpoints.
        self._checkpointer.release()

    def _train_from(self, step: int) -> None:
        """Run all remaining steps. ``step`` is the number of steps that are already done."""
        num_steps = self._config.num_steps
        self._task.log.info(
            "%d steps to do, up to %d tokens",
            num_steps - step,
            self._state.batches.consumed_tokens(num_steps),
        )
        if step < num_steps and any(gather_objects(self._watch.reaches_stop(step), self._world.everyone)):
            raise TaskStopped
        self._tracked.log_records(self._checkpointer.metrics)
        self._tracked.log_records(self._hook.earlier_records(step))
        self._learner.start(self._task, has_new_tokens=self._data.has_new_tokens)
        # On a GPU, compare the fast kernels with plain torch before any step relies on them.
        check_learner(self._config, self._task, self._world, self._learner, step + 1)
        compiling = ", which torch.compile makes slow" if self._config.parallel.compile else ""
        self._task.report_phase(f"starting the first step{compiling}")
        self._measure_start(step)
        if step == num_steps and self._state.is_branched:  # the result must be a checkpoint of this job
            self._save(step)
            self._checkpointer.finish()
        self._run_hook(step)
        keeping = keeping_diverged_steps(self._task, lambda: self._checkpointer.metrics)
        with keeping, collecting_together(self._world.device) as collect:
            while step < num_steps:
                step = self._step(step + 1)
                collect(step)
        self._state.comparison.report()

    def _measure_start(self, step: int) -> None:
        """Measure the held-out losses that the end is compared with, and begin the held-out curve."""
        loss = self._state.bigram_start.measure_initialized() if step == 0 else None
        self._state.comparison.measure_before(step)
        if self._state.comparison.first[:1] == [step]:
            loss = self._state.comparison.first[1]
        if loss is not None:
            point = {"consumed_tokens": self._state.batches.consumed_tokens(step), "heldout_loss": loss}
            self._watch.status.add_point(step, point)

    def _learn(self, step: int) -> StepResult:
        """Run the optimizer step under the profiler and the hang watchdog."""
        overlap = self._world.device.type == "cuda"  # on a CPU, messages take the cores that compute
        # A step that is left out takes no time, and the watch for hangs must not expect that of the others.
        is_left_out = self._learner.skipped.holds(step, self._learner.samples_of(step))
        with (
            self._profiler.step(step),
            self._task.doing("skipped step" if is_left_out else "step", f"step {step}"),
        ):
            stop = self._task.stop_requested() or self._watch.reaches_stop(step)
            save, own_seconds, _ = self._watch.begin_step()
            advising = advising_on_data(self._task, self._learner.skipped, self._learner.refused)
            with self._world.everyone.own_time.working(), advising:
                return self._learner.learn(
                    step, stop=stop, overlap=overlap, save=save, own_seconds=own_seconds
                )

    def _step(self, step: int) -> int:
        """Run a step; return the last completed step, which is an earlier one after a rollback."""
        config = self._config
        is_last = step == self._config.num_steps
        started = time.monotonic()
        try:
            result = self._learn(step)
        except DivergenceError:  # the step that ends a training is the one that its user will search for
            self._watch.status.add_point(step, {**self._locate(step), "loss": self._learner.last_loss})
            raise
        seconds = time.monotonic() - started
        self._checkpointer.check()
        if result.verdict == "roll_back" and (done := self._roll_back(step, result, seconds)):
            return done
        # A spike without a checkpoint to return to is a skipped step, which may be due for a save.
        if result.verdict == "skip" and self._task.rank == 0:
            self._task.log.warning("step %d skipped: %s", step, result.skip_reason)
        num_tokens = 0 if result.is_left_out else self._state.batches.step(step).batch_size * config.seq_len
        self._log.count_step(num_tokens, seconds, result.document_lengths)
        self._watch.end_step(step, loss=result.loss, num_tokens=num_tokens, seconds=seconds)
        self._watch.compare_ranks(step, result.own_seconds)
        # Callbacks come first, since they may edit the weights that are averaged, measured and saved.
        custom = self._calls.after_step(step, result) if config.callbacks else {}
        if self._learner.average and result.verdict == "take":
            self._learner.average.update()
        measured = (self._measure_heldout(step) if config.is_heldout_due(step) else {}) | custom
        record = self._record(step, result, measured) if measured or self._is_logged(step) else {}
        self._add_point(step, result, record)
        # Save after logging, so that this step's metrics are saved too. All ranks have agreed on
        # `result.stop` and `result.save`, so they all save the same step.
        if is_last or result.stop or result.save or config.is_save_due(step):
            self._save(step)
        if is_last or result.stop:
            with self._watch.status.timing("checkpoints"):
                self._checkpointer.finish()
        if result.stop and not is_last:
            self._task.log.info("stopped after step %d as asked; the checkpoint is saved", step)
            raise TaskStopped
        self._report_status(step, result.loss)
        self._run_hook(step)
        return step

    def _measure_heldout(self, step: int) -> dict[str, Any]:
        with (
            self._task.doing("evaluation", f"the evaluation after step {step}"),
            self._watch.status.timing("evaluation"),
            self._learner.weights.evaluating(),
        ):
            heldout = measure_heldout(self._config, step, self._learner, self._data)
            return (
                heldout | self._state.comparison.measure_curves() | self._state.bigram_start.list_fields(step)
            )

    def _record(self, step: int, result: StepResult, measured: Mapping[str, Any]) -> dict[str, Any]:
        """Log a step's metrics and return them. Rank 0 also passes them to the checkpointer and trackers."""
        place = {"step": step, "consumed_tokens": self._state.batches.consumed_tokens(step)}
        record = self._log.log_step({**place, **step_fields(self._config, step, result), **measured})
        if self._task.rank == 0:
            self._checkpointer.metrics.append(record)
            self._tracked.log(record, step=step)
            scalars = {key: value for key, value in record.items() if isinstance(value, (int, float))}
            self._tracker.log(scalars, step=step)
        return record

    def _add_point(self, step: int, result: StepResult, record: Mapping[str, Any]) -> None:
        """Add a step to the curves, also one that is not logged: a spike may last for a single step."""
        point = {
            **self._locate(step),
            "loss": None if result.is_left_out else result.loss,
            "gradient_norm": None if result.is_left_out else result.gradient_norm,
            "learning_rate": result.learning_rate,
        }
        self._watch.status.add_point(step, {**record, **point})

    def _locate(self, step: int) -> dict[str, int]:
        """Return a step's position in the data."""
        return {
            "consumed_tokens": self._state.batches.consumed_tokens(step),
            "first_sample": self._learner.samples_of(step).start,
        }

    def _save(self, step: int) -> None:
        self._saved_step = step
        self._learner.refused.clear()  # skipping these earlier steps would now undo this checkpoint
        counters = self._state.collect_counters()
        with (
            self._task.doing("save", f"the save after step {step}"),
            self._watch.saving(step),
            self._learner.weights.evaluating(),
        ):
            self._checkpointer.save(
                self._learner.held(),
                step=step,
                consumed_tokens=self._state.batches.consumed_tokens(step),
                counters=counters,
            )

    def _report_status(self, step: int, loss: float) -> None:
        """Report progress and remaining time every few seconds."""
        num_steps = self._config.num_steps
        consumed = self._state.batches.consumed_tokens
        left_seconds = self._time_left.after_step(consumed(step), consumed(num_steps))
        self._watch.status.report(f"step {step} of {num_steps}, loss {loss:.3f}", left_seconds=left_seconds)

    def _run_hook(self, step: int) -> None:
        """Run the hook if it is due. If it is stopped, save, so that the next attempt runs it again."""
        try:
            self._learner.model.consumed_tokens = self._state.batches.consumed_tokens(step)
            weights = self._learner.weights.evaluating if self._hook.is_due(step) else contextlib.nullcontext
            with self._watch.status.timing("evaluation"), weights():
                if metrics := self._hook.after(step, self._learner.model):
                    self._tracked.log(metrics, step=step)
                    tokens = self._learner.model.consumed_tokens
                    self._watch.status.add_point(step, {**metrics, "consumed_tokens": tokens})
            self._tracked.flush()  # only now, since a tracker takes each step once
        except TaskStopped:
            if step != self._saved_step:
                self._save(step)
            self._checkpointer.finish()
            raise

    def _roll_back(self, step: int, result: StepResult, seconds: float) -> int:
        """Load a checkpoint and continue with the samples after the spike; return its step, 0 if none."""
        next_sample = self._learner.next_sample(step)
        with self._watch.status.timing("rolled_back"):
            state = self._checkpointer.roll_back(self._learner.held())
        if state is not None:
            self._add_point(step, result, {})
            self._saved_step = self._state.restore_counters(state)
            skip_samples = next_sample - self._learner.next_sample(state.step)
            self._learner.restore(state.extra["counters"], skip_samples=skip_samples)
            self._tracked.go_back(state.step)
            self._watch.status.roll_back(state.step, spike_seconds=seconds)
        done = state.step if state else 0
        if self._task.rank == 0:
            what = f"back to step {done}" if done else "skipped, as there is no checkpoint yet"
            text = f"step {step}: loss {result.loss:.4f} is a spike: {what}"
            key = f"{self._task.job_url.rpartition('/')[2]}/{next_sample}"  # a replay meets the same samples
            self._task.alert("loss_spike", text, key=key, step=step, loss=result.loss, back_to=done)
        return done

    def _publish_outputs(self) -> None:
        publish_outputs(self._config, self._task, self._checkpointer.metrics)
        report_epochs(self._task, self._config.num_steps, self._data.source_tokens)
        if note := heldout_note(self._config, self._task, self._data):
            self._task.report.note("Held-out text", note)
        self._task.counters.add("model_parameters", self._data.model.num_parameters)
        self._task.counters.add("train_steps", self._config.num_steps)
        self._task.counters.add("train_tokens", self._state.batches.consumed_tokens(self._config.num_steps))
