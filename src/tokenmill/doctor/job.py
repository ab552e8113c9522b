"""The entry function that every rank of ``tokenmill doctor`` runs.

The job's output ``checks`` holds one file ``RANK.json`` per rank, with the results of that rank's checks.
"""

from tokenmill.doctor.config import DoctorConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role


@role("check")
@ports(lambda config: Ports(gives=("checks",), packages=("torch",)))
def run(config: DoctorConfig, task: Task) -> None:
    """Run all of the doctor's checks on this rank.

    The failure of a check that involves no other rank is recorded, not raised.

    Raises:
        ConfigError: the job asks for GPUs, and this rank has none.
        GangError: a rank is lost.
    """
    from tokenmill.doctor.rank import check_rank  # torch takes seconds to import; the command skips it

    check_rank(config, task)
