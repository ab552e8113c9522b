"""Build the batch script of a shared allocation, and the ``allocation.json`` that it reads.

A shared allocation is one SLURM job that runs a group of a run's jobs. ``submission`` submits the script. The
script starts a driver (``slurm.allocation.__main__``), which finds the jobs to run in the JSON record.
"""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from tokenmill import storage
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.backends.slurm.scripts.command import ALLOCATION_MODULE
from tokenmill.backends.slurm.scripts.request import Need, request_flags
from tokenmill.backends.slurm.scripts.script import (
    LaunchChunk,
    escaped,
    header_line,
    job_flags,
    job_name,
    setup_lines,
)
from tokenmill.base.child_python import python_command
from tokenmill.config.values import plain
from tokenmill.executors.demands import OpenJob
from tokenmill.executors.frozen.snapshot import code_lines
from tokenmill.executors.launch import START_NOTE, Launch
from tokenmill.executors.sites.expansion import with_reset
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import GangPart

_CHUNK = LaunchChunk(number=0, first_task=0, num_tasks=1, is_single=True)
_SITE_KEYS = (
    *("name", "setup", "variables", "environment", "secrets", "network_interface", "python", "container"),
    *("srun_args", "signal_seconds", "poll_seconds", "settle_seconds", "max_tasks", "max_packed_workers"),
)
"""The site settings that are copied into the record, because the allocation's steps need them.

Other settings, such as webhook URLs, are kept out of the run folder.
"""


@dataclass(frozen=True, kw_only=True)
class GroupRequest:
    """The SLURM job to request for a group of jobs that share an allocation."""

    launches: Sequence[Launch]
    """One launch without tasks for each job in the group, which represents the allocation in its folder."""
    site: Site
    """The site's settings, resolved for the group's first job."""
    num_nodes: int
    node: NodeSize
    """The resources to request on each node."""
    time_seconds: int

    @property
    def name(self) -> str:
        """The SLURM job name."""
        return job_name(self.launches[0], _CHUNK)

    @property
    def url(self) -> str:
        """The folder that holds the allocation's record and log."""
        return storage.join(self.launches[0].folder.run_url, "allocations", self.launches[0].token)

    def build_script(self, parent_ids: Sequence[str], snapshot: str) -> str:
        """Return the batch script, which starts once the SLURM jobs ``parent_ids`` have succeeded."""
        node = self.node
        part = GangPart(ranks=self.num_nodes, cpus=node.cores, gpus=node.gpus, memory_bytes=node.memory_bytes)
        common = job_flags(self.launches[0], _CHUNK, self.site, parent_ids, "")
        # SLURM need not signal or requeue: the allocation's own driver stops the tasks before the time limit,
        # and the run's driver resubmits the remaining work after a failure.
        common |= {"signal": "", "requeue": False, "no-requeue": True}
        flags = request_flags(Need(kind="pools", part=part, seconds=self.time_seconds), self.site, common)
        flags |= {"job-name": self.name, "output": f"{escaped(self.url)}/%j.out"}
        lines = ["#!/bin/bash", "", "# Parameters", *(header_line(*flag) for flag in sorted(flags.items()))]
        # When the allocation starts, it leaves a note in the launch folder of each of its jobs.
        lines += [
            "",
            "# the jobs that share this allocation",
            f"log={shlex.quote(self.url)}/$SLURM_JOB_ID.out",
        ]
        for launch in self.launches:
            note_path = shlex.quote(storage.join(launch.url, START_NOTE))
            lines.append(f'echo "it takes its turn in a shared allocation; see $log" >{note_path}')
        if setup := [*setup_lines(self.site), *code_lines(snapshot)]:
            lines += ["", "# setup", *setup]
        record_url = storage.join(self.url, "allocation.json")
        command = python_command("-u", "-m", ALLOCATION_MODULE, record_url, python=self.site.python)
        return "\n".join([*lines, "", "# command", f"exec {shlex.join(command)}", ""])

    def build_record(self, jobs: Mapping[str, OpenJob]) -> dict[str, Any]:
        """Return the contents of ``allocation.json``."""
        nodes = {launch.folder.job.name: jobs[launch.folder.job.name].node for launch in self.launches}
        parents = {parent for node in nodes.values() for parent in node.parents}
        site = {key: plain(getattr(self.site, key)) for key in _SITE_KEYS}
        site["setup"] = with_reset(self.site.setup, self.site.variables)
        site["sections"] = {launch.asked.section: {} for launch in self.launches if launch.asked.section}
        return {
            "token": self.launches[0].token,
            "jobs": [  # a list keeps the order of the graph, which the driver needs
                {"folder": node.folder.url, "parents": [parent for parent in node.parents if parent in nodes]}
                for node in nodes.values()
            ],
            # The unfinished jobs outside of the group on which its jobs depend.
            "awaited": [
                jobs[name].node.folder.url for name in sorted(parents - nodes.keys()) if name in jobs
            ],
            "cpus": {launch.folder.job.name: launch.asked.cpus for launch in self.launches},
            "num_nodes": self.num_nodes,
            "node": asdict(self.node),
            "time_seconds": self.time_seconds,
            "site": site,
        }
