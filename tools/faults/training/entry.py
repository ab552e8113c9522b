"""Training in which one rank hits a fault at one step, while a flag file exists."""

import ctypes
import os
import resource
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from torch import Tensor

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.learner import Learner
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_loop import train

Kind = Literal["none", "kill", "raise", "nan", "sleep", "lock", "stop", "small_files"]


@dataclass(frozen=True, kw_only=True)
class Fault:
    """Type, rank and step of a fault."""

    kind: Kind = "none"
    """kill: signal 9; raise: an error; nan: a NaN loss; sleep, lock (with the interpreter's lock),
    stop: it hangs; small_files: files may not grow, as on a full disk."""
    rank: int = 1
    step: int = 1
    flag: str = ""
    """The fault is active while this file exists; its time is written to ``FLAG.since``."""


@dataclass(frozen=True, kw_only=True)
class Config:
    """A training run with a fault."""

    trainer: TrainerConfig = field(default_factory=TrainerConfig)
    fault: Fault = field(default_factory=Fault)


def hangs() -> None:
    """Never come back."""
    time.sleep(3600)


def limit_file_size() -> None:
    """Let no file grow beyond a few bytes."""
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2000, resource.RLIM_INFINITY))


def fail() -> None:
    """Raise a hardware error."""
    raise RuntimeError("CUDA error: an illegal memory access was encountered")


ACTS: dict[str, Callable[[], Any]] = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "raise": fail,
    "sleep": hangs,
    "lock": lambda: ctypes.PyDLL(None).sleep(3600),
    "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "small_files": limit_file_size,
}


def run(config: Config, task: Task) -> None:
    """Entry: train, and meet the fault."""
    fault, learn, backward = config.fault, Learner.learn, ParallelModel.backward

    def is_due(step: int) -> bool:
        if step != fault.step or task.rank != fault.rank or not Path(fault.flag).exists():
            return False
        storage.publish_once(f"{fault.flag}.since", storage.dump_json({"time": time.time()}))
        return True

    def learn_with_fault(self: Learner, step: int, **values: Any) -> Any:
        ParallelModel.backward = backward  # type: ignore[method-assign]  # this process is this attempt's
        if fault.kind == "nan" and step >= fault.step and is_due(fault.step):
            ParallelModel.backward = backward_with_nan  # type: ignore[method-assign]
        elif fault.kind in ACTS and is_due(step):
            ACTS[fault.kind]()
        return learn(self, step, **values)

    def backward_with_nan(self: ParallelModel, *values: Any, **options: Any) -> Tensor:
        return backward(self, *values, **options) * float("nan")

    Learner.learn = learn_with_fault  # type: ignore[method-assign]
    train(config.trainer, task)
