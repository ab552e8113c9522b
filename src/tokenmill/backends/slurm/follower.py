"""The small SLURM job that gives a command later, when other jobs have succeeded and other runs are complete.

A run cannot be made before its inputs exist, so a command that reads an unfinished run has to wait as a
whole. The command checks the runs again, and queues another follower if one of them still continues.
"""

import math
import os
import shlex
from collections.abc import Sequence

from tokenmill.backends.slurm.commands.awaited_runs import poll_run
from tokenmill.backends.slurm.commands.client import submit
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.controller import REMOTE_POLLS, SIZE, Submitter
from tokenmill.backends.slurm.scripts.request import Need, request_flags
from tokenmill.backends.slurm.scripts.script import NAME_PREFIX, Flags, escaped, header_line, setup_lines
from tokenmill.base.child_python import python_command
from tokenmill.errors import JobError

__all__: list[str] = []

_MAX_SECONDS = 3600
"""Time limit of a follower, whose command may have to download a model or to list a crawl."""


def list_active_runs(run_urls: Sequence[str]) -> list[str]:
    """Return the runs that are not complete yet.

    Raises:
        JobError: one of them has stopped.
    """
    states = {run_url: poll_run(run_url).state for run_url in run_urls}
    for run_url, state in states.items():
        if state == "stopped":
            raise JobError(
                "the awaited run has stopped before it was complete, so this command starts nothing",
                where=f"--after {run_url}",
                fix=f"tokenmill resume {shlex.quote(run_url)} --detach; then give this command again",
            )
    return [run_url for run_url, state in states.items() if state == "active"]


def queue_follower(
    executor: Submitter, arguments: Sequence[str], job_ids: Sequence[str], run_urls: Sequence[str], stem: str
) -> str:
    """Submit a follower in the current folder and environment, and return its job id.

    Args:
        executor: has the site, whose settings for controllers apply.
        arguments: the words after ``tokenmill``.
        job_ids: SLURM jobs that must succeed first.
        run_urls: runs after whose present jobs the follower starts.
        stem: path of its script and its log, without the endings ``.sbatch`` and ``.log``.

    Raises:
        SubmissionError: SLURM refused.
    """
    site = executor.fitted_site.for_controller()
    name = f"{NAME_PREFIX}-after-{os.urandom(4).hex()}-c0"
    flags: Flags = {
        "job-name": name,
        "output": f"{escaped(stem)}.log",
        "open-mode": "append",
        "export": "ALL",
        "requeue": True,
        "kill-on-invalid-dep": "yes",
    }
    with on_cluster(site.cluster):
        conditions = [f"afterok:{job_id}" for job_id in job_ids]
        for run in map(poll_run, run_urls):
            conditions += [f"afterany:{job_id}" for job_id in run.job_ids]
            if run.state == "active" and not run.job_ids:  # as if it runs on a login node or another cluster
                flags["begin"] = f"now+{math.ceil(REMOTE_POLLS * executor.poll_seconds)}"
        flags["dependency"] = ",".join(conditions)

        seconds = min(_MAX_SECONDS, 60 * (executor.controller_seconds // 60))
        flags = request_flags(Need(kind="controller", part=SIZE, seconds=seconds), site, flags)
        command = python_command("-u", "-m", "tokenmill.cli", *arguments, python=site.python)
        lines = ["#!/bin/bash", *(header_line(*flag) for flag in flags.items()), *setup_lines(site)]
        _write_private(f"{stem}.sbatch", "\n".join([*lines, f"exec {shlex.join(command)}", ""]))
        return submit(name, f"{stem}.sbatch", "of --after")


def _write_private(path: str, text: str) -> None:
    """Write a file for the user alone, since the command may have the URL of a webhook."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode=0o600)
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
