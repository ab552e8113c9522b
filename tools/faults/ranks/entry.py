"""The trainer under NCCL's semantics, with one rank that fails once, in the middle of a forward pass."""

import os
import signal
import time
from dataclasses import dataclass, field
from typing import Any, Literal
from unittest import mock

import torch
from tools.lib import injection
from tools.lib.nccl_semantics import keep_nccl_semantics

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_loop import train

_TIMEOUT_SECONDS = 600.0
_FAULTY_STEP = "step 4"


@dataclass(frozen=True, kw_only=True)
class Config:
    """A training and its fault."""

    trainer: TrainerConfig = field(default_factory=TrainerConfig)
    fault: Literal["none", "memory", "raises", "killed", "stopped"] = "none"
    rank: int = 1


def _fail(fault: str) -> None:
    if fault == "memory":
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")
    if fault == "raises":
        raise ValueError("a layer has a bug")
    os.kill(os.getpid(), signal.SIGKILL if fault == "killed" else signal.SIGTERM)


def run(config: Config, task: Task) -> None:
    """Entry: train; the time of the fault goes into the job's ``fault.json``."""

    def after_module(*_: Any) -> None:
        is_due = task.pace.now is not None and task.pace.now.name == _FAULTY_STEP
        url = storage.join(task.job_url, "fault.json")
        if is_due and storage.publish_once(url, storage.dump_json(time.time())):
            injection.act(_fail, config.fault)

    keep_nccl_semantics(_TIMEOUT_SECONDS)
    if task.rank == config.rank and config.fault != "none":
        torch.nn.modules.module.register_module_forward_hook(after_module)
    with mock.patch("tokenmill.parallel.devices.GPU_PATH_DEVICES", {"cpu"}):
        train(config.trainer, task)
