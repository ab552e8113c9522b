"""Check that no driver or task is working on a run.

Commands that remove files, such as `tokenmill gc`, call these checks first. A *launch* is one start of a
job's tasks, identified by a token.
"""

import time
from collections.abc import Iterable

from tokenmill.errors import IdentityError, SubmissionError
from tokenmill.executors.launch import Executor, is_queued, launches_of
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import driver_of

_SETTLE_SECONDS = 15.0
"""Time to wait for finished tasks, which leave the queue shortly after their last commit."""


def live_launches(
    run_url: str, folders: Iterable[JobFolder], executor: Executor, *, is_locked: bool = False
) -> set[str]:
    """Return the tokens of the launches that may still have running tasks.

    Tasks that were started without a scheduler end with their driver, so for those tasks the driver is
    checked instead. That check is skipped with ``is_locked``, which means that the caller holds the run's
    driver lock.

    Raises:
        IdentityError: a driver is working on the run, and only that driver knows its processes. Or tasks were
            submitted to a scheduler that ``executor`` cannot query.
        SubmissionError: the scheduler does not answer.
    """
    launches = [launch for folder in folders for launch in launches_of(folder)]
    scheduler_launches = [launch for launch in launches if is_queued(launch.folder, launch.token)]
    has_launch_without_scheduler = len(scheduler_launches) < len(launches)
    if not is_locked and (has_launch_without_scheduler or not executor.queues):
        refuse_driver(run_url)
    if scheduler_launches and not executor.queues:
        last_launch = scheduler_launches[-1]
        needed_executor = last_launch.folder.intent(last_launch.token)["executor"]
        raise IdentityError(
            "tasks of this run may still be queued at its scheduler",
            where=run_url,
            expected=f"the {needed_executor} executor, which can query that scheduler",
            got=f"the {executor.name} executor",
            fix=f"--executor {needed_executor}, with its --site NAME",
        )
    live = executor.live(launches)
    if live is None:
        raise SubmissionError("the scheduler is not responding", where=run_url, fix="try again later")
    return live


def refuse_driver(run_url: str) -> None:
    """Raise ``IdentityError`` if the run has a live driver."""
    if driver := driver_of(run_url):
        raise IdentityError(
            "a driver is working on this run",
            where=run_url,
            got=f"process {driver['pid']} on {driver['host']}",
            fix="wait until it has ended, or tokenmill cancel",
        )


def refuse_live(
    run_url: str, folders: Iterable[JobFolder], executor: Executor, *, is_locked: bool = False
) -> None:
    """Raise an error if a driver or a task may still be working on a run.

    Tasks get a few seconds to leave the queue. Pass ``is_locked`` if the caller holds the run's driver lock.

    Raises:
        IdentityError: a driver or a task may still be working on the run.
        SubmissionError: the scheduler does not answer.
    """
    if not is_locked:
        refuse_driver(run_url)
    job_folders = list(folders)
    deadline = time.monotonic() + _SETTLE_SECONDS
    live = live_launches(run_url, job_folders, executor, is_locked=is_locked)
    while live and time.monotonic() < deadline:
        time.sleep(executor.poll_seconds)
        live = live_launches(run_url, job_folders, executor, is_locked=is_locked)
    if live:
        raise IdentityError(
            "tasks of this run may still be running",
            where=run_url,
            got=f"{len(live)} launches in the queue: {', '.join(sorted(live))}",
            fix="wait until they have ended, or tokenmill cancel",
        )
