"""The end of a training step: gradient norm, guard, clipping and update. Every training loop uses it."""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.parallel.collectives import Group
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.training.optimization.clipping import all_names, clip_scale, gradient_norm
from tokenmill.training.optimization.guard import Guard, GuardConfig, Verdict
from tokenmill.training.optimization.muon import build_optimizer
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

__all__ = ["GuardedOptimizer"]


class GuardedOptimizer:
    """An optimizer that clips its gradients and takes only the steps that a guard allows.

    Making it and ``step`` are collectives.

    Args:
        chunks: gradient buckets of this rank's chunks of the model.
        config: hyperparameters of AdamW or Muon, and the largest gradient norm.
        guard: handling of non-finite steps, outliers and loss spikes.
        everyone: all ranks.

    Attributes:
        optimizer: AdamW or Muon, with its state.
    """

    def __init__(
        self, chunks: Sequence[GradientBuckets], config: OptimizerConfig, guard: GuardConfig, everyone: Group
    ) -> None:
        self._chunks = chunks
        self._max_norm = config.max_gradient_norm
        self._everyone = everyone
        self._guard = Guard(guard)
        self.optimizer = build_optimizer(chunks, config, everyone)
        self._names = all_names((name for buckets in chunks for name in buckets.rows), everyone)

    def step(
        self,
        step: int,
        *,
        loss: float,
        learning_rate: float,
        weight_decay: float,
        bad_ranks: Sequence[int] = (),
    ) -> tuple[Verdict, float]:
        """Update this rank's rows by the reduced gradients, if the guard takes the step.

        The caller shares the updated rows with the other ranks.

        Args:
            step: number of the step, from 1.
            loss: mean loss of the global batch, the same on all ranks.
            learning_rate: of this step.
            weight_decay: of this step.
            bad_ranks: ranks whose own loss is not finite, for the error message.

        Returns:
            The guard's verdict, and the gradient norm before clipping.

        Raises:
            TrainingError: too many bad steps.
            GangError: a rank is lost.
        """
        counted = {name: value for buckets in self._chunks for name, value in buckets.counted().items()}
        norm = gradient_norm(counted, self._everyone, self._names)
        verdict = self._guard.judge(step=step, loss=loss, norm=norm, ranks=bad_ranks)
        if verdict == "take":
            gradients = {name: value for buckets in self._chunks for name, value in buckets.gradients.items()}
            scale = clip_scale(norm, self._max_norm)
            self.optimizer.step(
                gradients, learning_rate=learning_rate, weight_decay=weight_decay, scale=scale
            )
        return verdict, norm

    def counters(self) -> dict[str, Any]:
        """Return the state that is no tensor, for a checkpoint."""
        return {"num_updates": self.optimizer.num_updates, "guard": self._guard.counters()}

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Load the state that ``counters`` returned."""
        self.optimizer.num_updates = int(counters["num_updates"])
        self._guard.restore(counters["guard"])
