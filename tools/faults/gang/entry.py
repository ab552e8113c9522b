"""The trainer, pausing at given steps so that a fault can be injected.

Each hold happens once in the life of a job: the next attempt finds its mark and passes.
"""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from tools.lib import injection

from tokenmill import storage
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_loop import train

MAX_SECONDS = 240.0
"""Timeout of a hold."""


@dataclass(frozen=True, kw_only=True)
class Hold:
    """One wait for a fault."""

    step: int
    """Optimizer step."""
    where: Literal["step", "save"] = "step"
    """step: until the end is announced; save: in the middle of a save, until the process is killed."""


@dataclass(frozen=True, kw_only=True)
class Config:
    """A training run that is to be disturbed."""

    trainer: TrainerConfig = field(default_factory=TrainerConfig)
    holds: tuple[Hold, ...] = ()


class Holder:
    """Tracker of rank 0 that records every step and pauses at the holds."""

    def __init__(self, task: Task, holds: Sequence[Hold]) -> None:
        self.task, self.holds = task, holds
        self.trace: list[int] = []

    def log(self, metrics: Mapping[str, float], *, step: int) -> None:
        """Note a step; called after each."""
        self.trace.append(step)
        url = storage.join(self.task.job_url, "trace", f"{self.task.attempt}.json")
        storage.write_atomic(url, storage.dump_json(self.trace))
        self.wait(step, "step", self.task.stop_requested)

    def close(self) -> None:
        """Nothing to do."""

    def wait(self, step: int, where: str, is_over: Callable[[], bool]) -> None:
        """Pause if there is a hold here that no earlier attempt has reached."""
        if not any((hold.step, hold.where) == (step, where) for hold in self.holds):
            return
        value = {"attempt": self.task.attempt, "step": step, "job_id": os.environ.get("SLURM_JOB_ID", "")}
        value["node"] = os.environ.get("SLURMD_NODENAME", "")
        if not storage.publish_once(hold_url(self.task.job_url, step), storage.dump_json(value)):
            return
        end = time.monotonic() + MAX_SECONDS
        while injection.is_on() and not is_over() and time.monotonic() < end:
            time.sleep(0.05)

    def slow_index(
        self, folder_url: str, state: State, shards: Sequence[Mapping[str, Any]], **options: Any
    ) -> None:
        """Write the index like a store so slow that the process dies during the save."""
        self.wait(state.step, "save", lambda: False)
        write_index(folder_url, state, shards, **options)


write_index = tensor_files.write_index


def hold_url(job_url: str, step: int) -> str:
    """Marker file of a hold that rank 0 has reached."""
    return storage.join(job_url, "holds", f"{step}.json")


def run(config: Config, task: Task) -> None:
    """Entry: train, and wait to be disturbed."""
    holder = Holder(task, config.holds)
    tensor_files.write_index = holder.slow_index  # in this process, which lives for this attempt
    train(config.trainer, task, holder)
