"""Per-row scores of held-out data, and the change between two measurements with its confidence interval.

The training methods produce ``Scores``, and the verdict calls ``compare`` on them. Both measurements cover
the same rows, so the differences are paired (arXiv:2411.00640, section 4.2). Rows that share a question are
not independent, and count as one cluster.
"""

import math
import statistics
from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

from tokenmill.alignment.examples import Example, GroupedExample
from tokenmill.alignment.reinforcement.mixture.members import KEY_COLUMN, NAME_COLUMN
from tokenmill.evaluation.uncertainty import t_critical_value

MIN_QUESTIONS = 6
"""Fewest distinct questions for which an interval is computed.

With fewer, even a gain on all of them happens by chance more than once in twenty times.
"""
CONFIDENCE = 0.95
RIGHT = "right answers"
PREFERENCE = "preference"
"""Name of the metric that says whether the model finds the chosen answer likelier than the rejected one."""
CHOSEN_LOSS = "loss of chosen answers"
LOWER_IS_BETTER = ("loss", "kl", CHOSEN_LOSS)
_SHARES = (RIGHT, PREFERENCE, "accuracy")
_MIN_EFFECT = 0.02
"""Smallest change that matters, as a share of the metric's range.

For a loss it is a share of the earlier mean, or of one nat if that is larger.
"""
_MAX_LEVELS = 3
"""A metric with at most this many distinct values is treated as a count of wins, ties and losses."""
_MIN_FREEDOM = 2
"""Lower bound on the degrees of freedom, for the case that one answer has most of the tokens.

With 1, the interval would be wider than its confidence level requires.
"""


@dataclass(frozen=True, kw_only=True)
class Scores:
    """One measurement of the held-out rows, in plain values that a checkpoint can store."""

    values: dict[str, list[float | None]]
    """The value of each row, by metric name. None marks a row without a value."""
    metric: str
    """Name of the main metric in ``values``."""
    weights: list[float]
    """Weight of each row in a mean, such as its number of scored tokens."""
    questions: list[int]
    """For each row, the number of its question. Rows that share a question are not independent."""
    answers: list[dict[str, str]] = field(default_factory=list)
    """A few sampled answers, each with the keys ``prompt``, ``expected`` and ``answer``."""
    task_metrics: dict[str, float] = field(default_factory=dict)
    """Metrics of the job's evaluation tasks at the same step."""

    def mean(self, metric: str) -> float | None:
        """Return the weighted mean over the rows that have a value."""
        pairs = zip(self.values[metric], self.weights, strict=True)
        known = [(value, weight) for value, weight in pairs if value is not None]
        if not known:
            return None
        return math.fsum(value * weight for value, weight in known) / math.fsum(weight for _, weight in known)

    def rank(self) -> tuple[float, ...]:
        """Return a sort key that is lower for a better measurement.

        The loss breaks ties of the main metric.
        """
        key = []
        for metric in (self.metric, *(self.values.keys() & {"loss"})):
            mean = self.mean(metric)
            if mean is None or (metric == "loss" and None in self.values[metric]):
                key.append(math.inf)
            else:
                key.append(mean if metric in LOWER_IS_BETTER else -mean)
        return tuple(key)


@dataclass(frozen=True, kw_only=True)
class ScoreChange:
    """The change of a metric between two measurements of the same rows."""

    metric: str
    before: float
    after: float
    interval: tuple[float, float] | None
    """Confidence interval of ``after - before``. None if there are too few questions."""
    num_rows: int
    num_questions: int
    min_effect: float
    """The size below which a change does not matter, however certain it is."""

    @property
    def shown_interval(self) -> tuple[float, float] | None:
        """The interval to display, which is None if it is exactly (0, 0).

        That all measured rows are equal does not prove that no other row would differ.
        """
        return None if self.interval == (0.0, 0.0) else self.interval

    @property
    def effect(self) -> int:
        """The ``direction`` of the change if it is large enough to matter, and otherwise 0."""
        return self.direction if abs(self.after - self.before) >= self.min_effect else 0

    @property
    def direction(self) -> int:
        """1 if the whole interval is a gain, -1 if it is a deterioration, else 0."""
        if self.interval is None or self.interval[0] <= 0 <= self.interval[1]:
            return 0
        has_fallen = self.after < self.before
        return 1 if has_fallen == (self.metric in LOWER_IS_BETTER) else -1


def compare(
    before: Scores, after: Scores, metric: str = "", confidence: float = CONFIDENCE
) -> ScoreChange | None:
    """Compare two measurements on the rows that have a value in both. Returns None if there are none.

    >>> def losses(*values):
    ...     return Scores(values={"loss": values}, metric="loss", weights=[1] * 6, questions=range(6))
    >>> change = compare(losses(3, 3, 3, 3, 3, 3), losses(1, 2, 1, 2, 1, 2))
    >>> change.after, [round(bound, 2) for bound in change.interval], change.direction
    (1.5, [-2.07, -0.93], 1)
    """
    metric = metric or after.metric
    # An agent need not return the same reward terms every time.
    if metric not in before.values or metric not in after.values:
        return None
    columns = zip(before.values[metric], after.values[metric], after.weights, after.questions, strict=True)
    rows = [
        (old, new, weight, question)
        for old, new, weight, question in columns
        if old is not None and new is not None
    ]
    if not rows:
        return None
    total_weight = math.fsum(row[2] for row in rows)
    old_mean = math.fsum(old * weight for old, _, weight, _ in rows) / total_weight
    new_mean = math.fsum(new * weight for _, new, weight, _ in rows) / total_weight
    # Sum the weights and the weighted differences of each question, which is the independent unit.
    question_weights: dict[int, float] = defaultdict(float)
    question_changes: dict[int, float] = defaultdict(float)
    for old, new, weight, question in rows:
        question_weights[question] += weight
        question_changes[question] += (new - old) * weight
    # ``levels`` are the distinct values. With few levels, each row is a win, a tie or a loss.
    levels = {value for row in rows for value in row[:2]}
    span = 1.0 if metric in _SHARES else max(levels) - min(levels)
    is_loss = metric in LOWER_IS_BETTER
    if len(question_weights) < MIN_QUESTIONS:
        interval = None
    elif is_loss or len(levels) > _MAX_LEVELS:
        interval = _estimate_interval(
            list(question_changes.values()), list(question_weights.values()), confidence
        )
    else:
        win_size = max(abs(new - old) for old, new, _, _ in rows) or span
        interval = _estimate_count_interval(
            list(question_changes.values()), list(question_weights.values()), win_size, confidence
        )
    return ScoreChange(
        metric=metric,
        before=old_mean,
        after=new_mean,
        interval=interval,
        num_rows=len(rows),
        num_questions=len(question_weights),
        min_effect=_MIN_EFFECT * (max(1.0, old_mean) if is_loss else span),
    )


def _estimate_count_interval(
    sums: Sequence[float], weights: Sequence[float], win: float, confidence: float
) -> tuple[float, float]:
    """Return the confidence interval of a mean of wins, ties and losses (Bonett and Price 2012).

    One winning and one losing question are added. Without them, a few questions that all win would have no
    variance and look certain. They already correct for a small sample, so the normal quantile is used.
    Student's would correct twice.
    """
    weight = math.fsum(weights) / len(weights)
    mean, stderr = _estimate_mean([*sums, win * weight, -win * weight], [*weights, weight, weight])
    margin = statistics.NormalDist().inv_cdf((1 + confidence) / 2) * stderr
    return max(mean - margin, -win), min(mean + margin, win)


def _estimate_interval(
    sums: Sequence[float], weights: Sequence[float], confidence: float
) -> tuple[float, float]:
    """Return the interval of a weighted mean, given each question's weighted sum and weight.

    The degrees of freedom follow from the effective number of questions, (Σw)² / Σw². With equal weights
    this is the interval of Student's t-test.
    """
    mean, stderr = _estimate_mean(sums, weights)
    effective_count = math.fsum(weights) ** 2 / math.fsum(weight**2 for weight in weights)
    margin = t_critical_value(confidence, max(_MIN_FREEDOM, round(effective_count) - 1)) * stderr
    return mean - margin, mean + margin


def _estimate_mean(sums: Sequence[float], weights: Sequence[float]) -> tuple[float, float]:
    """Return a weighted mean and its standard error.

    A long answer pulls the mean towards itself, so its residual understates the error. The jackknife, which
    leaves out one question at a time, makes up for that.
    """
    count = len(weights)
    total = math.fsum(weights)
    mean = math.fsum(sums) / total
    shifts = [
        (weighted_sum - mean * weight) / (total - weight)
        for weighted_sum, weight in zip(sums, weights, strict=True)
    ]
    return mean, math.sqrt((count - 1) / count * math.fsum(shift**2 for shift in shifts))


def has_question(example: Example) -> bool:
    """Return whether an example has a question. A plain text has only its first token as the prompt."""
    return len(example.prompt) > 1


def identify_task(example: Example) -> Hashable:
    """Return a key that is equal for copies of the same environment task.

    Without a task key, the whole row is used, since any column may be part of the task.
    """
    if KEY_COLUMN in example.columns:
        return str(example.columns.get(NAME_COLUMN)), str(example.columns[KEY_COLUMN])
    return example.line()


def number_questions(examples: Sequence[Example], *, by_row: bool = False) -> list[int]:
    """Return for each example the index of the first example with the same or a near-duplicate question.

    With ``by_row``, examples are grouped by ``identify_task`` instead.
    """
    first_indices: dict[Hashable, int] = {}
    if by_row:
        return [
            first_indices.setdefault(identify_task(example), index) for index, example in enumerate(examples)
        ]
    return [
        first_indices.setdefault(example.question_key, index)
        if has_question(example) or isinstance(example, GroupedExample)
        else index
        for index, example in enumerate(examples)
    ]


def finite_values(values: Sequence[float]) -> list[float | None]:
    """Replace values that are not finite with None, because JSON cannot hold them."""
    return [value if math.isfinite(value) else None for value in values]
