"""A training's records and statuses, written by hand."""

from pathlib import Path
from typing import Any

from ledgers import attempt

from tokenmill.run_folder.files.training_status import TrainingStatus, write_training_status
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.ledger import JobFolder

START = 1_700_000_000.0


def make_training(run: Path, ranks: int = 2) -> JobFolder:
    """The folder of a planned gang named train."""
    job = Job(
        name="train",
        entry="entries.train",
        layout="gang",
        sharding=Sharding(mode="whole"),
        resources=Resources(tasks=ranks),
    )
    recipe = Recipe(name="by hand", inputs={}, jobs=(job,))
    nodes = lay_out(recipe, str(run))
    write_run(recipe, str(run), nodes)
    nodes["train"].folder.ensure_plan()
    return nodes["train"].folder


def record(folder: JobFolder, name: str, outcome: str, started: float, ended: float | None = None) -> None:
    """Rank 0's record, with times since START; a killed attempt has no end."""
    values = attempt(folder, 0, name, "running", started=START + started, task=0)
    times = {} if ended is None else {"ended": START + ended, "seconds": ended - started}
    folder.write_attempt(values | times | {"outcome": outcome})


def status(folder: JobFolder, name: str, span: tuple[float, float], steps: range, **values: Any) -> None:
    """A status after ``steps``, which took ten seconds each unless ``seconds`` is given."""
    defaults = {"num_steps": 1000, "seconds": {"steps": 10.0 * len(steps)}}
    written = TrainingStatus(
        attempt=name,
        began=START + span[0],
        updated=START + span[1],
        first_step=steps.start,
        step=steps.stop,
        **defaults | values,
    )
    write_training_status(folder.url, written)
