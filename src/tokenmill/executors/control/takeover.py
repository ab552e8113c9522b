"""Keep two releases of tokenmill from working on one run at the same time.

Queued tasks and controllers run the frozen code of the release that submitted them. A driver rewrites the
run's records in the form of its own release, which that code may not understand. So a driver takes over from
another release only when nothing of the run is left in the queue.
"""

import shlex

import tokenmill
from tokenmill.errors import VersionError
from tokenmill.executors.capabilities import ReachesQueue
from tokenmill.executors.waiting.submissions import list_open_submissions
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.files.run_file import read_run_file


def refuse_other_release(run_url: str, queue_access: ReachesQueue, *, needs_answer: bool) -> None:
    """Raise ``VersionError`` if another release has tasks or controllers of a run queued or running.

    Args:
        run_url: the run's folder, which need not exist.
        queue_access: the scheduler's queue. It is queried only for a run of another release.
        needs_answer: whether to refuse if the scheduler does not answer. This is False for executors without
            a queue, since the run may have been copied to a machine without a scheduler.
    """
    if not is_run(run_url):
        return
    release = read_run_file(run_url).get("tokenmill")
    if release == tokenmill.__version__:
        return
    submissions = list_open_submissions(run_url)
    if not submissions:
        return
    queue = queue_access.view_queue(lambda: submissions, timeout_seconds=None)
    jobs = [job for submission in submissions for job in queue.jobs(submission.token) or ()]
    job_ids = sorted({job.job_id for job in jobs if not job.is_ending})
    if job_ids:
        found = f"{len(job_ids)} in the queue, such as SLURM job {job_ids[0]}"
    elif needs_answer and queue.listed is None:
        found = "no answer from the scheduler on whether they have ended"
    else:
        return
    raise VersionError(
        f"tokenmill {tokenmill.__version__} cannot take over while jobs of tokenmill {release} are queued "
        "or running",
        where=run_url,
        got=found,
        fix=f"let them finish, or type tokenmill cancel {shlex.quote(run_url)} and repeat this command; "
        "finished shards and checkpoints are kept",
    )
