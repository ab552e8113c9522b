"""Send the scores of an evaluation to the run's experiment trackers, at the model's training step."""

from collections.abc import Mapping
from typing import Any

from tokenmill.evaluation.analysis.scorecard import primary_score
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.tracking.tracked_job import track_job


def record_of_results(results: Mapping[str, Any]) -> dict[str, Any]:
    """Return the primary scores of a ``results.json``, with the ``step`` of its model."""
    scores = {f"evaluation/{name}": value for name, value in scores_of(results).items()}
    return {"step": int(results["model"]["step"] or 0), **scores}


def track_results(results: Mapping[str, Any], task: Task, part: str = "") -> None:
    """Send results to the run's trackers. ``part`` names the model if the job evaluates several."""
    with track_job(task, {**results["config"], "model": results["model"]}, part=part) as tracked:
        tracked.log_records([record_of_results(results)])


def scores_of(results: Mapping[str, Any]) -> dict[str, float]:
    """Return the primary score of each benchmark and group, and the bits per byte of each text.

    >>> metrics = {"accuracy_per_character": {"value": 0.5}, "bits_per_byte": {"value": 1.5}}
    >>> tasks = {"animals": {"metrics": metrics}, "mmlu:anatomy": {"metrics": metrics}}
    >>> scores_of({"tasks": tasks, "groups": {"mmlu": {"metrics": metrics}}})
    {'animals': 0.5, 'mmlu': 0.5}
    """
    entries = {**results["tasks"], **results["groups"]}
    scores = {}
    for name, entry in entries.items():
        if ":" in name:  # a subtask
            continue
        score = primary_score(entry) or entry["metrics"].get("bits_per_byte")
        if score is not None:
            scores[name] = score["value"]
    return scores
