"""The job that summarises a learning rate sweep: it plots the losses and finds each model's best rate.

Each input holds the metrics of one training run. The config groups the runs into lines of the plot, usually
one line per model. The job writes ``sweep/sweep.json`` and adds a plot and a table to its report.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role


@dataclass(frozen=True, kw_only=True)
class SweepConfig:
    """The training runs that a learning rate sweep compares."""

    lines: Mapping[str, tuple[str, ...]]
    """For each line of the plot, by name, the inputs with the metrics of its runs (one per learning rate)."""


def ports_of_sweep(config: SweepConfig) -> Ports:
    """Return the inputs and outputs of the sweep job."""
    return Ports(needs=tuple(name for names in config.lines.values() for name in names), gives=("sweep",))


@role("experiment")
@ports(ports_of_sweep)
def run(config: SweepConfig, task: Task) -> None:
    """Plot the final held-out loss against the peak learning rate.

    A run whose loss is not finite has a row in the table, no point in the plot, and null in ``sweep.json``.

    Raises:
        InputError: an input that a line names has no metrics.
    """
    lines: dict[str, list[list[float]]] = {}
    for line, names in config.lines.items():
        points = []
        for name in names:
            pieces = task.inputs(name)
            if not pieces:
                raise InputError("an input of the sweep has no metrics", where=f"lines.{line}", got=name)
            text = storage.read_bytes(pieces[0].url)
            points.append(point([json.loads(row) for row in text.splitlines()]))
        lines[line] = sorted(points)

    # Find each line's best rate, and write sweep.json. Each point is a pair of learning rate and loss.
    finite_lines = {
        line: [pair for pair in points if math.isfinite(pair[1])] for line, points in lines.items()
    }
    best_rates = {
        line: min(points, key=lambda pair: pair[1])[0] if points else None
        for line, points in finite_lines.items()
    }
    json_lines = {
        line: [[rate, loss if math.isfinite(loss) else None] for rate, loss in points]
        for line, points in lines.items()
    }
    with task.output("sweep/sweep.json") as file:
        file.write(storage.dump_json({"lines": json_lines, "best": best_rates}, indent=1))

    # Add the plot and the table to the report.
    plotted_lines = {line: points for line, points in finite_lines.items() if points}
    task.report.series("Loss", x_label="learning rate", y_label="nats per token", lines=plotted_lines)
    rows: list[list[Any]] = []
    for line, json_points in json_lines.items():
        for rate, loss in json_points:
            if loss is None:
                rows.append([line, rate, None, "not finite"])
            else:
                rows.append([line, rate, round(loss, 4), "best" if rate == best_rates[line] else ""])
    task.report.table("Losses by learning rate", columns=["model", "rate", "loss", ""], rows=rows)


def point(records: Sequence[Mapping[str, Any]]) -> list[float]:
    """Return a run's peak learning rate and its final loss, which is the held-out loss if there is one.

    The loss is infinite if the last step's loss or gradient was not finite. If the metrics do not record the
    configured peak learning rate, the highest logged rate is used.

    >>> point([{"learning_rate": 0.1, "loss": 5.0},
    ...        {"learning_rate": 0.01, "loss": 4.0, "heldout_loss": 4.1}])
    [0.1, 4.1]
    """
    last = records[-1]
    loss = last["loss"] if last.get("heldout_loss") is None else last["heldout_loss"]
    is_last_step_skipped = last.get("num_valid") == 0  # skip_steps may name the last step
    step_values = [] if is_last_step_skipped else [last.get("loss", 0.0), last.get("gradient_norm", 0.0)]
    has_diverged = None in (loss, *step_values) or not math.isfinite(loss)
    rate = last.get("peak_learning_rate") or max(record["learning_rate"] for record in records)
    return [rate, math.inf if has_diverged else loss]
