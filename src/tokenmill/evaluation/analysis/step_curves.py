"""Plot the scores of a training run's checkpoints over its steps, for the leaderboard job."""

from collections.abc import Mapping, Sequence

from tokenmill.evaluation.analysis import scorecard
from tokenmill.run_folder.reporting.telemetry import Report

TITLE = "Scores by training step"


def draw_step_curves(results: scorecard.Models, runs: Mapping[str, Sequence[str]], report: Report) -> None:
    """Add a plot of each benchmark's primary metric to a report, with a line for each training run.

    Args:
        results: the results of each model, by its name.
        runs: for each training run, the names of the models that are its checkpoints.
        report: the report to add the plots to.
    """
    if not runs:
        return
    for row in scorecard.list_primary_rows(results):
        scale = 100 if row.is_share else 1
        lines = {}
        for run, names in runs.items():
            by_step = {
                results[name]["model"]["step"] or 0: scale * row.scores[name].value
                for name in names
                if name in row.scores
            }
            lines[run] = [[step, value] for step, value in sorted(by_step.items())]
        title = ", ".join(filter(None, [row.benchmark, row.metric]))
        y_label = f"{title} in percent" if row.is_share else title
        report.series(title, x_label="step", y_label=y_label, lines=lines)
