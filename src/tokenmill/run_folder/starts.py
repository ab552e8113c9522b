"""The record of where a training began, and with which options: ``<job>/starts.json``.

Checkpoints have the options too, but a training has none in its first steps, and they do not name the
checkpoint that it took over. A job has several starts if it comes back from another number of ranks.
"""

import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError, VersionError
from tokenmill.run_folder.jobs.job import Task

__all__ = ["TrainingStart", "read_starts", "record_start"]

ANCESTORS = "ancestors"
"""Counter of a checkpoint: names of the job folders whose training it continues."""
_NAME = "starts.json"
_FORMAT = 1


@dataclass(frozen=True, kw_only=True)
class TrainingStart:
    """A start of a training from anything but one of its own checkpoints."""

    step: int
    """Steps that were done by then."""
    checkpoint: str
    """URL of the checkpoint that it loaded; empty if there was none."""
    config: Mapping[str, Any]
    counters: Mapping[str, Any]
    """Both as in a checkpoint's ``extra``, but only the counters that determine the samples."""
    time: float = field(default_factory=time.time)

    @property
    def is_of_pretraining(self) -> bool:
        """Whether the pretraining loop has recorded it, and not that of fine-tunings."""
        return "mixture" in self.config


def read_starts(job_url: str) -> list[TrainingStart]:
    """Return the starts of a training, oldest first; earlier releases recorded none.

    Raises:
        VersionError: a later release wrote them.
    """
    url = storage.join(job_url, _NAME)
    if not storage.exists(url):
        return []
    stored = storage.read_json(url)
    if stored["format"] != _FORMAT:
        raise VersionError(
            "a file of a later release", where=url, expected=f"format {_FORMAT}", got=str(stored["format"])
        )
    return [TrainingStart(**start) for start in stored["starts"]]


def record_start(task: Task, start: TrainingStart) -> None:
    """Store a start on rank 0, in place of those that it undoes. A failure does not end the training."""
    if task.rank:
        return
    try:
        starts = [*(each for each in read_starts(task.job_url) if each.step < start.step), start]
        stored = {"format": _FORMAT, "starts": list(map(asdict, starts))}
        storage.write_atomic(storage.join(task.job_url, _NAME), storage.dump_json(stored))
    except (TokenmillError, OSError) as error:
        task.log.warning("the start is not recorded, so tokenmill samples needs a checkpoint: %s", error)
