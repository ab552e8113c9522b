"""The plots that trainers stored with their results.

Deprecated: use ``tokenmill.operations.curves.figures.figures_so_far``.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.operations.curves.labels import METHOD_LABELS
from tokenmill.operations.curves.logged_steps import on_usual_sample
from tokenmill.run_folder.reporting.telemetry import Report

PLOTS = {metric: label.stored_title or label.title for metric, label in METHOD_LABELS.items()}
"""The plot title of each alignment metric."""


def _heldout_curve(records: Sequence[Mapping[str, Any]]) -> list[list[float]]:
    """Return [step, held-out loss] for each measurement on the same held-out sample as the latest one."""
    measured = [record for record in map(on_usual_sample, records) if record.get("heldout_loss") is not None]
    return [
        [record["step"], record["heldout_loss"]]
        for record in measured
        if record.get("heldout_sequences") == measured[-1].get("heldout_sequences")
    ]


def add_to_report(
    report: Report, records: Sequence[Mapping[str, Any]], *, first_heldout: Sequence[float] = ()
) -> None:
    """Plot loss, held-out loss, learning rate, gradient norm, throughput and custom metrics over steps.

    ``first_heldout`` is the step and the held-out loss before training began, if that was measured.
    """

    def points(key: str) -> list[list[float]]:
        return [[record["step"], record[key]] for record in records if record.get(key) is not None]

    heldout = _heldout_curve(records)
    if first_heldout and heldout and first_heldout[0] < heldout[0][0]:
        heldout.insert(0, list(first_heldout))
    lines = {"training": points("loss"), "held out": heldout}
    nonempty_lines = {label: line for label, line in lines.items() if line}
    report.series("Loss", x_label="step", y_label="nats per token", lines=nonempty_lines)
    for title, label, key in (
        ("Learning rate", "learning rate", "learning_rate"),
        ("Gradient norm", "norm before clipping", "gradient_norm"),
        ("Training speed", "tokens per second", "tokens_per_second"),
    ):
        report.series(title, x_label="step", y_label=label, lines={label: points(key)})
    # Custom metrics have a slash in their names.
    for key in sorted({key for record in records for key in record if "/" in key}):
        if line := points(key):
            report.series(key, x_label="step", y_label=key.partition("/")[2], lines={key: line})
