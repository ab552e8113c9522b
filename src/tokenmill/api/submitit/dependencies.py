"""``slurm_dependency``, whose ids may be those of SLURM's jobs or those of our calls.

    afterok:1234                   the dependency of the run, as it is
    afterok:1799076302953569897    the run waits for the end of that call's run, and each call then checks
                                   how the awaited call has ended

A call's state changes without a SLURM job ending, and the end of its run is what SLURM can wait for.
"""

import os
import time
from typing import NamedTuple

from tokenmill.api.submitit.groups import JOB_IDS, MAX_QUEUEING_SECONDS, find_folder
from tokenmill.api.submitit.parameters import refuse
from tokenmill.errors import ConfigError
from tokenmill.mapping.submitit.job_files import FINAL_STATES, JobFiles, list_calls

__all__: list[str] = []

_MAX_SLURM_DIGITS = 10
_POLL_SECONDS = 0.1


class CallDependency(NamedTuple):
    """The dependency of a group of calls."""

    of_run: str = ""
    """The value of ``--dependency`` for the group's run."""
    awaited: tuple[tuple[str, str, str], ...] = ()
    """The type, the folder and the id of each awaited call or array."""


def resolve_dependency(text: str, own_folder: str) -> CallDependency:
    """Translate sbatch's syntax; raises ``ConfigError`` for a dependency that calls cannot wait for."""
    # deferred: calls import this package on the nodes
    from tokenmill.executors.waiting.dependency import RUN_KINDS, quote_run, split_conditions

    try:
        conditions = split_conditions(text)
    except ConfigError as error:
        raise refuse("dependency", error.fix) from error
    if not any(_is_call(target) for _, target in conditions):
        return CallDependency(of_run=text)

    clauses = []
    awaited = []
    for kind, target in conditions:
        if not _is_call(target):
            clauses.append(f"{kind}:{target}")
            continue
        if kind not in RUN_KINDS or "?" in text:
            raise refuse("dependency", f"for a call, write {' or '.join(RUN_KINDS)}, and join with commas")
        job_id = target.removesuffix("_*")
        folder = find_folder(job_id) or own_folder
        calls = list_calls(folder, job_id)
        if not calls:
            raise refuse("dependency", f"give the executor the folder of job {job_id}; it is not in {folder}")
        awaited.append((kind, folder, job_id))
        run_dirs = filter(None, map(_wait_until_queued, calls))
        clauses += [f"afterany:{quote_run(run_dir)}" for run_dir in run_dirs]
    return CallDependency(of_run=",".join(dict.fromkeys(clauses)), awaited=tuple(awaited))


def _is_call(target: str) -> bool:
    number = target.partition("_")[0]
    return number.isdigit() and len(number) > _MAX_SLURM_DIGITS


def _wait_until_queued(call: JobFiles) -> str:
    """Return the run of a call, which may still be gathering calls; empty if the call has ended."""
    while True:
        info = call.read_info()
        if info["State"] in FINAL_STATES:
            return ""
        if os.path.exists(f"{info['Run']}/{JOB_IDS}"):
            return info["Run"]
        if time.time() > float(info["Submit"]) + MAX_QUEUEING_SECONDS:
            raise refuse("dependency", f"submit job {info['JobID']} again; it has never been queued")
        time.sleep(_POLL_SECONDS)
