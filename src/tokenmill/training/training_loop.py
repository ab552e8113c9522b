"""The training loop of one rank.

    open the data ──► connect the ranks ──► build the model ──► load a checkpoint ──► steps ──► outputs
    each step: learn ──► callbacks ──► held-out loss ──► log ──► save ──► hook

The loop decides the order, and these objects do the work:

    Learner           computes a step, with a verdict: take it, skip it, or roll back after a loss spike
    TrainingState     finds and loads the checkpoint to start from; its checkpointer saves in the background
    TrainingMonitor   measures the held-out loss, and sends metrics to the log and to trackers such as W&B
    Watch             keeps the status file, and notices when the clock or the user asks for a save or a stop
    callbacks         the user's classes from the config, which may change the weights
    hook              the caller's function, which only reads the model, for example to run benchmarks

Three context managers recur. ``task.doing`` names an activity for the watchdog that detects hangs.
``status.timing`` books time that is not spent on training. ``weights.evaluating`` swaps in the weights to
measure and save, which differ from the trained ones under a schedule-free optimizer.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.config.values import plain as to_plain_data
from tokenmill.errors import DivergenceError
from tokenmill.executors.gangs.ending import recording_errors
from tokenmill.kernels.checking.fast_paths import job_scope
from tokenmill.models.cpu_threads import count_job_threads
from tokenmill.operations.curves.logged_steps import keeping_diverged_steps
from tokenmill.parallel.collectives import World, gather_objects
from tokenmill.parallel.devices import threads
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.run_folder.files.checkpoint_index import list_steps, step_folder
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped
from tokenmill.run_folder.reporting.telemetry import NoTracker, Tracker
from tokenmill.tokens.shards import TokenSource
from tokenmill.training.callback_calls import CallbackCalls
from tokenmill.training.checkpointing.saving import adopt_checkpoint, adopt_kept
from tokenmill.training.compute_settings import collecting_together, compute_settings
from tokenmill.training.custom.callbacks import Callbacks
from tokenmill.training.first_step.pretraining import check_learner
from tokenmill.training.gang import connect
from tokenmill.training.hook import Hook, HookRunner
from tokenmill.training.learner import StepResult, build_learner
from tokenmill.training.monitoring.profiler import StepProfiler
from tokenmill.training.monitoring.records import is_logged
from tokenmill.training.monitoring.step_log import StepLog
from tokenmill.training.monitoring.watch import Watch
from tokenmill.training.planning.auto_options import choose_options
from tokenmill.training.planning.out_of_memory import guarding_memory
from tokenmill.training.samples.advice import advising_on_data
from tokenmill.training.tracking.tracked_job import track_job
from tokenmill.training.trainer_config import INITIAL_OUTPUT, TrainerConfig
from tokenmill.training.training_data import (
    TrainingData,
    gather_footers,
    open_data,
    open_pieces,
    shared_shards,
)
from tokenmill.training.training_monitor import TrainingMonitor
from tokenmill.training.training_state import TrainingState
from tokenmill.training.weight_outputs import publish_ema

Opener = Callable[[str, Sequence[Piece]], Sequence[TokenSource]]
"""A function that takes an input's name and files, and returns their sources of tokens in order."""


def train(
    config: TrainerConfig,
    task: Task,
    tracker: Tracker | None = None,
    opener: Opener | None = None,
    hook: Hook | None = None,
) -> None:
    """Run or resume pretraining on this rank. Raises the errors listed at ``trainer.run``.

    Args:
        config: the training options.
        task: one rank of the gang.
        tracker: receives the metrics of each logged step, in addition to the recipe's trackers.
        opener: opens the files of an input. By default they are opened as token shards.
        hook: called periodically with the model. It does not affect training.
    """
    mesh = config.parallel.mesh(task.world_size)
    config.batches.check_division(microbatch_size=config.microbatch_size)
    task.report_phase("opening the data and connecting the ranks")
    # Open the data before the ranks connect, so that bad input fails early. The exception is a large number
    # of shards in an object store: the ranks connect first, and split the requests for the shards' footers.
    remote_shards = [] if opener else shared_shards(config, task)
    data = None
    if not remote_shards:
        data = open_data(config, task, opener or open_pieces)

    device = choose_task_device(config.device, task)
    with (
        compute_settings(device, num_threads=config.num_threads, products=config.products),  # for matmuls
        job_scope(plain=config.plain, triton=config.triton),  # `plain` turns fast kernels off
        connect(task, mesh, device, timeout_seconds=config.gang_timeout_seconds) as world,
    ):
        if data is None:
            footers = gather_footers(remote_shards, world.everyone)
            data = open_data(config, task, functools.partial(open_pieces, footers=footers))
        num_threads = count_job_threads(task, config.num_threads, device.type, trains=True, model=data.model)
        with contextlib.closing(data.loader), threads(num_threads):
            # Resolve the options set to auto so that the model fits the GPUs. If it runs out of memory all
            # the same, `guarding_memory` makes the next attempt choose smaller values.
            config, memory_choice = choose_options(config, task, world, data.identity(config))
            with guarding_memory(task, device, memory_choice):
                _TrainingLoop(config, task, world, data, tracker or NoTracker(), hook).run()


class _TrainingLoop:
    """The training loop of one rank, from building the model to publishing the outputs."""

    def __init__(
        self,
        config: TrainerConfig,
        task: Task,
        world: World,
        data: TrainingData,
        tracker: Tracker,
        hook: Hook | None,
    ) -> None:
        """Build the model, load the checkpoint to start from, and open the trackers."""
        self._config = config
        self._task = task
        self._world = world
        self._data = data
        self._hook = HookRunner(hook, task, tracker, config.num_steps)
        callbacks = Callbacks(config.callbacks, world.everyone)
        log = StepLog(config, task, world, data)

        task.report_phase("building the model")
        self._learner = build_learner(config, data.model, world, data.loader, initialise=False)
        is_step_logged = functools.partial(is_logged, config, task, data)
        self._callbacks = CallbackCalls(callbacks, self._learner, task, is_step_logged)
        if config.callbacks:
            self._learner.before_update = self._callbacks.before_update
        self._state = TrainingState(config, task, world, data, self._learner, callbacks)
        self._checkpointer = self._state.checkpointer
        self._profiler = StepProfiler(config.profile_steps, task.progress_url, rank=task.rank)
        # Set the duration after which the watchdog considers a step hung.
        task.pace.expect(factor=config.slow_step_factor, least_seconds=config.slow_step_seconds)
        log.log_start()

        step = self._state.load()  # without a checkpoint, it initializes the weights and returns 0
        self._last_saved_step = step

        layout = self._learner.model.layout
        self._watch = Watch(
            config, task, layout, self._checkpointer, first_step=step, num_steps=config.num_steps
        )
        self._monitor = TrainingMonitor(
            config=config,
            task=task,
            data=data,
            learner=self._learner,
            state=self._state,
            watch=self._watch,
            log=log,
            trackers=track_job(task, to_plain_data(config), config.trackers, step=step),
            custom_tracker=tracker,
        )

    def run(self) -> None:
        """Train up to the last step and publish the outputs."""
        try:
            with self._monitor.trackers:
                self._train_from(self._last_saved_step)
                self._publish_outputs()
        except TaskStopped:
            # If the job has reached its `stop_at_step`, record that it must not be launched again. The driver
            # may then end the ranks at once, so this comes after the trackers have closed.
            self._watch.end_if_at_stop(self._last_saved_step)
            raise
        self._monitor.custom_tracker.close()

    def _train_from(self, step: int) -> None:
        """Run all remaining steps. ``step`` is the number of steps that are already done."""
        try:
            with recording_errors():  # for the driver, before the cleanup below waits for anything
                self._prepare(step)
                self._run_steps(step)
                self._state.comparison.report()  # the held-out losses before and after training
        finally:
            self._checkpointer.close()
            self._watch.status.write()

    def _run_steps(self, step: int) -> None:
        with (
            # If the run diverges, write the metrics so far for the user to inspect.
            keeping_diverged_steps(self._task, lambda: self._checkpointer.metrics),
            # Let all ranks pause for Python's garbage collection at the same steps.
            collecting_together(self._world.device) as collect_garbage,
        ):
            while step < self._config.num_steps:
                step = self._step(step + 1)
                collect_garbage(step)

    def _step(self, step: int) -> int:
        """Run a step, and return the last completed step, which is an earlier one after a rollback."""
        config = self._config

        # 1. Learn from one batch.
        started = time.monotonic()
        try:
            result = self._learn(step)
        except DivergenceError:
            self._monitor.log_divergence(step)
            raise
        seconds = time.monotonic() - started
        self._checkpointer.check()  # raises if a background save has failed

        # 2. After a loss spike, return to a checkpoint. If there is none, continue as after a skipped step.
        if result.verdict == "roll_back":
            restored_step = self._roll_back(step, result, seconds)
            if restored_step > 0:
                return restored_step
        self._monitor.count_step(step, result, seconds)

        # 3. Measure and log. Callbacks come first, since they may edit the weights.
        callback_metrics = {}
        if config.callbacks:
            callback_metrics = self._callbacks.after_step(step, result)
        if self._learner.average and result.verdict == "take":
            self._learner.average.update()
        heldout_metrics = {}
        if config.is_heldout_due(step):
            heldout_metrics = self._monitor.measure_heldout(step)
        self._monitor.log_step(step, result, heldout_metrics | callback_metrics)

        # 4. Save, with this step's metrics. `result.stop` and `result.save` are the same on all ranks.
        is_last = step == config.num_steps
        if is_last or result.stop or result.save or config.is_save_due(step):
            self._save(step)
        if is_last or result.stop:
            with self._watch.status.timing("checkpoints"):
                self._checkpointer.finish()  # waits for the background save
        if result.stop and not is_last:
            self._task.log.info("stopped after step %d as requested; the checkpoint is saved", step)
            raise TaskStopped

        self._monitor.report_progress(step, result.loss)
        self._run_hook_and_flush(step)
        return step

    def _learn(self, step: int) -> StepResult:
        """Run the optimizer step under the profiler and the watchdog."""
        learner = self._learner
        overlap = self._world.device.type == "cuda"  # on a CPU, communication would take cores from compute
        # A step that the user leaves out takes no time, so the watchdog must time it apart from real steps.
        activity = "skipped step" if learner.is_left_out(step) else "step"
        with self._profiler.step(step), self._task.doing(activity, f"step {step}"):
            # `learn` shares these values with all ranks. `own_seconds` is the time that this rank has worked
            # in a recent step, without waiting for others, and reveals stragglers.
            stop = self._task.stop_requested() or self._watch.reaches_stop(step)
            save, own_seconds, _ = self._watch.begin_step()
            with (
                self._world.everyone.own_time.working(),  # measures `own_seconds` for a later step
                # If the run diverges, this adds the commands that show and skip the bad data to the error.
                advising_on_data(self._task, learner.skipped, learner.refused),
            ):
                return learner.learn(step, stop=stop, overlap=overlap, save=save, own_seconds=own_seconds)

    def _save(self, step: int) -> None:
        """Start to save a checkpoint."""
        self._last_saved_step = step
        self._learner.refused.clear()  # an error should suggest skipping only data after this checkpoint
        counters = self._state.collect_counters()  # all state that is not a tensor
        with (
            self._task.doing("save", f"the save after step {step}"),
            self._watch.saving(step),
            self._learner.weights.evaluating(),
        ):
            self._checkpointer.save(
                self._learner.checkpoint_tensors(),
                step=step,
                consumed_tokens=self._state.batches.consumed_tokens(step),
                counters=counters,
            )

    def _run_hook_and_flush(self, step: int) -> None:
        """Run the hook if it is due, and then send all the step's metrics to the trackers."""
        # The hook can read the count of tokens from the model.
        self._learner.model.consumed_tokens = self._state.batches.consumed_tokens(step)
        try:
            with self._watch.status.timing("evaluation"):
                if self._hook.is_due(step):
                    self._call_hook(step)
            self._monitor.trackers.flush()  # only now, since a tracker accepts each step once
        except TaskStopped:  # save this step, so that the next attempt begins with the interrupted hook
            if step != self._last_saved_step:
                self._save(step)
            self._checkpointer.finish()
            raise

    def _call_hook(self, step: int) -> None:
        with self._learner.weights.evaluating():
            metrics = self._hook.after(step, self._learner.model)
            if metrics:
                self._monitor.log_hook(step, metrics)

    def _roll_back(self, step: int, result: StepResult, seconds: float) -> int:
        """Load a checkpoint from before a loss spike, and return its step, or 0 if there is none."""
        next_sample = self._learner.next_sample(step)
        with self._watch.status.timing("rolled_back"):
            checkpoint = self._checkpointer.roll_back(self._learner.checkpoint_tensors())
        restored_step = 0
        if checkpoint is not None:
            self._monitor.add_point(step, result, record={})  # so that the loss curve shows the spike
            restored_step = self._state.restore_counters(checkpoint)
            self._last_saved_step = restored_step
            # That has rewound the data too. Move it forward again, past the samples that led to the spike.
            num_skipped = next_sample - self._learner.next_sample(restored_step)
            self._learner.restore(checkpoint.extra["counters"], skip_samples=num_skipped)
            self._monitor.trackers.go_back(restored_step)
            self._watch.status.roll_back(restored_step, spike_seconds=seconds)
        self._monitor.alert_spike(step, result.loss, back_to=restored_step, next_sample=next_sample)
        return restored_step

    def _prepare(self, step: int) -> None:
        """Do the work between loading the state after ``step`` and running the next step."""
        num_steps = self._config.num_steps
        total_tokens = self._state.batches.consumed_tokens(num_steps)
        self._task.log.info("%d steps to do, up to %d tokens", num_steps - step, total_tokens)
        if step < num_steps:  # the job may already be at its `stop_at_step`, which only rank 0 knows
            stop_by_rank = gather_objects(self._watch.reaches_stop(step), self._world.everyone)
            if any(stop_by_rank):
                raise TaskStopped

        # An earlier attempt may have died before the trackers had all its metrics.
        self._monitor.trackers.log_records(self._checkpointer.metrics)
        self._monitor.trackers.log_records(self._hook.earlier_records(step))

        self._learner.start(self._task, has_new_tokens=self._data.has_new_tokens)
        # On a GPU, compare the fast kernels with plain torch before any step relies on them.
        check_learner(self._config, self._task, self._world, self._learner, step + 1)
        self._monitor.measure_start(step)
        compiling = ", which torch.compile makes slow" if self._config.parallel.compile else ""
        self._task.report_phase(f"starting the first step{compiling}")

        # If the last step was loaded from another job folder, this job still needs a checkpoint as output.
        if step == num_steps and self._state.is_branched:
            self._save(step)
            self._checkpointer.finish()
        self._run_hook_and_flush(step)  # an earlier attempt may have left this step's hook unfinished

    def _publish_outputs(self) -> None:
        last_checkpoint_url = self._checkpointer.folder(self._config.num_steps)
        publish_ema(self._task, self._learner, self._state.identity, last_checkpoint_url)
        if self._task.rank == 0:
            publish_outputs(self._config, self._task, self._checkpointer.metrics)
            self._monitor.report_totals()
        # This comes last, because it allows `tokenmill gc` to remove checkpoints.
        self._checkpointer.release()


def publish_outputs(config: TrainerConfig, task: Task, records: Sequence[Mapping[str, Any]]) -> None:
    """Publish the last checkpoint, the permanent checkpoints and the logged metrics as job outputs."""
    adopt_checkpoint(task, step_folder(task.progress_url, config.num_steps), "checkpoint")
    if every := config.keep_checkpoints_every_steps:
        steps = list_steps(task.progress_url)
        kept_steps = [step for step in steps if step % every == 0 or step == config.num_steps]
        adopt_kept(task, task.progress_url, kept_steps)
    if config.keep_initial:
        adopt_checkpoint(task, storage.join(task.progress_url, INITIAL_OUTPUT), INITIAL_OUTPUT)
    with task.output("metrics/metrics.jsonl") as file:
        for record in records:
            file.write(storage.dump_json(record))
