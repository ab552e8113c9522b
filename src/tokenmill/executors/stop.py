"""Track the stop requests and the time limit of a task.

A worker process creates a ``Stop`` and installs it as its signal handler. The task checks it before each
shard, and the job's function checks it to save its progress in time.
"""

import math
import re
import signal
import subprocess
import threading
import time
from types import FrameType

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.base.quantities import parse_duration

TIME_MIN_JSON = "time_min.json"
"""File that marks a launch to which SLURM may grant less time than requested (``--time-min``)."""
_QUERY_SECONDS = 20.0
_installed: list["Stop"] = []
"""The ``Stop`` that handles this process's signals. The list has at most one item."""


def find_seconds_left(launch_url: str, *, may_query: bool = True) -> float:
    """Return the seconds until SLURM ends the job of this process, or infinity if unknown.

    SLURM 23.02 and newer put the end time into the environment. On older versions ``squeue`` is queried, but
    only for a launch whose time limit may be shortened, since thousands of queries would overload slurmctld.
    """
    end_time = variable("SLURM_JOB_END_TIME")
    # An end time in the past is outdated: the job was suspended or extended since its start.
    if end_time.isdigit() and int(end_time) > time.time():
        return int(end_time) - time.time()
    job_id = variable("SLURM_JOB_ID")
    if not (may_query and job_id and storage.exists(storage.join(launch_url, TIME_MIN_JSON))):
        return math.inf
    command = ["squeue", "--all", "--noheader", f"--jobs={job_id}", "--format=%A %L"]
    try:
        answer = subprocess.run(command, capture_output=True, text=True, timeout=_QUERY_SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired):  # as in a container; SLURM's warning signal still arrives
        return math.inf
    # The id of an array's last task selects the whole array, so pick this job's line. The time left has the
    # form [days-][hours:]minutes:seconds.
    match = re.search(rf"^{job_id} ((?:\d+-)?(?:\d+:)?\d+:\d+)$", answer.stdout, re.MULTILINE)
    if match is None:
        return math.inf
    return max(1, parse_duration(match[1], "squeue"))


def ignore_signal(signum: int, frame: FrameType | None) -> None:
    """Ignore a signal in this process only. Unlike ``SIG_IGN``, a handler does not survive ``exec``."""


def find_process_stop() -> "Stop":
    """Return the ``Stop`` that handles the signals of this process, or a new one if none does."""
    return _installed[0] if _installed else Stop()


class Stop:
    """Tracks whether a stop was requested or the time limit is near.

    Args:
        seconds: time limit of the submission in seconds, or 0 for no limit.
        margin: how many seconds before the time limit the scheduler sends its warning signal.
    """

    def __init__(self, seconds: float = 0.0, margin: float = 0.0) -> None:
        self._requested = threading.Event()
        self.margin_seconds = margin
        self.signals: set[int] = set()
        """The signals that have requested the stop."""
        self._deadline = time.monotonic() + seconds - margin if seconds else float("inf")

    def install_handlers(self) -> None:
        """Treat SIGTERM and SIGUSR1 as stop requests. Only the main thread may call this."""
        signal.signal(signal.SIGTERM, self.request)
        signal.signal(signal.SIGUSR1, self.request)
        _installed[:] = [self]

    def request(self, signum: int = 0, frame: FrameType | None = None) -> None:
        """Request a stop; usable as a signal handler."""
        self.signals.add(signum)
        self._requested.set()

    def is_terminated(self) -> bool:
        """Whether the request was a signal that may have ended the task's child processes."""
        return signal.SIGTERM in self.signals or signal.SIGINT in self.signals

    def requested(self) -> bool:
        """Whether a stop was requested."""
        return self._requested.is_set()

    def has_time_for(self, seconds: float) -> bool:
        """Return whether no stop was requested, and work of this duration would end before the deadline."""
        return not self.requested() and time.monotonic() + seconds < self._deadline

    def is_due(self) -> bool:
        """Return whether a stop was requested or the deadline has passed."""
        return not self.has_time_for(0.0)
