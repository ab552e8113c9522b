"""Cancelling a run, a job or a shard from outside the driver.

``cancelled.json`` keeps a job from running; restarting the run removes it. Tasks and drivers of any user and
on any host end when they find it. To save time, SLURM is asked to cancel the jobs, which it does for their
owner, and a driver on this machine gets SIGTERM.
"""

import contextlib
import os
import shlex
import signal
import time
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.backends.queues import on_route, queue_access
from tokenmill.config.yaml_values import unknown
from tokenmill.errors import JobError, StorageError, SubmissionError
from tokenmill.executors.activity import activity_of
from tokenmill.executors.capabilities import ReachesQueue
from tokenmill.executors.launch import Executor, is_queued, launches_of
from tokenmill.executors.waiting.submissions import (
    QueueAnswer,
    QueuedJob,
    abandon,
    controllers_of,
    is_open,
    submissions_of,
)
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.leases import HEARTBEATS_PER_LEASE, is_running
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import (
    driver_of,
    find_shard,
    folders_of,
    is_on_this_machine,
    is_whole_map,
    list_job_folders,
)

__all__ = ["cancel", "cancel_shard"]

_WAIT_SECONDS = 30.0
"""Time for tasks and the driver to end."""
_POLL_SECONDS = 0.1
_QUEUE_POLL_SECONDS = 1.0
_MAX_SHOWN = 5


def cancel_shard(run_url: str, target: str) -> str:
    """Quarantine the shard ``JOB/SHARD`` and interrupt its attempt; returns a message.

    Raises:
        InputError: the folder is not a run.
        ConfigError: no such job or shard.
    """
    job, shard = find_shard(run_url, target)
    folder = folders_of(run_url, job)[job]
    if shard is None or shard in folder.done():
        return f"{target}: it is done already"
    folder.quarantine(shard, "cancelled by hand")
    seconds = folder.job.resources.lease_seconds / HEARTBEATS_PER_LEASE
    return (
        f"{target}: set aside; a task that works on it stops within {seconds:.0f} s. Resuming tries it again"
    )


def cancel(run_url: str, executor: Executor | None = None, job: str | None = None) -> list[str]:
    """Cancel a run or one job, and wait for its end; returns the names of the jobs that were not complete.

    Args:
        run_url: folder of the run.
        executor: the one that started the tasks; SLURM's jobs are found without it.
        job: only this job; the driver continues with jobs that do not need it.

    Raises:
        ConfigError: no such job.
        JobError: tasks or the driver have not ended in time.
        StorageError: the cancellation could not be recorded.
        SubmissionError: the scheduler does not answer.
    """
    run_url = storage.absolute(run_url)
    is_whole_run = job is None
    if job and is_whole_map(run_url, job):
        job = None
    folders = folders_of(run_url, job or "")
    if job == "":  # unlike None, this does not mean all jobs
        raise unknown("job", job, folders, run_url)
    ended = {name: folder for name, folder in folders.items() if folder.manifest() is None}
    replaced = _find_replaced(run_url, job)
    stopped = [*ended.values(), *replaced]
    cancellation = _Cancellation(run_url, stopped, queue_access(executor), is_whole_run=is_whole_run)
    try:
        for folder in stopped:
            storage.write_atomic(folder.at("cancelled.json"), storage.dump_json({"cancelled": time.time()}))
    except StorageError:  # an owner whose quota is full must still be able to free the nodes
        cancellation.stop()
        raise
    if executor is not None:
        _cancel_launches(run_url, executor, stopped)
    cancellation.stop()
    cancellation.wait()
    for folder in replaced:  # no driver closes these, so every later cancellation would need their scheduler
        abandon(folder, folder.launch_order()[-1])
    return list(ended)


def end_tasks(run_url: str, executor: Executor | None = None) -> None:
    """End all tasks of a run that is to be deleted, also those of complete jobs; raises as ``cancel``."""
    folders = list_job_folders(run_url)
    if executor is not None:
        _cancel_launches(run_url, executor, folders)
    cancellation = _Cancellation(run_url, folders, queue_access(executor), is_whole_run=True)
    cancellation.stop()
    cancellation.wait()


def _find_replaced(run_url: str, job: str | None) -> list[JobFolder]:
    """Return the incomplete jobs that were submitted with values which a later command has changed."""
    current = {folder.url for folder in folders_of(run_url).values()}
    folders = [each for each in list_job_folders(run_url, job or "") if each.url not in current]
    return [
        folder
        for folder in folders
        if folder.manifest() is None and any(is_queued(folder, token) for token in folder.launch_order())
    ]


def _no_answer(run_url: str) -> SubmissionError:
    return SubmissionError(
        "the scheduler does not answer",
        where=run_url,
        got="the cancellation is recorded, and tasks that run will stop; others may still be queued",
        fix=f"tokenmill cancel {shlex.quote(run_url)} again, on a login host of the cluster",
    )


def _cancel_launches(run_url: str, executor: Executor, folders: Sequence[JobFolder]) -> None:
    """Cancel the launches that only their executor can find; those with a recorded submission follow."""
    recorded = {submission.token for submission in submissions_of(folders)}
    launches = [
        launch
        for folder in folders
        for launch in launches_of(folder)
        if launch.token not in recorded and _can_find(executor, folder, launch.token)
    ]
    live = executor.live(launches)
    if live is None:
        raise _no_answer(run_url)
    executor.cancel([launch for launch in launches if launch.token in live])


def _can_find(executor: Executor, folder: JobFolder, launch: str) -> bool:
    """An executor that has recorded only its name has not said whether it queues."""
    is_own = folder.intent(launch).get("executor") == executor.name
    return is_own or is_queued(folder, launch) == executor.queues


class _Cancellation:
    """Ends the SLURM jobs of some of a run's jobs; for the whole run also its controllers and its driver."""

    def __init__(
        self, run_url: str, folders: Sequence[JobFolder], access: ReachesQueue, *, is_whole_run: bool
    ) -> None:
        self._access = access
        self._run_url = run_url
        self._folders = folders
        self._is_whole_run = is_whole_run
        self._asked: set[str] = set()
        """Names of the jobs for which scancel was called."""
        self._refusal = ""

    def stop(self) -> None:
        """Cancel the jobs, and only then signal the driver, which may be out of reach."""
        self._cancel_jobs(self._queue())
        driver = driver_of(self._run_url) if self._is_whole_run else None
        if driver and is_on_this_machine(driver) and is_running(driver["pid"], driver["started"]):
            with contextlib.suppress(ProcessLookupError, PermissionError):  # a colleague's ends by itself
                os.kill(driver["pid"], signal.SIGTERM)

    def wait(self) -> None:
        """Wait until nothing is left; raises as ``cancel`` does."""
        deadline = time.monotonic() + _WAIT_SECONDS
        while True:
            driver = driver_of(self._run_url) if self._is_whole_run else None
            queue = self._queue()
            has_news = self._cancel_jobs(queue)  # a driver may have submitted more before it ended
            # a colleague's controller that waits is harmless: it submits nothing for a cancelled job
            jobs = _jobs_left(queue, with_waiting_controllers=False)
            left = self._unseen(queue)
            if driver:
                left.append(f"the driver, process {driver['pid']} on {driver['host']}")
            if not jobs and not left:
                return
            may_end = bool(left) or has_news or any(job.is_running for job in jobs)
            if not may_end or time.monotonic() > deadline:
                raise self._error(jobs, left)
            time.sleep(_QUEUE_POLL_SECONDS if queue.submissions else _POLL_SECONDS)

    def _queue(self) -> QueueAnswer:
        controllers = controllers_of(self._run_url) if self._is_whole_run else []
        return self._access.view_queue(
            lambda: [*controllers, *submissions_of(self._folders)], timeout_seconds=None
        )

    def _cancel_jobs(self, queue: QueueAnswer) -> bool:
        """Call scancel for the jobs that are new; returns whether there were any."""
        # those that wait come first, or the end of a segment would start the next
        jobs = sorted(_jobs_left(queue, with_waiting_controllers=True), key=lambda job: job.is_running)
        owners = {job.name: job.owner for job in jobs if job.name not in self._asked}
        for name, owner in owners.items():
            self._asked.add(name)
            try:
                with on_route(queue.submissions[name.split("-")[-2]].route):
                    self._access.cancel_queued(name, owner)
            except SubmissionError as error:  # only the owner and SLURM's operators may
                self._refusal = f"{error.what}: {error.got}"
        return bool(owners)

    def _unseen(self, queue: QueueAnswer) -> list[str]:
        """Launches that send heartbeats from a queue that cannot be seen; silent ones are given up."""
        left = []
        for folder in self._folders:
            submission = queue.submissions.get(next(reversed(folder.launch_order()), ""))
            if submission is None or not is_open(folder, submission.token):
                continue
            if queue.listed is None:
                raise _no_answer(self._run_url)
            if submission.token in queue.listed or queue.is_visible(submission):
                continue
            if activity_of(folder, submission.token, None).kind == "running":
                left.append(f"{submission}, which sends heartbeats")
            else:
                abandon(folder, submission.token)
                warn_once(
                    f"{submission} does not run, but its queue cannot be seen from here: "
                    f"before a resume, {submission.owner} should check with squeue that it has left it"
                )
        return left

    def _error(self, jobs: Sequence[QueuedJob], others: Sequence[str]) -> JobError:
        lines = [f"SLURM job {job.job_id} of {job.owner}, {job.state.lower()}" for job in jobs[:_MAX_SHOWN]]
        lines += [f"{len(jobs) - _MAX_SHOWN} more SLURM jobs"] if len(jobs) > _MAX_SHOWN else []
        run = shlex.quote(self._run_url)
        fix = f"tasks that run stop by themselves, and queued ones as they start; see tokenmill status {run}"
        if owners := sorted({job.owner for job in jobs}):
            fix += f". {' or '.join(owners)} can end them at once with tokenmill cancel {run}"
        elif self._is_whole_run and (driver := driver_of(self._run_url)) and is_on_this_machine(driver):
            fix += ". A training may still be saving its checkpoint, which a second cancel would lose"
        return JobError(
            "the cancellation is recorded, but not everything has ended",
            where=self._run_url,
            got="; ".join(filter(None, [*lines, *others, self._refusal if jobs else ""])),
            fix=fix,
        )


def _jobs_left(queue: QueueAnswer, *, with_waiting_controllers: bool) -> list[QueuedJob]:
    """Jobs of the queue's submissions that SLURM is not ending already."""
    return [
        job
        for token, submission in queue.submissions.items()
        for job in (queue.listed or {}).get(token, ())
        if not job.is_ending and (job.is_running or with_waiting_controllers or not submission.is_controller)
    ]
