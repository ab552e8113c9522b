"""Implement ``tokenmill run --after``, which postpones the whole command until other work is done.

A run cannot be created before its inputs exist. So instead of starting the run, the command queues a small
SLURM job (a *follower*) that repeats the same command once the awaited runs and SLURM jobs have finished.
"""

import itertools
import shlex
from collections.abc import Sequence
from typing import cast

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, make_executor, site_of, uses_sbatch
from tokenmill.backends.slurm.controller import Submitter
from tokenmill.backends.slurm.follower import find_typing_time, list_active_runs, queue_follower
from tokenmill.errors import ConfigError
from tokenmill.executors.waiting.dependency import JOB_ID
from tokenmill.executors.waiting.followers import locate_follower_file, read_followers
from tokenmill.run_folder.files.paths import is_run


def postpone_command(
    awaited: Sequence[str], typed: Sequence[str], placement: PlacementOptions, run_dir: str, output: Output
) -> bool:
    """Queue a SLURM job that runs the user's command later, and return whether it did.

    Returns False if there is nothing left to wait for, so that the command can run now.

    Args:
        awaited: the values of ``--after``, which are run folders or SLURM job ids.
        typed: the command-line arguments after ``tokenmill``.
        placement: where the command's jobs will run.
        run_dir: the folder that the command will create. The job's script and log are put next to it.
        output: the output format for the job id.

    Raises:
        ConfigError: an awaited run does not exist, or the command cannot be run as a SLURM job.
        JobError: an awaited run has stopped.
    """
    executor = _make_slurm_executor(placement)
    job_ids = [word for word in awaited if JOB_ID.fullmatch(word)]
    run_urls = [storage.absolute(word) for word in awaited if word not in job_ids]
    for run_url in run_urls:
        if not (is_run(run_url) or read_followers(run_url)):
            raise ConfigError(
                "there is no such run to wait for",
                where="--after",
                expected="the folder of a run that has been started or queued, or the id of a SLURM job",
                got=run_url,
                fix="check the path, or first run the command that starts that run",
            )
    if not storage.is_local(run_dir):
        raise ConfigError("a run on SLURM needs a folder on a shared file system", got=run_dir)
    typed_at = find_typing_time(run_dir)
    active_runs = list_active_runs(run_urls, typed_at)
    if not (active_runs or job_ids):
        return False

    # SLURM itself checks the awaited job ids before the command starts, so pass on only the runs.
    arguments = [*_without_after_option(typed), *(f"--after={run_url}" for run_url in active_runs)]
    job_id = queue_follower(executor, arguments, job_ids, active_runs, run_dir, typed_at)
    log = locate_follower_file(run_dir, "log")
    conditions = [f"{run_url} is complete" for run_url in active_runs]
    conditions += [f"job {awaited_id} has succeeded" for awaited_id in job_ids]
    text = (
        f"SLURM job {job_id} will run this command after {' and '.join(conditions)}.\n"
        f"Its log: {shlex.quote(log)}\n"
        f"To cancel it: scancel {job_id}\n"
        f"The job ends before the run does. To wait for the run: --after {shlex.quote(run_dir)}"
    )
    output.show({"run": run_dir, "job_id": job_id, "log": log}, lambda: print(text), job_id)
    return True


def _make_slurm_executor(placement: PlacementOptions) -> Submitter:
    executor = make_executor(placement)
    if not uses_sbatch(placement):
        raise ConfigError(
            "--after works only for runs that are submitted to SLURM",
            where="--after",
            expected="--site NAME or --partition NAME",
            got=f"--executor {placement.executor_name}",
            fix="on this machine, join the two commands with &&",
        )
    if not site_of(executor).nodes_can_submit:
        raise ConfigError(
            "the command would submit jobs from a compute node, but the site has nodes_can_submit: false",
            where="--after",
            fix="join the two commands with &&, and run them on a login node, for example in tmux",
        )
    if placement.dependency:
        raise ConfigError(
            "SLURM may have forgotten the jobs of --dependency by the time the command runs",
            where="--after, --dependency",
            fix="drop --dependency, and pass each run and each job id with --after",
        )
    return cast("Submitter", executor)


def _without_after_option(typed: Sequence[str]) -> list[str]:
    """Return the command-line arguments without ``--after`` and its values."""
    return [
        word
        for before, word in itertools.pairwise(["", *typed])
        if before != "--after" and word.partition("=")[0] != "--after"
    ]
