"""Followers: small SLURM jobs that run a tokenmill command once other jobs and runs have finished.

``tokenmill run --after`` queues a follower. A run cannot be created before its inputs exist, so a command
that reads an unfinished run has to be postponed as a whole. When the follower starts, the command checks the
awaited runs again, and queues another follower if one of them is still active.
"""

import math
import os
import shlex
import time
from collections.abc import Sequence
from pathlib import Path

from tokenmill import storage
from tokenmill.backends.slurm.commands.awaited_runs import poll_run
from tokenmill.backends.slurm.commands.client import submit
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.commands.forgotten_jobs import settle_forgotten_jobs
from tokenmill.backends.slurm.commands.headers import read_token
from tokenmill.backends.slurm.controller import REMOTE_POLLS, SIZE, Submitter
from tokenmill.backends.slurm.scripts.request import Need, request_flags
from tokenmill.backends.slurm.scripts.script import escaped, header_line, setup_lines
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variable
from tokenmill.errors import JobError
from tokenmill.executors.sites.flags import Flags
from tokenmill.executors.waiting.followers import (
    Follower,
    locate_follower_file,
    read_followers,
    write_followers,
)
from tokenmill.executors.waiting.job_names import build_name, build_prefix
from tokenmill.run_folder.files.paths import is_run
from tokenmill.storage.sharing import user_name

_MAX_SECONDS = 3600
"""Time limit of a follower, whose command may have to download a model or to list a crawl."""


def find_typing_time(run_dir: str) -> float:
    """Return the time at which the user typed the command for ``run_dir``.

    This is the current time, unless a follower job is running the command.
    """
    for follower in read_followers(run_dir):
        if _is_this_job(follower):
            return follower.typed_at
    return time.time()


def _is_this_job(follower: Follower) -> bool:
    """Return whether this process runs inside the SLURM job of ``follower``."""
    return follower.token == read_token(variable("SLURM_JOB_NAME"))


def list_active_runs(run_urls: Sequence[str], typed_at: float) -> list[str]:
    """Return the awaited runs that are still active.

    This includes runs that do not exist yet, but that a command typed before ``typed_at`` will start.

    Raises:
        JobError: an awaited run has stopped before completion.
    """
    states = {run_url: poll_run(run_url, typed_at).state for run_url in run_urls}
    for run_url, state in states.items():
        if state == "stopped" and not is_run(run_url):
            raise JobError(
                "the SLURM job that should have started the awaited run has failed or was cancelled",
                where=f"--after {run_url}",
                fix=f"read {locate_follower_file(run_url, 'log')} if it exists; "
                "then repeat the command that starts the awaited run, and then this command",
            )
        if state == "stopped":
            raise JobError(
                "the awaited run has stopped before it was complete, so this command starts nothing",
                where=f"--after {run_url}",
                fix=f"tokenmill resume {shlex.quote(run_url)} --detach; then run this command again",
            )
    return [run_url for run_url, state in states.items() if state == "active"]


def queue_follower(
    executor: Submitter,
    arguments: Sequence[str],
    job_ids: Sequence[str],
    run_urls: Sequence[str],
    run_dir: str,
    typed_at: float,
) -> str:
    """Submit a follower job in the current folder and environment, and return its job id.

    Args:
        executor: provides the site, whose settings for controller jobs apply.
        arguments: the command-line arguments after ``tokenmill``.
        job_ids: SLURM jobs that must succeed first.
        run_urls: runs whose current SLURM jobs must end first.
        run_dir: the folder of the run that the command will start.
        typed_at: the result of ``find_typing_time``.

    Raises:
        SubmissionError: SLURM refused the job, or has forgotten an awaited job that may have failed.
    """
    site = executor.fitted_site.for_controller()
    follower = Follower(
        token=os.urandom(4).hex(),
        owner=user_name(os.getuid()),
        cluster="",
        route=site.cluster,
        typed_at=typed_at,
    )
    name = build_name(build_prefix(storage.absolute(run_dir)), "after", follower.token)
    script_path = locate_follower_file(run_dir, "sbatch")
    flags: Flags = {
        "job-name": name,
        "output": escaped(locate_follower_file(run_dir, "log")),
        "open-mode": "append",
        "export": "ALL",
        "requeue": True,
        "kill-on-invalid-dep": "yes",
    }
    with on_cluster(site.cluster):
        awaited_jobs = ",".join(f"afterok:{job_id}" for job_id in job_ids)
        open_jobs = settle_forgotten_jobs(awaited_jobs, where="--after", fix="omit --after with that id")
        conditions = [open_jobs] if open_jobs else []
        for run_url in run_urls:
            run = poll_run(run_url, typed_at)
            conditions += [f"afterany:{job_id}" for job_id in run.job_ids]
            # The run may be on a login node or another cluster. With no job to wait for, use a delay.
            if run.state == "active" and not run.job_ids:
                flags["begin"] = f"now+{math.ceil(REMOTE_POLLS * executor.poll_seconds)}"
        flags["dependency"] = ",".join(conditions)

        seconds = min(_MAX_SECONDS, 60 * (executor.controller_seconds // 60))
        flags = request_flags(Need(kind="controller", part=SIZE, seconds=seconds), site, flags)
        command = python_command("-u", "-m", "tokenmill.cli", *arguments, python=site.python)
        lines = ["#!/bin/bash", *(header_line(*flag) for flag in flags.items()), *setup_lines(site)]
        _write_private(script_path, "\n".join([*lines, f"exec {shlex.join(command)}", ""]))
        # The log lies outside the run folder, and SLURM would let the umask decide who can read it.
        Path(locate_follower_file(run_dir, "log")).touch(mode=0o600)
        _record_follower(run_dir, follower)
        return submit(name, script_path, "of --after")


def _record_follower(run_dir: str, new: Follower) -> None:
    """Add a follower to the run's record, and drop the earlier followers of the same command.

    The follower that runs this process stays in the record.
    """
    kept = [old for old in read_followers(run_dir) if old.typed_at != new.typed_at or _is_this_job(old)]
    write_followers(run_dir, [*kept, new])


def _write_private(path: str, text: str) -> None:
    """Write a file that only the user can read, since the command may contain a webhook URL."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode=0o600)
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
