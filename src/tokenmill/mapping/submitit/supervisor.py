"""Does for one call what SLURM does for a submitit job: time limit, signals, requeueing and state.

``run_job`` is the mapped function of single-task calls, and the script of each rank of a call with several
ranks (a gang). It starts each attempt with ``call.start_call``, sends it the *notice* (the signal to
checkpoint) when that is due, and records the outcome in ``job_files``.

In a gang, rank 0 decides the outcome. It publishes the results only at the end of an attempt that is not
requeued, so the errors that a lost node causes on the other ranks do not become the job's result.
"""

import contextlib
import functools
import itertools
import json
import os
import signal
import sys
import time

from tokenmill.base.environment import variable
from tokenmill.mapping.signals import describe_exit, handling_signals
from tokenmill.mapping.submitit import call
from tokenmill.mapping.submitit.call import NOTICE, AttemptPaths, CallSettings
from tokenmill.mapping.submitit.job_files import FINAL_STATES, TIMEOUT, JobFiles, list_calls

_MIN_POLL_SECONDS = 0.01
_MAX_POLL_SECONDS = 1.0
# A notice counts as a timeout from this long before it is due, as in submitit. SLURM's clock also counts the
# setup, and its notice may come early.
_EARLY_SECONDS = 600.0
# But this share of the time must have passed, or with a short limit every notice would count as a timeout.
_MIN_TIMEOUT_SHARE = 0.7
_STEP_VARIABLES = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID")
"""The SLURM variables that, with the attempt's number, give an attempt the same name on all ranks."""


def run_job(settings: CallSettings, job_id: str) -> None:
    """Run attempts of a job until it ends or the worker is stopped.

    After a stop, tokenmill's runner starts the job again.
    """
    files = JobFiles(settings.folder, job_id)
    _check_awaited(settings, files)
    stop_signals: list[int] = []
    with handling_signals([NOTICE, signal.SIGTERM], lambda number, _: stop_signals.append(number)):
        for attempt_number in itertools.count():
            if stop_signals or files.has_ended():
                break
            _Attempt(settings, job_id, attempt_number, stop_signals).run()
    print(f"job {job_id}: {files.read_info()['State']}")


def _check_awaited(settings: CallSettings, files: JobFiles) -> None:
    """Cancel a job whose dependency on other calls has failed, as ``--kill-on-invalid-dep`` would."""
    if not settings.awaited or files.read_info()["State"] != "PENDING":  # a restart is not checked again
        return
    reasons = (_explain_failed_dependency(*condition) for condition in settings.awaited)
    reason = next(filter(None, reasons), "")
    if not reason:
        return
    # Every rank of a gang reaches the same result, so none starts the call or needs to wait for rank 0.
    paths = AttemptPaths(settings.folder, files.job_id)
    log = paths.stdout if settings.stderr_to_stdout else paths.stderr
    log.write_text(f"the job is cancelled, since its dependency can never be fulfilled: {reason}\n")
    files.set_state("CANCELLED", Reason="DependencyNeverSatisfied")


@functools.cache
def _explain_failed_dependency(kind: str, folder: str, job_id: str) -> str:
    """Return why a finished call or array does not satisfy a dependency, or "" if it does."""
    calls = list_calls(folder, job_id)
    if not calls:
        return f"the files of job {job_id} are no longer in {folder}"
    failed_call = next((call for call in calls if call.read_info()["State"] != "COMPLETED"), None)
    if kind == "afterok" and failed_call:
        return f"job {failed_call.job_id} has not completed; its state is {failed_call.read_info()['State']}"
    if kind == "afternotok" and not failed_call:
        return f"job {job_id} has completed, and afternotok needs a failure"
    return ""


class _Attempt:
    """Supervises one rank's process for one attempt at a call.

    ``stops`` is a shared list to which the signal handlers append the stop signals that arrive.
    """

    def __init__(self, settings: CallSettings, job_id: str, count: int, stops: list[int]) -> None:
        self._settings = settings
        self._stops = stops
        self._files = JobFiles(settings.folder, job_id)
        self._name = ".".join([*map(variable, _STEP_VARIABLES), str(count)])
        self._rank = int(variable("RANK")) if settings.is_gang else 0
        world_size = int(variable("WORLD_SIZE")) if settings.is_gang else 1
        self._rank_paths = [AttemptPaths(settings.folder, job_id, rank) for rank in range(world_size)]
        self._old_request = self._files.read("request")  # a request from before this attempt is ignored
        self._started = time.monotonic()
        self._due_seconds = settings.limit_seconds - settings.notice_seconds
        self._has_notice = False
        self._is_timeout = False  # whether the notice was sent because of the time limit
        self._pid = 0
        self._exit_code: int | None = None  # None until the call's process has exited

    def run(self) -> None:
        """Start the call, wait for the attempt to end, and on rank 0 record the job's next state."""
        self._rank_paths[self._rank].result_pickle.unlink(missing_ok=True)
        if self._rank == 0:
            job_info = {"NodeList": variable("SLURM_JOB_NODELIST"), "SlurmJobID": variable("SLURM_JOB_ID")}
            if self._settings.is_gang:
                job_info["JobIDRaw"] = job_info["SlurmJobID"]
            self._files.set_state("RUNNING", **job_info)
        self._pid = call.start_call(self._settings, self._rank_paths[self._rank], self._has_timed_out)
        try:
            state = self._wait_for_end()
        finally:
            self._signal_group(signal.SIGKILL)
            if self._exit_code is None:
                os.kill(self._pid, signal.SIGKILL)  # the fork may not have created its process group yet
                os.waitpid(self._pid, 0)
        if self._rank == 0:
            if state not in ("REQUEUED", "CANCELLED"):
                for paths in self._rank_paths:
                    paths.publish()
            self._files.set_state(state, EndedAttempt=self._name)

    def _wait_for_end(self) -> str:
        """Wait for the end of the attempt, and return the job's next state."""
        while True:
            self._poll()
            info = self._files.read_info()
            if info["State"] == "CANCELLED":
                self._terminate()
            if info["State"] in FINAL_STATES:
                return info["State"]
            self._send_notice_if_due()
            if self._rank == 0:
                if state := self._decide_state():
                    return state
            # The other ranks wait until rank 0 has ended this attempt. Final states were handled above.
            elif info.get("EndedAttempt") == self._name:
                return "REQUEUED"

    def _poll(self) -> None:
        """Sleep for a tenth of the attempt's age, at most a second, and check if the call has exited."""
        time.sleep(min(_MAX_POLL_SECONDS, _MIN_POLL_SECONDS + self._age_seconds / 10))
        if self._exit_code is not None:
            return
        pid, status = os.waitpid(self._pid, os.WNOHANG)
        if not pid:
            return
        self._exit_code = os.waitstatus_to_exitcode(status)
        if self._exit_code < 0:
            paths = self._rank_paths[self._rank]
            with (paths.stdout if self._settings.stderr_to_stdout else paths.stderr).open("a") as log:
                print(f"the call ended with {describe_exit(self._exit_code)}", file=log)
        # Report the exit to rank 0.
        if self._rank:
            self._files.write(f"{self._rank}_ended", f"{self._name} {self._exit_code}")

    def _send_notice_if_due(self) -> None:
        """Send the call its checkpoint signal once, if that is due.

        It is due when the worker is stopped, the time limit is near, or the caller has requested it.
        """
        if self._has_notice:
            return
        if self._stops or self._age_seconds >= self._due_seconds or self._read_new_request():
            self._has_notice = True
            self._is_timeout = self._has_timed_out()
            if self._exit_code is None:
                os.kill(self._pid, NOTICE)

    def _decide_state(self) -> str:
        """Return the job's next state, or "" while the attempt is still running. Only rank 0 calls this."""
        if self._exit_code == call.REQUEUE_CODE:
            return "REQUEUED"
        if self._exit_code == call.NO_REQUEUE_CODE:
            return "FAILED"
        if self._exit_code is not None:
            if self._has_notice and not self._is_timeout:  # it was interrupted, so its result may be partial
                return "REQUEUED"
            # Each other rank writes "ATTEMPT_NAME EXIT_CODE" when its process has exited.
            other_ranks = range(1, len(self._rank_paths))
            exit_reports = [self._files.read(f"{rank}_ended").partition(" ") for rank in other_ranks]
            if all(attempt_name == self._name for attempt_name, _, _ in exit_reports):
                has_failed = self._exit_code or any(int(code) for _, _, code in exit_reports)
                return "FAILED" if has_failed else "COMPLETED"
        return "TIMEOUT" if self._age_seconds >= self._settings.limit_seconds else ""

    def _has_timed_out(self) -> bool:
        """Return whether a checkpoint signal at this moment counts as a timeout, not as a preemption."""
        if request := self._read_new_request():
            return request.startswith(TIMEOUT)
        timeout_from_seconds = max(self._due_seconds - _EARLY_SECONDS, self._due_seconds * _MIN_TIMEOUT_SHARE)
        return self._age_seconds >= timeout_from_seconds

    def _read_new_request(self) -> str:
        """Return the caller's request if it was made during this attempt, and otherwise ""."""
        request = self._files.read("request")
        return "" if request == self._old_request else request

    def _terminate(self) -> None:
        """Send SIGTERM to the call's process group, and wait a limited time for the call to exit."""
        self._signal_group(signal.SIGTERM)
        deadline = self._age_seconds + call.KILL_WAIT_SECONDS
        while self._exit_code is None and self._age_seconds < deadline:
            self._poll()

    def _signal_group(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._pid, number)

    @property
    def _age_seconds(self) -> float:
        return time.monotonic() - self._started


if __name__ == "__main__":  # a rank of a gang. The third argument is unused: it names the modules to freeze.
    run_job(CallSettings(*json.loads(sys.argv[1])), sys.argv[2])
