"""Files that replace ``sacct`` and ``scancel`` for a submitit job, since calls share SLURM jobs.

The caller's ``Job`` and the ``supervisor`` on the node communicate through these files. They are next to
submitit's own pickles and logs, and each has one writer at a time::

    ID_state.json   the job's state, named as in SLURM, and its run; written by the caller, then by rank 0
    ID_request      the caller's last request: to cancel, or to interrupt the job for a test
    ID_RANK_ended   the last attempt that a rank other than 0 has finished, with its exit code
"""

import itertools
import json
import os
import uuid
from pathlib import Path

from submitit.core.utils import JobPaths

FINAL_STATES = ("COMPLETED", "FAILED", "TIMEOUT", "CANCELLED")
CANCEL = "cancel"
TIMEOUT = "timeout"
PREEMPT = "preempt"


class JobFiles:
    """Reads and writes the files of one job. ``folder`` may contain submitit's placeholders, like ``%j``."""

    def __init__(self, folder: str, job_id: str) -> None:
        self.job_id = job_id
        self._prefix = f"{JobPaths(folder, job_id).folder}/{job_id}_"

    def read(self, name: str) -> str:
        """Return the text of one of the job's files, or "" if it does not exist."""
        try:
            return Path(self._prefix + name).read_text(encoding="utf-8")
        except FileNotFoundError:
            return ""

    def write(self, name: str, text: str) -> None:
        """Atomically replace one of the job's files."""
        temporary = Path(f"{self._prefix}{name}.{uuid.uuid4().hex}")
        temporary.write_text(text, encoding="utf-8")
        os.replace(temporary, self._prefix + name)

    def read_info(self) -> dict[str, str]:
        """Return the job's ``State``, its ``Run`` and any other recorded fields.

        An unfinished job counts as CANCELLED as soon as the caller has requested that.
        """
        info = {"State": "UNKNOWN", **json.loads(self.read("state.json") or "{}")}
        if info["State"] not in FINAL_STATES and self.read("request") == CANCEL:
            info["State"] = "CANCELLED"
        return info

    def set_state(self, state: str, **facts: str) -> None:
        """Record the job's new state and any ``facts``, keeping the fields that were recorded before."""
        self.write("state.json", json.dumps({**self.read_info(), **facts, "State": state}))

    def has_ended(self) -> bool:
        """Return whether the job is in a final state, and so will not run again."""
        return self.read_info()["State"] in FINAL_STATES


def list_calls(folder: str, job_id: str) -> list[JobFiles]:
    """Return the files of the call with an id, or of all calls of the array with that id.

    The list is empty for an unknown id.
    """
    call = JobFiles(folder, job_id)
    if call.read("state.json"):
        return [call]
    # The calls of an array have the ids ID_0, ID_1 and so on, up to the first one without a state file.
    tasks = (JobFiles(folder, f"{job_id}_{index}") for index in itertools.count())
    return list(itertools.takewhile(lambda task: task.read("state.json"), tasks))
