"""Raise alerts for a run that has no running driver.

Normally the driver notices when jobs are stuck in the queue. Without a driver, this module polls the queue
once and records why jobs are waiting. ``backends.controllers`` calls it when a driver leaves a run to queued
jobs, and ``tokenmill alerts --send`` calls it too, for example from a cron job.

Each job's current wait is stored as a ``WaitEpisode``, which decides whether the wait deserves an alert.
"""

import contextlib
import math
import subprocess
from collections.abc import Collection, Mapping

from tokenmill.backends.slurm.commands.queue_access import SlurmQueue
from tokenmill.base.child_python import python_command
from tokenmill.executors.capabilities import LimitPolicy
from tokenmill.executors.launch import launches_of
from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.executors.waiting.reasons import find_wait_cause, find_wait_reason
from tokenmill.executors.waiting.submissions import list_open_submissions
from tokenmill.run_folder.files.events import count_events
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import driver_of, folders_of

_SEND_SECONDS = 20.0
_CONTROLLERS = ""
"""The job name under which the wait of a run's controllers is recorded."""


def check_queue(
    run_url: str, long_wait_seconds: float, skipped: Collection[str] = (), policy: LimitPolicy | None = None
) -> None:
    """Record why a run's jobs and controllers are waiting, unless a driver is running to do so.

    SLURM gives no reason for a job that was just submitted or that waits for its parents. If ``policy`` is
    given, such a job's cost is compared with the remaining budget of compute hours.
    """
    if driver_of(run_url) is not None:
        return
    queue = SlurmQueue().view_queue(lambda: list_open_submissions(run_url, skipped))
    if not queue.submissions:
        return
    folders = folders_of(run_url)
    tokens_by_job = _find_newest_launches(folders, skipped)
    tokens_by_job[_CONTROLLERS] = [
        token for token, submission in queue.submissions.items() if submission.is_controller
    ]
    for name, tokens in tokens_by_job.items():
        episode = WaitEpisode(run_url, name)
        slurm_jobs = [job for token in tokens for job in queue.jobs(token) or ()]
        if not slurm_jobs or episode.read_refusal():  # a refusal stays on record until a submission succeeds
            continue

        reason = find_wait_reason(slurm_jobs)
        is_pending = all(job.state == "PENDING" for job in slurm_jobs)
        has_no_known_cause = is_pending and not find_wait_cause(reason)
        # Keep an earlier finding that the compute hours do not suffice, if nothing can update it: SLURM
        # gives no reason, and without a policy the budget cannot be checked again.
        if has_no_known_cause and episode.lacks_hours() and not policy and not reason:
            continue

        hours_shortfall = ""  # describes the budget that is too small for the job, if there is one
        if policy and name != _CONTROLLERS and has_no_known_cause:
            hours_shortfall = policy.find_missing_hours(launches_of(folders[name])[-1])
        if hours_shortfall:
            episode.note_missing_hours(hours_shortfall)
        elif reason:
            episode.note_wait(reason, long_wait_seconds)
        else:
            episode.end()


def _find_newest_launches(folders: Mapping[str, JobFolder], skipped: Collection[str]) -> dict[str, list[str]]:
    """Return the token of the newest launch of the incomplete jobs, as a list of at most one item per job.

    Jobs with the same list are represented by the first of them. So, as in the driver, the first incomplete
    job of a shared allocation represents all of its jobs.
    """
    tokens_by_job: dict[str, list[str]] = {}
    for name, folder in folders.items():
        if name in skipped:
            continue
        newest = folder.launch_order()[-1:]
        if newest not in tokens_by_job.values() and folder.manifest() is None:
            tokens_by_job[name] = newest
    return tokens_by_job


def report_obstacles(run_url: str, policy: LimitPolicy | None, skipped: Collection[str] = ()) -> None:
    """Send alerts for jobs that are stuck in the queue when a driver exits.

    The next driver may be queued behind those jobs, and so could not report them.
    """
    num_before = count_events(run_url)["obstacle"]
    check_queue(run_url, math.inf, skipped, policy)
    if count_events(run_url)["obstacle"] > num_before:
        send_alerts(run_url)


def send_alerts(run_url: str) -> None:
    """Send the run's unsent alerts to the targets that this host can reach."""
    command = python_command("-m", "tokenmill.cli", "alerts", run_url, "--send", "--quiet")
    nowhere = subprocess.DEVNULL
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):  # the next driver sends what is left
        subprocess.run(command, stdin=nowhere, stdout=nowhere, timeout=_SEND_SECONDS, check=False)
