"""Find and load the state from which a pretraining job starts, and collect the state to save.

The training loop has one ``TrainingState`` per rank. A checkpoint holds tensors and *counters*, which are all
other state, such as the position in the data. A job whose options change gets a new job folder, so one
training run may span several folders. The earlier folders are its *ancestors*.

A job starts from the first of these that exists:

1. the checkpoint of a job that has taken over this training run, for example with other ranks
2. the newest checkpoint in its own folder
3. the checkpoint of an earlier job with other options, or the checkpoint that ``resume`` has chosen
4. its input ``checkpoint``, with the weights alone or with the optimizer's state
5. random weights

The counter ``begun_after`` holds the step and the token count from which the batch size schedule applies.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config.differences import find_differences
from tokenmill.config.values import plain
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.mtp_start import with_mtp_depth
from tokenmill.parallel.collectives import World, gather_objects
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.starts import ANCESTORS, TrainingStart, record_start
from tokenmill.training.checkpointing.branch import check_branch, check_continuation
from tokenmill.training.checkpointing.checkpointer import (
    Checkpointer,
    RunIdentity,
    SavePolicy,
    load_weights,
)
from tokenmill.training.checkpointing.masters import load_masters
from tokenmill.training.checkpointing.previous_run import PreviousRun, find_previous_run, find_successor
from tokenmill.training.checkpointing.resumed import (
    DATA_COUNTER,
    inherit_records,
    open_resumed,
    refuse_other_data,
)
from tokenmill.training.checkpointing.saving import LocalTensor
from tokenmill.training.checkpointing.start_model import check_places
from tokenmill.training.checkpointing.tokenizer_files import find_tokenizer_files
from tokenmill.training.custom.callbacks import Callbacks
from tokenmill.training.learner import Learner
from tokenmill.training.monitoring.heldout import (
    COMPARISON_OPTIONS,
    BigramStart,
    HeldoutComparison,
    without_first_losses,
)
from tokenmill.training.optimization.update import CURRENT_RULES, with_current_rules
from tokenmill.training.planning.checkpoint_disk import COPY_SHARE
from tokenmill.training.samples.positions import ORDER_OPTIONS, SOURCE_DIGESTS
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData
from tokenmill.training.weight_outputs import write_initial


class TrainingState:
    """Loads and saves everything that a rank needs to continue a training run.

    Attributes:
        batches: the batch size of each step, which depends on the checkpoint that was loaded.
        is_branched: whether that checkpoint came from another job folder of this training run.
    """

    def __init__(
        self,
        config: TrainerConfig,
        task: Task,
        world: World,
        data: TrainingData,
        learner: Learner,
        callbacks: Callbacks,
    ) -> None:
        self._config = config
        self._task = task
        self._world = world
        self._data = data
        self._learner = learner
        self._callbacks = callbacks
        self._ancestors: Sequence[str] = ()
        self.batches = config.batches
        self.is_branched = False
        policy = SavePolicy(
            keep=config.keep_checkpoints,
            keep_every_steps=config.keep_checkpoints_every_steps,
            roll_back_every_steps=config.checkpoint_every_steps if config.guard.spike_factor else 0,
            last_stable_step=config.find_last_stable_step(),
            in_background=config.save_in_background,
            timeout_seconds=config.gang_timeout_seconds,
            max_copy_bytes=COPY_SHARE * task.job.resources.memory_bytes,
        )
        identity = data.identity(config)
        self.identity = replace(
            identity, tokenizer_files=find_tokenizer_files(task, identity.tokenizer_sha256)
        )
        self.checkpointer = Checkpointer(
            task.progress_url, self.identity, world.everyone, task.log, policy, task
        )
        self.comparison = HeldoutComparison(config, task, data, learner)
        self.bigram_start = BigramStart(config, task, data, learner)

    def collect_counters(self) -> dict[str, Any]:
        """Return the non-tensor state for a checkpoint. ``restore_counters`` reads it back."""
        counters = self._learner.counters() | self._data.counters() | self.comparison.counters()
        counters |= self.bigram_start.counters() | self._callbacks.counters()
        counters[DATA_COUNTER] = self._data.describe_sources()
        counters[SOURCE_DIGESTS] = self._data.identify_sources()
        if self._ancestors:
            counters[ANCESTORS] = list(self._ancestors)
        return counters | {"begun_after": self.batches.begun_after}

    def load(self) -> int:
        """Load the state to start from, and return the number of steps that are already done."""
        self._task.report_phase("loading the weights")
        successor = self._find_on_rank_zero(find_successor)
        if successor is None:
            return self._restore()
        return self._continue(tensor_files.open_folder(successor.url), successor.lineage)

    def _find_on_rank_zero(
        self, find: Callable[[Task, RunIdentity], PreviousRun | None]
    ) -> PreviousRun | None:
        """Run ``find`` on rank 0 to search the run folder for a related job, and broadcast the result."""
        everyone = self._world.everyone
        own_result = find(self._task, self.identity) if everyone.rank == 0 else None
        rank0_result: PreviousRun | None = gather_objects(own_result, everyone)[0]
        return rank0_result

    def _restore(self) -> int:
        """Resume from this job's newest checkpoint, or else initialise. Return the steps already done."""
        state = self.checkpointer.restore(self._learner.checkpoint_tensors())
        return self._initialise() if state is None else self.restore_counters(state)

    def restore_counters(self, state: State) -> int:
        """Restore the non-tensor state of a checkpoint, and return the checkpoint's step."""
        counters = state.extra["counters"]
        self._ancestors = self._ancestors or counters.get(ANCESTORS, ())
        self._data.follow(state)
        self.comparison.restore(counters)
        self.bigram_start.restore(counters)
        self._callbacks.restore(counters)
        self._set_schedules(self._config.batches.after(**counters.get("begun_after", {})))
        self._learner.restore(counters)
        return state.step

    def _set_schedules(self, batches: BatchSchedule) -> None:
        """Use this batch size schedule, and the learning rate schedule that follows from it."""
        self.batches = batches
        self._learner.set_schedules(batches, self._config.learning_rates(batches))
        self.checkpointer.set_last_stable_step(self._config.find_last_stable_step(batches))

    def _initialise(self) -> int:
        """Start from an earlier job, the input ``checkpoint`` or scratch. Return the steps already done."""
        # Look for a checkpoint to continue from: an earlier job's, or else the one that `resume` chose.
        previous = None if self._task.job.branched_from else self._find_on_rank_zero(find_previous_run)
        continued = previous if previous is not None and not previous.obstacle else None
        resumed = None if continued else open_resumed(self._task)
        input_files = self._task.inputs("checkpoint")
        # With ``keep_initial``, a continued run recreates the weights of step 0, since `tokenmill gc` may
        # remove the folder of the earlier job.
        if not input_files and (self._config.keep_initial or not (continued or resumed)):
            self._initialise_weights()
        if self._config.keep_initial:
            self._keep_initial(input_files)
        if continued:
            return self._continue(tensor_files.open_folder(continued.url), continued.lineage)
        if resumed:
            refuse_other_data(self._task, resumed, self._data.describe_sources())
            return self._continue(resumed, self._list_ancestors(resumed.state))

        # There is nothing to continue, so start from scratch or from the input `checkpoint`.
        if not input_files:
            if previous is not None:
                self._task.log.warning("starting from scratch: %s", previous.advice(self._task.job))
            return self._record_start(0, "")
        checkpoint = self._open_input(input_files)
        if previous is not None:
            self._task.log.warning("starting from the input checkpoint: %s", previous.advice(self._task.job))
        tensors = self._learner.checkpoint_tensors()
        if self._config.start == "state":
            return self._record_start(self._branch(checkpoint, tensors), checkpoint.url)
        check_places(checkpoint)  # rejects tensors that are not part of a language model
        load_weights(checkpoint, tensors)
        self.checkpointer.carried_from = checkpoint
        self._learner.optimizer.refresh()
        load_masters(checkpoint, tensors)  # restores the bits that the model's dtype has rounded away
        self._task.log.info("starting from the weights of %s", checkpoint.url)
        self._data.branch_from_weights(checkpoint.state)
        return self._record_start(0, checkpoint.url)

    def _initialise_weights(self) -> None:
        """Give the model the weights of step 0."""
        source = " from the bigram counts of the text" if self._config.bigram_init_steps else ""
        self._task.report_phase(f"initializing the weights{source}")
        self._data.initialise(self._learner, self.bigram_start.measure_untrained)

    def _keep_initial(self, pieces: Sequence[Piece]) -> None:
        """Save the initial weights: the input ``checkpoint``'s if given, otherwise the model's own."""
        source = self._open_input(pieces) if pieces else None
        if source is not None:
            load_weights(source, self._learner.checkpoint_tensors())
        write_initial(self._task, self._learner, self.identity, source)

    def _open_input(self, pieces: Sequence[Piece]) -> Checkpoint:
        """Open the input ``checkpoint``, whose MTP layers are parameters only if this run trains them."""
        opened = tensor_files.open_pieces(pieces)
        if self._config.start == "state":
            return opened
        return with_mtp_depth(opened, self._data.model.num_mtp_layers, seed=self._config.seed)

    def _record_start(self, step: int, url: str) -> int:
        """Record the step, checkpoint URL and data order with which this job starts, and return the step."""
        counters = self._data.counters() | {"begun_after": self.batches.begun_after}
        counters["skipped_samples"] = self._learner.counters()["skipped_samples"]
        config = self.identity.config
        record_start(self._task, TrainingStart(step=step, checkpoint=url, config=config, counters=counters))
        return step

    def _branch(self, opened: Checkpoint, held: Sequence[LocalTensor]) -> int:
        """Load the full state of another run and continue with the samples that it has not read."""
        steps_done = opened.state.step
        check_branch(opened, self._config, self._task.job.name)
        state = self.checkpointer.branch(opened, held)
        self._set_schedules(
            self._config.batches.after(step=steps_done, consumed_tokens=state.consumed_tokens)
        )
        schedule = self._config.schedule
        has_same_schedule = schedule.decay_end_step and plain(schedule) == state.extra["config"].get(
            "schedule"
        )
        if schedule.shape == "wsd" and not has_same_schedule:  # rejects a checkpoint in the decay phase
            self._config.learning_rates(self.batches).cool_down(state.consumed_tokens, 1)
        # A branch is a new run, so it applies per-parameter optimizer rules as the current release does.
        self._learner.restore(state.extra["counters"] | CURRENT_RULES)
        self._callbacks.restore(state.extra["counters"])
        self._data.branch(state, self._learner.next_sample(state.step))
        return state.step

    def _list_ancestors(self, state: State) -> list[str]:
        """Return the names of the earlier job folders that led to the checkpoint this job branches from."""
        name = self._task.job.branched_from.rpartition("@")[0]
        earlier = state.extra["counters"].get(ANCESTORS, ())
        if not name:
            return []
        return [other for other in earlier if other != name] + [name]

    def _continue(self, opened: Checkpoint, ancestors: Sequence[str]) -> int:
        """Continue from a checkpoint that this run wrote with other options, and return its step."""
        check_continuation(opened.state, opened.url, self._config)
        self.is_branched = True
        self._ancestors = ancestors
        state = self.checkpointer.branch(opened, self._learner.checkpoint_tensors())
        if self._task.rank == 0:
            self.checkpointer.metrics = inherit_records(self._task, opened.url, state.step)
        # Adapt the checkpoint's counters to the options that have changed since it was written.
        old_options = state.extra["config"]
        changed_options = {
            key.partition(".")[0] for key in find_differences(old_options, self.identity.config)
        }
        counters = with_current_rules(state.extra["counters"], old_options, self.identity.config)
        if changed_options & {"batch_size", "seq_len"}:
            counters["begun_after"] = {"step": state.step, "consumed_tokens": state.consumed_tokens}
        if changed_options & COMPARISON_OPTIONS:
            counters = without_first_losses(counters)
        adapted_state = replace(state, extra={**state.extra, "counters": counters | {ANCESTORS: []}})
        step = self.restore_counters(adapted_state)
        if changed_options & ORDER_OPTIONS:
            self._data.branch(state, self._learner.next_sample(step))
        self._log_continuation(old_options, step)
        return self._record_start(step, opened.url.removesuffix(f"/{INDEX_NAME}"))

    def _log_continuation(self, before: Mapping[str, Any], step: int) -> None:
        """Log a changed batch size or a higher ``num_steps``. ``before`` has the checkpoint's options."""
        config = self._config
        if before["batch_size"] != config.batch_size:
            message = "batch_size changed from %s to %s; training continues with the next unread sample"
            self._task.log.info(message, before["batch_size"], config.batch_size)
        if before["num_steps"] < config.num_steps:
            rate = config.learning_rates(self.batches).rate_at(step + 1, self.batches)
            message = "num_steps has grown from %d to %d; the learning rate continues at %.3g"
            self._task.log.info(message, before["num_steps"], config.num_steps, rate)
