"""A gang without torch whose ranks behave as under NCCL: nothing that needs a lost peer returns."""

import os
import signal
import sys
import threading
import time
import types
from dataclasses import dataclass

from tokenmill.executors import attempt_end
from tokenmill.executors.gangs.ending import recording_errors
from tokenmill.run_folder.jobs.job import Task


@dataclass(frozen=True, kw_only=True)
class Config:
    fault: str = ""


def _block():
    time.sleep(120)
    os._exit(99)


def run(config: Config, task: Task) -> None:
    sys.modules["torch.distributed"] = types.SimpleNamespace(
        is_available=lambda: True,
        is_initialized=lambda: True,
        get_backend=lambda: "nccl",
        destroy_process_group=_block,
    )
    threading.Thread(target=_block).start()  # Python's exit waits for it, as for a destructor
    task.world.barrier()
    if task.rank == 0:
        task.publish("waiting", {})
        _block()
    while task.published("waiting") is None:
        time.sleep(0.01)
    if config.fault == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if config.fault == "exits":
        sys.exit(3)
    if config.fault == "raises":
        raise ValueError("the cause")
    attempt_end.MAX_CLEANUP_SECONDS = 0.01
    try:
        if config.fault == "unknown cleanup":
            raise ValueError("the cause")
        with recording_errors():
            raise ValueError("the cause")
    finally:
        _block()
