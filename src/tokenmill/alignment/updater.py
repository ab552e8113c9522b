"""The optimizer step of an alignment model, with its learning rate schedule and gradient clipping.

Each alignment method creates one ``Updater`` for every model that it trains. A *guard* skips an update whose
loss or gradient is not finite.
"""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.model import ExampleModel
from tokenmill.errors import TrainingError
from tokenmill.run_folder.files.checkpoint_index import NEW_TOKENS_KEY
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.masters import load_masters
from tokenmill.training.checkpointing.saving import LocalTensor, local_tensors
from tokenmill.training.optimization.guard import GuardConfig
from tokenmill.training.optimization.update import GuardedOptimizer
from tokenmill.training.optimization.weights import MasterWeights
from tokenmill.training.schedules.lr import learning_rate


class Updater:
    """Updates a model's weights with the gradient that has accumulated in its buckets.

    Args:
        model: the model to train.
        config: the training options.
        num_steps: the number of steps of the training run.
        overlap: see ``ParallelModel.share_update``.

    Attributes:
        model: the model to train.
    """

    def __init__(
        self, model: ExampleModel, config: TuningConfig, num_steps: int, *, overlap: bool = False
    ) -> None:
        self.model = model
        self._overlap = overlap
        self._config = config.optimizer
        self._num_steps = num_steps
        self._guarded = GuardedOptimizer(
            model.buckets,
            config.optimizer,
            GuardConfig(),
            model.layout.everyone,
            model=model.config,
            peak_learning_rate=config.learning_rate,
        )
        self._guarded.guard.num_steps = num_steps
        self._weights = MasterWeights(model, self._guarded.optimizer)
        load_masters(model.source, local_tensors(model.buckets, self._guarded.optimizer))
        self._schedule = config.build_schedule(num_steps, peak=config.learning_rate)

    def start(self, task: Task) -> None:
        """Assign the optimizer's rules to the parameters and report them (``GuardedOptimizer.start``)."""
        self._guarded.start(task, has_new_tokens=NEW_TOKENS_KEY in self.model.source.state.extra)

    def update(self, step: int, metrics: Mapping[str, float]) -> dict[str, float]:
        """Take an optimizer step, and return ``metrics`` with the gradient norm and learning rate added.

        The update is skipped if the loss or the gradient is not finite.

        Raises:
            TrainingError: too many updates were skipped.
        """
        lr = learning_rate(self._schedule, step - 1 if self._schedule.from_zero else step)
        decay = self._config.weight_decay_after(step, self._num_steps)
        try:
            verdict, norm = self._guarded.step(
                step, loss=metrics["loss"], learning_rate=lr, weight_decay=decay
            )
        except TrainingError as error:
            error.fill("schedule.peak_learning_rate", "learning_rate")
            raise
        if verdict == "take":
            self.model.share_update(overlap=self._overlap)
        skipped = {} if verdict == "take" else {"skipped": 1.0}
        return {**metrics, "gradient_norm": norm, "learning_rate": lr, **skipped}

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Switch to the weights that are evaluated and saved (``MasterWeights.evaluating``)."""
        if self._guarded.optimizer.has_modes:
            for buckets in self.model.buckets:
                buckets.start_step()  # weights are sent through the buckets, which sampling may have freed
        with self._weights.evaluating():
            yield

    def share_weights(self) -> None:
        """Give all ranks the weights that were loaded into the tensors of ``held``."""
        for buckets in self.model.buckets:
            buckets.start_step()  # as in ``evaluating``
        self._weights.share()

    def held(self) -> list[LocalTensor]:
        """Return this rank's trained weights and optimizer state, for a checkpoint.

        The names of a value model's tensors start with ``value.``.
        """
        self.model.finish_update()
        prefix = "value." if self.model.role.head == "value" else ""
        held = local_tensors(self.model.buckets, self._guarded.optimizer)
        return [replace(item, name=prefix + item.name) for item in held]

    def counters(self) -> dict[str, Any]:
        """Return the optimizer's state other than tensors, for a checkpoint."""
        return self._guarded.counters()

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Resume from ``counters``, after the tensors of ``held`` are loaded."""
        self._guarded.restore(counters)
        self.model.trains_auxiliary_losses = self._guarded.optimizer.has_current_defaults
        self._weights.resume_training()
