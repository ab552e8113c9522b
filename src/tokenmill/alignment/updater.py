"""The optimizer of a model, with its schedule, clipping and guard."""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.model import ExampleModel
from tokenmill.checkpoint.index import NEW_TOKENS_KEY
from tokenmill.errors import TrainingError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.masters import load_masters
from tokenmill.training.checkpointing.saving import LocalTensor, local_tensors
from tokenmill.training.optimization.guard import GuardConfig
from tokenmill.training.optimization.update import GuardedOptimizer
from tokenmill.training.optimization.weights import MasterWeights
from tokenmill.training.schedules.lr import learning_rate

__all__ = ["Updater"]


class Updater:
    """Changes a model by the gradient in its buckets.

    Args:
        model: the model.
        config: the training.
        num_steps: its length.
        overlap: as in ``ParallelModel.share_update``.

    Attributes:
        model: the model.
    """

    def __init__(
        self, model: ExampleModel, config: TuningConfig, num_steps: int, *, overlap: bool = False
    ) -> None:
        self.model = model
        self._overlap = overlap
        self._config = config.optimizer
        self._num_steps = num_steps
        # a short training whose every step is skipped must fail, and not hand over the model unchanged
        guard = GuardConfig(max_skipped_steps=min(num_steps - 1, GuardConfig.max_skipped_steps))
        self._guarded = GuardedOptimizer(
            model.buckets,
            config.optimizer,
            guard,
            model.layout.everyone,
            model=model.config,
            peak_learning_rate=config.learning_rate,
        )
        self._weights = MasterWeights(model, self._guarded.optimizer)
        load_masters(model.source, local_tensors(model.buckets, self._guarded.optimizer))
        self._schedule = config.build_schedule(num_steps, peak=config.learning_rate)

    def start(self, task: Task) -> None:
        """Assign and report the optimizer's rules, as ``GuardedOptimizer.start`` does."""
        self._guarded.start(task, has_new_tokens=NEW_TOKENS_KEY in self.model.source.state.extra)

    def update(self, step: int, metrics: Mapping[str, float]) -> dict[str, float]:
        """Update unless loss or gradient is not finite; returns the metrics with those of the update.

        Raises:
            TrainingError: several updates in a row were skipped.
        """
        rate = learning_rate(self._schedule, step - 1 if self._schedule.from_zero else step)
        decay = self._config.weight_decay_after(step, self._num_steps)
        try:
            verdict, norm = self._guarded.step(
                step, loss=metrics["loss"], learning_rate=rate, weight_decay=decay
            )
        except TrainingError as error:
            error.fill("schedule.peak_learning_rate", "learning_rate")
            raise
        if verdict == "take":
            self.model.share_update(overlap=self._overlap)
        skipped = {} if verdict == "take" else {"skipped": 1.0}
        return {**metrics, "gradient_norm": norm, "learning_rate": rate, **skipped}

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Hold the weights to measure, save and hand over, as ``MasterWeights.evaluating`` does."""
        if self._guarded.optimizer.has_modes:
            for buckets in self.model.buckets:
                buckets.start_step()  # the weights travel in their memory, which sampling may have freed
        with self._weights.evaluating():
            yield

    def share_weights(self) -> None:
        """Give all ranks the weights that were loaded into the tensors of ``held``."""
        for buckets in self.model.buckets:
            buckets.start_step()  # as in ``evaluating``
        self._weights.share()

    def held(self) -> list[LocalTensor]:
        """Return the learning weights and their moments, for a checkpoint; a value model's have a prefix."""
        self.model.finish_update()
        prefix = "value." if self.model.role.head == "value" else ""
        held = local_tensors(self.model.buckets, self._guarded.optimizer)
        return [replace(item, name=prefix + item.name) for item in held]

    def counters(self) -> dict[str, Any]:
        """Return the state that is no tensor, for a checkpoint."""
        return self._guarded.counters()

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Resume from ``counters``, after the tensors of ``held`` are loaded."""
        self._guarded.restore(counters)
        self._weights.resume_training()
