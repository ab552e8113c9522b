"""The batch script of a shared allocation, and the record from which it runs its jobs."""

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

__all__: list[str] = []

_CHUNK = LaunchChunk(number=0, first_task=0, num_tasks=1, is_single=True)
_SITE_KEYS = (
    *("name", "setup", "variables", "environment", "secrets", "network_interface", "python", "container"),
    *("srun_args", "signal_seconds", "poll_seconds", "settle_seconds", "max_tasks", "max_packed_workers"),
)
"""The values of a site that steps need. Others, such as the URLs of webhooks, stay out of the run folder."""


@dataclass(frozen=True, kw_only=True)
class GroupRequest:
    """The SLURM job of a group."""

    launches: Sequence[Launch]
    """The placeholder of each job."""
    site: Site
    """The flat site of the first job."""
    num_nodes: int
    node: NodeSize
    """The request for each node."""
    time_seconds: int

    @property
    def name(self) -> str:
        """Name at the scheduler."""
        return job_name(self.launches[0], _CHUNK)

    @property
    def url(self) -> str:
        """Folder of its record and its log."""
        return storage.join(self.launches[0].folder.run_url, "allocations", self.launches[0].token)

    def build_script(self, parent_ids: Sequence[str], snapshot: str) -> str:
        """Return the batch script, which starts once the SLURM jobs ``parent_ids`` have succeeded."""
        node = self.node
        part = GangPart(ranks=self.num_nodes, cpus=node.cores, gpus=node.gpus, memory_bytes=node.memory_bytes)
        common = job_flags(self.launches[0], _CHUNK, self.site, parent_ids, "")
        # Its driver gives the notice, and the run's driver submits what is left after a failure.
        common |= {"signal": "", "requeue": False, "no-requeue": True}
        flags = request_flags(Need(kind="pools", part=part, seconds=self.time_seconds), self.site, common)
        flags |= {"job-name": self.name, "output": f"{escaped(self.url)}/%j.out"}
        lines = ["#!/bin/bash", "", "# Parameters", *(header_line(*flag) for flag in sorted(flags.items()))]
        lines += [
            "",
            "# the jobs that share this allocation",
            f"log={shlex.quote(self.url)}/$SLURM_JOB_ID.out",
        ]
        for launch in self.launches:
            note = shlex.quote(storage.join(launch.url, START_NOTE))
            lines.append(f'echo "it takes its turn in a shared allocation; see $log" >{note}')
        if setup := [*setup_lines(self.site), *code_lines(snapshot)]:
            lines += ["", "# setup", *setup]
        record = storage.join(self.url, "allocation.json")
        command = python_command("-u", "-m", ALLOCATION_MODULE, record, python=self.site.python)
        return "\n".join([*lines, "", "# command", f"exec {shlex.join(command)}", ""])

    def build_record(self, jobs: Mapping[str, OpenJob]) -> dict[str, Any]:
        """Return the contents of ``allocation.json``."""
        nodes = {each.folder.job.name: jobs[each.folder.job.name].node for each in self.launches}
        parents = {parent for node in nodes.values() for parent in node.parents}
        site = {key: plain(getattr(self.site, key)) for key in _SITE_KEYS}
        site["setup"] = with_reset(self.site.setup, self.site.variables)
        site["sections"] = {each.asked.section: {} for each in self.launches if each.asked.section}
        return {
            "token": self.launches[0].token,
            "jobs": [  # a list keeps the order of the graph, which the driver needs
                {"folder": node.folder.url, "parents": [each for each in node.parents if each in nodes]}
                for node in nodes.values()
            ],
            "awaited": [
                jobs[name].node.folder.url for name in sorted(parents - nodes.keys()) if name in jobs
            ],
            "cpus": {each.folder.job.name: each.asked.cpus for each in self.launches},
            "num_nodes": self.num_nodes,
            "node": asdict(self.node),
            "time_seconds": self.time_seconds,
            "site": site,
        }
