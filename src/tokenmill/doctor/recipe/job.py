"""The entry function of a gang that checks one job for ``tokenmill doctor --recipe``.

A gang is the group of ranks of one distributed job. This one has no outputs. Its results are the verdicts of
the first-step check, which it stores in its job folder.
"""

from tokenmill.doctor.recipe.config import JobCheckConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role


@role("check")
@ports(lambda config: Ports(packages=("torch",)))
def run(config: JobCheckConfig, task: Task) -> None:
    """Build a job's models as the job itself would, and record the results of their first-step checks.

    Raises:
        ConfigError: the job does not fit its ranks or their memory.
        GangError: a rank is lost.
    """
    from tokenmill.doctor.recipe.rank import check_job  # torch takes seconds to import; the command skips it

    check_job(config, task)
