"""Jobs that wait for the running job by ``afterok``, where its final state would tell them the wrong thing.

    a gang has saved and stopped          exit code 0 would start them; any other is FAILED, and sends mail
    a preempted array has done its work   since SLURM 24.05 it is PREEMPTED, which cancels them

An array task runs this module as a program, since workers do not import the SLURM back end.
"""

import logging
import re

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.shape import find_partitions
from tokenmill.backends.slurm.commands.client import OWN_JOBS, run_client
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError
from tokenmill.executors.launch import PREEMPTIBLE_MARK, Launch
from tokenmill.executors.sites.site import Site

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
        if any(not name.startswith("tokenmill-") for name, _ in dependents.values()):
            return False
        if dependents:
            run_client(["scancel", *dependents])
    except SubmissionError as error:
        _log.warning("this stop counts as a failure at SLURM: %s: %s", error.what, error.got)
        return False
    return True


def mark_preemptible(launch: Launch, site: Site, cluster: ClusterFacts) -> None:
    """Ask the task that completes an array to call ``release_dependents``, if its partition preempts jobs."""
    names = find_partitions(launch.asked, site, cluster).split(",")
    modes = " ".join(cluster.partitions.get(name, {}).get("PreemptMode", "") for name in names)
    if launch.folder.job.layout == "array" and re.search("CANCEL|REQUEUE", modes):
        storage.write_atomic(storage.join(launch.url, PREEMPTIBLE_MARK), b"")


def release_dependents(job_id: str) -> None:
    """Let the children of an array whose shards are all done start after it, whatever its final state."""
    try:
        for dependent, (name, dependency) in _find_dependents(job_id).items():
            # squeue prints afterok:12_*(unfulfilled), and scontrol takes afterok:12.
            plain = re.sub(r"_\*|\(\w+\)", "", dependency)
            relaxed = re.sub(rf"afterok:{job_id}\b", f"afterany:{job_id}", plain)
            if name.startswith("tokenmill-"):
                run_client(["scontrol", "update", f"JobId={dependent}", f"Dependency={relaxed}"])
    except SubmissionError as error:
        _log.warning("the jobs behind this one may have to be submitted again: %s: %s", error.what, error.got)


def _find_dependents(job_id: str) -> dict[str, tuple[str, str]]:
    """Return the name and the dependencies of each job that waits for the success of this one, by its id."""
    found = {}
    for line in run_client([*OWN_JOBS, "--states=PENDING", "--format=%F|%E|%j"]).splitlines():
        if match := re.fullmatch(rf"(\d+)\|([^|]*afterok(?::\d+)*:{job_id}(?!\d)[^|]*)\|(.*)", line.strip()):
            found[match[1]] = match[3], match[2]
    return found


if __name__ == "__main__":
    release_dependents(variable("SLURM_ARRAY_JOB_ID") or variable("SLURM_JOB_ID"))
