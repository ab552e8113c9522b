"""Read the scores that ``tokenmill evaluate --follow`` has measured on a training job's checkpoints."""

from collections.abc import Collection

from tokenmill.operations.curves.labels import TASK_PREFIX
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.subscriptions import read_scores


def read_score_curves(folder: JobFolder, logged: Collection[str] = ()) -> dict[str, dict[int, float]]:
    """Return the score at each step of the job's history, by ``evaluation/BENCHMARK/METRIC``.

    If the job has ``logged`` such a metric itself, or several evaluations have it, the name of the
    evaluation's run follows the benchmark's.
    """
    stored = read_scores(folder.url)
    if not stored:
        return {}
    segments = TrainingHistory(folder).segments
    curves: dict[tuple[str, str], dict[int, float]] = {}  # by the score's name and the evaluation's run
    for evaluation, scores in stored:
        if not any(segment.includes(scores.folder_name, scores.step) for segment in segments):
            continue
        for name, value in scores.values.items():
            curves.setdefault((name, evaluation), {})[scores.step] = value

    names = [name for name, _ in curves]
    named_curves = {}
    for (name, evaluation), curve in curves.items():
        is_ambiguous = names.count(name) > 1 or TASK_PREFIX + name in logged
        label = name.replace("/", f" ({evaluation})/") if is_ambiguous else name
        named_curves[TASK_PREFIX + label] = curve
    return named_curves
