"""Find a launcher, a user's own batch job that drives a run, in SLURM's queue.

A launcher has no token in its name. It is recognized by its id, name and owner together, since SLURM reuses
ids. It counts for its run only while it drives the run or is going to::

    pending, or ending after a requeue             it will repeat the command that drives the run
    running, and restarted since it drove the run  it has not reached that command yet
    running, and the run has a driver              it drives the run
    running otherwise                              it has moved on to its next command, and does not count
"""

import re
from collections.abc import Sequence

from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.errors import SubmissionError
from tokenmill.executors.waiting.launchers import Launcher
from tokenmill.executors.waiting.submissions import QueuedJob
from tokenmill.run_folder.reading import driver_of

_WAITING_STATES = {"PENDING", "COMPLETING", "REQUEUED", "REQUEUE_HOLD", "SPECIAL_EXIT"}
"""States of a job between two starts. A job that ends permanently also passes through COMPLETING."""
_STARTED_STATES = {"CONFIGURING", "RUNNING", "SUSPENDED", "SIGNALING", "RESIZING"}


def find_launcher_job(
    launcher: Launcher, owner: str, queue_lines: Sequence[str], timeout_seconds: float | None
) -> QueuedJob | None:
    """Return a launcher's job if it counts for its run.

    Args:
        launcher: the run's record of the job.
        owner: the user who has submitted the job.
        queue_lines: the output of squeue, whose lines start with the name, id and user, separated by ``|``.
        timeout_seconds: the timeout of the query for the job's details.

    Raises:
        SubmissionError: SLURM does not answer.
    """
    # squeue lists the pending tasks of an array in one line, as 7_[3,5].
    array_id = launcher.job_id.partition("_")[0]
    pattern = rf"{re.escape(f'{launcher.name}|{array_id}')}(_[^|]+)?\|{re.escape(owner)}\|"
    if not any(re.match(pattern, line) for line in queue_lines):
        return None
    try:
        answer = run_client(["scontrol", "show", "job", launcher.job_id], timeout_seconds=timeout_seconds)
    except SubmissionError as error:
        if error.tag == "no_answer":
            raise
        return None  # SLURM has forgotten the job
    fields = parse_job_fields(answer)
    if fields.get("BatchFlag") == "0":
        return None

    state = fields.get("JobState", "")
    is_restarted = int(fields.get("Restarts", "0")) > launcher.num_restarts
    if is_restarted and state == "COMPLETING":
        state = "REQUEUED"
    is_working = state in _STARTED_STATES and (is_restarted or driver_of(launcher.run_path) is not None)
    if not is_working and state not in _WAITING_STATES:
        return None
    partition = fields.get("Partition", "")
    return QueuedJob(launcher.name, launcher.job_id, owner, state, partition, fields.get("Reason", "None"))


def parse_job_fields(answer: str) -> dict[str, str]:
    """Return the ``Key=Value`` fields of ``scontrol show job``."""
    # Keep the first value of each key: the job's comment or command, printed later, may contain Key=Value
    # too.
    return dict(reversed(re.findall(r"(?<!\S)(\w+)=(\S*)", answer)))


def cancel_launcher_job(job: QueuedJob) -> None:
    """Cancel a launcher's job. Raises SubmissionError unless the user is its owner or an operator."""
    run_client(["scancel", job.job_id])
