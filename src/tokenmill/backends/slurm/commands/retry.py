"""Retry the submission of a controller job for as long as SLURM's refusal looks temporary.

A controller is a run's driver that runs as a SLURM job. When it submits its successor it has only minutes
left, but a partition may be drained for days. So after repeated refusals it requeues its own job instead. A
requeue is not a new submission, and works even in a drained partition or with a full queue.
"""

import contextlib
import signal
import time
from collections.abc import Callable, Sequence

from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.unattended import send_alerts
from tokenmill.base.environment import variable
from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.waiting.episodes import WaitEpisode, refusal_pause_seconds
from tokenmill.executors.waiting.submissions import controllers_of
from tokenmill.run_folder.files.events import warn_once

_REQUEUE_SECONDS = 120
"""SLURM's own delay before a requeued job restarts, while its old credential expires. Never shorten it."""
_REQUEUE_REFUSALS = 2
"""Number of refusals after which a controller requeues itself. More would run into its time limit."""


def submit_with_retries(
    submit: Callable[[], str],
    run_url: str,
    poll_seconds: float,
    *,
    waits_for_room: bool = True,
    after: Sequence[str] = (),
    delay_seconds: int = 0,
) -> str:
    """Call ``submit`` until it succeeds, and return the id of the submitted controller job.

    ``after`` and ``delay_seconds`` are the job ids and the delay that the new job waits for. If the calling
    controller requeues itself instead, it waits for the same.

    Raises:
        SubmissionError: the refusal is permanent or has lasted too long, or the queue is full and
            ``waits_for_room`` is False.
    """
    episode = WaitEpisode(run_url)
    num_refusals = 0
    while True:
        try:
            job_id = submit()
        except SubmissionError as error:
            may_pass = waits_for_room if isinstance(error, QueueFullError) else error.tag == "may_pass"
            if not (may_pass and episode.tolerates(error)):
                episode.give_up(error)
                send_alerts(run_url)
                raise
            warn_once(episode.read_refusal() or error.got)
        else:
            episode.end()
            return job_id
        num_refusals += 1
        if num_refusals == 1:
            send_alerts(run_url)
        if num_refusals >= _REQUEUE_REFUSALS:
            _requeue_own_job(run_url, after, delay_seconds)
        time.sleep(refusal_pause_seconds(num_refusals, poll_seconds))


def _requeue_own_job(run_url: str, after: Sequence[str], delay_seconds: int) -> None:
    """Requeue this process's SLURM job if it is a controller of the run, which ends the process."""
    if not any(
        f"-{controller.token}-" in variable("SLURM_JOB_NAME") for controller in controllers_of(run_url)
    ):
        return
    job_id = variable("SLURM_JOB_ID")
    updates = [f"Dependency=afterany:{':'.join(after)}"] if after else []
    if delay_seconds > _REQUEUE_SECONDS:
        updates.append(f"StartTime=now+{delay_seconds}")
    # Only a pending job takes these updates, so this process must outlive the SIGTERM of its requeue.
    handler = signal.signal(signal.SIGTERM, signal.SIG_IGN) if updates else None
    try:
        run_client(["scontrol", "requeue", job_id])
        if updates:
            # If the update fails, the job starts early and requeues itself again.
            with contextlib.suppress(SubmissionError):
                run_client(["scontrol", "update", f"JobId={job_id}", *updates])
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
    except SubmissionError as error:
        warn_once(f"the controller cannot requeue itself, so it retries until its time limit: {error.got}")
    finally:
        if handler is not None:
            signal.signal(signal.SIGTERM, handler)
