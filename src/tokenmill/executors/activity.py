"""Find out whether a launch on SLURM is running, queued or gone.

The SLURM executor and commands such as ``logs``, ``cancel`` and ``explain`` use this module. It trusts the
SLURM queue where the launch is visible in it, and otherwise falls back on the tasks' heartbeat files. The age
of a heartbeat is measured by the file server's clock, so the clocks of the hosts do not matter.
"""

import shlex
import time
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

from tokenmill import storage
from tokenmill.executors.launch import Launch
from tokenmill.executors.waiting.reasons import find_wait_cause
from tokenmill.executors.waiting.submissions import QueueAnswer, QueuedJob, is_open
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.files.heartbeats import HeartbeatSender
from tokenmill.run_folder.ledger import JobFolder

_MAX_CHECKED_TASKS = 64
"""Maximum number of tasks whose heartbeats are checked while SLURM lists the launch as running.

A larger number of tasks is unlikely to go silent all at once without being noticed.
"""
_MAX_SHOWN_IDS = 3


class Activity(NamedTuple):
    """The state of a launch, with a message for the user."""

    kind: Literal["running", "queued", "ending", "silent", "ended", "unknown"]
    """``silent`` means that heartbeats have stopped, and ``ended`` that the launch has left the queue."""
    message: str = ""


def resume_hint(folder: JobFolder) -> str:
    """Return the end of a message, which names the command that resumes the job's run."""
    return f"continue with `tokenmill resume {shlex.quote(storage.absolute(folder.run_url))}`"


def activity_of(folder: JobFolder, launch: str, queue: QueueAnswer | None) -> Activity:
    """Return the state of a launch that was submitted to SLURM. Without ``queue``, only heartbeats count."""
    jobs = queue.jobs(launch) if queue else None
    supervisor_url = folder.at("submissions", launch, "supervisor.json")
    supervisor = storage.read_json(supervisor_url) if storage.exists(supervisor_url) else {"state": "running"}
    supervisor_message = ""  # a supervisor whose state is "running" has nothing to report
    if supervisor["state"] != "running":
        supervisor_message = str(supervisor.get("message") or supervisor["state"])

    if jobs is None:
        return _infer_from_heartbeats(folder, launch, supervisor["state"], supervisor_message)
    if not any(job.is_running for job in jobs):
        return _describe_not_running(jobs, supervisor)

    # SLURM lists the launch as running. Check its heartbeats, unless the supervisor accounts for the tasks.
    senders = folder.heartbeat_files.list_senders(launch)
    should_check_heartbeats = (
        not supervisor_message
        and len(senders) <= _MAX_CHECKED_TASKS
        and not _is_recent(folder, supervisor_url)
    )
    if should_check_heartbeats and _summarize_heartbeats(folder, launch, senders) == "expired":
        message = f"SLURM lists {_format_job_ids(jobs)} as running, but its heartbeats have stopped"
        return Activity("silent", message)
    return Activity("running", supervisor_message)


def _describe_not_running(jobs: Sequence[QueuedJob], supervisor: Mapping[str, Any]) -> Activity:
    """Return the state of a launch that has no running SLURM job: queued, ending or ended."""
    # Show the supervisor's message only if it ended normally. A killed supervisor leaves an outdated one.
    has_final_message = supervisor["state"] == "ended" and supervisor.get("message")
    suffix = f"; {supervisor['message']}" if has_final_message else ""
    waiting = [job for job in jobs if not job.is_ending]
    if waiting:
        # Prefer to explain a job that waits for something other than another job.
        shown_job = next((job for job in waiting if job.reason != "Dependency"), waiting[0])
        reason = shown_job.reason if shown_job.state == "PENDING" else shown_job.state
        cause = find_wait_cause(reason)
        advice = f". {cause.advice}" if cause else ""
        job_ids = _format_job_ids(waiting)
        return Activity("queued", f"queued at SLURM as {job_ids} ({reason}){suffix}{advice}")
    if jobs:
        return Activity("ending", f"SLURM is ending {_format_job_ids(jobs)}{suffix}")
    return Activity("ended", suffix.removeprefix("; "))


def _format_job_ids(jobs: Sequence[QueuedJob]) -> str:
    """List the first few SLURM job ids for a message, as in ``7, 8, 12 and 2 more``."""
    ids = sorted((job.job_id for job in jobs), key=lambda text: (len(text), text))
    more = f" and {len(ids) - _MAX_SHOWN_IDS} more" if len(ids) > _MAX_SHOWN_IDS else ""
    return ", ".join(ids[:_MAX_SHOWN_IDS]) + more


def _infer_from_heartbeats(
    folder: JobFolder, launch: str, supervisor_state: str, supervisor_message: str
) -> Activity:
    """Return the state of a launch that cannot be looked up in the queue."""
    heartbeat_state = _summarize_heartbeats(folder, launch, folder.heartbeat_files.list_senders(launch))
    supervisor_url = folder.at("submissions", launch, "supervisor.json")
    is_supervisor_alive = supervisor_state != "ended" and _is_recent(folder, supervisor_url)
    if heartbeat_state == "fresh" or is_supervisor_alive:
        return Activity("running", supervisor_message)
    if heartbeat_state == "none":
        return Activity("unknown")
    explanation = (
        "no task is sending heartbeats, and the SLURM queue is not visible from here; if the job has left "
        f"the queue, {resume_hint(folder)}"
    )
    return Activity("silent", f"{supervisor_message}; {explanation}" if supervisor_message else explanation)


def _is_recent(folder: JobFolder, url: str) -> bool:
    """Return whether the file at ``url`` was written within the job's ``lease_seconds``."""
    if storage.written_at(url) is None:
        return False
    age = storage.age_seconds(url, folder.run_url or folder.url)
    return age is not None and age <= folder.job.resources.lease_seconds


def _summarize_heartbeats(
    folder: JobFolder, launch: str, senders: Sequence[HeartbeatSender]
) -> Literal["none", "fresh", "ended", "expired"]:
    """Summarize the heartbeats of a launch's tasks.

    Returns ``fresh`` if a task is alive, ``ended`` if all tasks have exited on their own, ``expired`` if some
    have stopped sending without exiting, and ``none`` if no task has sent any.
    """
    num_ended = 0
    files = folder.heartbeat_files
    for sender in reversed(senders):  # the last to start are the likeliest to run
        if all(heartbeat["state"] == "ended" for heartbeat in files.read(launch, [sender]).values()):
            num_ended += 1
        elif _is_recent(folder, files.locate(launch, sender)):
            return "fresh"
    if not senders:
        return "none"
    return "ended" if num_ended == len(senders) else "expired"


def unseen_launches(launches: Sequence[Launch], queue: QueueAnswer) -> set[str]:
    """Return the tokens (ids) of the launches that may be in a queue which this user cannot see.

    A launch counts only if it is the newest of an unfinished job, and no driver or user has closed it. A
    warning is logged once for each such launch.
    """
    unseen = set()
    for launch in launches:
        submission = queue.submissions.get(launch.token)
        is_listed = launch.token in (queue.listed or ())
        if submission is None or is_listed or queue.is_visible(submission):
            continue
        if is_open(launch.folder, launch.token):
            run = shlex.quote(launch.folder.run_url)
            warn_once(
                f"{submission} cannot be seen in this queue, so it is assumed to be still queued or running. "
                f"To replace it: tokenmill cancel {run}; tokenmill resume {run}"
            )
            unseen.add(launch.token)
    return unseen


def running_seconds(folder: JobFolder, attempt: Mapping[str, Any]) -> float:
    """Return the seconds for which an attempt has been running.

    The task's heartbeat gives this time once it names the attempt's shard. Until then, the start time is
    compared with this host's clock, which may differ from that of the task's host.
    """
    record = AttemptRecord(attempt)
    launch = record.launch
    task = 0 if folder.job.layout == "gang" else (record.task or 0)
    heartbeat = folder.heartbeat(launch, task)
    if heartbeat is None or (heartbeat.get("pid"), heartbeat.get("shard")) != (record.pid, record.shard):
        return max(0.0, time.time() - record.started)
    age = storage.age_seconds(folder.heartbeat_url(launch, task), folder.run_url or folder.url)
    return float(heartbeat["seconds"]) + (age or 0.0)
