"""Hooks that inspect the model during training, for example to evaluate it.

The training loop calls the hook between steps:

    step done ──▶ checkpoint, if due ──▶ hook, if due ──▶ next step

If the job is stopped during a hook, it saves a checkpoint of the step. The job's next attempt then starts by
calling the hook again.
"""

from collections.abc import Iterator, Mapping
from typing import Protocol

import torch

from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting.telemetry import Number, Tracker
from tokenmill.training.parallel_model import ParallelModel


class Hook(Protocol):
    """Callback that inspects the model between training steps, called by all ranks together."""

    @property
    def every_steps(self) -> int:
        """Number of steps between calls. The hook is also called after the last step."""

    def __call__(self, step: int, model: ParallelModel) -> Mapping[str, Number]:
        """Inspect this rank's shard of the model without changing weights, gradients or modes.

        Sharded parameters are gathered for the time of the call.

        It may be called again for the same step: by the next attempt, or with other weights after a rollback.

        Returns:
            Metrics for the tracker; only those of rank 0 are logged.

        Raises:
            TaskStopped: a stop was requested; raise it on all ranks or on none.
        """


class HookRunner:
    """Calls a hook, if there is one, when it is due, and logs its metrics to the tracker."""

    def __init__(self, hook: Hook | None, task: Task, tracker: Tracker, num_steps: int) -> None:
        self._hook = hook
        self._task = task
        self._tracker = tracker
        self._num_steps = num_steps

    def is_due(self, step: int) -> bool:
        """Return whether there is a hook to call after this step."""
        if self._hook is None or not step:
            return False
        return step % self._hook.every_steps == 0 or step == self._num_steps

    def after(self, step: int, model: ParallelModel) -> Mapping[str, Number]:
        """Call the hook if it is due after this step, and return its metrics.

        Exceptions from the hook propagate to the caller.
        """
        hook = self._hook
        if hook is None or not self.is_due(step):
            return {}
        gpus = [model.device] if model.device.type == "cuda" else []
        with (
            self._task.doing("hook", f"the hook after step {step}"),
            torch.random.fork_rng(gpus),  # the hook must not change the random numbers of training
            model.whole_weights(),
        ):
            metrics = hook(step, model)
        if metrics and self._task.rank == 0:
            self._tracker.log(metrics, step=step)
        return metrics

    def earlier_records(self, last_step: int) -> Iterator[Mapping[str, Number]]:
        """Yield the metrics that the hook recorded in earlier attempts, up to ``last_step``.

        Yields nothing if the hook has no ``read_records`` method.
        """
        read_records = getattr(self._hook, "read_records", list)  # list() returns no records
        yield from (record for record in read_records() if record["step"] <= last_step)
