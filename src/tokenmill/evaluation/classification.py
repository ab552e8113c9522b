"""Recognize classification tasks from their records, and compute macro F1 and confusion counts.

    records of one task ──read_classification──▶ Classification ──▶ macro_f1, count_confusions

The *labels* of a task are the correct answers of its items. They do not depend on a model, so all models are
scored on the same labels. An answer that is not a label is wrong: it lowers the recall of the item's label,
and does not affect any precision. Macro F1 therefore equals scikit-learn's ``f1_score(expected, predicted,
labels=sorted(set(expected)), average="macro")``.

>>> task = Classification(expected=("cat", "cat", "dog", "dog"), predicted=("cat", "dog", "dog", None))
>>> round(macro_f1(task).value, 4)
0.5833
>>> count_confusions(task)
[('cat', 'cat', 1), ('cat', 'dog', 1), ('dog', 'dog', 1), ('dog', None, 1)]
"""

import math
import string
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.evaluation import metrics
from tokenmill.evaluation.metrics import Estimate, Record

MACRO_F1 = "macro_f1"
"""The name of the metric in results."""
MAX_LABELS = 1000
MAX_LABEL_CHARACTERS = 100
MIN_REPEATED_SHARE = 0.5
"""Minimum share of items whose correct answer also occurs in another item.

Open-ended questions rarely share their answers, so this tells them apart from classification.
"""

Confusion = tuple[str, str | None, int]
"""A cell of the confusion table: the correct label, the predicted label, and the number of items.

The predicted label is None for an answer that is not a label.
"""


@dataclass(frozen=True, kw_only=True)
class Classification:
    """The correct label and the predicted label of each item of a task."""

    expected: tuple[str, ...]
    predicted: tuple[str | None, ...]
    """The model's label for each item, or None where its answer is not a label."""


def read_classification(records: Sequence[Record], metric: str = "") -> Classification | None:
    """Return the correct and predicted labels of one task, in the order of its records.

    Returns None if the task is not a classification task.

    Args:
        records: all records of the task, for generated answers or for multiple choice.
        metric: the task's primary metric. For multiple choice, its normalization decides which choice
            counts as the model's prediction.
    """
    kinds = {record["kind"] for record in records}
    if kinds == {"choice"}:
        return _read_choices(records, metric)
    if kinds == {"answer"}:
        return _read_answers(records)
    return None


def are_labels(answers: Sequence[str]) -> bool:
    """Return whether the right answers of a task's items come from a small set of short labels.

    >>> are_labels(["spam", "ham", "ham", "spam"]), are_labels(["Paris", "Rome", "Oslo"])
    (True, False)
    """
    counts = Counter(answers)
    if not 2 <= len(counts) <= MAX_LABELS:
        return False
    if any(len(label) > MAX_LABEL_CHARACTERS or "\n" in label for label in counts):
        return False
    num_repeated = sum(count for count in counts.values() if count > 1)
    return num_repeated >= MIN_REPEATED_SHARE * len(answers)


def _read_choices(records: Sequence[Record], metric: str) -> Classification | None:
    """Read the labels of a multiple-choice task.

    Returns None unless all items offer the same choices and have exactly one correct choice.
    """
    offered = {choice.strip() for choice in records[0].get("choices", ())}
    # Unless it is one of a file's labels, a letter means a different answer in each item.
    if offered <= set(string.ascii_uppercase) and not records[0].get("has_labels"):
        return None
    for record in records:
        if record.get("also_right") or {choice.strip() for choice in record["choices"]} != offered:
            return None
    expected = tuple(record["choices"][record["gold"]].strip() for record in records)
    if len(set(expected)) < 2:
        return None
    normalisations = (*metrics.NORMALISATIONS, *metrics.SUBTRACTED)
    normalisation = next((name for name in normalisations if metric.endswith(f"_{name}")), "per_character")
    predicted = []
    for record in records:
        choice_scores = metrics.choice_scores(record).normalised(normalisation)
        predicted.append(record["choices"][choice_scores.index(max(choice_scores))].strip())
    return Classification(expected=expected, predicted=tuple(predicted))


def _read_answers(records: Sequence[Record]) -> Classification | None:
    """Read the labels of a generative task whose answers were compared with a single correct answer."""
    for record in records:
        # The judges of programs, tool calls and rewards have no exact match, and lm-eval has no pass@k.
        scores = record["scores"]
        is_judged = "exact_match" in scores and any(name.startswith("pass_at_") for name in scores)
        if not is_judged or len(record.get("answers", ())) != 1:
            return None
    expected = tuple(record["answers"][0].strip() for record in records)
    if not are_labels(expected):
        return None

    # A judge may normalize an answer, such as "Spam." to "spam". Learn from the correct answers which label
    # each normalized spelling means.
    votes = [_read_vote(record) for record in records]
    label_by_answer: dict[str | None, str] = {label: label for label in expected}
    for label, (answer, is_right) in zip(expected, votes, strict=True):
        if is_right:  # if a spelling fits several labels, min makes the choice independent of the order
            label_by_answer[answer] = min(label, label_by_answer.get(answer, label))

    predicted: list[str | None] = []
    for label, (answer, is_right) in zip(expected, votes, strict=True):
        answered_label = label_by_answer.get(answer)
        if is_right:
            predicted.append(label)
        elif answered_label == label:  # the judge rejected the answer, so it must not count as this label
            predicted.append(None)
        else:
            predicted.append(answered_label)
    return Classification(expected=expected, predicted=tuple(predicted))


def _read_vote(record: Record) -> tuple[str | None, bool]:
    """Return the most frequent answer among the samples of an item, and whether it is right."""
    extracted = record["extracted"]
    votes = Counter(answer for answer in extracted if answer is not None)
    if not votes:
        return None, False
    [(answer, _)] = votes.most_common(1)
    return answer, record["scores"].get(f"majority_at_{len(extracted)}") == 1


def count_confusions(task: Classification) -> list[Confusion]:
    """Return the non-zero cells of the confusion table, sorted by their labels."""
    counts = Counter(zip(task.expected, task.predicted, strict=True))
    cells = [(expected, predicted, count) for (expected, predicted), count in counts.items()]
    return sorted(cells, key=lambda cell: (cell[0], cell[1] is None, cell[1]))


def macro_f1(task: Classification) -> Estimate:
    """Return the mean of the labels' F1 scores, with the jackknife's standard error."""
    value, item_scores = split_macro_f1(task)
    return Estimate(value=value, stderr=metrics.mean(item_scores).stderr)


def split_macro_f1(task: Classification) -> tuple[float, list[float]]:
    """Return the macro F1, and a score for each item such that their mean is the macro F1.

    The scores are the jackknife's pseudo-values, shifted to that mean (Efron and Tibshirani, "An Introduction
    to the Bootstrap", 1993, chapter 11). Their spread gives the standard error of the macro F1, and that of
    a paired difference, just as the items' scores do for an accuracy. The time is linear in the items.
    """
    cells = Counter(zip(task.expected, task.predicted, strict=True))
    num_expected = Counter(task.expected)
    num_predicted = Counter(task.predicted)

    def label_f1(label: str, fewer_expected: int = 0, fewer_predicted: int = 0) -> float:
        """Return a label's F1, optionally without one item that has it as correct or predicted label."""
        num_right = cells[label, label] - min(fewer_expected, fewer_predicted)
        total = num_expected[label] - fewer_expected + num_predicted[label] - fewer_predicted
        return 2 * num_right / total if num_right else 0.0

    total_f1 = math.fsum(map(label_f1, num_expected))
    value = total_f1 / len(num_expected)

    # Compute the macro F1 without one item of each cell of the confusion table. Leaving out an item changes
    # the F1 of its correct label, and of the label that the model gave it.
    f1_without_item = {}
    for expected, predicted in cells:
        is_right = predicted == expected
        change = label_f1(expected, fewer_expected=1, fewer_predicted=int(is_right)) - label_f1(expected)
        if not is_right and predicted is not None and predicted in num_expected:
            change += label_f1(predicted, fewer_predicted=1) - label_f1(predicted)
        label_disappears = num_expected[expected] == 1
        num_labels = len(num_expected) - 1 if label_disappears else len(num_expected)
        f1_without_item[expected, predicted] = (total_f1 + change) / max(num_labels, 1)

    # Turn these leave-one-out values into pseudo-values whose mean is `value`.
    num_items = len(task.expected)
    jackknife_mean = math.fsum(f1_without_item[cell] * count for cell, count in cells.items()) / num_items
    item_cells = zip(task.expected, task.predicted, strict=True)
    return value, [value + (num_items - 1) * (jackknife_mean - f1_without_item[cell]) for cell in item_cells]
