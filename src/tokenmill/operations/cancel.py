"""Cancel a run, a job or a shard from outside the driver, for ``tokenmill cancel``.

The file ``cancelled.json`` in a job's folder keeps the job from running, until restarting the run removes it.
Tasks and drivers of any user and on any host end when they find it. To stop them sooner, SLURM is asked to
cancel their jobs, which only works for the jobs' owner, and a driver on this machine gets SIGTERM.
"""

import contextlib
import logging
import os
import shlex
import signal
import time
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.backends.queues import cancel_waiting_launchers, on_route, queue_access
from tokenmill.config.values import unknown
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
    list_outcome_jobs,
    submissions_of,
)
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
from tokenmill.run_folder.subscriptions import end_subscriptions

_WAIT_SECONDS = 30.0
"""Time to wait for tasks and the driver to end."""
_POLL_SECONDS = 0.1
_QUEUE_POLL_SECONDS = 1.0
_MAX_SHOWN = 5
_log = logging.getLogger(__name__)


def cancel_shard(run_url: str, target: str) -> str:
    """Quarantine the shard ``JOB/SHARD``, which interrupts its attempt, and return a message for the user.

    Raises:
        InputError: the folder is not a run.
        ConfigError: there is no such job or shard.
    """
    job, shard = find_shard(run_url, target)
    folder = folders_of(run_url, job)[job]
    if shard is None or shard in folder.done():
        return f"{target}: the shard is already done"
    folder.quarantine(shard, "cancelled by hand")
    seconds = folder.job.resources.lease_seconds / HEARTBEATS_PER_LEASE
    return (
        f"{target}: the shard is quarantined; any task working on it stops within {seconds:.0f} s. "
        "Resuming the run retries the shard"
    )


def cancel(run_url: str, executor: Executor | None = None, job: str | None = None) -> list[str]:
    """Cancel a run or one of its jobs, and wait until it has ended.

    Args:
        run_url: the run's folder.
        executor: the executor that started the tasks. SLURM jobs are found without it.
        job: cancel only this job. The driver continues with the jobs that do not depend on it.

    Returns:
        The names of the jobs that were incomplete, or that still held the checkpoints of a training.

    Raises:
        ConfigError: there is no such job.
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
    incomplete = {name: folder for name, folder in folders.items() if folder.manifest() is None}
    replaced_folders = _find_replaced(run_url, job)
    cancelled_folders = [*incomplete.values(), *replaced_folders]
    cancellation = _Cancellation(
        run_url, cancelled_folders, queue_access(executor), is_whole_run=is_whole_run
    )
    try:
        for folder in cancelled_folders:
            storage.write_atomic(folder.at("cancelled.json"), storage.dump_json({"cancelled": time.time()}))
    except StorageError:  # an owner whose quota is full must still be able to free the nodes
        cancellation.stop()
        raise
    # A complete job may hold checkpoints too, if the training that it followed had only stopped.
    released = end_subscriptions(folders.values())
    if executor is not None:
        _cancel_launches(run_url, executor, cancelled_folders)
    cancellation.stop()
    if is_whole_run:
        _cancel_launchers(run_url)
    cancellation.wait()
    if is_whole_run:
        _cancel_launchers(run_url)  # the driver may have requeued its job before it found the cancellation
    # No driver closes the launches of replaced jobs. Left open, every later cancellation would have to ask
    # their scheduler.
    for folder in replaced_folders:
        abandon(folder, folder.launch_order()[-1])
    return list(dict.fromkeys([*incomplete, *released]))


def end_tasks(run_url: str, executor: Executor | None = None) -> None:
    """End all tasks of a run that is about to be deleted, including those of complete jobs.

    Raises JobError or SubmissionError, as ``cancel`` does.
    """
    folders = list_job_folders(run_url)
    if executor is not None:
        _cancel_launches(run_url, executor, folders)
    cancellation = _Cancellation(run_url, folders, queue_access(executor), is_whole_run=True)
    cancellation.stop()
    cancellation.wait()
    _cancel_launchers(run_url)


def _cancel_launchers(run_url: str) -> None:
    """Cancel the users' own batch jobs that wait in the queue to continue a run.

    A running batch job is left alone, since its script may have other work. If it reaches the run's command
    after a requeue, that command keeps the cancellation.
    """
    try:
        jobs = cancel_waiting_launchers(run_url)
    except SubmissionError as error:
        raise JobError(
            "the run is cancelled, but its batch job may still be in the queue, and will fail if it starts",
            where=run_url,
            got=f"{error.what}: {error.got}",
            fix=f"its owner can remove it with tokenmill cancel {shlex.quote(run_url)}",
        ) from error
    for job in jobs:
        _log.warning(
            "the batch job %s (%s) was waiting to continue the run, and is cancelled", job.job_id, job.name
        )


def _find_replaced(run_url: str, job: str | None) -> list[JobFolder]:
    """Return the incomplete job folders that were submitted, but are no longer part of the run.

    This happens when a later command changes a job's options, so that the job gets another folder.
    """
    current = {folder.url for folder in folders_of(run_url).values()}
    folders = [folder for folder in list_job_folders(run_url, job or "") if folder.url not in current]
    return [
        folder
        for folder in folders
        if folder.manifest() is None and any(is_queued(folder, token) for token in folder.launch_order())
    ]


def _no_answer(run_url: str) -> SubmissionError:
    return SubmissionError(
        "the scheduler is not responding",
        where=run_url,
        got="the cancellation is recorded, and running tasks will stop; other tasks may still be queued",
        fix=f"run tokenmill cancel {shlex.quote(run_url)} again, on a login node of the cluster",
    )


def _cancel_launches(run_url: str, executor: Executor, folders: Sequence[JobFolder]) -> None:
    """Cancel the launches that only their executor can find.

    ``_Cancellation`` handles the launches that have a recorded submission.
    """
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
    """Return whether an executor may know a launch: if it made the launch, or is of the same kind.

    The name is checked first, since a launch that recorded only its executor's name does not say whether it
    was queued.
    """
    made_the_launch = folder.intent(launch).get("executor") == executor.name
    return made_the_launch or is_queued(folder, launch) == executor.queues


class _Cancellation:
    """Ends the SLURM jobs of some of a run's jobs, and for a whole run also its controllers and driver."""

    def __init__(
        self, run_url: str, folders: Sequence[JobFolder], access: ReachesQueue, *, is_whole_run: bool
    ) -> None:
        self._access = access
        self._run_url = run_url
        self._folders = folders
        self._is_whole_run = is_whole_run
        self._asked: set[str] = set()
        """The names of the SLURM jobs for which scancel was called."""
        self._refusal = ""
        """The last error of scancel, or "" if there was none."""
        self._abandoned: list[str] = []
        """Descriptions of the submissions that may still be in a queue which cannot be seen from here."""

    def stop(self) -> None:
        """Cancel the SLURM jobs, and only then signal the driver, which may be out of reach."""
        self._cancel_jobs(self._queue())
        driver = driver_of(self._run_url) if self._is_whole_run else None
        if driver and is_on_this_machine(driver) and is_running(driver["pid"], driver["started"]):
            # Another user's driver cannot be signalled, but it ends when it finds the cancellation.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(driver["pid"], signal.SIGTERM)

    def wait(self) -> None:
        """Wait until all cancelled SLURM jobs and the driver have ended.

        Raises JobError if they do not end in time, and SubmissionError if the scheduler does not answer.
        """
        deadline = time.monotonic() + _WAIT_SECONDS
        while True:
            driver = driver_of(self._run_url) if self._is_whole_run else None
            queue = self._queue()
            has_new_jobs = self._cancel_jobs(queue)  # a driver may have submitted more before it ended
            # Another user's queued controller is harmless, since it submits nothing for a cancelled job.
            slurm_jobs = _jobs_left(queue, with_waiting_controllers=False)
            other_processes = self._unseen(queue)
            if driver:
                other_processes.append(f"the driver, process {driver['pid']} on {driver['host']}")
            if not slurm_jobs and not other_processes:
                break
            # Give up at once if only queued jobs are left that scancel could not remove.
            may_end = bool(other_processes) or has_new_jobs or any(job.is_running for job in slurm_jobs)
            if not may_end or time.monotonic() > deadline:
                raise self._error(slurm_jobs, other_processes)
            time.sleep(_QUEUE_POLL_SECONDS if queue.submissions else _POLL_SECONDS)
        if self._abandoned:
            raise JobError(
                "the cancellation is recorded, but jobs may still be in a queue that cannot be seen",
                where=self._run_url,
                got="; ".join(self._abandoned),
                fix="their tasks stop as soon as they start. Before a resume, their owner should look for "
                "them with squeue on their cluster, and end them with scancel",
            )

    def _queue(self) -> QueueAnswer:
        controllers = controllers_of(self._run_url) if self._is_whole_run else []
        controllers += list_outcome_jobs(self._run_url) if self._is_whole_run else []
        return self._access.view_queue(
            lambda: [*controllers, *submissions_of(self._folders)], timeout_seconds=None
        )

    def _cancel_jobs(self, queue: QueueAnswer) -> bool:
        """Call scancel for the SLURM jobs not cancelled before, and return whether there were any."""
        # Cancel the queued jobs first. Otherwise the end of a gang's segment would start the next one.
        jobs = sorted(_jobs_left(queue, with_waiting_controllers=True), key=lambda job: job.is_running)
        owners = {job.name: job.owner for job in jobs if job.name not in self._asked}
        for name, owner in owners.items():
            self._asked.add(name)
            try:
                token = name.split("-")[-2]  # a SLURM job's name includes the token of its submission
                with on_route(queue.submissions[token].route):
                    self._access.cancel_queued(name, owner)
            except SubmissionError as error:  # only the owner and SLURM's operators may cancel a job
                self._refusal = f"{error.what}: {error.got}"
        return bool(owners)

    def _unseen(self, queue: QueueAnswer) -> list[str]:
        """Describe the launches that still send heartbeats, but whose queue cannot be seen from here.

        Such launches that send no heartbeats are marked as abandoned, so they fail only one cancellation.
        """
        descriptions = []
        for folder in self._folders:
            latest_launch = next(reversed(folder.launch_order()), "")
            submission = queue.submissions.get(latest_launch)
            if submission is None or not is_open(folder, submission.token):
                continue
            if queue.listed is None:
                raise _no_answer(self._run_url)
            if submission.token in queue.listed or queue.is_visible(submission):
                continue
            if activity_of(folder, submission.token, None).kind == "running":
                descriptions.append(f"{submission}, which is still sending heartbeats")
            else:
                abandon(folder, submission.token)
                self._abandoned.append(str(submission))
        return descriptions

    def _error(self, jobs: Sequence[QueuedJob], others: Sequence[str]) -> JobError:
        """Build the error that lists the SLURM jobs and other processes that have not ended."""
        lines = [f"SLURM job {job.job_id} of {job.owner}, {job.state.lower()}" for job in jobs[:_MAX_SHOWN]]
        if len(jobs) > _MAX_SHOWN:
            lines.append(f"{len(jobs) - _MAX_SHOWN} more SLURM jobs")
        run = shlex.quote(self._run_url)
        fix = (
            "running tasks stop by themselves, and queued tasks stop as soon as they start; "
            f"see tokenmill status {run}"
        )
        if owners := sorted({job.owner for job in jobs}):
            fix += f". {' or '.join(owners)} can end them at once with tokenmill cancel {run}"
        elif self._is_whole_run:
            driver = driver_of(self._run_url)
            if driver and is_on_this_machine(driver):
                fix += ". A training job may still be saving its checkpoint, which a second cancel would lose"
        return JobError(
            "the cancellation is recorded, but some jobs or processes have not ended yet",
            where=self._run_url,
            got="; ".join(filter(None, [*lines, *others, self._refusal if jobs else ""])),
            fix=fix,
        )


def _jobs_left(queue: QueueAnswer, *, with_waiting_controllers: bool) -> list[QueuedJob]:
    """Return the submissions' SLURM jobs that are not ending already.

    Controllers that are not running yet are included only with ``with_waiting_controllers``.
    """
    return [
        job
        for token, submission in queue.submissions.items()
        for job in (queue.listed or {}).get(token, ())
        if not job.is_ending and (job.is_running or with_waiting_controllers or not submission.is_controller)
    ]
