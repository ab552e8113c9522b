"""Inspect the SLURM job that this process runs in: its nodes, their health, and srun's output.

A gang job's supervisor uses this module to decide where to restart failed ranks, and the allocation executor
shares its node check and srun flags. The node check is a small srun step in which every node writes, reads
and removes a file in the run folder.
"""

import contextlib
import functools
import logging
import re
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tokenmill.backends.slurm.commands.client import read_config, run_client
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError
from tokenmill.executors.gangs.fabric import find_fabric
from tokenmill.executors.sites.hostlist import expand_hostlist

MAX_VNI_STEPS = 3
"""Maximum number of concurrent steps with a virtual network (VNI) on a Slingshot node."""
NO_FOLDER = "it cannot use the run folder"
"""Start of the fault reason for a node that answered its check with an error."""
CHECK_SECONDS = 20.0
"""Timeout of the node check. A healthy node needs a fraction of a second."""
OVERLAP = ("--overlap", "--mem=0")
"""The srun flags that let a step share the job's resources with earlier steps.

An earlier step may still exist, because a dead node keeps it from ending. Memory is shared only if a step
asks for 0, which means all of the job's memory. See srun(1).
"""
_RETRY_SECONDS = 2.0
_MAX_LOG_BYTES = 1 << 20
_CHECK = (
    'file="$0/.check.$SLURMD_NODENAME"; '
    'if why=$({ echo ok >"$file" && cat "$file" >/dev/null && rm "$file"; } 2>&1); then why=ok; fi; '
    'echo "node-check $SLURMD_NODENAME" $why'
)
"""The node check. It is shell code, so that it needs nothing from the shared file system to start."""
_LAUNCH_FAILED = re.compile(r"launch for \S+ failed on node (\S+?):? (.*)")
_EXIT = re.compile(r"srun: error: (\S+): (tasks? [\d,-]+: .+)")
_TERMINATING = re.compile(r"Terminating (?:StepId|job step)")
_log = logging.getLogger("tokenmill.worker")


class Allocation:
    """The running SLURM job of a supervisor.

    Args:
        job_id: the SLURM job id.
        is_ending: returns True once the job is known to be ending, so that waiting for SLURM is pointless.
    """

    def __init__(self, job_id: str, is_ending: Callable[[], bool]) -> None:
        self.job_id = job_id
        self._is_ending = is_ending

    def nodes(self) -> list[str]:
        """Return the job's current nodes without those that have failed, or [] if the job is ending.

        If slurmctld is down, this waits for it, since no step could start without it anyway.
        """
        command = ["squeue", "--all", "--noheader", f"--jobs={self.job_id}", "--format=%T|%N"]
        while not self._is_ending():
            try:
                rows = [line.strip().partition("|") for line in run_client(command).splitlines()]
            except SubmissionError as error:
                if "Invalid job id" in error.got:
                    break
                _log.warning("waiting for SLURM: %s: %s", error.what, error.got)
                time.sleep(_RETRY_SECONDS)
                continue
            # Wait while the job is in a transient state.
            if any(state in ("SIGNALING", "SUSPENDED", "RESIZING", "CONFIGURING") for state, _, _ in rows):
                time.sleep(_RETRY_SECONDS)
                continue
            hostlists = [nodes for state, _, nodes in rows if state == "RUNNING"]
            nodes = list(dict.fromkeys(node for hostlist in hostlists for node in expand_hostlist(hostlist)))
            # A batch host that was cut off may return to find its job, with the same id, running elsewhere.
            return nodes if variable("SLURMD_NODENAME") in nodes else []
        return []

    def signal_steps(self, name: str) -> bool:
        """Send a signal to the job's steps with ``scancel``, and return whether that worked."""
        try:
            run_client(["scancel", f"--signal={name}", self.job_id])
        except SubmissionError:
            return False
        return True


@dataclass(frozen=True, kw_only=True)
class NodeFault:
    """The reason why a node failed its check."""

    reason: str
    has_answered: bool = False
    """Whether the node is alive, and merely cannot use the run folder."""


def no_fabric_flags() -> list[str]:
    """Return the srun flags for a step that does not need the high-speed interconnect.

    Slingshot has resources for three steps on a node, and a further one fails with "Error configuring
    interconnect". Steps without a virtual network (VNI) do not count: https://docs.nersc.gov/jobs/examples/
    """
    return ["--network=no_vni"] if find_fabric() == "Slingshot" and _knows_no_vni() else []


def takes_vni(num_nodes: int, flags: Sequence[str]) -> bool:
    """Return whether a step with these flags of srun counts against ``MAX_VNI_STEPS`` on its nodes."""
    if find_fabric() != "Slingshot":
        return False
    network_flags = re.findall(r"--network[= ](\S+)", " ".join(flags))
    options = (network_flags[-1] if network_flags else variable("SLURM_NETWORK")).split(",")
    if "no_vni" in options:
        return False
    return num_nodes > 1 or "single_node_vni" in options or _has_single_node_vni()


@functools.cache
def _has_single_node_vni() -> bool:
    """Return whether the cluster gives a VNI even to a step on one node, which SLURM by default does not."""
    try:
        options = read_config().get("SwitchParameters", "").lower().split(",")
    except SubmissionError:
        return True  # the safe guess: it is better for a step to wait than to fail
    return "single_node_vni" in options or "single_node_vni=all" in options


@functools.cache
def _knows_no_vni() -> bool:
    """Return whether SLURM supports ``--network=no_vni``, which needs 23.02.1 or later."""
    try:
        version = re.search(r"(\d+)\.(\d+)\.(\d+)", run_client(["srun", "--version"]))
    except SubmissionError:
        return False
    return version is not None and tuple(map(int, version.groups())) >= (23, 2, 1)


def check_nodes(nodes: Sequence[str], folder: str) -> dict[str, str] | None:
    """Check that each node can write, read and remove a file in ``folder``.

    Returns the failure reason of each faulty node. Returns None if no node has answered, since srun or
    slurmctld is then the more likely cause.
    """
    faults = find_node_faults(nodes, folder)
    return None if faults is None else {node: fault.reason for node, fault in faults.items()}


def find_node_faults(nodes: Sequence[str], folder: str) -> dict[str, NodeFault] | None:
    """Run the check of ``check_nodes``, and return a ``NodeFault`` for each faulty node.

    Returns None if no node has answered.
    """
    size_flags = [f"--nodes={len(nodes)}", f"--ntasks={len(nodes)}", "--ntasks-per-node=1"]
    flags = [*OVERLAP, *no_fabric_flags(), "--kill-on-bad-exit=0", "--mpi=none", "--job-name=node-check"]
    command = ["srun", *size_flags, f"--nodelist={','.join(nodes)}", *flags, "/bin/sh", "-c", _CHECK, folder]
    output = _output_within(command, CHECK_SECONDS)
    answers = dict(re.findall(r"^node-check (\S+) (.*)$", output, re.MULTILINE))
    # srun gives up the whole step when one node refuses it, so the silence of the others means nothing.
    if refused := {node: why for node, why in _LAUNCH_FAILED.findall(output) if node in nodes}:
        return {
            node: NodeFault(reason=f"it cannot start an srun step ({why.strip()})")
            for node, why in refused.items()
        }
    if not answers:
        _log.warning("the nodes could not be checked: %s", " ".join(output.split()) or "srun did not answer")
        return None
    silent = NodeFault(reason=f"it did not answer a check of the run folder within {CHECK_SECONDS:g} s")
    faults = {}
    for node in nodes:
        if node not in answers:
            faults[node] = silent
        elif answers[node] != "ok":
            faults[node] = NodeFault(reason=f"{NO_FOLDER} ({answers[node]})", has_answered=True)
    return faults


def _output_within(command: Sequence[str], seconds: float) -> str:
    """Run a command for at most ``seconds``, and return its output so far."""
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=subprocess.STDOUT
    ) as process:
        # SIGTERM lets srun end its step; SIGKILL is for an srun that waits for a dead node.
        for limit, escalate in ((seconds, process.terminate), (_RETRY_SECONDS, process.kill)):
            try:
                return process.communicate(timeout=limit)[0].decode(errors="replace")
            except subprocess.TimeoutExpired:
                escalate()
        return process.communicate()[0].decode(errors="replace")


def size_of_log(path: Path) -> int:
    """Return the size of the job's log in bytes, or 0 if it cannot be read."""
    with contextlib.suppress(OSError):
        return path.stat().st_size
    return 0


def read_log(path: Path, start: int) -> str:
    """Return the job's log from byte ``start``, limited to the last MiB, or "" if it is unreadable."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        file.seek(max(start, size_of_log(path) - _MAX_LOG_BYTES))
        return file.read().decode(errors="replace")
    return ""


def is_terminating(log: str) -> bool:
    """Return whether the log shows that srun is terminating its step because a rank has failed."""
    return _TERMINATING.search(log) is not None


def find_first_exits(log: str) -> tuple[tuple[str, ...], str]:
    r"""Return the nodes whose ranks exited before srun killed the others, and the first exit message.

    >>> find_first_exits(
    ...     "srun: error: n2: task 1: Segmentation fault\n"
    ...     "srun: launch/slurm: _step_signal: Terminating StepId=7.0\n"
    ...     "srun: error: n1: task 0: Killed\n"
    ... )
    (('n2',), 'task 1: Segmentation fault')
    """
    exits = _EXIT.findall(_TERMINATING.split(log, maxsplit=1)[0])
    nodes = dict.fromkeys(node for hostlist, _ in exits for node in expand_hostlist(hostlist))
    first_message = exits[0][1].strip() if exits else ""
    return tuple(nodes), first_message
