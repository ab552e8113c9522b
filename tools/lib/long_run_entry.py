"""A user's module: the trainer, on a stand-in for a GPU. ``long_run`` copies this file into the user's home.

The stand-in never touches a tensor. It takes its time by sleeping, fails if its host is marked as broken, and
logs every step. Its files are in WORLD, which no fault reaches:

    step_seconds   duration of a step
    slow/HOST      steps on this host take SLOW_FACTOR times as long
    broken/HOST    every step on this host raises CUDA's message of an ECC error
    steps.jsonl    a line for each completed step of each rank
"""

import json
import os
import socket
import time
from collections.abc import Mapping
from pathlib import Path

from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import ports
from tokenmill.training.trainer import ports_of_training
from tokenmill.training.trainer_config import TrainerConfig

__all__ = ["WORLD", "run"]

WORLD = Path("/srv/scratch/world")
SLOW_FACTOR = 5


def process_start_time() -> float:
    """Time at which this process was started, in seconds since the epoch."""
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])  # field 22 of proc(5)
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


class StandInGpu:
    """Hook of the trainer after each step, and of torch before each module's forward pass."""

    every_steps = 1

    def __init__(self, task: Task) -> None:
        self._host = socket.gethostname()
        self._has_computed = False
        self._identity = {
            "rank": task.rank,
            "host": self._host,
            "pid": os.getpid(),
            "started": process_start_time(),
            "attempt": task.attempt,
            "job_id": os.environ["SLURM_JOB_ID"],
            "num_requeues": int(os.environ.get("SLURM_RESTART_COUNT", "0")),
        }

    def compute(self, *_: object) -> None:
        """Take the time of a step, at its first module."""
        if self._has_computed:
            return
        self._has_computed = True
        if (WORLD / "broken" / self._host).exists():
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        factor = SLOW_FACTOR if (WORLD / "slow" / self._host).exists() else 1
        time.sleep(factor * float((WORLD / "step_seconds").read_text()))

    def __call__(self, step: int, model: object) -> Mapping[str, float]:
        """Log a step; a resumed training also calls its hook before the first one."""
        if self._has_computed:
            with (WORLD / "steps.jsonl").open("a") as file:
                file.write(json.dumps({"time": time.time(), "step": step, **self._identity}) + "\n")
        self._has_computed = False
        return {}


@ports(ports_of_training)
def run(config: TrainerConfig, task: Task) -> None:
    """Entry: train."""
    import torch  # takes seconds, which the driver need not spend

    from tokenmill.training.training_loop import train

    gpu = StandInGpu(task)
    torch.nn.modules.module.register_module_forward_pre_hook(gpu.compute)
    train(config, task, hook=gpu)
