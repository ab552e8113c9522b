"""Jobs that wait by ``afterok`` for a gang that has saved and stopped with work left.

Exit code 0 would start those jobs too early. With any other code, the gang is FAILED and SLURM sends mail.
"""

import logging
import re

from tokenmill import storage
from tokenmill.backends.slurm.commands.client import OWN_JOBS, run_client
from tokenmill.errors import SubmissionError

__all__: list[str] = []

_log = logging.getLogger("tokenmill.worker")


def withdraw_dependents(job_id: str, mark_url: str = "") -> bool:
    """Cancel the jobs that a failure of this one would cancel; return whether it may then exit with 0.

    The file ``mark_url`` keeps the driver from queueing further ones. A child that it submits in that very
    instant finds no inputs, and is submitted again.
    """
    try:
        # SLURM may requeue a preempted job, and its children then keep their place.
        if re.search(r"\bPreemptTime=\d", run_client(["scontrol", "show", "job", job_id])):
            return False
        if mark_url:
            storage.write_atomic(mark_url, b"")
        dependents = _find_dependents(job_id)
        if any(not name.startswith("tokenmill-") for name in dependents.values()):
            return False
        if dependents:
            run_client(["scancel", *dependents])
    except SubmissionError as error:
        _log.warning("this stop counts as a failure at SLURM: %s: %s", error.what, error.got)
        return False
    return True


def _find_dependents(job_id: str) -> dict[str, str]:
    """Return the name of each job that waits for the success of this one, by its id."""
    names = {}
    for line in run_client([*OWN_JOBS, "--states=PENDING", "--format=%F|%E|%j"]).splitlines():
        if match := re.fullmatch(rf"(\d+)\|[^|]*afterok(?::\d+)*:{job_id}(?!\d)[^|]*\|(.*)", line.strip()):
            names[match[1]] = match[2]
    return names
