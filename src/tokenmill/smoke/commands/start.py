"""Watches one start of a script on simulated nodes, and decides when to end it.

The time limit should come when the script trains and has had a chance to save. So it comes a little after the
output shows progress, or right after a checkpoint. A script that shows no progress runs for ``max_seconds``.
"""

import os
import re
import time
from dataclasses import dataclass, field
from pathlib import Path

from tokenmill.base import system
from tokenmill.mapping.script import EXIT_CODE_KEY, STOPPED_EXIT_CODE_KEY
from tokenmill.mapping.script_output import locate_output
from tokenmill.smoke.commands.failures import CommandFailure, find_failure
from tokenmill.smoke.commands.nodes import POLL_SECONDS, SimulatedNodes, SimulatedTasks
from tokenmill.smoke.commands.progress import list_lines, shows_progress
from tokenmill.smoke.commands.written_files import FileSearch, FileTimes

HANG_SECONDS = 30.0
"""Time without output, changed files and use of the CPU after which a script counts as hung."""
SAVE_WAIT_SECONDS = 10.0
"""Time that a script trains before the time limit, unless it saves a checkpoint sooner."""
NOTICE_WAIT_SECONDS = 2.0
"""The same time for a script that asks for a signal, and so is expected to save on that signal."""
RESTART_WAIT_SECONDS = 2.0
"""The same time for a restart, which only has to show where it continues."""
_SEARCH_SECONDS = 1.0
_BUSY_SHARE = 0.05
"""Share of a core above which a process computes. Waiting for other ranks takes about a hundredth."""
_MAX_READ_BYTES = 1 << 20
_LOG_PREFIX = re.compile(r"^\d{4}-\d\d-\d\d [\d:,]+ [A-Z]+ ", re.MULTILINE)


@dataclass(kw_only=True)
class ScriptStart:
    """The observations of one start of a script."""

    seconds: float = 0.0
    """Time until the script ended or was signalled."""
    output: str = ""
    is_finished: bool = False
    failure: CommandFailure | None = None
    has_progress: bool = False
    is_hung: bool = False
    was_killed: bool = False
    has_requeued: bool = False
    exit_codes: set[int] = field(default_factory=set)
    """The return codes of the ranks' commands after a stop, which are negative after a signal."""
    checkpoints: list[str] = field(default_factory=list)
    """The files of checkpoints that the script wrote after its first steps."""


def run_start(
    nodes: SimulatedNodes, search: FileSearch, *, is_restart: bool, max_seconds: float, waits_fully: bool
) -> ScriptStart:
    """Start the script, and return what happened once all its processes have ended.

    A first start ends with a time limit, and a restart with SIGTERM. With ``waits_fully``, either lasts for
    ``max_seconds`` even if it shows progress.
    """
    with nodes.start_job() as job:
        watch = _StartWatch(job, search)
        wait_seconds = NOTICE_WAIT_SECONDS if nodes.folder.job.resources.signal else SAVE_WAIT_SECONDS
        if is_restart:
            wait_seconds = RESTART_WAIT_SECONDS
        while job.is_running and not job.has_failed and watch.seconds < max_seconds:
            time.sleep(POLL_SECONDS)
            is_active = watch.poll()
            # Only an active script is signalled early, so that one which hangs after some steps is noticed.
            if is_active and not waits_fully and watch.has_trained_for(wait_seconds):
                break
        start = ScriptStart(seconds=watch.seconds, is_hung=job.is_running and watch.is_hung)
        has_failed = job.has_failed
        if is_restart or has_failed or start.is_hung:
            job.terminate()
        else:
            job.reach_time_limit()
    watch.complete(start, has_failed=has_failed)
    return start


def estimate_slowdown(num_new_processes: int = 0) -> float:
    """Return how many busy processes share a core, at least 1. A login node can be very busy."""
    return max(1.0, (os.getloadavg()[0] + num_new_processes) / (os.cpu_count() or 1))


def read_log(path: str) -> str:
    """Return an attempt's log without the time and the level at the start of its entries."""
    file = Path(path)
    return _LOG_PREFIX.sub("", file.read_text(errors="replace")) if file.exists() else ""


class _StartWatch:
    """Follows the output, the files and the CPU time of a running script."""

    def __init__(self, job: SimulatedTasks, search: FileSearch) -> None:
        self._job = job
        self._folder = job.request.launch.folder
        self._search = search
        self._file = Path(locate_output(self._folder.run_url, self._folder.job.name))
        self._offset = self._measure_output()  # the file also has the output of earlier starts
        self._size = self._offset
        self._earlier_attempts = {record.attempt for record in self._folder.read_attempts()}
        self._files = search.read_times()
        self._files_before_steps: FileTimes = self._files
        self._cpu_seconds: dict[int, float] = {}
        self._started_at = time.monotonic()
        self._searched_at = self._started_at
        self._active_at = self._started_at
        self._progress_at: float | None = None
        self._has_saved = False

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started_at

    @property
    def is_hung(self) -> bool:
        return time.monotonic() - self._active_at >= HANG_SECONDS

    def has_trained_for(self, seconds: float) -> bool:
        """Return whether the script has shown progress, and has then saved or continued for ``seconds``."""
        if self._progress_at is None:
            return False
        return self._has_saved or time.monotonic() >= self._progress_at + seconds

    def poll(self) -> bool:
        """Update the observations, and return whether the script has shown any activity just now."""
        now = time.monotonic()
        size = self._measure_output()
        has_printed = size > self._size
        self._size = size
        if has_printed:
            self._active_at = now
        if has_printed and self._progress_at is None and shows_progress(self._read_output()):
            self._progress_at = now
            # A checkpoint of step 0 is no evidence, since a script that loads it seems to start over.
            self._files_before_steps = self._search.read_times()
        if now >= self._searched_at + _SEARCH_SECONDS:
            files = self._search.read_times()
            is_computing = self._is_computing(now - self._searched_at)
            if is_computing or files != self._files:
                self._active_at = now
            self._files = files
            self._searched_at = now
            self._has_saved = self._progress_at is not None and bool(self._list_checkpoints())
        return self._active_at == now

    def complete(self, start: ScriptStart, *, has_failed: bool) -> None:
        """Fill in the observations that are final once the job has ended."""
        records = [
            record for record in self._folder.read_attempts() if record.attempt not in self._earlier_attempts
        ]
        start.output = self._read_output()
        start.is_finished = bool(self._folder.done())
        start.has_progress = shows_progress(start.output)
        start.was_killed = self._job.was_killed
        start.has_requeued = self._job.has_asked_for_requeue
        start.checkpoints = self._list_checkpoints()
        for record in records:
            if STOPPED_EXIT_CODE_KEY in record.stored:
                start.exit_codes.add(record.stored[STOPPED_EXIT_CODE_KEY])
            if EXIT_CODE_KEY in record.stored:  # this rank has failed first
                log = read_log(self._folder.log_url(0, record.attempt, record.rank))
                output = log.partition("\n")[2].partition("the command ended with ")[0]
                summary = f"rank {record.rank} ended with exit code {record.stored[EXIT_CODE_KEY]}"
                start.failure = find_failure(summary, output)
        if has_failed and start.failure is None:  # a worker has failed, and not the script
            errors = [str(record.stored["error"]) for record in records if record.stored.get("error")]
            lines = list_lines("\n".join(errors[:1]) or self._job.read_worker_log())
            start.failure = CommandFailure(summary="the job failed", lines=lines)

    def _list_checkpoints(self) -> list[str]:
        return self._search.select_checkpoints(self._search.list_changed(self._files_before_steps))

    def _is_computing(self, seconds: float) -> bool:
        """Return whether one of the script's processes has computed in the last ``seconds``."""
        earlier = self._cpu_seconds
        self._cpu_seconds = {pid: system.read_cpu_seconds(pid) for pid in self._job.list_descendants()}
        used = [total - earlier.get(pid, 0.0) for pid, total in self._cpu_seconds.items()]
        return max(used, default=0.0) > _BUSY_SHARE * seconds / estimate_slowdown()

    def _measure_output(self) -> int:
        return self._file.stat().st_size if self._file.exists() else 0

    def _read_output(self) -> str:
        """Return this start's output, without the middle if it is very long."""
        size = self._measure_output()
        if size == self._offset:
            return ""
        with self._file.open("rb") as file:
            file.seek(self._offset)
            head = file.read(_MAX_READ_BYTES)
            file.seek(max(file.tell(), size - _MAX_READ_BYTES))
            return (head + file.read(_MAX_READ_BYTES)).decode(errors="replace")
