"""The *outcome job* of a detached run, a small SLURM job that succeeds if and only if the run completes.

    [ array ][ gate ][ array ][ gate ][ outcome ]  ◀── afterok ──  [ the user's own job ]

No other job of a run can take this part. An array counts as failed once its surplus tasks are cancelled, and
a job that is submitted again gets a new id. The outcome job waits with ``afterany`` for the run's queued
jobs, and each new controller moves it behind itself. It thus starts when nothing else of the run is left.

``controller`` submits the job, and its batch script runs this module as a program.
"""

import contextlib
import signal
import sys

from tokenmill.backends.slurm.commands.awaited_runs import poll_run
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.queue_view import QueueView
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError
from tokenmill.executors.waiting.launchers import count_restarts
from tokenmill.executors.waiting.submissions import list_outcome_jobs

_FIRST_DELAY_MINUTES = 2
_MAX_DELAY_MINUTES = 60


def find_outcome_job(run_url: str) -> str:
    """Return the id of the run's pending outcome job, or an empty string."""
    submissions = list_outcome_jobs(run_url)
    if not submissions:
        return ""
    queue = QueueView(lambda: submissions, timeout_seconds=None)
    jobs = [job for submission in submissions for job in queue.jobs(submission.token) or ()]
    return next((job.job_id for job in jobs if job.state == "PENDING"), "")


def postpone_outcome_job(run_url: str) -> None:
    """Let the run's outcome job, if it has one, wait for the jobs that the run has in the queue now."""
    job_id = find_outcome_job(run_url)
    awaited_ids = poll_run(run_url).job_ids if job_id else ()
    if awaited_ids:
        with contextlib.suppress(SubmissionError):  # the job then starts early, and requeues itself
            dependency = f"afterany:{':'.join(awaited_ids)}"
            run_client(["scontrol", "update", f"JobId={job_id}", f"Dependency={dependency}"])


def report_outcome(run_url: str) -> int:
    """Return the exit code of the outcome job. While the run is still active, requeue the job instead."""
    state = poll_run(run_url).state
    print(f"the run {run_url} is {state}", flush=True)
    if state == "active":  # for example, a driver in a terminal has taken the run over
        _requeue_with_delay()
    return 0 if state == "complete" else 1  # SLURM ignores the exit code of a job that it has requeued


def _requeue_with_delay() -> None:
    """Requeue this job, with a delay that doubles each time, since every start takes an allocation."""
    job_id = variable("SLURM_JOB_ID")
    delay_minutes = min(_FIRST_DELAY_MINUTES * 2 ** count_restarts(), _MAX_DELAY_MINUTES)
    # Only a pending job takes a start time, so this process must outlive the signal of the requeue.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    run_client(["scontrol", "requeue", job_id])
    with contextlib.suppress(SubmissionError):  # the job then starts again after SLURM's own short delay
        run_client(["scontrol", "update", f"JobId={job_id}", f"StartTime=now+{delay_minutes}minutes"])


if __name__ == "__main__":
    sys.exit(report_outcome(sys.argv[1]))
