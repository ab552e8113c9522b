"""Keep a run's jobs out of the SLURM queue until the run's ``--dependency`` is fulfilled.

The SLURM executor checks a ``DependencyWatch`` before it launches jobs. A dependency can name two things:

- Other runs, which the driver polls.
- SLURM jobs. For these, tokenmill submits a *dependency job* that carries the user's dependency string,
  and only creates a marker file when it starts.

SLURM thus evaluates the user's string once, separately from the dependencies among the run's own jobs. The
dependency job is recorded as a controller, so ``tokenmill status`` and ``tokenmill cancel`` know about it. A
detached run is started by a gate (a short controller job) that waits for the dependency job and for the jobs
of the awaited runs.
"""

import math
import shlex
import time
from dataclasses import replace

from tokenmill import storage
from tokenmill.backends.slurm import controller
from tokenmill.backends.slurm.commands.awaited_runs import poll_run
from tokenmill.backends.slurm.commands.client import cancel_jobs, run_client
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.commands.forgotten_jobs import settle_forgotten_jobs
from tokenmill.backends.slurm.controller import DEPENDENCY_KIND, FULFILLED_MARK, Controller
from tokenmill.errors import SubmissionError
from tokenmill.executors.waiting.dependency import (
    RunDependency,
    describe_dropping,
    has_awaited_jobs,
    parse_dependency,
    read_open_dependency,
    write_dependency,
)
from tokenmill.executors.waiting.job_names import is_controller
from tokenmill.executors.waiting.submissions import controllers_of
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.reading import driver_of, folders_of

_FAILED_STATES = {"CANCELLED", "FAILED", "TIMEOUT", "NODE_FAIL", "BOOT_FAIL", "DEADLINE", "OUT_OF_MEMORY"}


class DependencyWatch:
    """Tracks whether a run's ``--dependency`` is fulfilled. It implements ``AwaitsDependency``."""

    def __init__(self, executor: controller.Submitter) -> None:
        self.is_waiting = False
        self._executor = executor
        self._next_poll_at = -math.inf
        self._seen_tokens: set[str] = set()
        """Tokens of the dependency jobs that this driver has submitted or seen in the queue."""

    def allows_launch(self, run_url: str) -> bool:
        """Return whether the run's dependency is fulfilled, so that jobs may be launched.

        Raises:
            SubmissionError: the dependency can never be fulfilled.
        """
        dependency = read_open_dependency(run_url)
        if dependency is None:
            self.is_waiting = False
            return True
        if self.is_waiting and time.monotonic() < self._next_poll_at:  # this is called once per job and poll
            return False
        was_waiting = self.is_waiting
        self.is_waiting = False  # stays False if the poll raises
        with on_cluster(self._executor.fitted_site.for_controller().cluster):
            self.is_waiting = not self._poll(run_url, dependency)
            if self.is_waiting and not was_waiting:
                self._protect_attached_run(run_url)
        self._next_poll_at = time.monotonic() + self._executor.poll_seconds / 2
        return not self.is_waiting

    def _poll(self, run_url: str, dependency: RunDependency) -> bool:
        """Poll the awaited runs and jobs, save the outcome, and return whether all are fulfilled."""
        if dependency.replaces_earlier:
            _cancel_waiting_controllers(run_url)
            dependency = replace(dependency, replaces_earlier=False)
            write_dependency(run_url, dependency)

        # Check the runs first: if one has failed, this raises before a dependency job is submitted.
        runs_fulfilled = [
            _is_fulfilled_by_run(run_url, kind, awaited_url) for kind, awaited_url in dependency.runs
        ]

        if dependency.jobs and dependency.jobs_outcome == "open":
            updated = self._poll_jobs(run_url, dependency)
            if updated != dependency:
                write_dependency(run_url, updated)
            dependency = updated
        if dependency.jobs_outcome == "failed":
            reason = f"SLURM has cancelled the job that waited for {dependency.jobs}"
            if "afterok" in dependency.jobs:
                reason += (
                    ". To wait for a tokenmill run, pass its folder instead of a job id, "
                    "since array tasks that the run does not need end as cancelled"
                )
            raise _unfulfillable_error(run_url, reason)

        awaits_jobs = bool(dependency.jobs) and dependency.jobs_outcome == "open"
        if awaits_jobs or not all(runs_fulfilled):
            return False
        write_dependency(run_url, replace(dependency, is_fulfilled=True))
        return True

    def _poll_jobs(self, run_url: str, dependency: RunDependency) -> RunDependency:
        """Return ``dependency`` updated with the state of its dependency job.

        The job is submitted first if the run has none yet.
        """
        if dependency.token:
            job = Controller(run_url=run_url, kind=DEPENDENCY_KIND, token=dependency.token)
            try:
                state = _query_state(job)
            except SubmissionError:  # SLURM does not answer
                return dependency
            # Check both signs: a network file system may show the marker file late, and SLURM forgets a
            # finished job after some minutes.
            if state == "COMPLETED" or storage.exists(storage.join(job.url, FULFILLED_MARK)):
                return replace(dependency, jobs_outcome="fulfilled")
            if state and state not in _FAILED_STATES:
                self._seen_tokens.add(job.token)
                return dependency
            if all(folder.is_cancelled() or folder.manifest() for folder in folders_of(run_url).values()):
                return dependency  # `tokenmill cancel` has just ended the job, which the next poll notices
            if is_controller() or job.token in self._seen_tokens:
                return replace(dependency, jobs_outcome="failed")
            # A gate would have recorded a failure. Since none did, the run was cancelled and is now being
            # resumed, so submit a new dependency job.
        return self._start_waiting(run_url, dependency)

    def _start_waiting(self, run_url: str, dependency: RunDependency) -> RunDependency:
        """Submit the dependency job, unless the awaited jobs have long ended, and return the new record."""
        open_jobs = settle_forgotten_jobs(dependency.jobs, where=run_url, fix=_describe_skipping(run_url))
        if not open_jobs:
            return replace(dependency, jobs_outcome="fulfilled")
        token = controller.start_dependency_job(run_url, open_jobs, self._executor)
        self._seen_tokens.add(token)
        return replace(dependency, token=token)

    def _protect_attached_run(self, run_url: str) -> None:
        """Queue a gate job, so that the run starts even if the user's terminal has closed by then."""
        is_detaching = (driver_of(run_url) or {}).get("is_brief")
        if self._executor.fitted_site.nodes_can_submit and not (is_controller() or is_detaching):
            controller.leave_gate(run_url, self._executor)


def refuse_failed_dependency(dependency: str, run_url: str) -> None:
    """Raise ``SubmissionError`` if a run or a forgotten job of ``--dependency`` can never fulfil it."""
    parsed = parse_dependency(dependency)
    for kind, awaited_url in parsed.runs:
        _is_fulfilled_by_run(run_url, kind, awaited_url)
    if not has_awaited_jobs(run_url, parsed.jobs):
        settle_forgotten_jobs(parsed.jobs, where=run_url, fix=_describe_skipping(run_url))


def _describe_skipping(run_url: str) -> str:
    """Return the way to start a run, which need not exist yet, without its dependency."""
    return describe_dropping(run_url) if is_run(run_url) else "omit --dependency"


def _is_fulfilled_by_run(run_url: str, kind: str, awaited_url: str) -> bool:
    """Return whether an awaited run has ended in the way that ``kind`` requires.

    Raises:
        SubmissionError: the run ended in a way that can never fulfil the dependency.
    """
    state = poll_run(awaited_url).state
    if (kind, state) == ("afterok", "stopped"):
        raise _unfulfillable_error(
            run_url, f"the run {awaited_url} has stopped before it was complete", awaited_url
        )
    if (kind, state) == ("afternotok", "complete"):
        raise _unfulfillable_error(
            run_url, f"the run {awaited_url} is complete, and afternotok needs a failure"
        )
    return state != "active"


def _unfulfillable_error(run_url: str, reason: str, stopped_url: str = "") -> SubmissionError:
    """Build the error for a dependency that can never be fulfilled."""
    fix = f"to start the run anyway: {_describe_skipping(run_url)}"
    if stopped_url:
        next_step = "resume this run" if is_run(run_url) else "repeat this command"
        fix = f"tokenmill resume {shlex.quote(stopped_url)} --detach, then {next_step}; {fix}"
    return SubmissionError(
        "the run cannot start",
        where=run_url,
        got=f"its dependency can never be fulfilled: {reason}",
        fix=fix,
    )


def _query_state(job: Controller) -> str:
    """Return SLURM's state of a dependency job, or an empty string if SLURM has forgotten the job."""
    command = ["squeue", "--all", "--noheader", "--states=all", f"--name={job.name}", "--format=%T"]
    return run_client(command).strip()


def _cancel_waiting_controllers(run_url: str) -> None:
    """Cancel a run's dependency jobs and gates after the user has replaced its dependency.

    Nothing is cancelled if this process is itself a controller.
    """
    waiting = [job for job in controllers_of(run_url) if job.kind in (DEPENDENCY_KIND, "gate")]
    if not is_controller():
        cancel_jobs([Controller(run_url=run_url, kind=job.kind, token=job.token).name for job in waiting])
