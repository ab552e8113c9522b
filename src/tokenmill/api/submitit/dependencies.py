"""Translate submitit's ``slurm_dependency``, whose ids may name SLURM jobs or tokenmill's calls.

    afterok:1234                   a SLURM job: this becomes the dependency of the run, unchanged
    afterok:1799076302953569897    a call: the run waits for the end of that call's run, and each call then
                                   checks how the awaited call ended

SLURM cannot wait for a call itself, because a call ends without any SLURM job ending. It can only wait for
the end of the call's run. The submitit executor calls this module when a call is submitted.
"""

import os
import time
from typing import NamedTuple

from tokenmill.api.submitit.groups import JOB_IDS, MAX_QUEUEING_SECONDS, find_folder
from tokenmill.api.submitit.parameters import refuse
from tokenmill.errors import ConfigError
from tokenmill.mapping.submitit.job_files import FINAL_STATES, JobFiles, list_calls

_MAX_SLURM_DIGITS = 10
"""Maximum number of digits in a SLURM job id. The id of a call is longer."""
_POLL_SECONDS = 0.1


class CallDependency(NamedTuple):
    """The dependency of a group of calls."""

    of_run: str = ""
    """The value of ``--dependency`` for the group's run."""
    awaited: tuple[tuple[str, str, str], ...] = ()
    """The dependency type, the folder and the id of each awaited call or array."""


def resolve_dependency(text: str, own_folder: str) -> CallDependency:
    """Translate a dependency in sbatch's syntax. Raises ConfigError if calls cannot wait for it.

    ``own_folder`` is the executor's submitit folder. It is searched for a call whose folder is unknown.
    """
    # deferred: calls import this package on the nodes
    from tokenmill.executors.waiting.dependency import RUN_KINDS, quote_run, split_conditions

    try:
        conditions = split_conditions(text)
    except ConfigError as error:
        raise refuse("dependency", error.fix) from error
    if not any(_is_call(target) for _, target in conditions):
        return CallDependency(of_run=text)

    # Keep the conditions on SLURM jobs, and replace each condition on a call by one on that call's run.
    clauses = []
    awaited = []
    for kind, target in conditions:
        if not _is_call(target):
            clauses.append(f"{kind}:{target}")
            continue
        if kind not in RUN_KINDS or "?" in text:
            raise refuse(
                "dependency",
                f"to wait for a call, write {' or '.join(RUN_KINDS)}, and join the conditions with commas",
            )
        job_id = target.removesuffix("_*")
        folder = find_folder(job_id) or own_folder
        calls = list_calls(folder, job_id)
        if not calls:
            raise refuse(
                "dependency",
                f"create the executor with the folder of job {job_id}; that job is not in {folder}",
            )
        awaited.append((kind, folder, job_id))
        run_dirs = filter(None, map(_wait_until_queued, calls))
        clauses += [f"afterany:{quote_run(run_dir)}" for run_dir in run_dirs]
    return CallDependency(of_run=",".join(dict.fromkeys(clauses)), awaited=tuple(awaited))


def _is_call(target: str) -> bool:
    """Return whether the target of a dependency is the id of a call, rather than of a SLURM job."""
    number = target.partition("_")[0]
    return number.isdigit() and len(number) > _MAX_SLURM_DIGITS


def _wait_until_queued(call: JobFiles) -> str:
    """Wait until a call's run has been queued, and return the run folder.

    The run may still be gathering calls at first. Returns an empty string if the call has ended.
    """
    while True:
        info = call.read_info()
        if info["State"] in FINAL_STATES:
            return ""
        if os.path.exists(f"{info['Run']}/{JOB_IDS}"):
            return info["Run"]
        if time.time() > float(info["Submit"]) + MAX_QUEUEING_SECONDS:
            raise refuse("dependency", f"submit job {info['JobID']} again; it has never been queued")
        time.sleep(_POLL_SECONDS)
