"""The measurements on which the verdict of a fine-tuning job is based.

The ``Assessor`` collects a ``TuningEvidence`` during training. ``outcome`` derives the job's outcome from it,
and ``wording`` describes it in sentences. The *result* is the model that the job outputs, which need not have
the weights of the last step.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self

from tokenmill.alignment.verdict.chance import Chance
from tokenmill.alignment.verdict.scores import CONFIDENCE, PREFERENCE, RIGHT, ScoreChange, Scores, compare


@dataclass(frozen=True, kw_only=True)
class Probes:
    """Extra measurements, such as sample answers, that only the base model and the trained model get."""

    general: Scores | None = None
    """Loss on the built-in general texts."""
    swapped: Scores | None = None
    """Loss of the held-out answers when each follows another row's question.

    It is measured only if no checker scores the answers.
    """
    right: Scores | None = None
    """For each scored greedy answer, 1 if the checker accepts it and 0 otherwise."""
    chance: Chance | None = None
    """Comparison of the scored answers with chance."""
    num_cut_off: int = 0
    """Number of scored answers that did not end within their token limit."""
    answers: list[dict[str, Any]] = field(default_factory=list)
    """Sample answers, in the form of ``Scores.answers``. A greedy answer also has its ``prompt_ids``."""
    remark: str = ""
    """A sentence that explains a missing measurement."""

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> Self:
        """Rebuild the probes from a checkpoint's state, which may lack some fields."""
        kinds = {"general": Scores, "swapped": Scores, "right": Scores, "chance": Chance}
        parts = {name: kind(**state[name]) for name, kind in kinds.items() if state.get(name)}
        return cls(**{**state, **parts})


@dataclass(frozen=True, kw_only=True)
class SelectingMetric:
    """The metric of an evaluation task by which the best step is selected."""

    key: str
    """Name of the metric in ``Scores.task_metrics``."""
    num_items: int
    is_lower_better: bool = False

    def rank(self, scores: Scores) -> float:
        """Return a number that is lower for a better measurement."""
        value = scores.task_metrics[self.key]
        if not math.isfinite(value):
            return math.inf
        return value if self.is_lower_better else -value


@dataclass(frozen=True, kw_only=True)
class TuningEvidence:
    """The held-out scores of a fine-tuning job, with extra checks of its base and its trained model."""

    job: str
    measurements: dict[int, Scores]
    """Held-out scores by step. Only step 0, the best step and the last step are kept."""
    best_step: int
    """The best measured step after step 0."""
    last_step: int
    result_step: int
    """The step whose weights the job outputs."""
    num_steps: int
    """Planned number of steps. After an early stop, ``last_step`` is smaller."""
    has_training_improved: bool
    """Whether the training rows were fitted better at the end than at the best step."""
    first: Probes | None
    """Extra checks of the base model. None if the job resumed from a checkpoint that lacks them."""
    final: Probes
    num_train_rows: int
    num_heldout_rows: int
    has_eval_data: bool = False
    """Whether the held-out rows come from ``--eval-data``, instead of being split off."""
    num_leaked_rows: int = 0
    """Number of held-out rows that have a near-duplicate among the training rows."""
    num_candidates: int = 1
    """Number of measured steps from which the result could be chosen."""
    selection: SelectingMetric | None = None
    """The task metric that selects the best step. None if the held-out rows select it."""
    task_terms: Mapping[str, Chance | None] = field(default_factory=dict)
    """The reward terms that check whether the task was solved, each with its comparison with chance.

    The comparison is None for a term whose answers cannot be shuffled.
    """
    is_reward_model: bool = False
    has_lora: bool = False
    vocab_size: int = 1
    discarded: "TuningEvidence | None" = None
    """The evidence of the best step, if step 0 was kept in its place."""

    @property
    def confidence(self) -> float:
        """Confidence level for a single step, with the Bonferroni correction for ``num_candidates``.

        The chosen step's interval is then valid however the step was chosen. The alternative, choosing on one
        half of the rows and testing on the other, would usually leave too few rows for either.
        """
        return 1 - (1 - CONFIDENCE) / self.num_candidates

    def change(self, metric: str = "") -> ScoreChange | None:
        """Return the change of a held-out metric from step 0 to the result, or None if it is unknown.

        The default metric is the training method's own.
        """
        if metric == RIGHT:
            before = self.first.right if self.first else None
            after = self.final.right
        else:
            before = self.measurements.get(0)
            after = self.measurements.get(self.result_step)
        if before is None or after is None:
            return None
        change = compare(before, after, metric, self.confidence)
        # If step 0 was kept as the result, it is compared with itself, and an interval has no meaning.
        return replace(change, interval=None) if change and self.discarded else change

    def main_change(self) -> ScoreChange | None:
        """Return the change of the metric that best reflects success at the task.

        Right answers come first, then the preference for chosen answers, then the method's own metric.
        """
        metric = self.measurements[0].metric if 0 in self.measurements else "loss"
        if metric == "accuracy" and not self.is_reward_model:
            metric = "loss"  # DPO's accuracy counts the slightest move away from the reference as a win
        return self.change(RIGHT) or self.change(PREFERENCE) or self.change(metric)

    def list_changes(self) -> dict[str, ScoreChange]:
        """Return the change of each held-out metric, by its name."""
        metrics = sorted(self.measurements[0].values) if 0 in self.measurements else []
        changes = {metric: self.change(metric) for metric in (RIGHT, *metrics)}
        return {metric: change for metric, change in changes.items() if change}

    def general_change(self) -> ScoreChange | None:
        """Return the change of the loss on the general texts, or None if it was not measured twice."""
        if self.first is None or self.first.general is None or self.final.general is None:
            return None
        return compare(self.first.general, self.final.general)
