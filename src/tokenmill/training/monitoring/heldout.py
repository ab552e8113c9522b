"""Measure held-out losses at the start and end of pretraining, and warn of too little held-out text.

``HeldoutComparison`` measures the texts in ``compared_heldout`` before and after training. ``BigramStart``
measures the effect of the bigram initialisation. Both store their initial losses in each checkpoint's
counters, since a later attempt cannot measure them again. ``TrainingState`` owns the two objects.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.jobs.job import Job, Task
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting.telemetry import finite
from tokenmill.training.learner import Learner
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData

_BEFORE = "heldout_before"
"""Key in a checkpoint's counters for the losses before the first step."""
_FIRST = "heldout_first"
"""Key in a checkpoint's counters for ``HeldoutComparison.first``."""
_BIGRAM_START = "bigram_start"
"""Key in a checkpoint's counters for the losses of a ``BigramStart``."""
# The held-out share to suggest. A hash picks the documents, so a smaller share of a handful often picks none.
_AMPLE_SHARE = 0.3
COMPARISON_OPTIONS = frozenset(
    ["compared_heldout", "heldout_input", "heldout_sequences", "last_heldout_sequences", "seq_len", "packing"]
)
"""Options whose change makes a held-out loss incomparable with the one before the first step."""


def without_first_losses(counters: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's counters without the initial held-out losses, so that they are measured again."""
    return {key: value for key, value in counters.items() if key not in (_BEFORE, _FIRST, _BIGRAM_START)}


def announce_heldout(config: TrainerConfig, task: Task, data: TrainingData) -> None:
    """Log a note if held-out text is missing or short, or alert if it is given but too short for a loss."""
    note = heldout_note(config, task, data)
    if task.inputs(config.heldout_input) and not len(data.heldout):
        task.alert("no_heldout", note, key=task.job_url.rpartition("/")[2])
    elif note:
        task.log.info("%s", note)


def heldout_note(config: TrainerConfig, task: Task, data: TrainingData) -> str:
    """Return a warning if the held-out text is missing or too short, and otherwise ""."""
    num_tokens = data.heldout.num_tokens
    seq_len = config.seq_len
    if not task.inputs(config.heldout_input):
        return "there are no held-out tokens, so the held-out loss is not measured"
    if not len(data.heldout):
        problem = "so its loss is not measured"
    elif num_tokens <= seq_len:
        problem = f"less than a sequence of {seq_len}"
    else:
        return ""
    fix = _describe_fix(_find_tokenizing_job(task, config.heldout_input), is_empty=not num_tokens)
    return f"the held-out text has {num_tokens} tokens, {problem}; to hold out more, {fix}"


def _describe_fix(job: Job | None, *, is_empty: bool) -> str:
    """Return advice on how to hold out more text. ``job`` is the job that split the text off, if known."""
    if job is None:
        return "tokenize more documents, or the same documents with a higher heldout_share"
    share = job.config["heldout_share"]
    higher_share = _AMPLE_SHARE if share < _AMPLE_SHARE else (1 + share) / 2
    option = f"--set jobs.{job.name}.config.heldout_share={higher_share:g}"
    if is_empty and share and job.config.get("min_heldout_documents"):
        return f"split the text into at least ten documents, or {option}"
    return f"add more documents, or {option}"


def _find_tokenizing_job(task: Task, name: str) -> Job | None:
    """Return the job of this run that split off the documents of a held-out input, or None."""
    job_folder = JobFolder(task.job_url)
    source = job_folder.sources.get(name) if is_job(job_folder.url) else None
    if source is None or not source.folder:
        return None
    job = JobFolder(source.folder).job
    return job if "heldout_share" in job.config else None


class HeldoutComparison:
    """Measures the loss on the inputs in ``compared_heldout`` before, during and after training.

    All ranks call its methods together.

    Attributes:
        first: the first point of the main held-out curve, as step and loss. Empty if the main held-out
            input is not among the compared ones.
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
        """Measure the initial losses, at ``step``, unless an earlier attempt has done so."""
        if self._before:
            return
        self._before = self._measure()
        name = self._config.heldout_input
        loss = self._before.get(name)
        if loss is not None and self._num_sequences != self._config.heldout_sequences:
            with self._task.doing("evaluation", f"the evaluation of the input {name}"):
                # The curve uses ``heldout_sequences``, not the sample size of the last step.
                loss = self._learner.evaluate(self._streams[name], self._config.heldout_sequences)
        self.first = [] if loss is None else [step, loss]

    def measure_curves(self) -> dict[str, float | None]:
        """Return the metric ``heldout_loss/NAME`` for each compared input except the main held-out one.

        The sample of each input is the same at every step, so that the losses can be compared.
        """
        losses: dict[str, float | None] = {}
        for name, stream in self._streams.items():
            if name == self._config.heldout_input:
                continue
            loss = self._learner.evaluate(stream, self._config.heldout_sequences)
            if loss is not None:
                losses[f"heldout_loss/{name}"] = finite(loss)
        return losses

    def counters(self) -> dict[str, Any]:
        """Return the values for a checkpoint, which ``restore`` reads."""
        return {_BEFORE: self._before, _FIRST: self.first} if self._before else {}

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Restore the initial losses from the counters of a checkpoint."""
        self._before = dict(counters.get(_BEFORE, self._before))
        self.first = list(counters.get(_FIRST, self.first))

    def report(self) -> None:
        """Measure the final losses, and log and report them with the initial ones.

        Empty texts are left out.
        """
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

    That initialization replaces the steep initial fall of the loss, so the training steps alone seem to
    achieve little. The two losses are measured on the same sequences as the final loss, and are added to the
    last step's metrics.
    """

    def __init__(self, config: TrainerConfig, task: Task, data: TrainingData, learner: Learner) -> None:
        self._config = config
        self._task = task
        self._data = data
        self._learner = learner
        self._num_sequences = config.heldout_sequences_at(config.num_steps)
        self._losses: dict[str, float] = {}

    def measure_untrained(self) -> None:
        """Measure the held-out loss of the random weights."""
        self._losses = {}
        if (loss := self._measure(self._num_sequences)) is not None:
            self._losses = {"num_sequences": self._num_sequences, "untrained": loss}

    def measure_initialized(self) -> float | None:
        """Measure the held-out loss after the bigram initialization, and return the curve's first point.

        Returns None if there was no bigram initialization or there is no loss.
        """
        if not self._losses:
            return None
        loss = self._measure(self._num_sequences)
        if loss is None:
            return None
        self._losses["bigram_init"] = loss
        if self._num_sequences == self._config.heldout_sequences:
            return loss
        return self._measure(self._config.heldout_sequences)  # the curve uses the regular sample size

    def list_fields(self, step: int) -> dict[str, Any]:
        """Return the initial losses as metrics for the last step, and {} for any other step."""
        losses = dict(self._losses)
        if step != self._config.num_steps:
            return {}
        # The losses compare with the final one only if they were measured on as many sequences.
        measured_sequences = losses.pop("num_sequences", None)
        if measured_sequences != self._num_sequences:
            return {}
        return {"heldout_loss_before": losses}

    def counters(self) -> dict[str, Any]:
        """Return the values for a checkpoint, which ``restore`` reads."""
        return {_BIGRAM_START: self._losses} if self._losses else {}

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Restore the losses from the counters of a checkpoint."""
        self._losses = dict(counters.get(_BIGRAM_START, self._losses))

    def _measure(self, num_sequences: int) -> float | None:
        with self._task.doing("evaluation", "the evaluation before the first step"):
            loss = self._learner.evaluate(self._data.heldout, num_sequences)
        return None if loss is None else finite(loss)
