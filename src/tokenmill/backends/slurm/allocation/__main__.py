"""The main program of a shared allocation, which runs a group of jobs inside one SLURM job.

The SLURM executor submits a batch script that runs this module on an ``allocation.json``. That file lists the
group's jobs, the site, the size of a node, and the *token* (unique id) of the group's submission. The module
starts a second driver for just those jobs. That driver starts tasks as srun steps and submits nothing.
"""

import logging
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.backends.slurm.allocation.executor import AllocationExecutor
from tokenmill.backends.slurm.allocation.held import HeldAllocation
from tokenmill.backends.slurm.cluster.dependents import withdraw_dependents
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.config.values import build
from tokenmill.errors import JobError, TokenmillError
from tokenmill.executors import worker
from tokenmill.executors.control.driver import Driver
from tokenmill.executors.control.polling import poll_until_done
from tokenmill.executors.launch import STOPPED_MARK, Launch, record_intent
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting.units import counted

_log = logging.getLogger("tokenmill.driver")


class _GroupExecutor(AllocationExecutor):
    """Allocation executor that records its launches as parts of the group's SLURM submission.

    This lets a later driver of the run find the launches, which can outlive the driver that submitted the
    group.
    """

    def __init__(self, record: Mapping[str, Any]) -> None:
        super().__init__(build(Site, record["site"], "allocation.json"))
        self.held = HeldAllocation(self.site, NodeSize(**record["node"]))
        self._token = record["token"]
        self._cpus: Mapping[str, int] = record.get("cpus", {})  # the key is optional
        # Only SLURM ends this driver, and its KillWait or GraceTime may leave the time for a checkpoint.
        self._gang_grace_seconds = max(self._gang_grace_seconds, self.site.signal_seconds)

    def choose_cores(self, job: Job, partners: Sequence[Job]) -> int:
        """Return the cores per task that the allocation was sized for.

        The value in job.yaml is unreliable, because a later driver resets it.
        """
        return self._cpus.get(job.name) or super().choose_cores(job, partners)

    def _warn_of_idle_nodes(self, launch: Launch) -> None:
        """Do not warn: tokenmill has sized this allocation for the largest job of its group."""

    def _record(self, launch: Launch) -> None:
        _log.info(
            "job %s starts %s; see %s", launch.folder.job.name, counted(launch.num_tasks, "task"), launch.url
        )
        # The run's driver recorded a placeholder launch for this job when it submitted the group.
        placeholder = launch.folder.intent(self._token)
        launch = replace(launch, allocation=self._token, epoch=placeholder["epoch"])
        record_intent(
            launch, placeholder["executor"], placeholder["cluster"], {"route": placeholder["route"]}
        )


def drive_group(url: str) -> int:
    """Run the jobs listed in the ``allocation.json`` at ``url``, and return a task exit code."""
    record = storage.read_json(url)
    # The awaited jobs are dependencies of the group. A job is complete once its manifest is published.
    if not all(JobFolder(parent).publish_manifest() for parent in record["awaited"]):
        _log.warning("this group cannot start: the jobs that it depends on left the queue unfinished")
        return worker.EXIT_STOPPED
    nodes = {}
    for job_record in record["jobs"]:
        folder = JobFolder(job_record["folder"])
        folder.reset_idle_launches()
        identity = folder.record["identity"]
        parents = tuple(job_record["parents"])
        nodes[folder.job.name] = Node(
            job=folder.job, identity=identity, folder=folder, sources=folder.sources, parents=parents
        )
    executor = _GroupExecutor(record)
    driver = Driver(nodes, executor)
    try:
        # All jobs belong to one run, so the last folder of the loop gives the run's URL.
        poll_until_done(driver, folder.run_url, lambda statuses: None, None)
    except KeyboardInterrupt:
        return worker.EXIT_STOPPED
    except JobError:
        if not executor.held.is_ending:
            raise
        _log.warning("the allocation is ending; the run's driver will submit the remaining work")
        for node in nodes.values():
            storage.write_atomic(node.folder.at("submissions", record["token"], STOPPED_MARK), b"")
        # Exit with 0 only if the dependent SLURM jobs are withdrawn, or they would start without their
        # inputs.
        return worker.EXIT_DONE if withdraw_dependents(executor.held.job_id) else worker.EXIT_STOPPED
    finally:
        # Steps that failed to start here must not count against a job, which may still run elsewhere.
        for node in nodes.values():
            node.folder.reset_idle_launches()
    for failure in driver.failures():
        _log.warning("%s", failure)
    return worker.EXIT_DONE if all(node.folder.manifest() for node in nodes.values()) else worker.EXIT_FAILED


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(message)s", level=logging.INFO)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(drive_group(sys.argv[1]))
    except TokenmillError as error:
        sys.exit(worker.report_error(error))
