"""The nodes and the remaining time of the SLURM allocation that this process runs in.

The allocation executor uses ``HeldAllocation`` to place tasks, and to stop them before the time limit. Both
nodes and time can change while the job runs: a node can fail, the time limit can be edited, and a suspension
postpones the end.
"""

import math
import re
import threading
import time
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import MEGABYTE, count_gpus
from tokenmill.backends.slurm.cluster.user_limits import seconds_of
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.backends.slurm.supervisor.allocation import find_node_faults
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, SubmissionError
from tokenmill.executors.allocation_notice import has_notice, listen_for_notice
from tokenmill.executors.sites.hostlist import expand_hostlist
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import warn_once

_NODE_LINE = re.compile(r"^\s+Nodes=(\S+) CPU_IDs=(\S+) Mem=(\d+) GRES=(\S*)", re.MULTILINE)
"""A line of ``scontrol --details show job`` with the resources on a set of nodes."""
_GAP_SECONDS = 5.0
"""A longer gap than this between two clock readings suggests that the job was suspended."""
_QUERY_SECONDS = 10.0
"""Timeout for ``squeue``, so that a hanging slurmctld cannot delay the stop before the time limit."""


def parse_nodes(details: str, site: Site) -> dict[str, NodeSize]:
    """Parse a job's resources on each node from the output of ``scontrol --details show job``.

    The site's settings fill in the memory and GPUs that SLURM does not manage.

    >>> parse_nodes("  Nodes=n1 CPU_IDs=0-3,8 Mem=0 GRES=gpu:h100:2(IDX:0-1)", Site(name=""))
    {'n1': NodeSize(cores=5, memory_bytes=0, gpus=2, is_whole=False)}
    """
    nodes: dict[str, NodeSize] = {}
    for hostlist, cpu_ids, megabytes, gres in _NODE_LINE.findall(details):
        node_site = site.for_kind(has_gpus=count_gpus(gres) > 0)
        gpus = count_gpus(gres)
        gpu_site = site.for_kind(has_gpus=True)
        # Some sites do not let SLURM manage the GPUs of their whole nodes.
        if not gpus and gpu_site.whole_nodes and gpu_site.partition in ("", variable("SLURM_JOB_PARTITION")):
            node_site = gpu_site
            gpus = gpu_site.gpus_per_node
        # CPU ids such as 0-3,8 have the syntax of a hostlist's ranges.
        cores = len(expand_hostlist(f"cpu[{cpu_ids}]"))
        memory_bytes = int(megabytes) * MEGABYTE if int(megabytes) > 1 else node_site.memory_bytes_per_node
        size = NodeSize(min(cores, node_site.cores_per_node or cores), memory_bytes, gpus)
        nodes |= dict.fromkeys(expand_hostlist(hostlist), size)
    return nodes


class HeldAllocation:
    """The running SLURM job that this process belongs to.

    Args:
        site: provides the warning time before the time limit, and the interval between queries.
        size: the job's resources on each node. If None, they are queried from SLURM.

    Raises:
        ConfigError: this process is not in a running allocation, or is in a heterogeneous one.
        SubmissionError: SLURM does not answer.
    """

    def __init__(self, site: Site, size: NodeSize | None = None) -> None:
        self.job_id = variable("SLURM_JOB_ID")
        if not self.job_id or variable("SLURM_HET_SIZE"):
            raise _no_allocation("a heterogeneous job" if self.job_id else "SLURM_JOB_ID is not set")
        listen_for_notice()
        # One task of a job array has the same id as the whole array, which scontrol takes to mean all tasks.
        # So use the form ARRAY_TASK.
        array_id = variable("SLURM_ARRAY_JOB_ID")
        self.task_id = f"{array_id}_{variable('SLURM_ARRAY_TASK_ID')}" if array_id else self.job_id
        self.name = ""
        self._poll_seconds = site.poll_seconds
        self._last_refresh_time = time.monotonic()
        self._end = math.inf
        node_names = self._query(None)
        if size is None:
            details = run_client(["scontrol", "--details", "show", "job", self.task_id])
            sizes = parse_nodes(details, site)
            self._has_gres = any(count_gpus(gres) for *_, gres in _NODE_LINE.findall(details))
        else:
            sizes = dict.fromkeys(node_names, size)
            self._has_gres = bool(variable("SLURM_JOB_GPUS"))
        self.nodes = {name: sizes[name] for name in node_names if name in sizes}
        if not self.nodes:
            raise _no_allocation(f"SLURM shows no nodes of job {self.job_id}")
        self._num_granted_nodes = max(len(self.nodes), int(variable("SLURM_JOB_NUM_NODES") or 0))
        self._clock_lock = threading.Lock()
        self._last_clock_reading = time.monotonic()
        # Tasks are asked to stop this long before the time limit.
        self.notice_seconds = min(site.signal_seconds, self.seconds_left / 2)

    @property
    def seconds_left(self) -> float:
        """Time until SLURM ends the job.

        A suspension postpones the end, so SLURM is queried again after a gap between two readings.
        """
        with self._clock_lock:  # no other thread may act on the old end during the query
            now = time.monotonic()
            if now - self._last_clock_reading > _GAP_SECONDS:
                self._update_end(now)
                now = time.monotonic()
            self._last_clock_reading = now
            return self._end - now

    def _update_end(self, now: float) -> None:
        """Query the job's end time again. If SLURM does not answer, allow for a suspension."""
        try:
            self._query(_QUERY_SECONDS)
        except SubmissionError:
            if now >= self._end:  # only a job that was suspended outlives its end
                self._end += now - self._last_clock_reading

    @property
    def is_ending(self) -> bool:
        """Whether tasks should save and stop, because the time limit is near or no node is left."""
        return self.seconds_left <= self.notice_seconds or has_notice() or not self.nodes

    @property
    def has_lost_nodes(self) -> bool:
        """Whether the job has outlived some of its nodes, as it does with ``sbatch --no-kill``."""
        return len(self.nodes) < self._num_granted_nodes

    def gres_flags(self, nodes: Sequence[str], *, has_gpus: bool) -> list[str]:
        """Return the srun flags that give a step either all of the job's GPUs on ``nodes``, or none.

        Without such flags, the step would inherit the job's ``--gpus-per-task``, which was meant for other
        tasks. Returns no flags if SLURM does not manage the job's GPUs.
        """
        if not self._has_gres:
            return []
        if not has_gpus:
            return ["--gres=none"]
        counts = [self.nodes[node].gpus for node in nodes]
        return [f"--gres=gpu:{counts[0]}" if len(set(counts)) == 1 else f"--gpus={sum(counts)}"]

    def refresh(self, *, at_once: bool = False) -> None:
        """Drop the nodes that have failed and update the time limit, by default once per poll interval."""
        is_due = at_once or time.monotonic() >= self._last_refresh_time + self._poll_seconds
        if not is_due or self.is_ending:
            return
        try:
            names = set(self._query(_QUERY_SECONDS))
        except SubmissionError:  # keep all nodes: running steps do not need slurmctld
            names = set(self.nodes)
        self._last_refresh_time = time.monotonic()
        self.nodes = {name: size for name, size in self.nodes.items() if name in names}

    def drop_dead_nodes(self, run_url: str) -> None:
        """Probe the nodes and stop using those that do not answer, unless none answers.

        SLURM takes minutes to notice a dead node, and until then every step on that node would fail.
        """
        if len(self.nodes) < 2 or self.is_ending:
            return
        faults = find_node_faults(list(self.nodes), str(storage.local_path(run_url))) or {}
        dead = {name: fault.reason for name, fault in faults.items() if not fault.has_answered}
        if len(dead) < len(self.nodes):
            for name, reason in dead.items():
                warn_once(f"node {name} of SLURM job {self.job_id} is no longer used: {reason}")
                del self.nodes[name]

    def _query(self, timeout_seconds: float | None) -> list[str]:
        """Update the job's end time from ``squeue``, and return its nodes (none if the job has ended)."""
        command = ["squeue", "--all", "--noheader", f"--jobs={self.job_id}", "--format=%A|%T|%L|%N|%j"]
        for line in run_client(command, timeout_seconds=timeout_seconds).splitlines():
            if not line.startswith(f"{self.job_id}|"):  # the id of an array's last task lists all of them
                continue
            _, state, time_left, hostlist, self.name = line.split("|", 4)
            is_over = time_left in ("0:00", "INVALID")  # squeue prints INVALID for a negative time
            self._end = time.monotonic() + (0 if is_over else seconds_of(time_left))
            return [] if state == "COMPLETING" else expand_hostlist(hostlist)
        return []


def _no_allocation(got: str) -> ConfigError:
    return ConfigError(
        "this command is not in an allocation that tokenmill can use",
        where="--executor allocation",
        expected="a running sbatch or salloc job that is not heterogeneous",
        got=got,
        fix="put `salloc --nodes=2 --exclusive --mem=0 --time=60` before the command, "
        "or let tokenmill submit: --site SITE",
    )
