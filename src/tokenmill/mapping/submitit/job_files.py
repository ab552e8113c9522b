"""The files of a submitit job that stand in for ``sacct`` and ``scancel``, since calls share SLURM jobs.

They are beside submitit's own pickles and logs, and each has one writer at a time::

    ID_state.json   the state in SLURM's words, and the run; from the caller, and then from rank 0
    ID_request      the caller's last request: cancel, or an interruption for a test
    ID_RANK_ended   the last attempt that a rank other than 0 has ended
"""

import itertools
import json
import os
import uuid
from pathlib import Path

from submitit.core.utils import JobPaths

__all__: list[str] = []

FINAL_STATES = ("COMPLETED", "FAILED", "TIMEOUT", "CANCELLED")
CANCEL = "cancel"
TIMEOUT = "timeout"
PREEMPT = "preempt"


class JobFiles:
    """The files of one job; ``folder`` may have submitit's placeholders, such as ``%j``."""

    def __init__(self, folder: str, job_id: str) -> None:
        self.job_id = job_id
        self._prefix = f"{JobPaths(folder, job_id).folder}/{job_id}_"

    def read(self, name: str) -> str:
        """Return the text of a file; empty if there is none."""
        try:
            return Path(self._prefix + name).read_text(encoding="utf-8")
        except FileNotFoundError:
            return ""

    def write(self, name: str, text: str) -> None:
        """Replace a file in one step."""
        temporary = Path(f"{self._prefix}{name}.{uuid.uuid4().hex}")
        temporary.write_text(text, encoding="utf-8")
        os.replace(temporary, self._prefix + name)

    def read_info(self) -> dict[str, str]:
        """Return ``State``, ``Run`` and what else is known of the job."""
        info = {"State": "UNKNOWN", **json.loads(self.read("state.json") or "{}")}
        if info["State"] not in FINAL_STATES and self.read("request") == CANCEL:
            info["State"] = "CANCELLED"
        return info

    def set_state(self, state: str, **facts: str) -> None:
        """Record a state, and keep the earlier facts."""
        self.write("state.json", json.dumps({**self.read_info(), **facts, "State": state}))

    def has_ended(self) -> bool:
        """Return whether the job will not run again."""
        return self.read_info()["State"] in FINAL_STATES


def list_calls(folder: str, job_id: str) -> list[JobFiles]:
    """Return the call with an id, or all calls of the array with that id; none for an unknown id."""
    call = JobFiles(folder, job_id)
    if call.read("state.json"):
        return [call]
    tasks = (JobFiles(folder, f"{job_id}_{index}") for index in itertools.count())
    return list(itertools.takewhile(lambda task: task.read("state.json"), tasks))
