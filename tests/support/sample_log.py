"""A callback that logs the tokens which each rank of a pretraining has read for each step."""

import json
import os
from dataclasses import dataclass
from pathlib import Path

from tokenmill.training.loader import Loader

_rows: list[list[int]] = []
_read_batch = Loader.batch


def _read_and_keep(loader, indices):
    batch = _read_batch(loader, indices)
    _rows.extend(batch.inputs.tolist())
    return batch


@dataclass(frozen=True, kw_only=True)
class SampleLog:
    folder: str
    """It gets a file for each step of each process."""

    def __post_init__(self):
        Loader.batch = _read_and_keep

    def after_step(self, step, state):
        entry = {"step": step.number, "rank": step.rank, "rows": _rows}
        names = ("SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_NTASKS", "SLURMD_NODENAME")
        entry |= {name: os.environ.get(name, "") for name in names}
        path = Path(self.folder) / f"{step.number}-{os.getpid()}"
        path.write_text(json.dumps(entry))
        path.rename(path.with_suffix(".json"))
        _rows.clear()
