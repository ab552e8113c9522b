"""Cancelling a run, a job or a shard from outside the driver.

``cancelled.json`` keeps a job from running; restarting the run removes it. A driver on this machine gets
SIGTERM and stops its own processes; queued tasks are cancelled by name.
"""

import contextlib
import os
import signal
import socket
import time
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.config import unknown
from tokenmill.errors import IdentityError, SubmissionError
from tokenmill.executors.control.controller import cancel_controllers, controller_names
from tokenmill.executors.launch import Executor, launches_of
from tokenmill.executors.leases import HEARTBEATS_PER_LEASE
from tokenmill.executors.run_state import driver_of, find_shard, folders_of

_DRIVER_SECONDS = 30.0
_POLL_SECONDS = 0.1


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


def cancel(run_url: str, executor: Executor, job: str | None = None) -> list[str]:
    """Cancel a run or one job; returns the names of the jobs that were not complete.

    Args:
        run_url: folder of the run.
        executor: the one that started the tasks.
        job: only this job; the driver continues with jobs that do not need it.

    Raises:
        ConfigError: no such job.
        IdentityError: the driver is out of reach.
        SubmissionError: the scheduler does not answer.
    """
    run_url = storage.absolute(run_url)
    folders = folders_of(run_url, job or "")
    if job == "":  # unlike None, this does not mean all jobs
        raise unknown("job", job, folders, run_url)
    ended = {name: folder for name, folder in folders.items() if folder.manifest() is None}
    for folder in ended.values():
        storage.write_atomic(folder.at("cancelled.json"), storage.dump_json({"cancelled": time.time()}))
    if job is None:
        if executor.queues:
            cancel_controllers(run_url)
        if driver := driver_of(run_url):
            _end_driver(run_url, driver)
    launches = [launch for folder in ended.values() for launch in launches_of(folder)]
    live = executor.live(launches)
    if live is None:
        raise SubmissionError(
            "the scheduler does not answer", where=run_url, fix="run tokenmill cancel again"
        )
    executor.cancel([launch for launch in launches if launch.token in live])
    return list(ended)


def _end_driver(run_url: str, driver: Mapping[str, Any]) -> None:
    """Signal the driver and wait until it has stopped its processes."""
    is_job = bool(controller_names(run_url))  # then it was cancelled, and is shutting down
    if driver["host"] != socket.gethostname() and not is_job:
        raise IdentityError(
            "the driver of this run is on another machine",
            where=run_url,
            got=f"process {driver['pid']} on {driver['host']}",
            fix=f"run tokenmill cancel on {driver['host']}",
        )
    if driver["host"] == socket.gethostname():
        with contextlib.suppress(ProcessLookupError):
            os.kill(driver["pid"], signal.SIGTERM)
    deadline = time.monotonic() + _DRIVER_SECONDS
    while driver_of(run_url) is not None:
        if time.monotonic() > deadline:
            raise IdentityError(
                "the driver does not end",
                where=run_url,
                got=f"process {driver['pid']} on {driver['host']}",
                fix="end it with kill -9; nothing that is done gets lost",
            )
        time.sleep(_POLL_SECONDS)
