"""Held-out text: whether there is enough, and the loss of several texts before and after a training."""

from collections.abc import Mapping
from typing import Any

from tokenmill.executors.job import Task
from tokenmill.training.learner import Learner
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData

__all__ = ["HeldoutComparison", "heldout_note"]

_BEFORE = "heldout_before"
"""Counter of a checkpoint: the losses before the first step, which a later attempt cannot measure."""


def heldout_note(config: TrainerConfig, task: Task, data: TrainingData) -> str:
    """Return a warning if the held-out text is missing or too short, else empty."""
    num_tokens = data.heldout.num_tokens
    seq_len = config.seq_len
    if not task.inputs(config.heldout_input):
        return "no held-out tokens: the held-out loss stays unknown"
    fix = "to hold out more, raise heldout_share in the config of the job that makes the token shards"
    if not len(data.heldout):
        return f"the held-out text has {num_tokens} tokens, and its loss stays unknown; {fix}"
    if num_tokens <= seq_len:
        return f"the held-out text has {num_tokens} tokens, less than a sequence of {seq_len}; {fix}"
    return ""


class HeldoutComparison:
    """Measures the inputs that ``compared_heldout`` names. All ranks call its methods together."""

    def __init__(self, config: TrainerConfig, task: Task, data: TrainingData, learner: Learner) -> None:
        self._task = task
        self._learner = learner
        self._num_sequences = config.heldout_sequences_at(config.num_steps)
        self._streams = {name: data.heldout_of(name) for name in config.compared_heldout if task.inputs(name)}
        self._before: dict[str, float | None] = {}

    def measure_before(self) -> None:
        """Measure the losses, unless an earlier attempt has."""
        self._before = self._before or self._measure()

    def counters(self) -> dict[str, Any]:
        """Return the values for a checkpoint, which ``restore`` reads."""
        return {_BEFORE: self._before} if self._before else {}

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Take the first losses from the counters of a checkpoint."""
        self._before = dict(counters.get(_BEFORE, self._before))

    def report(self) -> None:
        """Measure the losses again, and add both to the log and the report. An empty text is left out."""
        pairs = {name: (self._before.get(name), after) for name, after in self._measure().items()}
        rows = [[name, before, after] for name, (before, after) in pairs.items() if after is not None]
        if rows and self._task.rank == 0:
            for row in rows:
                self._task.log.info("held-out loss of the input %s: %.6f before, %.6f after", *row)
            self._task.report.table(
                "Held-out loss before and after", columns=["input", "before", "after"], rows=rows
            )

    def _measure(self) -> dict[str, float | None]:
        losses = {}
        for name, stream in self._streams.items():
            with self._task.doing("evaluation", f"the evaluation of the input {name}"):
                losses[name] = self._learner.evaluate(stream, self._num_sequences)
        return losses
