"""Held-out text: whether there is enough, and the loss of several texts over a training."""

from collections.abc import Mapping
from typing import Any

from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.jobs.job import Job, Task
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.telemetry import finite
from tokenmill.training.learner import Learner
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData

__all__ = ["HeldoutComparison", "announce_heldout", "heldout_note"]

_BEFORE = "heldout_before"
"""Counter of a checkpoint: the losses before the first step, which a later attempt cannot measure."""
_FIRST = "heldout_first"
"""Counter of a checkpoint: ``HeldoutComparison.first``."""
_BIGRAM_START = "bigram_start"
"""Counter of a checkpoint: the losses of a ``BigramStart``."""
_AMPLE_SHARE = 0.3  # a hash chooses the documents, so of a handful a smaller share often takes none
COMPARISON_OPTIONS = frozenset(
    ["compared_heldout", "heldout_input", "heldout_sequences", "last_heldout_sequences", "seq_len", "packing"]
)
"""The options after whose change a loss cannot be compared with one from before the first step."""


def without_first_losses(counters: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's counters without the losses before its first step, to measure them again."""
    return {key: value for key, value in counters.items() if key not in (_BEFORE, _FIRST, _BIGRAM_START)}


def announce_heldout(config: TrainerConfig, task: Task, data: TrainingData) -> None:
    """Log ``heldout_note``; if the held-out text is given but yields no loss, raise an alert instead."""
    note = heldout_note(config, task, data)
    if task.inputs(config.heldout_input) and not len(data.heldout):
        task.alert("no_heldout", note, key=task.job_url.rpartition("/")[2])
    elif note:
        task.log.info("%s", note)


def heldout_note(config: TrainerConfig, task: Task, data: TrainingData) -> str:
    """Return a warning if the held-out text is missing or too short, else empty."""
    num_tokens = data.heldout.num_tokens
    seq_len = config.seq_len
    if not task.inputs(config.heldout_input):
        return "no held-out tokens: the held-out loss stays unknown"
    if not len(data.heldout):
        problem = "and its loss stays unknown"
    elif num_tokens <= seq_len:
        problem = f"less than a sequence of {seq_len}"
    else:
        return ""
    fix = _describe_fix(_find_tokenizing_job(task, config.heldout_input), is_empty=not num_tokens)
    return f"the held-out text has {num_tokens} tokens, {problem}; to hold out more, {fix}"


def _describe_fix(job: Job | None, *, is_empty: bool) -> str:
    if job is None:
        return "tokenize more documents, or the same with a higher heldout_share"
    share = job.config["heldout_share"]
    higher = _AMPLE_SHARE if share < _AMPLE_SHARE else (1 + share) / 2
    option = f"--set jobs.{job.name}.config.heldout_share={higher:g}"
    if is_empty and share and job.config.get("min_heldout_documents"):
        return f"split the text into at least ten documents, or {option}"
    return f"give more documents, or {option}"


def _find_tokenizing_job(task: Task, name: str) -> Job | None:
    """Return the job of this run that has chosen the documents of a held-out input."""
    own = JobFolder(task.job_url)
    source = own.sources.get(name) if is_job(own.url) else None
    if source is None or not source.folder:
        return None
    job = JobFolder(source.folder).job
    return job if "heldout_share" in job.config else None


class HeldoutComparison:
    """Measures the inputs that ``compared_heldout`` names. All ranks call its methods together.

    Attributes:
        first: the first point of the held-out curve, as step and loss; empty if that input is not compared.
    """

    def __init__(self, config: TrainerConfig, task: Task, data: TrainingData, learner: Learner) -> None:
        self._task = task
        self._learner = learner
        self._num_sequences = config.heldout_sequences_at(config.num_steps)
        self._streams = {name: data.heldout_of(name) for name in config.compared_heldout if task.inputs(name)}
        self._before: dict[str, float | None] = {}
        self._config = config
        self.first: list[float] = []

    def measure_before(self, step: int) -> None:
        """Measure the losses after ``step`` steps, unless an earlier attempt has."""
        if self._before:
            return
        self._before = self._measure()
        name = self._config.heldout_input
        loss = self._before.get(name)
        if loss is not None and self._num_sequences != self._config.heldout_sequences:
            with self._task.doing("evaluation", f"the evaluation of the input {name}"):
                # The curve is drawn on the usual sample, not on that of the last step.
                loss = self._learner.evaluate(self._streams[name], self._config.heldout_sequences)
        self.first = [] if loss is None else [step, loss]

    def measure_curves(self) -> dict[str, float | None]:
        """Return ``heldout_loss/NAME`` of each text but the main one, always on the same sample."""
        return {
            f"heldout_loss/{name}": finite(loss)
            for name, stream in self._streams.items()
            if name != self._config.heldout_input
            and (loss := self._learner.evaluate(stream, self._config.heldout_sequences)) is not None
        }

    def counters(self) -> dict[str, Any]:
        """Return the values for a checkpoint, which ``restore`` reads."""
        return {_BEFORE: self._before, _FIRST: self.first} if self._before else {}

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Take the first losses from the counters of a checkpoint."""
        self._before = dict(counters.get(_BEFORE, self._before))
        self.first = list(counters.get(_FIRST, self.first))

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
            self._task.report_phase(f"measuring the held-out loss of the input {name}")
            with self._task.doing("evaluation", f"the evaluation of the input {name}"):
                losses[name] = self._learner.evaluate(stream, self._num_sequences)
        return losses


class BigramStart:
    """Measures the held-out loss before and after a bigram initialization. All ranks call it together.

    That initialization takes the place of the steep fall with which a loss begins, so the steps alone seem to
    learn little. The losses are measured on the sample of the last step, and become a part of its record.
    """

    def __init__(self, config: TrainerConfig, task: Task, data: TrainingData, learner: Learner) -> None:
        self._config = config
        self._task = task
        self._data = data
        self._learner = learner
        self._num_sequences = config.heldout_sequences_at(config.num_steps)
        self._losses: dict[str, float] = {}

    def measure_untrained(self) -> None:
        """Measure the random weights."""
        self._losses = {}
        if (loss := self._measure(self._num_sequences)) is not None:
            self._losses = {"num_sequences": self._num_sequences, "untrained": loss}

    def measure_initialized(self) -> float | None:
        """Measure the weights of step 0, and return the first point of the held-out curve, if it has one."""
        if not self._losses or (loss := self._measure(self._num_sequences)) is None:
            return None
        self._losses["bigram_init"] = loss
        if self._num_sequences == self._config.heldout_sequences:
            return loss
        return self._measure(self._config.heldout_sequences)  # the curve is drawn on the usual sample

    def list_fields(self, step: int) -> dict[str, Any]:
        """Return the fields for the record of a step; only the last step has one."""
        losses = dict(self._losses)
        if step != self._config.num_steps or losses.pop("num_sequences", None) != self._num_sequences:
            return {}
        return {"heldout_loss_before": losses}

    def counters(self) -> dict[str, Any]:
        """Return the values for a checkpoint, which ``restore`` reads."""
        return {_BIGRAM_START: self._losses} if self._losses else {}

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Take the losses from the counters of a checkpoint."""
        self._losses = dict(counters.get(_BIGRAM_START, self._losses))

    def _measure(self, num_sequences: int) -> float | None:
        with self._task.doing("evaluation", "the evaluation before the first step"):
            loss = self._learner.evaluate(self._data.heldout, num_sequences)
        return None if loss is None else finite(loss)
