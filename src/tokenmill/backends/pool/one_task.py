"""Make SLURM's variables describe one task on one node, for code that runs beside other tasks in a step.

Programs read their rank from these variables. Lightning, for example, writes its logs only where
``SLURM_PROCID`` is 0, so an independent call must not see the position of its pool in the step.
"""

from tokenmill.base.environment import set_variables, variable

_POSITIONS = ("SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID", "SLURM_GTIDS")
_COUNTS = (
    "SLURM_NTASKS",
    "SLURM_NPROCS",
    "SLURM_STEP_NUM_TASKS",
    "SLURM_NTASKS_PER_NODE",
    "SLURM_TASKS_PER_NODE",
    "SLURM_STEP_TASKS_PER_NODE",
    "SLURM_NNODES",
    "SLURM_JOB_NUM_NODES",
    "SLURM_STEP_NUM_NODES",
)
_NODE_LISTS = ("SLURM_NODELIST", "SLURM_JOB_NODELIST", "SLURM_STEP_NODELIST")


def show_one_task() -> None:
    """If this process is in a SLURM step of several tasks, set the variables of a job with one task."""
    if variable("SLURM_STEP_NUM_TASKS") in ("", "1"):
        return
    values = dict.fromkeys(_POSITIONS, "0") | dict.fromkeys(_COUNTS, "1")
    values |= dict.fromkeys(_NODE_LISTS, variable("SLURMD_NODENAME"))
    set_variables({name: value for name, value in values.items() if variable(name)})
