"""Keeps the jobs of a run out of the queue until its ``--dependency`` is fulfilled.

    SLURM jobs    the dependency job has the user's dependency, and only creates a file when it starts
    other runs    the driver polls them

SLURM thus judges the user's own text, once, and it never mixes with the dependencies among the run's jobs.
The dependency job is recorded as a controller, so ``status`` and ``cancel`` know it. A detached run has a
gate behind that job and behind the jobs of the awaited runs.
"""

import math
import shlex
import time
from dataclasses import replace

from tokenmill import storage
from tokenmill.backends.slurm import controller
from tokenmill.backends.slurm.commands.awaited_runs import poll_run, warn_of_unknown_jobs
from tokenmill.backends.slurm.commands.client import cancel_jobs, run_client
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.controller import DEPENDENCY_KIND, FULFILLED_MARK, Controller
from tokenmill.backends.slurm.policy.controllers import is_controller
from tokenmill.errors import SubmissionError
from tokenmill.executors.waiting.dependency import (
    RunDependency,
    describe_dropping,
    read_open_dependency,
    split_conditions,
    write_dependency,
)
from tokenmill.executors.waiting.submissions import controllers_of
from tokenmill.run_folder.reading import driver_of, folders_of

__all__: list[str] = []

_FAILED_STATES = {"CANCELLED", "FAILED", "TIMEOUT", "NODE_FAIL", "BOOT_FAIL", "DEADLINE", "OUT_OF_MEMORY"}


class DependencyWatch:
    """The SLURM executor's ``AwaitsDependency``."""

    def __init__(self, executor: controller.Submitter) -> None:
        self.is_waiting = False
        self._executor = executor
        self._next_poll_at = -math.inf
        self._seen_tokens: set[str] = set()
        """The dependency jobs that this driver has submitted, or has seen in the queue."""

    def allows_launch(self, run_url: str) -> bool:
        """As ``AwaitsDependency.allows_launch``."""
        dependency = read_open_dependency(run_url)
        if dependency is None:
            self.is_waiting = False
            return True
        if self.is_waiting and time.monotonic() < self._next_poll_at:  # each job of a tick asks
            return False
        was_waiting = self.is_waiting
        self.is_waiting = False  # in case of an error
        with on_cluster(self._executor.fitted_site.for_controller().cluster):
            self.is_waiting = not self._poll(run_url, dependency)
            if self.is_waiting and not was_waiting:
                self._protect_attached_run(run_url)
        self._next_poll_at = time.monotonic() + self._executor.poll_seconds / 2
        return not self.is_waiting

    def _poll(self, run_url: str, dependency: RunDependency) -> bool:
        """Record what has happened, and return whether all of the dependency is fulfilled."""
        if dependency.replaces_earlier:
            _cancel_waiting_controllers(run_url)
            dependency = replace(dependency, replaces_earlier=False)
            write_dependency(run_url, dependency)

        # The runs come first, so that no dependency job is submitted in vain.
        outcomes = [_is_fulfilled_by_run(run_url, kind, awaited) for kind, awaited in dependency.runs]

        if dependency.jobs and dependency.jobs_outcome == "open":
            polled = self._poll_jobs(run_url, dependency)
            if polled != dependency:
                write_dependency(run_url, polled)
            dependency = polled
        if dependency.jobs_outcome == "failed":
            reason = f"SLURM has cancelled the job that waited for {dependency.jobs}"
            if "afterok" in dependency.jobs:
                reason += ". To wait for a run, name its folder, since its surplus tasks end as cancelled"
            raise _never_error(run_url, reason)

        if not all(outcomes) or (dependency.jobs and dependency.jobs_outcome == "open"):
            return False
        write_dependency(run_url, replace(dependency, is_fulfilled=True))
        return True

    def _poll_jobs(self, run_url: str, dependency: RunDependency) -> RunDependency:
        """Return the dependency with the outcome of its dependency job, which is submitted if need be."""
        if dependency.token:
            job = Controller(run_url=run_url, kind=DEPENDENCY_KIND, token=dependency.token)
            try:
                state = _query_state(job)
            except SubmissionError:  # SLURM does not answer
                return dependency
            # A network file system may show the file late, and SLURM forgets the job after some minutes.
            if state == "COMPLETED" or storage.exists(storage.join(job.url, FULFILLED_MARK)):
                return replace(dependency, jobs_outcome="fulfilled")
            if state and state not in _FAILED_STATES:
                self._seen_tokens.add(job.token)
                return dependency
            if all(folder.is_cancelled() or folder.manifest() for folder in folders_of(run_url).values()):
                return dependency  # `tokenmill cancel` has just ended it, and the next tick sees that
            if is_controller() or job.token in self._seen_tokens:
                return replace(dependency, jobs_outcome="failed")
            # A gate records every failure. Since none has, the run was cancelled, and is now resumed.
        warn_of_unknown_jobs([job_id for _, job_id in split_conditions(dependency.jobs)])
        token = controller.start_dependency_job(run_url, dependency.jobs, self._executor)
        self._seen_tokens.add(token)
        return replace(dependency, token=token)

    def _protect_attached_run(self, run_url: str) -> None:
        """Queue a gate, so that the run starts even if the user's terminal is gone by then."""
        is_detaching = (driver_of(run_url) or {}).get("is_brief")
        if self._executor.fitted_site.nodes_can_submit and not (is_controller() or is_detaching):
            controller.leave_gate(run_url, self._executor)


def _is_fulfilled_by_run(run_url: str, kind: str, awaited_url: str) -> bool:
    """Return whether an awaited run has ended; raises ``SubmissionError`` if it ended in the wrong way."""
    state = poll_run(awaited_url).state
    if (kind, state) == ("afterok", "stopped"):
        raise _never_error(run_url, f"the run {awaited_url} has stopped before it was complete", awaited_url)
    if (kind, state) == ("afternotok", "complete"):
        raise _never_error(run_url, f"the run {awaited_url} is complete, and afternotok needs a failure")
    return state != "active"


def _never_error(run_url: str, reason: str, stopped_url: str = "") -> SubmissionError:
    fix = f"to start the run anyway: {describe_dropping(run_url)}"
    if stopped_url:
        fix = f"tokenmill resume {shlex.quote(stopped_url)} --detach, then resume this run; {fix}"
    return SubmissionError(
        "the run cannot start",
        where=run_url,
        got=f"its dependency can never be fulfilled: {reason}",
        fix=fix,
    )


def _query_state(job: Controller) -> str:
    """Return SLURM's state of a dependency job; empty if SLURM has forgotten the job."""
    command = ["squeue", "--all", "--noheader", "--states=all", f"--name={job.name}", "--format=%T"]
    return run_client(command).strip()


def _cancel_waiting_controllers(run_url: str) -> None:
    """Cancel the dependency jobs and gates of a run, which wait for what the user has taken back."""
    waiting = [job for job in controllers_of(run_url) if job.kind in (DEPENDENCY_KIND, "gate")]
    if not is_controller():
        cancel_jobs([Controller(run_url=run_url, kind=job.kind, token=job.token).name for job in waiting])
