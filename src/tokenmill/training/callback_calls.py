"""Call the user's callbacks from the training loop, with a description of the current step."""

from collections.abc import Callable
from typing import Any

from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.custom.callbacks import Callbacks, FinishedStep, PendingStep
from tokenmill.training.custom.steps import Edit
from tokenmill.training.learner import Learner, StepResult


class CallbackCalls:
    """Calls a training run's callbacks before and after each optimizer update.

    Args:
        callbacks: the run's callbacks.
        learner: this rank's learner.
        task: the task whose watchdog times the callbacks.
        is_logged: returns whether a step is logged even if the callbacks report no metrics.
    """

    def __init__(
        self, callbacks: Callbacks, learner: Learner, task: Task, is_logged: Callable[[int], bool]
    ) -> None:
        self._callbacks = callbacks
        self._learner = learner
        self._task = task
        self._is_logged = is_logged
        self._has_edited = False

    def before_update(self, step: int, loss: float, learning_rate: float) -> None:
        """Call the callbacks before the update, while the model's buckets hold the gradients."""
        self._callbacks.before(PendingStep(**self._describe(step, loss, learning_rate)))

    def after_step(self, step: int, result: StepResult) -> dict[str, float | None]:
        """Call the callbacks after the update, and return all their metrics for the step."""
        finished = FinishedStep(
            **self._describe(step, result.loss, result.learning_rate),
            gradient_norm=result.gradient_norm,
            editor=self._edit,
        )
        with self._task.doing("callback", f"the callbacks after step {step}"):
            return self._callbacks.after(finished)

    def _edit(self, function: Edit, names: str) -> None:
        if self._learner.optimizer.has_modes and not self._has_edited and self._task.rank == 0:
            text = (
                "edit_weights changes the training weights, but this optimizer evaluates and saves a "
                "different set of weights, as schedule-free optimizers do. The edit does not apply to the "
                "held-out loss or to the checkpoint's model; if it must, choose another optimizer.kind."
            )
            self._task.warn(text)
        self._has_edited = True
        self._learner.weights.edit(function, names)

    def _describe(self, step: int, loss: float, learning_rate: float) -> dict[str, Any]:
        return {
            "number": step,
            "consumed_tokens": self._learner.consumed_tokens(step),
            "loss": loss,
            "learning_rate": learning_rate,
            "is_logged": self._is_logged(step),
            "model": self._learner.model,
        }
