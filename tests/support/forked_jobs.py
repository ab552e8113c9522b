"""An entry that reports what its process has inherited, and what it opens while it waits."""

import json
import os
import sys
import threading
from dataclasses import dataclass
from pathlib import Path

from pool_jobs import wait_for

HAD_NUMPY = "numpy.random" in sys.modules
HAD_OTHER = "iniconfig" in sys.modules
IMPORTED_BY = os.getpid()
if os.environ.get("SETS_VARIABLE"):
    os.environ["OPENBLAS_NUM_THREADS"] = "3"

import iniconfig  # noqa: E402, F401 - any library that is not known to be safe
import numpy.random  # noqa: E402 - after the variable that it reads


@dataclass(frozen=True, kw_only=True)
class Config:
    marks: str
    together: int = 0
    heartbeats: int = 0
    """Heartbeats of its own to wait for."""


def run(config: Config, task) -> None:
    opened = []
    main = threading.current_thread()

    def note(event, arguments):
        if event in ("open", "os.scandir", "os.listdir") and threading.current_thread() is not main:
            opened.append(str(arguments[0]))

    sys.addaudithook(note)
    mark = Path(config.marks, str(task.shard.index))
    mark.touch()
    wait_for(lambda: len(os.listdir(config.marks)) >= config.together)
    wait_for(lambda: opened.count("/proc/self/status") >= config.heartbeats)
    seen = {
        "had_numpy": HAD_NUMPY,
        "has_imported": os.getpid() == IMPORTED_BY and not HAD_OTHER,
        "random": numpy.random.random(),
        "in_run": [path for path in opened if path.startswith(task.run_url)],
        "parent": os.getppid(),
        "variable": os.environ.get("OF_THIS_RUN"),
    }
    mark.write_text(json.dumps(seen))
