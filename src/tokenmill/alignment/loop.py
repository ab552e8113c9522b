"""The loop of every method: resume, step, measure, save, hand over.

A step is a function of its number and of what a checkpoint holds: batches and samples are seeded by the
number. So an attempt that is killed anywhere resumes to the same bits.
"""

import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Protocol

from tokenmill import checkpoint, storage
from tokenmill.alignment import adapters
from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.examples import Example, Kind
from tokenmill.alignment.model import ExampleModel, Loss
from tokenmill.alignment.monitor import Monitor
from tokenmill.alignment.session import Session
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.weights import (
    Role,
    adapter_weights,
    adopt_checkpoint,
    merged_weights,
    owned,
    write_weights,
)
from tokenmill.executors.job import TaskStopped
from tokenmill.training.checkpointing.checkpointer import Checkpointer, RunIdentity, SavePolicy
from tokenmill.values import plain

Objective = Callable[[ExampleModel, Sequence[Example]], tuple[Sequence[Example], Loss]]
"""Model and batch -> the examples that the model reads, and their loss."""


class Method(Protocol):
    """A way to learn.

    Attributes:
        num_steps: length of the training.
        updaters: of all models that learn; the first is the result.
        state: plain values that resuming needs.
    """

    num_steps: int
    updaters: list[Updater]
    state: dict[str, Any]

    def step(self, step: int) -> dict[str, Any]:
        """Learn, and return metrics; may raise TaskStopped before anything has changed."""

    def evaluate(self) -> dict[str, float]:
        """Metrics on held-out examples."""


class Offline:
    """A method that learns from stored answers.

    Args:
        config: the training.
        session: this rank.
        kind: of the examples.
        role: of the model.
        objective: the loss of a batch.
    """

    def __init__(
        self, config: TuningConfig, session: Session, kind: Kind, role: Role, objective: Objective
    ) -> None:
        self._config, self._task, self._objective = config, session.task, objective
        self._train, self._heldout = session.examples("train", kind), session.examples("heldout", kind)
        self._model = session.model(replace(role, learns=True, lora=config.lora))
        self.num_steps = config.steps_for(len(self._train))
        self.updaters = [Updater(self._model, config, self.num_steps)]
        self.state: dict[str, Any] = {}

    def step(self, step: int) -> dict[str, Any]:
        """As ``Method.step``."""
        batch = self._train.batch(step, self._config.batch_size, self._config.seed)
        with self._task.doing("learning", f"step {step}"):
            metrics = self._model.run(*self._objective(self._model, batch), learn=True)
            return self.updaters[0].update(step, metrics)

    def evaluate(self) -> dict[str, float]:
        """As ``Method.evaluate``."""
        if not (batch := self._heldout.spread(self._config.heldout_examples)):
            return {}
        return self._model.run(*self._objective(self._model, batch), learn=False) | {"examples": len(batch)}


def train(config: TuningConfig, session: Session, method: Method) -> None:
    """Train up to the last step, and write the job's outputs.

    Raises:
        TaskStopped: the end was announced; a checkpoint is saved.
        TrainingError: the training cannot continue.
    """
    task, model = session.task, method.updaters[0].model
    if config.lora:
        adapters.check_layers(model.config, config.lora)
    saver = _Saver(config, session, method)
    done = saver.restore()
    monitor = Monitor(config, session, method.num_steps, saver.progress.metrics)
    with contextlib.closing(monitor):
        for step in range(done + 1, method.num_steps + 1):
            try:
                monitor.add(step, _step(config, session, method, step))
            except TaskStopped:
                saver.save(step - 1)
                raise
            if step % config.checkpoint_every_steps == 0 and step < method.num_steps:
                saver.save(step)
    with task.doing("saving", "the result"):
        _hand_over(session, model, method.num_steps)
    monitor.hand_over()


def _step(config: TuningConfig, session: Session, method: Method, step: int) -> dict[str, Any]:
    if session.stop_requested():
        raise TaskStopped
    started = time.monotonic()
    record = method.step(step) | {"seconds": time.monotonic() - started}
    if step == method.num_steps or step % config.heldout_every_steps == 0:
        with session.task.doing("evaluation", f"the evaluation after step {step}"):
            record |= {f"heldout_{name}": value for name, value in method.evaluate().items()}
    return record


class _Saver:
    """Checkpoints of all that a method changes."""

    def __init__(self, config: TuningConfig, session: Session, method: Method) -> None:
        self._method, self._task, self._saved = method, session.task, 0
        self._held = [item for updater in method.updaters for item in updater.held()]
        sizes = method.updaters[0].model.state.model
        identity = RunIdentity(model=sizes, config=plain(config), tokenizer_sha256=session.tokenizer.sha256)
        # a save in the background would double the memory of a CPU
        policy = SavePolicy(in_background=False, timeout_seconds=config.gang_timeout_seconds)
        self.progress = Checkpointer(
            self._task.progress_url, identity, session.world.everyone, self._task.log, policy
        )

    def restore(self) -> int:
        """Resume from the newest checkpoint; returns the number of steps done."""
        if state := self.progress.restore(self._held):
            counters, self._saved = state.extra["counters"], state.step
            self._method.state = counters["method"]
            for updater, own in zip(self._method.updaters, counters["updaters"], strict=True):
                updater.restore(own)
        return self._saved

    def save(self, step: int) -> None:
        """Save the state after a step, unless it is saved."""
        if step > self._saved:
            method, self._saved = self._method, step
            counters = {"method": method.state, "updaters": [each.counters() for each in method.updaters]}
            with self._task.doing("saving", f"step {step}"):
                self.progress.save(self._held, step=step, consumed_tokens=0, counters=counters)


def write_model(session: Session, model: ExampleModel, folder: str, step: int) -> None:
    """Write the weights, adapters merged, as a checkpoint that any job reads."""
    before = model.state.extra.get("config", {})
    options = {"dtype": session.options.dtype} | {key: before[key] for key in before.keys() & {"seq_len"}}
    state = replace(
        model.state, step=step, extra={"config": options, "tokenizer_sha256": session.tokenizer.sha256}
    )
    weights = (each for chunk in model.chunks for each in merged_weights(chunk))
    write_weights(owned(weights, model.layout), folder, state, model.layout.everyone)


def _hand_over(session: Session, model: ExampleModel, step: int) -> None:
    task, lora, is_policy = session.task, model.role.lora, model.role.head == "tokens"
    if lora is None or lora.merge or not is_policy:
        folder = storage.join(task.progress_url, "result")
        write_model(session, model, folder, step)
        if task.rank == 0:
            adopt_checkpoint(task, folder, "checkpoint" if is_policy else "reward_model")
    if lora is not None and is_policy:
        folder = storage.join(task.progress_url, "factors")
        weights = (each for chunk in model.chunks for each in adapter_weights(chunk))
        write_weights(owned(weights, model.layout), folder, model.state, model.layout.everyone)
        if task.rank == 0:
            adapters.write_adapter(task, model.config, checkpoint.open_folder(folder).tensors(), lora)
            checkpoint.remove(folder)
