"""Refuse a command that ``srun`` has started once for each of its tasks.

Users of other frameworks write ``srun python train.py``, where each task is a rank. Tokenmill's command is a
driver that starts the ranks itself, so several copies of it would compete for one run. ``admission`` makes
this check.
"""

import os
import sys

from tokenmill.base import system
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError

_EXECUTORS_OF_RANKS = ("mpi", "torchrun")
"""The executors whose command may be started once for each rank."""


def refuse_copies_of_driver(executor_name: str) -> None:
    """Raise ``ConfigError`` if this process is one of several drivers that srun has started for a run."""
    num_tasks = int(variable("SLURM_STEP_NUM_TASKS") or 1)
    # With `srun --pty bash`, only the first task gets the commands that the user types.
    if num_tasks == 1 or variable("SLURM_PTY_PORT") or executor_name in _EXECUTORS_OF_RANKS:
        return
    # A user's program may give each task a run of its own, or start a driver in only the first task.
    is_task = system.read_process_name(os.getppid()) == "slurmstepd"
    is_command = os.path.basename(sys.argv[0]) == "tokenmill"
    is_later_task = variable("SLURM_PROCID") not in ("", "0")
    takes_allocation = executor_name == "allocation"
    if (is_task and is_command) or (takes_allocation and (is_task or is_later_task)):
        raise ConfigError(
            f"srun has started this command {num_tasks} times, but a run has only one driver",
            where=f"SLURM job {variable('SLURM_JOB_ID')}",
            fix="remove srun from the command; with --executor allocation, tokenmill starts the tasks on all "
            "nodes itself",
        )
