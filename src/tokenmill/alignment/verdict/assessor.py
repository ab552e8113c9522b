"""Track a fine-tuning job's held-out scores, to choose its best step and decide when to stop early.

The training loop passes each measurement of the held-out rows to an ``Assessor``. At the end, the assessor
loads the weights that become the job's result, and returns the evidence for the verdict. That evidence
includes *probes*, which are extra checks of the base model and the final model, such as sample answers and
the loss on general texts.
"""

import contextlib
import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Protocol, runtime_checkable

from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.examples import Examples
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.session import Session
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.verdict import best
from tokenmill.alignment.verdict.chance import Chance
from tokenmill.alignment.verdict.evidence import Probes, SelectingMetric, TuningEvidence
from tokenmill.alignment.verdict.outcome import is_start_best, rank_step
from tokenmill.alignment.verdict.probes import list_general_examples, score_likelihood
from tokenmill.alignment.verdict.scores import LOWER_IS_BETTER, Scores
from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.errors import ConfigError, InputError

_MAX_REPEATED_SHARE = 0.2
"""Share of the validation rows that may also be trained on. Short questions repeat in published splits."""

_ROUNDING_SHARE = 0.005
"""Relative difference up to which two measurements count as equal apart from rounding."""


@dataclass(frozen=True, kw_only=True)
class Subject:
    """The method name, options and examples of the training run that is assessed."""

    method: str
    config: TuningConfig
    """The job's options, with every ``auto`` resolved to a number."""
    train: Examples
    heldout: Examples
    can_measure: bool = True
    """False if the layout of the ranks rules out a measurement of the held-out rows."""


@runtime_checkable
class Assessed(Protocol):
    """A training ``Method`` whose job ends with a verdict.

    Attributes:
        subject: the method's name, options and examples.
        scores: the per-row scores of the last ``evaluate`` call, or None if it measured nothing.
    """

    subject: Subject
    scores: Scores | None

    def probe(self, model: ExampleModel | None = None, /) -> Probes:
        """Run the method's extra checks of the base model or the final model, such as sample answers.

        The check on general texts is left to the assessor. Only built-in jobs get a ``model``, which is then
        probed in place of the model in training.
        """


@runtime_checkable
class Rewarded(Protocol):
    """A ``Method`` that learns from rewards."""

    def check_terms(self, scores: Scores, *, is_latest: bool) -> dict[str, Chance | None]:
        """Return ``TuningEvidence.task_terms`` for the current weights, whose held-out scores are ``scores``.

        ``is_latest`` is True if these scores come from the last ``evaluate`` call.
        """


def check_unseen(heldout: Examples) -> None:
    """Raise InputError if so many validation rows are trained on that the best step would overfit."""
    num_repeated = heldout.origin.get("num_repeated", 0)
    if num_repeated > _MAX_REPEATED_SHARE * len(heldout):
        raise InputError(
            "the best step cannot be chosen, since the validation questions are among the training rows",
            where="--eval-data, or the validation split",
            expected=f"at most {_MAX_REPEATED_SHARE:g} of the {len(heldout):,} validation rows",
            got=f"{num_repeated:,}",
            fix="remove these rows from one of the two, or use --validation-share 0.05 instead; or train "
            "without --keep-best and early stopping",
        )


def _are_alike(first: Scores | None, second: Scores | None) -> bool:
    """Return whether two measurements agree, up to the rounding differences between parallel layouts."""
    if first is None or second is None or (first.metric, first.weights) != (second.metric, second.weights):
        return False
    means = [scores.mean(scores.metric) or 0.0 for scores in (first, second)]
    return math.isclose(*means, rel_tol=_ROUNDING_SHARE, abs_tol=1e-9)


class Assessor:
    """Keeps the first, the best and the latest measurement of the held-out rows.

    All ranks must make the same calls, and they reach the same decisions.

    Args:
        session: this rank's session.
        method: the training method.
        updater: the updater of the model that becomes the job's result.
        num_steps: planned number of training steps.
        selection: an evaluation task's metric that selects the best step, in place of the held-out rows.

    Raises:
        ConfigError: ``keep_best`` or early stopping is requested, but no held-out rows are measured.
    """

    def __init__(
        self,
        session: Session,
        method: Assessed,
        updater: Updater,
        num_steps: int,
        selection: SelectingMetric | None = None,
    ) -> None:
        self._selection = selection
        self._session = session
        self._method = method
        self._updater = updater
        self._num_steps = num_steps
        self._config = method.subject.config
        self._measurements: dict[int, Scores] = {}
        self._first: Probes | None = None
        self._is_first_postponed = False
        self._best_step = 0
        self._num_since_best = 0
        self._saved_best_steps: list[int] = []
        self._check_options()
        if self._config.keep_best or self._config.early_stopping_patience:
            check_unseen(method.subject.heldout)
        # No checkpoint has been loaded yet, so the model still has the weights of step 0.
        if self._config.keep_best and not session.on_first(lambda: best.is_saved(session.task, 0)):
            self._save_best(0)

    def _save_best(self, step: int) -> None:
        with self._session.task.doing("best", f"the save of the best weights, of step {step}"):
            best.save_best(self._session.task, self._updater, step, self._saved_best_steps)

    def _check_options(self) -> None:
        config = self._config
        subject = self._method.subject
        if config.heldout_examples and len(subject.heldout) and subject.can_measure:
            return
        for name in ("keep_best", "early_stopping_patience"):
            if getattr(config, name):
                raise ConfigError(
                    "the best step is chosen by held-out rows, but none are measured",
                    where=f"jobs.{self._session.task.job.name}.config.{name}",
                    expected="held-out rows, heldout_examples above 0, and ranks that can measure them",
                    got=f"{len(subject.heldout):,} held-out rows, heldout_examples {config.heldout_examples}",
                    fix="--validation-share 0.2, or remove this option",
                )

    @property
    def should_stop(self) -> bool:
        """Whether the patience of early stopping has run out."""
        return 0 < self._config.early_stopping_patience <= self._num_since_best

    def add(self, step: int, task_metrics: Mapping[str, float] | None = None) -> None:
        """Record the method's last evaluation as the measurement of ``step``.

        The model must still have the weights that were evaluated, because they may be saved as the best.
        """
        scores = self._session.on_first(lambda: self._method.scores)
        if step == 0:
            self._is_first_postponed = self._can_postpone_probes()
            self._first = None if self._is_first_postponed else self._probe(self._updater.model, scores)
        if scores is None:
            return
        scores = replace(scores, task_metrics=dict(task_metrics or {}))
        if step and self._is_best(scores):
            self._best_step = step
            self._num_since_best = 0
            if self._config.keep_best and step < self._num_steps:
                self._save_best(step)
        elif step:
            self._num_since_best += 1
        kept_steps = self._measurements.keys() & {0, self._best_step}
        kept = {kept_step: self._measurements[kept_step] for kept_step in kept_steps}
        self._measurements = kept | {step: scores}

    def _is_best(self, scores: Scores) -> bool:
        """Return whether ``scores`` beat the best measurement so far.

        Step 0 competes only at the end, so that a slow start does not use up the patience of early stopping.
        """
        if not self._best_step:
            return True
        start = self._measurements.get(0)
        best_scores = self._measurements[self._best_step]
        return rank_step(scores, start, self._selection) < rank_step(best_scores, start, self._selection)

    def conclude(self, last_step: int, records: Sequence[Mapping[str, Any]]) -> TuningEvidence:
        """Load the weights that become the job's result, and return the evidence for the verdict.

        ``records`` are the logged metrics of the training steps. Only rank 0 has them.

        Raises:
            InputError: the best step is before a branch, and its weights are gone.
        """
        result_step = self._best_step if self._config.keep_best else last_step
        if result_step != last_step:
            self._check_saved(result_step, last_step)
            best.load_best(self._session.task, self._updater, result_step)
        if self._is_first_postponed:
            with self._open_base_model() as base:
                self._first = self._probe(base, self._measurements.get(0))
        evidence = self._collect(result_step, last_step, records)
        # If training made the model worse, fall back to the weights of step 0.
        if self._config.keep_best and self._session.on_first(lambda: is_start_best(evidence)):
            best.load_best(self._session.task, self._updater, 0)
            return replace(evidence, result_step=0, final=self._first or Probes(), discarded=evidence)
        return evidence

    def _check_saved(self, best_step: int, last_step: int) -> None:
        task = self._session.task
        if not self._session.on_first(lambda: best.is_saved(task, best_step)):
            raise InputError(
                f"no later step is better than step {best_step}, whose weights no longer exist",
                where=f"jobs.{task.job.name}.config.keep_best",
                fix=f"to take step {last_step}: tokenmill resume RUN --set jobs.{task.job.name}.config."
                "keep_best=false; or train from step 1 in another --run-dir",
            )

    def _collect(
        self, result_step: int, last_step: int, records: Sequence[Mapping[str, Any]]
    ) -> TuningEvidence:
        model = self._updater.model
        subject = self._method.subject
        scores = self._measurements.get(result_step)
        terms = {}
        if scores and isinstance(self._method, Rewarded):
            terms = self._method.check_terms(scores, is_latest=result_step == last_step)
        return TuningEvidence(
            job=self._session.task.job.name,
            measurements=self._measurements,
            best_step=self._best_step,
            last_step=last_step,
            result_step=result_step,
            num_steps=self._num_steps,
            has_training_improved=self._has_training_improved(records),
            first=self._first,
            final=self._probe(model, scores),
            num_train_rows=len(subject.train),
            num_heldout_rows=len(subject.heldout),
            has_eval_data=subject.heldout.origin.get("has_eval_data", False),
            num_leaked_rows=subject.heldout.origin.get("num_copied", 0),
            num_candidates=self._count_candidates(),
            selection=self._selection,
            task_terms=terms,
            is_reward_model=model.role.head == "reward",
            has_lora=model.role.lora is not None,
            vocab_size=model.config.vocab_size,
        )

    def _count_candidates(self) -> int:
        """Return the number of measurements from which the result's step is chosen.

        All planned measurements count even after an early stop, since the same rows decided when to stop.
        """
        if not self._config.keep_best and not self._config.early_stopping_patience:
            return 1
        return math.ceil(self._num_steps / self._config.find_heldout_interval(self._num_steps))

    def _can_postpone_probes(self) -> bool:
        """Return whether to probe the base model after training, so that the first step starts sooner.

        This is not done on a GPU, which probes quickly, nor in a custom job, which may have changed the
        weights that it loaded.
        """
        config = self._config
        model = self._updater.model
        has_probes = config.heldout_examples and model.role.head == "tokens"
        if not has_probes or model.device.type != "cpu" or not self._session.task.job.kind.is_built_in:
            return False
        if model.role.lora:
            return not model.role.lora.modules_to_save
        # The base model is loaded into the memory that the gradients free, and a shard of them is too small.
        return self._session.options.parallel.sharding != "gradients"

    @contextlib.contextmanager
    def _open_base_model(self) -> Iterator[ExampleModel]:
        """Yield the model as it was before training.

        With LoRA, the adapters are turned off. Otherwise the gradients are freed to make room for a second
        model.
        """
        model = self._updater.model
        if model.role.lora:
            with model.without_adapters():
                yield model
            return
        model.finish_update()
        for buckets in model.buckets:
            buckets.release()
        release_freed_memory()
        role = replace(model.role, learns=False)
        base = ExampleModel(model.source, self._session.world, self._session.options, role)
        yield base
        base.offload()
        for buckets in model.buckets:
            buckets.start_step()  # reallocate the buckets, through which the ranks exchange weights

    def _probe(self, model: ExampleModel, scores: Scores | None) -> Probes:
        """Run the method's probes on ``model``, and score general texts if the config asks for that."""
        config = self._config
        if not config.heldout_examples:
            return Probes()
        probes = self._method.probe() if model is self._updater.model else self._method.probe(model)
        if scores is not None and scores.answers:
            probes = replace(probes, answers=scores.answers)
        if not config.check_general_ability or model.role.head != "tokens":
            return probes
        train = self._method.subject.train
        max_tokens = train.max_tokens or len(train.read([0])[0].prompt)
        max_tokens = min(max_tokens, model.config.learned_positions or max_tokens)
        texts = list_general_examples(self._session.tokenizer, max_tokens)
        if not texts:
            remark = (
                "General ability was not checked, since the tokenizer cannot encode the English test texts."
            )
            return replace(probes, remark=f"{probes.remark} {remark}".strip())
        return replace(probes, general=score_likelihood(model, texts))

    def _has_training_improved(self, records: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether the metric on the training rows kept improving after the best step.

        The tenth of the steps that ends at the best step is compared with the last tenth.
        """
        # A best step that a task's metric selected need not have the best held-out scores.
        if not self._best_step or self._selection:
            return False
        metric = self._measurements[self._best_step].metric
        metric = "loss" if metric == "accuracy" else metric  # accuracy stays at 1 once the rows are fitted
        known = [record for record in records if record.get(metric) is not None]
        tenth = math.ceil(len(known) / 10)
        earlier = [record[metric] for record in known if record["step"] <= self._best_step][-tenth:]
        later = [record[metric] for record in known if record["step"] > self._best_step][-tenth:]
        if not earlier or not later:
            return False
        change = statistics.fmean(later) - statistics.fmean(earlier)
        return change < 0 if metric in LOWER_IS_BETTER else change > 0

    def begin_save(self) -> dict[str, Any]:
        """Return the assessor's state for a new checkpoint.

        The current best weights are then kept for as long as that checkpoint is kept.
        """
        # A resume begins at one of the kept checkpoints, and needs the best weights as of that one.
        self._saved_best_steps = [*self._saved_best_steps, self._best_step][-self._config.keep_checkpoints :]
        return {
            "measurements": {str(step): asdict(scores) for step, scores in self._measurements.items()},
            "first": self._first and asdict(self._first),
            "is_first_postponed": self._is_first_postponed,
            "best_step": self._best_step,
            "num_since_best": self._num_since_best,
            "selected_by": self._selection.key if self._selection else "",
            "saved_best_steps": self._saved_best_steps,
        }

    def branch(self, state: Mapping[str, Any] | None, step: int, checkpoint_url: str) -> None:
        """Adopt the measurements in a checkpoint of another job, which this job continues with new options.

        Step 0 must have been added, and the model must have the checkpoint's weights. If the new options
        measure differently, nothing is adopted, and only later steps compete for the best.
        """
        earlier = (
            {int(key): Scores(**fields) for key, fields in state["measurements"].items()} if state else {}
        )
        if not state or not _are_alike(earlier.get(0), self._measurements.get(0)):
            return
        key = self._selection.key if self._selection else ""
        if state.get("selected_by", "") != key:
            return
        if key and not math.isclose(earlier[0].task_metrics[key], self._measurements[0].task_metrics[key]):
            return
        best_step = state["best_step"]
        if self._config.keep_best and best_step == step:
            self._save_best(step)
        elif self._config.keep_best and best_step:
            task = self._session.task
            if not self._session.on_first(lambda: best.copy_best(task, checkpoint_url, best_step)):
                task.log.warning(
                    "the weights of the best step (%d) are gone, so the job needs a better later step",
                    best_step,
                )
        self._measurements = earlier | self._measurements
        self._best_step = best_step
        self._saved_best_steps = [best_step]
        self._num_since_best = state["num_since_best"]
        if self.should_stop:  # the user has asked for more steps after an early stop
            self._num_since_best = 0

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore the state that ``begin_save`` returned."""
        self._measurements = {int(step): Scores(**fields) for step, fields in state["measurements"].items()}
        if first := state["first"]:
            self._first = Probes.from_state(first)
        self._is_first_postponed = state.get("is_first_postponed", False)
        self._best_step = state["best_step"]
        self._num_since_best = state["num_since_best"]
        self._saved_best_steps = state["saved_best_steps"]
