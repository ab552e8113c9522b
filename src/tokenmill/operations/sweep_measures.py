"""Collect the validation losses and benchmark scores of each member of a sweep, for the sweep's table.

A member's numbers are spread over its jobs: the training has the losses, and the jobs after it have the
scores. ``operations.sweep`` shows them in one row.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.curves.labels import TASK_PREFIX
from tokenmill.operations.curves.scores import read_score_curves
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.jobs.sweep import Sweep
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import read_run

Measures = Mapping[str, Mapping[str, float]]
"""The losses and scores of each job by their names."""


def name_primary_scores(results: Mapping[str, Any]) -> list[str]:
    """Return the main score of each benchmark in an evaluation's results, as ``BENCHMARK.METRIC``."""
    names = []
    for benchmark, entry in {**results["tasks"], **results["groups"]}.items():
        is_subtask = ":" in benchmark
        metrics = entry["metrics"]
        if is_subtask or not metrics:
            continue
        equal_to_score = [name for name, score in metrics.items() if score == entry.get("score")]
        preferred = [entry.get("metric"), *equal_to_score, "bits_per_byte", *metrics]
        names.append(f"{benchmark}.{next(name for name in preferred if name in metrics)}")
    return names


def read_followed_scores(folder: JobFolder, result_step: float | None) -> dict[str, float]:
    """Return the scores that ``evaluate --follow`` has given a job's result, by ``BENCHMARK.METRIC``."""
    curves = read_score_curves(folder)
    result = TrainingHistory(folder).result if curves else None
    step = result.step if result else result_step
    return {
        name.removeprefix(TASK_PREFIX).replace("/", "."): curve[int(step)]
        for name, curve in curves.items()
        if step is not None and int(step) in curve
    }


def join_measures(run_url: str, sweep: Sweep, measures: Measures) -> Measures:
    """Return for each swept job the measures of its model, from all jobs that train or evaluate that model.

    If several jobs of the recipe have different values for one name, each is named ``JOB:NAME``.
    """
    training_by_job = _find_trainings(run_url, sweep)
    # Each column has the values of one job of the recipe, by the training of each member.
    columns: dict[str, dict[str, dict[str, float]]] = {}
    for job, training in training_by_job.items():
        for name, value in measures[job].items():
            columns.setdefault(name, {}).setdefault(sweep.jobs[job].origin, {})[training] = value

    joined: dict[str, dict[str, float]] = {training: {} for training in training_by_job.values()}
    for name, by_origin in columns.items():
        cells = {cell for column in by_origin.values() for cell in column.items()}
        is_ambiguous = len(cells) > len(dict(cells))
        for origin, column in by_origin.items():
            for training, value in column.items():
                joined[training][f"{origin}:{name}" if is_ambiguous else name] = value
    return {job: joined[training] for job, training in training_by_job.items()}


def _find_trainings(run_url: str, sweep: Sweep) -> dict[str, str]:
    """Return for each swept job the training whose model it reads, or the job itself if there is none.

    A job that is swept over further values than its training is also its own entry.
    """
    run = read_run(run_url)
    kinds = read_kinds(run)
    trainings: dict[str, str] = {}
    for row in run["jobs"]:  # in topological order, so parents come first
        name = row["name"]
        if name not in sweep.jobs:
            continue
        inherited = {
            trainings[parent]
            for parent in row["parents"]
            if parent in trainings
            and kinds[trainings[parent]].is_training
            and sweep.jobs[parent].values == sweep.jobs[name].values
        }
        has_one_training = len(inherited) == 1 and not kinds[name].is_training
        trainings[name] = inherited.pop() if has_one_training else name
    return trainings
