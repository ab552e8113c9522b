"""Query ``squeue`` and ``sacct`` for the state of a launch's SLURM jobs.

The SLURM executor calls these functions when the driver polls. A launch is one start of a job's tasks, and
its SLURM jobs carry its token in their names. In a *packed* launch, each SLURM job runs several tasks, so
``query_tasks_left`` and ``query_pending`` convert SLURM jobs to tasks. The result of ``query_ends`` is keyed
by SLURM job id.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.headers import read_token
from tokenmill.backends.slurm.commands.history import read_job_ids, read_request
from tokenmill.backends.slurm.commands.queue_view import jobs_command, query_queues
from tokenmill.backends.slurm.commands.states import ends_of, ran_out_of_memory
from tokenmill.backends.slurm.scripts.arithmetic import read_packing
from tokenmill.backends.slurm.scripts.script import LaunchChunk, job_name, parts_of
from tokenmill.errors import SubmissionError
from tokenmill.executors.launch import Launch
from tokenmill.executors.waiting.submissions import submission_of


def query_failed_hosts(launch: Launch, chunks: Sequence[LaunchChunk]) -> list[str]:
    """Return the batch hosts of the launch's failed jobs that slurmctld still remembers."""
    names = ",".join(job_name(launch, chunk) for chunk in chunks)
    command = ["squeue", "--all", "--noheader", "--states=all", f"--name={names}", "--format=%T|%B"]
    try:
        rows = [line.strip().partition("|") for line in run_client(command).splitlines()]
    except SubmissionError:
        return []
    return sorted({host for state, _, host in rows if state == "FAILED" and host not in ("", "n/a")})


def query_tasks_left(launch: Launch, chunks: Sequence[LaunchChunk]) -> set[int] | None:
    """Return the indices of the launch's array tasks that are still in the queue.

    Returns None for a gang job, or if ``squeue`` does not answer.
    """
    if launch.folder.job.layout == "gang":
        return None
    first_task_by_name = {job_name(launch, chunk): chunk.first_task for chunk in chunks}
    command = [
        *jobs_command([submission_of(launch.folder, launch.token)]),
        "--array",
        f"--name={','.join(first_task_by_name)}",
        "--format=%j|%K",
    ]
    try:
        answer = run_client(command)
    except SubmissionError:
        return None

    # Each line is "name|array index". A job that is not an array has the index N/A.
    rows = [line.strip().replace("|N/A", "|0").split("|") for line in answer.splitlines() if "|" in line]
    # Array indices restart at 0 in each chunk, so add the chunk's offset within the launch.
    job_indices = {
        first_task_by_name[name] + int(array_index)
        for name, array_index in rows
        if name in first_task_by_name and array_index.isdigit()
    }
    packing = read_packing(launch.folder.intent(launch.token))
    if not packing:  # each SLURM job runs one task
        return job_indices
    return {task for job_index in job_indices for task in packing.tasks_of_job(job_index, launch.num_tasks)}


def query_pending(launches: Sequence[Launch]) -> dict[tuple[str, str], int] | None:
    """Count the pending tasks by launch token and SLURM reason.

    Returns None if ``squeue`` does not answer.
    """
    try:
        submissions = [submission_of(launch.folder, launch.token) for launch in launches]
        lines = query_queues(submissions, ["--array", "--states=PENDING", "--format=%j|%r"])
    except SubmissionError:
        return None
    tokens = {launch.token for launch in launches}
    counts: Counter[tuple[str, str]] = Counter()
    for line in lines:
        name, _, reason = line.strip().partition("|")
        if read_token(name) in tokens:
            counts[read_token(name), reason] += 1
    for launch in launches:
        _convert_jobs_to_tasks(counts, launch)
    return dict(counts)


def _convert_jobs_to_tasks(counts: Counter[tuple[str, str]], launch: Launch) -> None:
    """Replace a packed launch's counts of pending SLURM jobs by counts of pending tasks, in place."""
    packing = read_packing(launch.folder.intent(launch.token))
    if not packing:
        return
    # The last SLURM job may have fewer tasks than worker slots. It starts last, so its unused slots are
    # subtracted once, from the last reason.
    num_unused_slots = max(0, packing.num_workers - launch.num_tasks)
    reasons = [reason for token, reason in counts if token == launch.token]
    for reason in reversed(reasons):
        num_slots = counts[launch.token, reason] * packing.workers_per_job
        counts[launch.token, reason] = max(1, num_slots - num_unused_slots)
        num_unused_slots = 0


def query_ends(launch: Launch) -> dict[str, str]:
    """Return the failure class (such as ``oom``) of each failed SLURM job of a launch, by job id.

    The classes come from ``sacct``, if it answers, and from the logs of a gang job.
    """
    # A launch inside a shared allocation has no SLURM job of its own, so query the allocation's job.
    launch = replace(launch, token=launch.allocation or launch.token)
    job_ids = read_job_ids(launch)
    command = ["sacct", "--noheader", "--parsable2", "--starttime=now-30days"]
    command += ["--format=JobID,JobName%200,State,ExitCode", f"--jobs={','.join(job_ids)}"]
    try:
        lines = run_client(command).splitlines() if job_ids else []
    except SubmissionError:
        lines = []
    failure_classes = ends_of(lines, launch.token)

    # Three corrections follow. Each can replace a class that was found before it.
    if read_packing(launch.folder.intent(launch.token)):
        failure_classes |= _classify_without_steps(lines, launch.token)
    if "timeout" in failure_classes.values():
        # A job that timed out before its requested time was cut short, and does not need more time.
        for job_id in _query_early_ends(launch, job_ids):
            if failure_classes.get(job_id) == "timeout":
                failure_classes[job_id] = "cut"
    if launch.folder.job.layout == "gang":
        failure_classes |= dict.fromkeys(_find_oom_jobs_in_logs(launch), "oom")
    return failure_classes


def _classify_without_steps(sacct_lines: Sequence[str], token: str) -> dict[str, str]:
    """Return the failure class of each failed SLURM job by job id, ignoring sacct's lines for job steps.

    This is for a *packed* launch, in which one SLURM job runs several workers. SLURM marks a job step as
    OUT_OF_MEMORY if any one of its workers ever ran out of memory. That does not explain the end of the other
    workers, which may have run until the job's time limit, for example.

    A job whose own line gives the class ``killed`` is left out of the result. The caller then keeps the class
    that it found with the job's steps.
    """
    job_lines = [line for line in sacct_lines if "." not in line.partition("|")[0]]  # a step's id is "123.0"
    failure_classes = ends_of(job_lines, token)
    return {job_id: name for job_id, name in failure_classes.items() if name != "killed"}


def _find_oom_jobs_in_logs(launch: Launch) -> list[str]:
    """Return the ids of a gang's SLURM jobs whose logs report that they ran out of memory."""
    job_ids: list[str] = []
    for log in storage.local_path(launch.url).glob("chunk*.[0-9]*.out"):  # chunkNUMBER.JOB_ID.out
        if ran_out_of_memory(log):
            # The components of a heterogeneous job have consecutive ids, and the log has the first id.
            first_id = int(log.name.split(".")[1])
            num_components = len(parts_of(launch.asked))
            job_ids += [str(first_id + offset) for offset in range(num_components)]
    return job_ids


def _query_early_ends(launch: Launch, job_ids: Sequence[str]) -> set[str]:
    """Return the ids of the failed SLURM jobs that ended before their requested time limit.

    SLURM also reports TIMEOUT when the account's hours are used up, or when it has shortened a job for a
    maintenance. Neither shows that the job needs more time.
    """
    requested_minutes = dict(read_request(storage.local_path(launch.url) / "chunk0.sbatch")).get("time", "")
    if not requested_minutes.isdigit():  # the site's flags have replaced tokenmill's --time
        return set()
    command = ["sacct", "--noheader", "--parsable2", "--starttime=now-30days", "--allocations"]
    command += ["--format=JobID,JobName%200,State,ExitCode,ElapsedRaw", f"--jobs={','.join(job_ids)}"]
    try:
        rows = [line.rpartition("|") for line in run_client(command).splitlines()]
    except SubmissionError:
        return set()
    early_lines = [
        line for line, _, seconds in rows if seconds.isdigit() and int(seconds) < 60 * int(requested_minutes)
    ]
    return set(ends_of(early_lines, launch.token))
