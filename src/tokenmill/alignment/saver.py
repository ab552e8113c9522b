"""Save and restore the checkpoints of a fine-tuning run.

The training loop creates one ``Saver``. It resumes from the job's own newest checkpoint. If there is none, it
can *branch*: continue from a checkpoint of another job that this job was given.
"""

import contextlib
from dataclasses import asdict
from typing import Any

from tokenmill.alignment.adapter_base import compare_fingerprints, take_fingerprint
from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.method import Method
from tokenmill.alignment.positions import BatchOrigin
from tokenmill.alignment.session import Session
from tokenmill.alignment.task_metrics.measuring import TaskMetrics
from tokenmill.alignment.verdict.assessor import Assessed, Assessor
from tokenmill.errors import ConfigError, IdentityError
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.tuning import Fingerprint
from tokenmill.run_folder.files.checkpoint_index import SCHEDULE_COUNTER, State
from tokenmill.run_folder.starts import TrainingStart, record_start
from tokenmill.training.checkpointing.branch import check_optimizer_kind, check_steps_left
from tokenmill.training.checkpointing.checkpointer import Checkpointer, RunIdentity, SavePolicy
from tokenmill.training.checkpointing.resumed import (
    DATA_COUNTER,
    inherit_records,
    open_resumed,
    refuse_other_data,
)
from tokenmill.training.monitoring.watch import Watch
from tokenmill.training.optimization.update import with_current_rules
from tokenmill.training.option_effects import list_execution_options

_BASE_COUNTER = "base_fingerprint"


class Saver:
    """Saves everything that a method changes. The constructor resumes from the newest checkpoint.

    Args:
        config: the training options.
        session: this rank's session.
        method: the method, whose models must still have their initial weights.
        tuning: the description of the training run that its checkpoints record.

    Attributes:
        first_step: the number of steps that are already done when the attempt starts.
        saved_step: the step of the job's own newest checkpoint, or 0 if there is none.
        task_metrics: the tasks that are scored at each evaluation.
        assessor: the held-out results, which are saved too. None if the method has no verdict.
    """

    def __init__(
        self, config: TuningConfig, session: Session, method: Method, tuning: dict[str, Any] | None
    ) -> None:
        self._config = config
        self._session = session
        self._method = method
        task = self._task = session.task
        self._held = [item for updater in method.updaters for item in updater.held()]
        model = method.updaters[0].model
        # A LoRA checkpoint holds only the adapters. The fingerprint prevents continuing it on another base
        # model of the same shape.
        self._base = session.on_first(lambda: take_fingerprint(model.source)) if config.lora else None
        self._identity = RunIdentity(
            model=model.state.model,
            config=config.learned(),
            tokenizer_sha256=session.tokenizer.sha256,
            context_len=model.state.context_len,
            tuning=tuning,
            ignored=list_execution_options(type(config)),
            tokenizer_files=session.tokenizer_files,
        )
        policy = SavePolicy(
            keep=config.keep_checkpoints,
            last_stable_step=config.find_last_stable_step(method.num_steps),
            in_background=False,  # saving in the background would double the memory use on a CPU
            timeout_seconds=config.gang_timeout_seconds,
        )
        self.progress = Checkpointer(
            task.progress_url, self._identity, session.world.everyone, task.log, policy, task
        )
        if not config.lora and model.role.head == "tokens":  # only then is a checkpoint a complete model
            self.progress.carried_from = model.source
        self.task_metrics = TaskMetrics(config, session, model, tuning)
        self.assessor = None
        self._sources: dict[str, str] = {}
        if isinstance(method, Assessed):
            self._sources["examples"] = session.on_first(method.subject.train.describe)
            self.assessor = Assessor(
                session, method, method.updaters[0], method.num_steps, self.task_metrics.selection
            )
        self.saved_step = self._restore()
        self.first_step = self.saved_step or self._branch()
        method.updaters[0].start(task)
        self.watch = Watch(
            config, task, model.layout, self.progress, first_step=self.first_step, num_steps=method.num_steps
        )

    def _restore(self) -> int:
        """Load the job's own newest checkpoint and return its step, or 0 if there is none."""
        if (state := self.progress.restore(self._held)) is None:
            return 0
        self._restore_counters(state)
        if self.assessor and "verdict" in state.extra["counters"]:
            self.assessor.restore(state.extra["counters"]["verdict"])
        return state.step

    def _restore_counters(self, state: State) -> None:
        counters = state.extra["counters"]
        self._method.state = counters["method"]
        for updater, updater_counters in zip(self._method.updaters, counters["updaters"], strict=True):
            updater.restore(
                with_current_rules(updater_counters, state.extra["config"], self._identity.config)
            )

    def _branch(self) -> int:
        """Continue from another job's checkpoint if one was given, and return its step, or else 0."""
        opened = open_resumed(self._task)
        if opened is None:
            return 0
        self._check_branch(opened)
        if self.assessor:
            # Evaluate step 0 again, since this job's options may give other values. The model has the weights
            # of step 0 only until the checkpoint is loaded.
            with self._task.doing("evaluation", "the evaluation of step 0"):
                self._method.evaluate()
                self.assessor.add(0, self.task_metrics.measure() if self.task_metrics.selection else None)
        state = self.progress.branch(opened, self._held)
        self._restore_counters(state)
        if self.assessor:
            with self._method.updaters[0].evaluating():
                self.assessor.branch(state.extra["counters"].get("verdict"), state.step, opened.url)
        if self._task.rank == 0:
            self.progress.metrics = inherit_records(self._task, opened.url, state.step)
        start = TrainingStart(
            step=state.step, checkpoint=opened.url, config=self._identity.config, counters=self._origin()
        )
        record_start(self._task, start)
        return state.step

    def _check_branch(self, opened: Checkpoint) -> None:
        counters = opened.state.extra["counters"]
        if len(counters.get("updaters", ())) != len(self._method.updaters):
            raise ConfigError(
                "the checkpoint is from a different training method",
                where=opened.url,
                fix="to start a new training run from its weights, pass it as --model",
            )
        if _BASE_COUNTER in counters and self._base:
            trained_on = Fingerprint(**counters[_BASE_COUNTER])
            if compare_fingerprints(trained_on, self._base) == "other":
                raise IdentityError(
                    "the adapters of this checkpoint were trained on a base model with different weights",
                    where=opened.url,
                    fix="pass the --model that the checkpoint was trained with",
                )
        refuse_other_data(self._task, opened, self._sources)
        check_steps_left(opened.state, self._method.num_steps, opened.url)
        check_optimizer_kind(opened.state, self._config.optimizer.kind, opened.url)

    def _origin(self) -> dict[str, Any]:
        """Return the counters that record where the batch size last changed, if it ever did."""
        origin: BatchOrigin = getattr(self._method, "origin", BatchOrigin())  # a custom method has none
        return origin.to_counters()

    def save(self, step: int) -> None:
        """Save the training state after ``step``, unless that step is already saved."""
        if step <= self.saved_step:
            return
        method = self._method
        self.saved_step = step
        counters = {"method": method.state, "updaters": [updater.counters() for updater in method.updaters]}
        counters |= self._origin()
        counters[DATA_COUNTER] = self._sources
        if self._base:
            counters[_BASE_COUNTER] = asdict(self._base)
        if self.assessor and isinstance(method, Assessed):
            counters["verdict"] = self.assessor.begin_save()
            chosen = method.subject.config
            counters[SCHEDULE_COUNTER] = {
                "num_steps": method.num_steps,
                "num_epochs": chosen.num_epochs,
                "learning_rate": chosen.learning_rate,
            }
        with (
            self._task.doing("saving", f"the save after step {step}"),
            self.watch.saving(step),
            contextlib.ExitStack() as stack,
        ):
            for updater in method.updaters:
                stack.enter_context(updater.evaluating())
                updater.model.finish_update()
            self.progress.save(self._held, step=step, consumed_tokens=0, counters=counters)
