"""Measure how well a trained scorer agrees with held-out ratings.

``train_scorer`` calls ``report_agreement`` after training, to add these figures to the job's report.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.run_folder.jobs.job import Task

Doubles = npt.NDArray[np.float64]
_NUM_RESAMPLES = 200


def rank_correlation(first: Doubles, second: Doubles) -> float:
    """Return Spearman's rank correlation, using mean ranks for ties. It is 0 if either input is constant.

    >>> round(rank_correlation(np.array([0.1, 0.2, 0.7, 0.5]), np.array([0.0, 1.0, 1.0, 2.0])), 4)
    0.6325
    """
    first_ranks = _centered_ranks(first)
    second_ranks = _centered_ranks(second)
    norm = float(np.linalg.norm(first_ranks) * np.linalg.norm(second_ranks))
    return float(first_ranks @ second_ranks) / norm if norm else 0.0


def _centered_ranks(values: Doubles) -> Doubles:
    """Return each value's rank minus the mean rank. Equal values share the mean of their ranks."""
    _, inverse, counts = np.unique(values, return_inverse=True, return_counts=True)
    return np.asarray((np.cumsum(counts) - (counts + len(values)) / 2)[inverse], np.float64)


def report_agreement(task: Task, scores: Doubles, ratings: Doubles, mean_rating: float) -> None:
    """Report the correlation and error of scores against ratings, and precision and recall by threshold.

    ``mean_rating`` is the mean of the training ratings, which serves as a baseline for the error.
    """
    # Bootstrap a 95% interval of the correlation.
    resamples = np.random.default_rng(0).integers(len(scores), size=(_NUM_RESAMPLES, len(scores)))
    correlations = [rank_correlation(scores[indices], ratings[indices]) for indices in resamples]
    low, high = np.quantile(correlations, [0.025, 0.975])
    correlation = rank_correlation(scores, ratings)
    error = float(np.abs(scores - ratings).mean())
    rows = [
        ["Spearman correlation", f"{correlation:.3f}"],
        ["95% interval of the correlation, by bootstrap", f"{low:.3f} to {high:.3f}"],
        ["mean absolute error", f"{error:.3f}"],
        ["mean absolute error of always giving the mean", f"{np.abs(mean_rating - ratings).mean():.3f}"],
    ]
    title = f"Agreement with {len(scores)} held-out ratings (model-labelled)"
    task.report.table(title, columns=["measure", "value"], rows=rows)
    task.counters.add("scorer/spearman_max", round(correlation, 6))
    task.log.info("%s: Spearman correlation %.3f, mean absolute error %.3f", title, correlation, error)
    if low <= 0:
        task.warn("the scorer may be no better than chance: rate more documents, or rate with a larger model")
    levels = np.unique(np.round(ratings))[1:]  # every document has at least the lowest rating
    task.report.table(
        "Held-out documents by threshold",
        columns=["rating at least", "min_score", "documents", "kept", "precision", "recall", "F1"],
        rows=[_threshold_row(scores, ratings, int(level)) for level in levels],
    )


def _threshold_row(scores: Doubles, ratings: Doubles, level: int) -> list[object]:
    """Return the table row for a filter that aims to keep the documents rated ``level`` or higher."""
    threshold = level - 0.5
    is_kept = scores >= threshold
    is_wanted = ratings >= threshold
    num_correct = int((is_kept & is_wanted).sum())
    num_kept = int(is_kept.sum())
    num_wanted = int(is_wanted.sum())
    precision = num_correct / max(num_kept, 1)
    recall = num_correct / num_wanted
    f1 = 2 * num_correct / (num_kept + num_wanted)
    return [level, threshold, num_wanted, num_kept, *(f"{value:.3f}" for value in (precision, recall, f1))]
