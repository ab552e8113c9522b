"""Kill one task of each job of a pass in the middle of a shard, and in one job the command too.

The shards are too short to be hit from outside. So a task that has opened a file of the run for its work
kills itself when it opens the next file. It leaves an empty mark with the name of its job.
"""

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

from tools.lib import injection

PLAN = json.loads(os.environ["PASS_KILLS"])
JOB = os.environ["SLURM_JOB_NAME"].rpartition(".")[2].rsplit("-", 2)[0]
opened: list[str] = []
"""The first file of this task's work, and all files after it."""


def kill_once() -> None:
    """Kill this task, if it is the first of its job to get here."""
    mark = Path(PLAN["marks"], JOB)
    try:
        mark.touch(exist_ok=False)
    except FileExistsError:
        return
    if PLAN["job"] == JOB:
        injection.act(os.kill, int(Path(PLAN["command"]).read_text()), signal.SIGKILL)
    injection.act(os.kill, os.getpid(), signal.SIGKILL)
    mark.write_text("survived")


def on_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Count the files of the run that this process opens."""
    if event != "open" or not str(arguments[0]).startswith(PLAN["run"]):
        return
    path = str(arguments[0]).removeprefix(PLAN["run"])
    if opened or "/work/" in path or "/data/" in path:
        opened.append(path)
    if len(opened) >= 2:
        kill_once()


sys.addaudithook(on_event)
