"""The training loop of one rank: steps, held-out loss, checkpoints and metrics."""

import contextlib
import functools
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import checkpoint
from tokenmill.checkpoint import Checkpoint, State
from tokenmill.differences import find_differences
from tokenmill.errors import DivergenceError
from tokenmill.executors.gangs.ending import recording_errors
from tokenmill.kernels.checking.fast_paths import job_scope
from tokenmill.object_store.names import FileRange
from tokenmill.operations.curves.logged_steps import keeping_diverged_steps
from tokenmill.parallel.collectives import World, gather_objects
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped
from tokenmill.run_folder.starts import TrainingStart, record_start
from tokenmill.telemetry import NoTracker, Tracker
from tokenmill.tokens.shards import TokenShard, TokenSource, open_shards
from tokenmill.training.checkpointing.branch import check_branch, check_continuation
from tokenmill.training.checkpointing.checkpointer import (
    Checkpointer,
    RunIdentity,
    SavePolicy,
    load_weights,
)
from tokenmill.training.checkpointing.masters import load_masters
from tokenmill.training.checkpointing.previous_run import (
    ANCESTORS,
    PreviousRun,
    find_previous_run,
    find_successor,
)
from tokenmill.training.checkpointing.resumed import inherit_records, open_resumed
from tokenmill.training.checkpointing.saving import LocalTensor
from tokenmill.training.checkpointing.start_model import check_places
from tokenmill.training.checkpointing.tokenizer_files import find_tokenizer_files
from tokenmill.training.checkpointing.weight_outputs import publish_ema, write_initial
from tokenmill.training.compute_settings import collecting_together, compute_settings
from tokenmill.training.custom.callbacks import Callbacks
from tokenmill.training.custom.calls import CallbackCalls
from tokenmill.training.first_step.pretraining import check_learner
from tokenmill.training.gang import connect
from tokenmill.training.hook import Hook, HookRunner
from tokenmill.training.job_outputs import publish_outputs
from tokenmill.training.learner import StepResult, build_learner
from tokenmill.training.monitoring.heldout import (
    COMPARISON_OPTIONS,
    BigramStart,
    HeldoutComparison,
    heldout_note,
    without_first_losses,
)
from tokenmill.training.monitoring.metrics import TimeLeft
from tokenmill.training.monitoring.profiler import StepProfiler
from tokenmill.training.monitoring.records import is_logged, measure_heldout, step_fields
from tokenmill.training.monitoring.step_log import StepLog
from tokenmill.training.monitoring.watch import Watch
from tokenmill.training.optimization.update import CURRENT_RULES, with_current_rules
from tokenmill.training.planning.auto_options import choose_options
from tokenmill.training.planning.out_of_memory import guarding_memory
from tokenmill.training.samples.advice import advising_on_data
from tokenmill.training.samples.epochs import report_epochs
from tokenmill.training.samples.positions import ORDER_OPTIONS
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.tracking.tracked_job import track_job
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData, gather_footers, open_data, shared_shards
from tokenmill.values import plain

__all__ = ["Opener", "train"]

Opener = Callable[[str, Sequence[Piece]], Sequence[TokenSource]]
"""Name of an input and its files -> sources of ids, in order."""
_COPY_SHARE = 0.5
"""Share of a task's memory that the copy for a background save may take."""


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
            config, choice = choose_options(config, task, world, data.identity(config))
            with guarding_memory(task, device, choice):
                _TrainingLoop(config, task, world, data, tracker or NoTracker(), hook).run()


def open_pieces(
    name: str, pieces: Sequence[Piece], *, footers: Mapping[str, FileRange] | None = None
) -> list[TokenShard]:
    """Open the token shards of an input; ``footers`` is as for ``open_shards``."""
    return open_shards([piece.url for piece in pieces], footers=footers)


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
        self._batches = config.batches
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
        policy = SavePolicy(
            keep=config.keep_checkpoints,
            keep_every_steps=config.keep_checkpoints_every_steps,
            roll_back_every_steps=config.checkpoint_every_steps if config.guard.spike_factor else 0,
            last_stable_step=config.find_last_stable_step(),
            in_background=config.save_in_background,
            timeout_seconds=config.gang_timeout_seconds,
            max_copy_bytes=_COPY_SHARE * task.job.resources.memory_bytes,
        )
        identity = data.identity(config)
        self._identity = replace(
            identity, tokenizer_files=find_tokenizer_files(task, identity.tokenizer_sha256)
        )
        self._checkpointer = Checkpointer(
            task.progress_url, self._identity, world.everyone, task.log, policy, task
        )
        self._profiler = StepProfiler(config.profile_steps, task.progress_url, rank=task.rank)
        self._time_left = TimeLeft()
        self._ancestors: Sequence[str] = ()
        self._is_branched = False
        self._comparison = HeldoutComparison(config, task, data, self._learner)
        self._bigram_start = BigramStart(config, task, data, self._learner)
        task.pace.expect(factor=config.slow_step_factor, least_seconds=config.slow_step_seconds)

    def run(self) -> None:
        """Train up to the last step and publish the outputs."""
        self._log.log_start()
        config = self._config
        step = self._saved_step = self._start()
        layout = self._learner.model.layout
        self._watch = Watch(
            config, self._task, layout, self._checkpointer, first_step=step, num_steps=config.num_steps
        )
        try:
            with track_job(self._task, plain(config), config.trackers, step=step) as self._tracked:
                self._train_and_publish(step)
        except TaskStopped:  # only now, since the mark lets the driver end the ranks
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
        publish_ema(self._task, self._learner, self._identity, last_url)
        if self._task.rank == 0:
            self._publish_outputs()
        self._checkpointer.release()

    def _train_from(self, step: int) -> None:
        num_steps = self._config.num_steps
        self._task.log.info(
            "%d steps to do, up to %d tokens", num_steps - step, self._batches.consumed_tokens(num_steps)
        )
        if step < num_steps and any(gather_objects(self._watch.reaches_stop(step), self._world.everyone)):
            raise TaskStopped
        self._tracked.log_records(self._checkpointer.metrics)
        self._tracked.log_records(self._hook.earlier_records(step))
        self._learner.start(self._task, has_new_tokens=self._data.has_new_tokens)
        check_learner(self._config, self._task, self._world, self._learner, step + 1)
        compiling = ", which torch.compile makes slow" if self._config.parallel.compile else ""
        self._task.report_phase(f"starting the first step{compiling}")
        self._measure_start(step)
        if step == num_steps and self._is_branched:  # the result must be a checkpoint of this job
            self._save(step)
            self._checkpointer.finish()
        self._run_hook(step)
        keeping = keeping_diverged_steps(self._task, lambda: self._checkpointer.metrics)
        with keeping, collecting_together(self._world.device) as collect:
            while step < num_steps:
                step = self._step(step + 1)
                collect(step)
        self._comparison.report()

    def _measure_start(self, step: int) -> None:
        """Measure the held-out losses that the end is compared with, and begin the held-out curve."""
        loss = self._bigram_start.measure_initialized() if step == 0 else None
        self._comparison.measure_before(step)
        if self._comparison.first[:1] == [step]:
            loss = self._comparison.first[1]
        if loss is not None:
            point = {"consumed_tokens": self._batches.consumed_tokens(step), "heldout_loss": loss}
            self._watch.status.add_point(step, point)

    def _learn(self, step: int) -> StepResult:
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
        num_tokens = 0 if result.is_left_out else self._batches.step(step).batch_size * config.seq_len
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
            return heldout | self._comparison.measure_curves() | self._bigram_start.list_fields(step)

    def _record(self, step: int, result: StepResult, measured: Mapping[str, Any]) -> dict[str, Any]:
        place = {"step": step, "consumed_tokens": self._batches.consumed_tokens(step)}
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
        return {
            "consumed_tokens": self._batches.consumed_tokens(step),
            "first_sample": self._learner.samples_of(step).start,
        }

    def _save(self, step: int) -> None:
        self._saved_step = step
        self._learner.refused.clear()  # to skip them would undo this checkpoint
        counters = self._learner.counters() | self._data.counters() | self._comparison.counters()
        counters |= self._bigram_start.counters() | self._callbacks.counters()
        counters |= {ANCESTORS: list(self._ancestors)} if self._ancestors else {}
        with (
            self._task.doing("save", f"the save after step {step}"),
            self._watch.saving(step),
            self._learner.weights.evaluating(),
        ):
            self._checkpointer.save(
                self._learner.held(),
                step=step,
                consumed_tokens=self._batches.consumed_tokens(step),
                counters=counters | {"begun_after": self._batches.begun_after},
            )

    def _report_status(self, step: int, loss: float) -> None:
        """Report progress and remaining time every few seconds."""
        num_steps = self._config.num_steps
        consumed = self._batches.consumed_tokens
        left_seconds = self._time_left.after_step(consumed(step), consumed(num_steps))
        self._watch.status.report(f"step {step} of {num_steps}, loss {loss:.3f}", left_seconds=left_seconds)

    def _run_hook(self, step: int) -> None:
        """Run the hook if it is due. If it is stopped, save, so that the next attempt runs it again."""
        try:
            self._learner.model.consumed_tokens = self._batches.consumed_tokens(step)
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
            self._saved_step = self._resume(state)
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

    def _start(self) -> int:
        """Load the state to begin with; return the steps that are done."""
        self._task.report_phase("loading the weights")
        successor = self._find(find_successor)
        if successor is None:
            return self._restore()
        return self._continue(checkpoint.open_folder(successor.url), successor.lineage)

    def _find(self, find: Callable[[Task, RunIdentity], PreviousRun | None]) -> PreviousRun | None:
        """Let rank 0 search for another training of this run folder, and return its result on all ranks."""
        everyone = self._world.everyone
        local = find(self._task, self._identity) if everyone.rank == 0 else None
        found: PreviousRun | None = gather_objects(local, everyone)[0]
        return found

    def _restore(self) -> int:
        """Resume from the newest checkpoint, if the training has any; return the steps that are done."""
        state = self._checkpointer.restore(self._learner.held())
        return self._initialise() if state is None else self._resume(state)

    def _resume(self, state: State) -> int:
        """Restore the non-tensor state of a checkpoint; return its step."""
        counters = state.extra["counters"]
        self._ancestors = self._ancestors or counters.get(ANCESTORS, ())
        self._data.follow(state)
        self._comparison.restore(counters)
        self._bigram_start.restore(counters)
        self._callbacks.restore(counters)
        self._set_schedules(self._config.batches.after(**counters.get("begun_after", {})))
        self._learner.restore(counters)
        return state.step

    def _set_schedules(self, batches: BatchSchedule) -> None:
        self._batches = batches
        self._learner.follow(batches, self._config.learning_rates(batches))
        self._checkpointer.set_last_stable_step(self._config.find_last_stable_step(batches))

    def _initialise(self) -> int:
        """Start from a previous run, the input ``checkpoint`` or scratch; return the steps already done."""
        previous = None if self._task.job.branched_from else self._find(find_previous_run)
        continued = previous if previous is not None and not previous.obstacle else None
        resumed = None if continued else open_resumed(self._task)
        pieces = self._task.inputs("checkpoint")
        # A continued training makes its step 0 again, since gc may remove the folder of the earlier job.
        if not pieces and (self._config.keep_initial or not (continued or resumed)):
            self._initialise_weights()
        if self._config.keep_initial:
            self._keep_initial(pieces)
        if continued:
            return self._continue(checkpoint.open_folder(continued.url), continued.lineage)
        if resumed:
            return self._continue(resumed, self._list_ancestors(resumed.state))
        if not pieces:
            if previous is not None:
                self._task.log.warning("starting from scratch: %s", previous.advice(self._task.job))
            return self._record_start(0, "")
        opened = checkpoint.open_pieces(pieces)
        if previous is not None:
            self._task.log.warning("starting from the input checkpoint: %s", previous.advice(self._task.job))
        held = self._learner.held()
        if self._config.start == "state":
            return self._record_start(self._branch(opened, held), opened.url)
        check_places(opened)
        load_weights(opened, held)
        self._learner.optimizer.refresh()
        load_masters(opened, held)
        self._task.log.info("starting from the weights of %s", opened.url)
        self._data.branch_from_weights(opened.state)
        return self._record_start(0, opened.url)

    def _initialise_weights(self) -> None:
        """Give the model the weights of step 0."""
        source = " from the bigram counts of the text" if self._config.bigram_init_steps else ""
        self._task.report_phase(f"initializing the weights{source}")
        self._data.initialise(self._learner, self._bigram_start.measure_untrained)

    def _keep_initial(self, pieces: Sequence[Piece]) -> None:
        """Write the weights of the input ``checkpoint``, or else those that the model has been given."""
        if pieces:
            load_weights(checkpoint.open_pieces(pieces), self._learner.held())
        write_initial(self._task, self._learner, self._identity)

    def _record_start(self, step: int, url: str) -> int:
        """Record what determines the samples after a step and its checkpoint's URL; return the step."""
        counters = self._data.counters() | {"begun_after": self._batches.begun_after}
        counters["skipped_samples"] = self._learner.counters()["skipped_samples"]
        config = self._identity.config
        record_start(self._task, TrainingStart(step=step, checkpoint=url, config=config, counters=counters))
        return step

    def _branch(self, opened: Checkpoint, held: Sequence[LocalTensor]) -> int:
        """Load the full state of another run and continue with the samples that it has not read."""
        done = opened.state.step
        check_branch(opened, self._config, self._task.job.name)
        state = self._checkpointer.branch(opened, held)
        self._set_schedules(self._config.batches.after(step=done, consumed_tokens=state.consumed_tokens))
        schedule = self._config.schedule
        is_shared = schedule.decay_end_step and plain(schedule) == state.extra["config"].get("schedule")
        if schedule.shape == "wsd" and not is_shared:  # rejects a checkpoint in the decay phase
            self._config.learning_rates(self._batches).cool_down(state.consumed_tokens, 1)
        self._learner.restore(state.extra["counters"] | CURRENT_RULES)  # the rules are this training's own
        self._callbacks.restore(state.extra["counters"])
        self._data.branch(state, self._learner.next_sample(state.step))
        return state.step

    def _list_ancestors(self, state: State) -> list[str]:
        """Return the folders of this job that have led to the checkpoint which it is told to continue."""
        name = self._task.job.branched_from.rpartition("@")[0]
        earlier = state.extra["counters"].get(ANCESTORS, ())
        return [*(other for other in earlier if other != name), name] if name else []

    def _continue(self, opened: Checkpoint, ancestors: Sequence[str]) -> int:
        """Continue a checkpoint of this training that has other options; return its step."""
        check_continuation(opened.state, opened.url, self._config)
        self._is_branched = True
        self._ancestors = ancestors
        state = self._checkpointer.branch(opened, self._learner.held())
        if self._task.rank == 0:
            self._checkpointer.metrics = inherit_records(self._task, opened.url, state.step)
        before = state.extra["config"]
        changed = {key.partition(".")[0] for key in find_differences(before, self._identity.config)}
        counters = with_current_rules(state.extra["counters"], before, self._identity.config)
        if changed & {"batch_size", "seq_len"}:
            counters["begun_after"] = {"step": state.step, "consumed_tokens": state.consumed_tokens}
        if changed & COMPARISON_OPTIONS:
            counters = without_first_losses(counters)
        step = self._resume(replace(state, extra={**state.extra, "counters": counters | {ANCESTORS: []}}))
        if changed & ORDER_OPTIONS:
            self._data.branch(state, self._learner.next_sample(step))
        self._log_continuation(before, step)
        return self._record_start(step, opened.url.removesuffix(f"/{checkpoint.INDEX_NAME}"))

    def _log_continuation(self, before: Mapping[str, Any], step: int) -> None:
        config = self._config
        if before["batch_size"] != config.batch_size:
            message = "batch_size was %s and is %s; the samples continue with the next unread one"
            self._task.log.info(message, before["batch_size"], config.batch_size)
        if before["num_steps"] < config.num_steps:
            rate = config.learning_rates(self._batches).rate_at(step + 1, self._batches)
            message = "num_steps has grown from %d to %d; the learning rate continues with %.3g"
            self._task.log.info(message, before["num_steps"], config.num_steps, rate)

    def _publish_outputs(self) -> None:
        publish_outputs(self._config, self._task, self._checkpointer.metrics)
        report_epochs(self._task, self._config.num_steps, self._data.source_tokens)
        if note := heldout_note(self._config, self._task, self._data):
            self._task.report.note("Held-out text", note)
        self._task.counters.add("model_parameters", self._data.model.num_parameters)
        self._task.counters.add("train_steps", self._config.num_steps)
        self._task.counters.add("train_tokens", self._batches.consumed_tokens(self._config.num_steps))
