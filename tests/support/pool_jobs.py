"""An entry for the tests of packed workers, whose shards wait for each other, die or fill the memory."""

import atexit
import json
import os
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from tokenmill.run_folder.jobs.job import TaskStopped


@dataclass(frozen=True, kw_only=True)
class Config:
    marks: str
    """Folder in which each shard leaves a file when it begins."""
    together: int = 0
    """Shards that must have begun before any continues."""
    fault: str = ""
    """Of shard 0: dies_once, dies, grows, waits or hangs_at_exit; of all shards: all_die."""
    run_dir: str = ""
    """If given, a shard's second attempt waits until this run has recorded the loss of the first."""


class LateNotice:
    """Repeats the notice while the interpreter exits."""

    def __del__(self, send=signal.raise_signal, number=signal.SIGUSR1):
        send(number)


def wait_for(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def run(config: Config, task) -> None:
    mark = Path(config.marks, str(task.shard.index))
    is_first = not mark.exists()
    mark.touch()
    wait_for(lambda: len(os.listdir(config.marks)) >= config.together)
    fault = config.fault if task.shard.index == 0 else ""
    if config.fault == "all_die" or fault == "dies" or (fault == "dies_once" and is_first):
        os.kill(os.getpid(), signal.SIGKILL)
    if config.run_dir and not is_first:
        records = "jobs/*/attempts/*.json"
        wait_for(lambda: any('"lost"' in path.read_text() for path in Path(config.run_dir).glob(records)))
    if fault == "grows":
        ballast = b"x" * 200_000_000
        wait_for(lambda: not ballast)
    if fault == "hangs_at_exit":
        atexit.register(time.sleep, 600)
    if fault == "waits":
        wait_for(task.stop_requested)
        sys.late_notice = LateNotice()
        raise TaskStopped
    seen = [os.environ.get(name) for name in ("CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS")]
    mark.write_text(json.dumps(seen))
    with task.output(f"out/{task.shard_name}.txt") as file:
        file.write(b"done\n")
