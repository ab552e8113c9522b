"""The entry of the doctor's gang.

outputs  checks/RANK.json  the journal of each rank
"""

from tokenmill.doctor.config import DoctorConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

__all__ = ["run"]


@role("check")
@ports(lambda config: Ports(gives=("checks",), packages=("torch",)))
def run(config: DoctorConfig, task: Task) -> None:
    """Run all checks on one rank. A check that fails on a rank alone is recorded, not raised.

    Raises:
        ConfigError: the job asks for GPUs, and this rank has none.
        GangError: a rank is lost.
    """
    from tokenmill.doctor.rank import check_rank  # torch takes seconds to import; the command skips it

    check_rank(config, task)
