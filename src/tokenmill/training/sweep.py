"""Learning rate sweep: plots the loss of many trainings and finds each model's best rate.

inputs   metrics of trainings, one input each; the config groups them into lines
outputs  sweep/sweep.json
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.executors.job import Task
from tokenmill.executors.ports import Ports, ports

__all__ = ["SweepConfig", "run"]


@dataclass(frozen=True, kw_only=True)
class SweepConfig:
    """The trainings to compare."""

    lines: Mapping[str, tuple[str, ...]]
    """Name of a line -> inputs with the metrics of its trainings, one for each rate."""


def ports_of_sweep(config: SweepConfig) -> Ports:
    """Inputs and outputs of a sweep."""
    return Ports(needs=tuple(name for names in config.lines.values() for name in names), gives=("sweep",))


@ports(ports_of_sweep)
def run(config: SweepConfig, task: Task) -> None:
    """Entry: plot the final held-out loss against the peak learning rate.

    Raises:
        InputError: an input that a line names has no metrics.
    """
    lines: dict[str, list[list[float]]] = {}
    for line, names in config.lines.items():
        points = []
        for name in names:
            pieces = task.inputs(name)
            if not pieces:
                raise InputError("a line has no metrics", where=f"lines.{line}", got=name)
            text = storage.read_bytes(pieces[0].url)
            points.append(point([json.loads(row) for row in text.splitlines()]))
        lines[line] = sorted(points)
    best = {line: min(points, key=lambda each: each[1])[0] for line, points in lines.items()}
    with task.output("sweep/sweep.json") as file:
        file.write(storage.dump_json({"lines": lines, "best": best}, indent=1))
    task.report.series("Loss", x_label="learning rate", y_label="nats per token", lines=lines)
    rows = [
        [line, rate, round(loss, 4), "best" if rate == best[line] else ""]
        for line, points in lines.items()
        for rate, loss in points
    ]
    task.report.table("Losses by learning rate", columns=["model", "rate", "loss", ""], rows=rows)


def point(records: Sequence[Mapping[str, Any]]) -> list[float]:
    """Peak learning rate of a training, and its last held-out loss, or else its last loss.

    >>> point([{"learning_rate": 0.1, "loss": 5.0},
    ...        {"learning_rate": 0.01, "loss": 4.0, "heldout_loss": 4.1}])
    [0.1, 4.1]
    """
    last = records[-1]
    loss = last["loss"] if last.get("heldout_loss") is None else last["heldout_loss"]
    return [max(record["learning_rate"] for record in records), loss]
