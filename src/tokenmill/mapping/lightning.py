"""Detects PyTorch Lightning scripts, and whether Lightning will recognize that it runs under SLURM.

``tokenmill submit`` needs to know, because Lightning saves a checkpoint on SIGUSR1 and requeues its job only
if it takes its ranks from SLURM. It does so under ``srun``, unless it finds ``TORCHELASTIC_RUN_ID``, which it
takes as a sign of torchrun.
"""

import re
from collections.abc import Mapping

from tokenmill.base.environment import variable
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.run_folder.jobs.job import Job

_IMPORT = re.compile(
    rb"^[ \t]*(from|import([ \t]+[\w. ]+,)*)[ \t]+(lightning|pytorch_lightning|lightning_fabric)\b",
    re.MULTILINE,
)
_INTERACTIVE_NAMES = ("bash", "interactive")
"""Lightning ignores SLURM in a job with one of these names."""


def imports_lightning(job: Job) -> bool:
    """Return whether a script job's Python files, or the user modules they import, import Lightning."""
    files = UserModules().script_files(job, with_siblings=False)
    return any(_IMPORT.search(file.data) for file in files.values())


def would_find_ranks(rank: int, world_size: int) -> bool:
    """Return whether Lightning would read this rank and world size from the variables of SLURM."""
    is_task_of_srun = variable("SLURM_PROCID") == str(rank) and variable("SLURM_NTASKS") == str(world_size)
    is_in_step = bool(variable("SLURM_STEP_ID"))
    return is_in_step and is_task_of_srun and variable("SLURM_JOB_NAME") not in _INTERACTIVE_NAMES


def finds_slurm(environment: Mapping[str, str]) -> bool:
    """Return whether Lightning takes its ranks from SLURM in a command's environment, and so requeues."""
    return "SLURM_NTASKS" in environment and "TORCHELASTIC_RUN_ID" not in environment
