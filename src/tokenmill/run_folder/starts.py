"""The record of where a training job started, and with which options: ``<job>/starts.json``.

Checkpoints contain the options too, but a job has no checkpoint in its first steps, and a checkpoint does not
name the checkpoint that the job started from. A job folder has several starts if the run continued in another
folder, with a different number of ranks, and then came back. The training loops write the record, and
``run_folder.history`` reads it.
"""

import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError, VersionError
from tokenmill.run_folder.jobs.job import Task

ANCESTORS = "ancestors"
"""The key of a checkpoint's counters that lists the earlier job folders of the same training run."""
_NAME = "starts.json"
_FORMAT = 1


@dataclass(frozen=True, kw_only=True)
class TrainingStart:
    """A start of a training job, from scratch or from a checkpoint outside the job's own folder."""

    step: int
    """The number of steps that were already done at the start."""
    checkpoint: str
    """The URL of the loaded checkpoint, or an empty string if there was none."""
    config: Mapping[str, Any]
    """The training options, as in a checkpoint's ``extra``."""
    counters: Mapping[str, Any]
    """The counters of a checkpoint's ``extra`` that determine which samples are read."""
    time: float = field(default_factory=time.time)

    @property
    def is_of_pretraining(self) -> bool:
        """Whether this start was recorded by the pretraining loop rather than the fine-tuning loop."""
        return "mixture" in self.config


def read_starts(job_url: str) -> list[TrainingStart]:
    """Return the recorded starts of a training job, oldest first. A job may have recorded none.

    Raises:
        VersionError: a later release wrote the file.
    """
    url = storage.join(job_url, _NAME)
    if not storage.exists(url):
        return []
    stored = storage.read_json(url)
    if stored["format"] != _FORMAT:
        raise VersionError(
            "the file was written by a later release of tokenmill",
            where=url,
            expected=f"format {_FORMAT}",
            got=str(stored["format"]),
        )
    return [TrainingStart(**start) for start in stored["starts"]]


def record_start(task: Task, start: TrainingStart) -> None:
    """Record a training start, replacing any recorded start at the same or a later step.

    Only rank 0 writes. A failure is logged as a warning and does not stop the training.
    """
    if task.rank:
        return
    try:
        starts = [earlier for earlier in read_starts(task.job_url) if earlier.step < start.step]
        starts.append(start)
        stored = {"format": _FORMAT, "starts": list(map(asdict, starts))}
        storage.write_atomic(storage.join(task.job_url, _NAME), storage.dump_json(stored))
    except (TokenmillError, OSError) as error:
        task.log.warning(
            "cannot record the start of training, so `tokenmill samples` will need a checkpoint: %s", error
        )
