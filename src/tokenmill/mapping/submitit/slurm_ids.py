"""Gives each submitit call its own ``SLURM_JOB_ID`` and array variables.

Programs derive folder names, seeds and ports from ``SLURM_JOB_ID``, and calls that share a SLURM job would
all see the same id. So each call gets its own number, which is computed from its submitit id and therefore
survives a restart. A call with several ranks (a gang) has a SLURM job to itself, and keeps the real id.

A program may pass the number to ``scancel`` or ``scontrol requeue``, so no real job may have it. SLURM's ids
have 26 bits. Only in a federation do the 6 bits above them hold the number of the cluster. Our numbers
would belong to its 44th cluster or a later one. Larger numbers would not work, because SLURM's programs and
random generators truncate them to 32 bits.
"""

import os
import shutil
import uuid
from pathlib import Path

from tokenmill.base.environment import set_variables, unset_variables, variable, variables

_FIRST_ID = 3 * 10**9
_NUM_IDS = 10**9
_WRAPPER_FOLDER = "srun_wrapper"
_WRAPPER = """#!/bin/sh
# srun finds its allocation by SLURM_JOB_ID, so it gets the id of the SLURM job that the call shares.
if [ "${SLURM_JOB_ID:-}" = "$TOKENMILL_CALL_JOB_ID" ]; then
    export SLURM_JOB_ID="$TOKENMILL_SLURM_JOB_ID" SLURM_JOBID="$TOKENMILL_SLURM_JOB_ID"
fi
exec "$TOKENMILL_SRUN" "$@"
"""


def compute_slurm_id(job_id: str) -> int:
    """Return the ``SLURM_JOB_ID`` of a call, or the ``SLURM_ARRAY_JOB_ID`` of an array.

    A submitit id is a time in nanoseconds, and storing a call takes more than a microsecond. So the numbers
    that one program gets are distinct for at least a quarter of an hour. After that, two numbers collide with
    a chance of one in a billion.

    >>> [compute_slurm_id(job_id) for job_id in ("1799076302953569897", "1799076302953569897_0")]
    [3302953569, 3302953570]
    """
    nanoseconds, _, index = job_id.partition("_")
    offset = int(index) + 1 if index else 0
    return _FIRST_ID + (int(nanoseconds) // 1000 + offset) % _NUM_IDS


def write_srun_wrapper(runs_folder: str) -> str:
    """Write the wrapper that gives ``srun`` the real job id again, and return its folder.

    That folder comes first on the PATH of calls.
    """
    folder = Path(runs_folder, _WRAPPER_FOLDER)
    folder.mkdir(parents=True, exist_ok=True)
    if not (folder / "srun").exists():  # on NFS, replacing the file would break the calls that are reading it
        temporary = folder / uuid.uuid4().hex
        temporary.write_text(_WRAPPER, encoding="utf-8")
        temporary.chmod(0o755)
        temporary.replace(folder / "srun")
    return str(folder)


def show_own_ids(job_id: str, array_size: int, wrapper_folder: str, *, is_gang: bool) -> None:
    """Set this process's SLURM job and array variables to those of a call, and wrap ``srun``."""
    own_id = variable("SLURM_JOB_ID") if is_gang else str(compute_slurm_id(job_id))
    set_variables({"TOKENMILL_SLURM_JOB_ID": variable("SLURM_JOB_ID"), "TOKENMILL_CALL_JOB_ID": own_id})
    set_variables({"SLURM_JOB_ID": own_id, "SLURM_JOBID": own_id})

    # Replace the array variables of the shared SLURM job with those of the call's own array, if any.
    unset_variables([name for name in variables() if name.startswith("SLURM_ARRAY_")])
    array_id, _, index = job_id.partition("_")
    if index:
        array = {
            "JOB_ID": compute_slurm_id(array_id),
            "TASK_ID": index,
            "TASK_COUNT": array_size,
            "TASK_MIN": 0,
            "TASK_MAX": array_size - 1,
            "TASK_STEP": 1,
        }
        set_variables({f"SLURM_ARRAY_{name}": str(value) for name, value in array.items()})

    # A call that was submitted by another call inherits that call's wrapper. Skip it to find the real srun.
    folders = [entry for entry in variable("PATH").split(os.pathsep) if Path(entry).name != _WRAPPER_FOLDER]
    srun = shutil.which("srun", path=os.pathsep.join(folders))
    if srun and wrapper_folder and not is_gang:
        set_variables({"TOKENMILL_SRUN": srun, "PATH": os.pathsep.join([wrapper_folder, *folders])})
