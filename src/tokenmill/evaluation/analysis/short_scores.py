"""Reduce the results of an evaluation to what its short summary shows.

The HTML page, ``--json`` and ``--details`` have all metrics and counts.
"""

from tokenmill.evaluation.analysis.scorecard import Models, Result, name_primary_metric

_STRING_METRICS = ("exact_match_strict", "exact_match_flexible")
"""Metrics that compare numbers as lm-eval's strings. The strict one needs the format ``#### 72``."""
_WORD_F1 = "word_f1"
_WARNING_BY_COUNT = {"num_truncated_answers": "were truncated", "num_unparsed_answers": "could not be parsed"}
"""The words that follow "N of M answers" in the warning about each count (see ``grading.diagnosis``)."""
_NO_LABEL_WARNING = "answers are none of the labels"


def shorten_results(models: Models) -> Models:
    """Return the results without the metrics and counts that say nothing new."""
    return {
        model: {
            **result,
            "tasks": {name: _shorten_task(name, task, models) for name, task in result["tasks"].items()},
        }
        for model, result in models.items()
    }


def _shorten_task(name: str, task: Result, models: Models) -> Result:
    tasks_of_all_models = [result["tasks"][name] for result in models.values() if name in result["tasks"]]
    left_out: set[str] = set()
    if not any(name_primary_metric(other) in _STRING_METRICS for other in tasks_of_all_models):
        left_out.update(_STRING_METRICS)
    if all(map(_is_word_f1_a_repeat, tasks_of_all_models)):
        left_out.add(_WORD_F1)
    metrics = {key: score for key, score in task["metrics"].items() if key not in left_out}
    shortened = {**task, "metrics": metrics}
    groups = [group for result in models.values() for group in result["groups"].values()]
    if any(name in group["members"] for group in groups):  # a group's row adds up the counts of its members
        return shortened
    for key, words in _WARNING_BY_COUNT.items():
        repeat = f"{task.get(key)} of {task.get('num_answers')} answers {words}"
        if any(warning.startswith(repeat) for warning in task.get("warnings", ())):
            del shortened[key]
    # A reply that is no label is wrong whether or not it was truncated.
    if any(_NO_LABEL_WARNING in warning for warning in task.get("warnings", ())):
        shortened.pop("num_truncated_answers", None)
    return shortened


def _is_word_f1_a_repeat(task: Result) -> bool:
    """Return whether word F1 equals the primary metric, as it does for answers of one word."""
    metrics = task["metrics"]
    primary = name_primary_metric(task)
    if primary == _WORD_F1 or _WORD_F1 not in metrics:
        return False
    return bool(metrics[_WORD_F1]["value"] == metrics[primary]["value"])
